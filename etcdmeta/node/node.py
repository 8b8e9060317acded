"""`DatabaseNode`: what rows add to a `BaseNode`, which starts and stops the parts."""

from __future__ import annotations

import inspect
import threading
from collections import defaultdict
from collections.abc import AsyncGenerator, Callable, Coroutine, Generator, Iterable, Iterator
from contextlib import AbstractContextManager, aclosing, closing, contextmanager
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

import pyarrow as pa
from aiohttp import web

from etcdmeta.agent.agent import AgentJobRun
from etcdmeta.agent.config import AgentConfig
from etcdmeta.agent.jobs import Job
from etcdmeta.agent.tls import ServerCertificates
from etcdmeta.copies.copying import DEFAULT_GRACE_SECONDS
from etcdmeta.copies.verifying import DEFAULT_VERIFY_EVERY_SECONDS, check_period
from etcdmeta.dataplane.base_node import BaseNode, EngineParts
from etcdmeta.dataplane.loop_calls import LoopCalls
from etcdmeta.dataplane.query_limits import DEFAULT_QUERY_TIMEOUT_SECONDS
from etcdmeta.dataplane.traffic.failure_log import Operation
from etcdmeta.dataplane.wire.port import Admit
from etcdmeta.errors import ConfigurationInvalid, EtcdMetaError
from etcdmeta.model.times import MAX_TIME, MIN_TIME, AnyTime, to_time
from etcdmeta.node.asking.batch_router import BatchRouter, WriteOptions
from etcdmeta.node.asking.check_threads import CheckThreads
from etcdmeta.node.asking.deletion.request import DeletionRequest
from etcdmeta.node.asking.deletion.results import DeletionResult
from etcdmeta.node.asking.deletion.run import Deletion
from etcdmeta.node.asking.intake import AdmittedWrite, Intake
from etcdmeta.node.asking.listing import ClusterListing
from etcdmeta.node.asking.querying import ClusterQuery
from etcdmeta.node.asking.reading import RowReader, WantedRows
from etcdmeta.node.asking.versions import Versions
from etcdmeta.node.asking.write_check import WriteChecker
from etcdmeta.node.asking.writing import PointWriter
from etcdmeta.node.data.batches import Batch, to_rows
from etcdmeta.node.data.pages import PageBudget
from etcdmeta.node.data.queries import Edge
from etcdmeta.node.data.rows import AnyPoint, Row
from etcdmeta.node.data.selection import Selection, check_selection
from etcdmeta.node.data.streams import Pages
from etcdmeta.node.failing_requests import FailingRowRequests
from etcdmeta.node.issued_versions import IssuedVersions
from etcdmeta.node.metrics import NodeMetrics
from etcdmeta.node.owner.row_gate import RowGate
from etcdmeta.node.owner.shards import GuardedShards
from etcdmeta.node.repair.digest_saving import DigestSaver
from etcdmeta.node.repair.missing_tombstones import MissingTombstones
from etcdmeta.node.repair.transfer import RowTransfer
from etcdmeta.node.storage.abilities import log_missing_abilities
from etcdmeta.node.storage.base import AnyStorage
from etcdmeta.node.storage.digest_file import DigestFile
from etcdmeta.node.storage.shards import LocalShards
from etcdmeta.node.tables.conversion import make_shaper
from etcdmeta.node.tables.wide import TableLayout
from etcdmeta.node.times import DEFAULT_TIMES, NodeTimes
from etcdmeta.node.wire.peers import Peers
from etcdmeta.node.wire.server import NodeServer
from etcdmeta.replication import Gate
from etcdmeta.replication.gate import find_note
from etcdmeta.replication.gate_start import ShardFiles
from etcdmeta.replication.missing_disk import MissingDiskCheck
from etcdmeta.replication.write import DEFAULT_WRITE_TIMEOUT_SECONDS
from etcdmeta.store import Fence
from etcdmeta.store.async_store import AsyncMetaStore
from etcdmeta.threads import run_in_thread


class _Serving(NamedTuple):
    """The parts that exist once the node has joined."""

    shards: GuardedShards
    writer: PointWriter
    reader: RowReader
    make_query: Callable[[WantedRows, bytes, Edge | None], ClusterQuery]
    make_listing: Callable[[WantedRows, str], ClusterListing]
    make_deletion: Callable[[DeletionRequest], Deletion]
    calls: LoopCalls


WriteCheck = Callable[["DatabaseNode", str, pa.RecordBatch], None]


@dataclass(frozen=True, slots=True, kw_only=True)
class JobRun(AgentJobRun):
    """What the function of a `Job` gets for one run in a `DatabaseNode`."""

    node: DatabaseNode
    version: int
    """Give it to each point that the run writes. Later runs have greater ones, so a late write replaces nothing."""


class DatabaseNode(BaseNode):
    """A node of a clustered database that keeps its rows in ``storage``.

    It is an `Agent` that also serves the status page, replicates writes, reads from any owner, moves shards, catches up
    after missed writes, and heals damaged copies. Start it like an agent: in ``with`` or ``async with``, with `start`
    and `stop`, or with `run` on your own event loop. Then any thread and any event loop may write and read. Its
    `store` changes the metadata, as in ``node.store.create_database("metrics")``.

    - ``config``: it needs ``data_dir`` and ``host``. The node listens at ``host``, or at that port of all addresses if
      the agent listens on all. Beyond loopback, it needs ``tls`` with a client authority. ``weight`` is the
      node's weight. The node reports how full the disk of ``storage.folder`` is. If all shards are below one folder,
      name that in ``disk``: then it also reports their size, and a rebalance knows how many must move.
    - ``routes``: returns your own routes for that port. They run on the node's event loop, and may raise any
      `EtcdMetaError`. Their request bodies are not decompressed. Once clients must sign in, a route admits only
      admins, unless its handler has `open_to`.
    - ``grace``: seconds until a shard is dropped that the node no longer owns.
    - ``verify_every``: the node compares all its shards with their other owners within so many seconds. None turns off
      all verification in the background.
    - ``shard_files``: only after `GateFileLost`. See `Gate`.
    - ``default_services``: False turns the default of ``config.services``, ``("all",)``, into ``("none",)``.
    - ``check_write``: gets the node, the database and the rows that this node is asked to write, before any owner gets
      them, and may raise `PointsRefused`. It runs in a thread, and may see a row more than once.
    - ``jobs``: each `Job` runs on one of the nodes that have it, whichever services they run.
    - ``times``: for etcdmeta's own tests.

    The start raises the errors of `Agent` and of `Gate`.
    """

    _has_rows = True
    _times: NodeTimes
    _require_serving: Callable[[], _Serving]
    _wait_until_serving: Callable[[], Coroutine[Any, Any, _Serving]]

    def __init__(
        self,
        config: AgentConfig,
        storage: AnyStorage,
        *,
        routes: Callable[[DatabaseNode], Iterable[web.AbstractRouteDef]] | None = None,
        grace: float = DEFAULT_GRACE_SECONDS,
        shard_files: ShardFiles | None = None,
        default_services: bool = True,
        verify_every: float | None = DEFAULT_VERIFY_EVERY_SECONDS,
        check_write: WriteCheck | None = None,
        jobs: Iterable[Job] = (),
        times: NodeTimes = DEFAULT_TIMES,
    ) -> None:
        _check_storage(storage)
        check_period(verify_every)
        _check_write_check(check_write)
        super().__init__(config, storage.folder, grace, times, shard_files, jobs)
        if not default_services and tuple(config.services) == ("all",):
            self._service_names = ()
        self._verify_every = verify_every
        self._job_versions = defaultdict[str, Versions](lambda: Versions(self._clock.version_time))
        self._storage = storage
        self._own_routes = routes
        self._check_write = None if check_write is None else partial(check_write, self)
        self._missing_disk = MissingDiskCheck(self._find_disk_problem, self)
        self._intake = Intake()
        failing = self._watch_requests(FailingRowRequests)
        self._node_metrics = NodeMetrics(self._metrics.registry, self._load_meter, failing, lambda: self.store)

    # --- Writes and reads

    def admit_write(self, size: int, *, database: str = "") -> AbstractContextManager[AdmittedWrite]:
        """For a route: parse and write a request of ``size`` bytes inside ``with node.admit_write(size, …)``.

        Raises `NodeBusy` if the node has more such requests than it can finish within some seconds. So it spends no
        time on parsing what it would have to refuse later. With ``database``, a flood of writes for another one does
        not keep this request out. Call this only on the node's event loop.
        """
        if not self._has_database(database):  # Otherwise a client could get a further share with each new name.
            database = ""
        with self._node_metrics.admitting(database):
            return self._count_refusals(self._intake.admit(self.node_id, size, database), database)

    def _has_database(self, name: str) -> bool:
        try:
            return bool(name) and self.store.latest().find_database(name) is not None
        except EtcdMetaError:
            return False  # The write reports it.

    @contextmanager
    def _count_refusals(
        self, admission: AbstractContextManager[AdmittedWrite], database: str
    ) -> Iterator[AdmittedWrite]:
        with self._node_metrics.admitting(database), admission as write:
            yield write

    def write(
        self,
        database: str,
        points: Iterable[AnyPoint],
        *,
        policy: str = "",
        min_copies: int | None = None,
        timeout: float = DEFAULT_WRITE_TIMEOUT_SECONDS,
    ) -> None:
        """Store points. When this returns, every owner that serves their shards has them, now and later.

        - ``policy``: empty for the default policy.
        - ``min_copies``: how many serving owners must have the points; by default 2 of 3, and 1 of 2. Others that fail
          are marked, and catch up later.
        - ``timeout``: seconds for each of the batches into which the node cuts a large write.

        Small writes that wait at the same time are joined, and each gets its own result.

        Raises `PointsRefused` for an invalid point, and stores nothing then. Raises `NotAcknowledged` with the points
        that are not safe; its cause is `NodeBusy` if too many writes are waiting. Raises `Unavailable` before the
        start, and `StoreClosed` once the node is stopping.
        """
        serving = self._begin_write(database)
        options = WriteOptions(database, policy, min_copies, timeout)
        listed = list(points)  # If the caller's iterator raises an error, that must not count as a failed write.
        with self._node_metrics.writing(database):
            serving.calls.call(serving.writer.write_points(listed, options))

    async def write_async(
        self,
        database: str,
        points: Iterable[AnyPoint],
        *,
        policy: str = "",
        min_copies: int | None = None,
        timeout: float = DEFAULT_WRITE_TIMEOUT_SECONDS,
    ) -> None:
        """`write` for asyncio. If the task is cancelled, none of its points are acknowledged."""
        serving = self._begin_write(database)
        options = WriteOptions(database, policy, min_copies, timeout)
        listed = list(points)
        with self._node_metrics.writing(database):
            await serving.calls.call_async(serving.writer.write_points(listed, options))

    def write_columns(
        self,
        database: str,
        table: Any,
        *,
        layout: TableLayout | None = None,
        policy: str = "",
        min_copies: int | None = None,
        timeout: float = DEFAULT_WRITE_TIMEOUT_SECONDS,
    ) -> None:
        """`write` for any Arrow table or stream, such as one of Polars, pandas or DuckDB. Each row is a point.

        ``layout`` describes a table with a column for each tag and field. Without it, the columns are ``time``,
        ``series``, optionally ``version``, and either ``field`` and ``value``, or a map of texts, ``fields``.

        The ``points`` of `NotAcknowledged` are the numbers of rows, from 0. A stream is checked as it is read, so its
        beginning may be stored when this raises `PointsRefused`. After any error, the rest of a stream may be unread.
        """
        serving = self._begin_write(database)
        options = WriteOptions(database, policy, min_copies, timeout)
        with self._node_metrics.writing(database):
            serving.calls.call(serving.writer.write_table(table, layout, options))

    async def write_columns_async(
        self,
        database: str,
        table: Any,
        *,
        layout: TableLayout | None = None,
        policy: str = "",
        min_copies: int | None = None,
        timeout: float = DEFAULT_WRITE_TIMEOUT_SECONDS,
    ) -> None:
        """`write_columns` for asyncio."""
        serving = self._begin_write(database)
        options = WriteOptions(database, policy, min_copies, timeout)
        with self._node_metrics.writing(database):
            await serving.calls.call_async(serving.writer.write_table(table, layout, options))

    def read(
        self,
        database: str,
        start: AnyTime = MIN_TIME,
        end: AnyTime = MAX_TIME,
        *,
        selection: Selection | None = None,
        policy: str = "",
        consistent: bool = True,
    ) -> Generator[Row, None, None]:
        """Yields the rows with ``start <= time < end`` in the order of their keys, each key once.

        They include every point that was acknowledged before the iteration began. If an owner fails, another one
        continues. Only a few MB of each shard are in memory. The owners apply ``selection``, and send only its rows.

        ``consistent`` False finds the shards in the cache. That works without etcd, but the rows may be incomplete.

        The iteration raises `ShardUnavailable` if no owner of a shard answers, also after it has yielded rows. It
        raises `DatabaseNotFound`, `PolicyNotFound`, `InvalidTime`, and `Unavailable` without etcd.
        """
        with self._node_metrics.noting_failure(Operation.READS, database):
            wanted = WantedRows(database, policy, to_time(start), to_time(end), check_selection(selection), consistent)
            with closing(self._read_pages(wanted)) as pages:
                for page in pages:
                    yield from _iterate_rows(page)

    async def read_async(
        self,
        database: str,
        start: AnyTime = MIN_TIME,
        end: AnyTime = MAX_TIME,
        *,
        selection: Selection | None = None,
        policy: str = "",
        consistent: bool = True,
    ) -> AsyncGenerator[Row, None]:
        """`read` for asyncio: ``async for row in node.read_async(…)``."""
        with self._node_metrics.noting_failure(Operation.READS, database):
            wanted = WantedRows(database, policy, to_time(start), to_time(end), check_selection(selection), consistent)
            async with aclosing(self._read_pages_async(wanted)) as pages:
                async for page in pages:
                    for row in _iterate_rows(page):
                        yield row

    def read_columns(
        self,
        database: str,
        start: AnyTime = MIN_TIME,
        end: AnyTime = MAX_TIME,
        *,
        layout: TableLayout | None = None,
        selection: Selection | None = None,
        policy: str = "",
        consistent: bool = True,
    ) -> pa.RecordBatchReader:
        """`read` as an Arrow stream, which Polars, pandas and DuckDB accept. It can be read once.

        With a ``layout`` that names its fields, it has the points of that measurement, with a column for each tag and
        field. Otherwise it has all rows, in the columns ``time``, ``series``, ``field``, ``version`` and ``value``.
        """
        with self._node_metrics.noting_failure(Operation.READS, database):
            shaper = make_shaper(layout)
            selection = shaper.narrow(check_selection(selection))
            wanted = WantedRows(database, policy, to_time(start), to_time(end), selection, consistent)

        def read_batches() -> Iterator[pa.RecordBatch]:
            with self._node_metrics.noting_failure(Operation.READS, database):
                with closing(self._read_pages(wanted)) as pages:
                    for page in pages:
                        yield from shaper.add(page)
                yield from shaper.finish()

        return pa.RecordBatchReader.from_batches(shaper.schema, read_batches())

    async def read_columns_async(
        self,
        database: str,
        start: AnyTime = MIN_TIME,
        end: AnyTime = MAX_TIME,
        *,
        layout: TableLayout | None = None,
        selection: Selection | None = None,
        policy: str = "",
        consistent: bool = True,
    ) -> AsyncGenerator[pa.RecordBatch, None]:
        """`read_columns` for asyncio: ``async for batch in node.read_columns_async(…)``."""
        with self._node_metrics.noting_failure(Operation.READS, database):
            shaper = make_shaper(layout)
            selection = shaper.narrow(check_selection(selection))
            wanted = WantedRows(database, policy, to_time(start), to_time(end), selection, consistent)

        def shape(page: Batch) -> list[pa.RecordBatch]:
            return list(shaper.add(page))

        with self._node_metrics.noting_failure(Operation.READS, database):
            async with aclosing(self._read_pages_async(wanted)) as pages:
                async for page in pages:
                    # Without a layout, a page only loses a column, which is not worth a change of threads.
                    for batch in shape(page) if layout is None else await run_in_thread(shape, page):
                        yield batch
            for batch in shaper.finish():
                yield batch

    def query(
        self,
        database: str,
        request: bytes,
        start: AnyTime = MIN_TIME,
        end: AnyTime = MAX_TIME,
        *,
        selection: Selection | None = None,
        find: Edge | None = None,
        policy: str = "",
        timeout: float = DEFAULT_QUERY_TIMEOUT_SECONDS,
        consistent: bool = True,
    ) -> pa.Table:
        """Passes ``request`` to `answer_query` of one owner of each shard. Returns all their answers in one table.

        Each row that `read` would return counts in exactly one answer. A series or a time can be in several answers, so
        combine them: for a mean, let the storage answer with a sum and a count.

        With ``find="last"``, it asks the newest shards first. It stops when an answer has a value, and no other shard
        can have a later point. ``find="first"`` begins with the oldest.

        Raises the errors of `read`, `InvalidQuery` if a storage refuses the request, `QueriesUnsupported` if no owner
        of a shard can answer queries, and `QueryTimedOut` after ``timeout`` seconds.
        """
        with self._node_metrics.querying(database):
            wanted = WantedRows(database, policy, to_time(start), to_time(end), check_selection(selection), consistent)
            serving = self._require_serving()
            return serving.calls.call(serving.make_query(wanted, request, find).run(timeout))

    async def query_async(
        self,
        database: str,
        request: bytes,
        start: AnyTime = MIN_TIME,
        end: AnyTime = MAX_TIME,
        *,
        selection: Selection | None = None,
        find: Edge | None = None,
        policy: str = "",
        timeout: float = DEFAULT_QUERY_TIMEOUT_SECONDS,
        consistent: bool = True,
    ) -> pa.Table:
        """`query` for asyncio. Cancelling the task ends the query on all owners."""
        with self._node_metrics.querying(database):
            wanted = WantedRows(database, policy, to_time(start), to_time(end), check_selection(selection), consistent)
            serving = self._require_serving()
            return await serving.calls.call_async(serving.make_query(wanted, request, find).run(timeout))

    def list_series(
        self,
        database: str,
        start: AnyTime = MIN_TIME,
        end: AnyTime = MAX_TIME,
        *,
        selection: Selection | None = None,
        only: str = "",
        policy: str = "",
        timeout: float = DEFAULT_QUERY_TIMEOUT_SECONDS,
        consistent: bool = True,
    ) -> pa.Table:
        """Returns each ``series`` of the rows that `read` would return, with the list of its ``fields``, in order.

        It works with every storage. The list may also name what has points only outside of the range, in a shard that
        overlaps it. It never names what was deleted.

        With ``only``, it has just the column ``name``, without escapes: the distinct ``"measurements"``, ``"tags"`` or
        ``"fields"``, or for ``"tag.host"`` the values of that tag.

        Raises the errors of `read`, `InvalidQuery` if the list is too large, and `QueryTimedOut`.
        """
        with self._node_metrics.querying(database):
            wanted = WantedRows(database, policy, to_time(start), to_time(end), check_selection(selection), consistent)
            serving = self._require_serving()
            return serving.calls.call(serving.make_listing(wanted, only).run(timeout))

    async def list_series_async(
        self,
        database: str,
        start: AnyTime = MIN_TIME,
        end: AnyTime = MAX_TIME,
        *,
        selection: Selection | None = None,
        only: str = "",
        policy: str = "",
        timeout: float = DEFAULT_QUERY_TIMEOUT_SECONDS,
        consistent: bool = True,
    ) -> pa.Table:
        """`list_series` for asyncio."""
        with self._node_metrics.querying(database):
            wanted = WantedRows(database, policy, to_time(start), to_time(end), check_selection(selection), consistent)
            serving = self._require_serving()
            return await serving.calls.call_async(serving.make_listing(wanted, only).run(timeout))

    def delete(
        self,
        database: str,
        start: AnyTime = MIN_TIME,
        end: AnyTime = MAX_TIME,
        *,
        selection: Selection,
        policy: str | None = "",
        min_copies: int | None = None,
        dry_run: bool = False,
        actor: str = "",
        timeout: float = DEFAULT_WRITE_TIMEOUT_SECONDS,
    ) -> DeletionResult:
        """Deletes the rows that `read` would return. No later read or query has them, and no repair brings them back.

        It waits until the owners have erased the values from their files. The result says where some may remain.

        - ``selection``: ``Selection()`` means all series.
        - ``policy``: empty for the default policy, and None for all policies of the database.
        - ``min_copies``: as for `write`.
        - ``dry_run``: only count.
        - ``actor``: whom the history names. By default it is the node.
        - ``timeout``: seconds for each call of etcd, and for each batch of shards. Counting and erasing have no limit.

        Raises `DeletionUnsupported`, `ClusterHeld`, `ReadOnly` and the errors of `read` before anything is deleted.
        After `DeletionIncomplete` or `StoreClosed`, some points may be deleted. Repeat the call then.
        """
        with self._node_metrics.deleting(database):
            request = DeletionRequest(
                database, policy, to_time(start), to_time(end), selection, min_copies, dry_run, actor, timeout
            )
            serving = self._require_serving()
            return serving.calls.call(serving.make_deletion(request).run())

    async def delete_async(
        self,
        database: str,
        start: AnyTime = MIN_TIME,
        end: AnyTime = MAX_TIME,
        *,
        selection: Selection,
        policy: str | None = "",
        min_copies: int | None = None,
        dry_run: bool = False,
        actor: str = "",
        timeout: float = DEFAULT_WRITE_TIMEOUT_SECONDS,
    ) -> DeletionResult:
        """`delete` for asyncio. If the task is cancelled, some points may be deleted."""
        with self._node_metrics.deleting(database):
            request = DeletionRequest(
                database, policy, to_time(start), to_time(end), selection, min_copies, dry_run, actor, timeout
            )
            serving = self._require_serving()
            return await serving.calls.call_async(serving.make_deletion(request).run())

    def _begin_write(self, database: str) -> _Serving:
        with self._node_metrics.noting_failure(Operation.WRITES, database):
            return self._require_serving()

    def _read_pages(self, wanted: WantedRows) -> Generator[Batch, None, None]:
        serving = self._require_serving()
        pages = self._node_metrics.reading(wanted.database, serving.reader.read(wanted))
        with serving.calls.closing(pages):
            while (page := serving.calls.call(_next_page(pages))) is not None:
                yield page

    async def _read_pages_async(self, wanted: WantedRows) -> Pages:
        serving = self._require_serving()
        pages = self._node_metrics.reading(wanted.database, serving.reader.read(wanted))
        with serving.calls.closing(pages):
            while (page := await serving.calls.call_async(_next_page(pages))) is not None:
                yield page

    # --- The parts for rows, in the order in which `BaseNode` asks for them

    def _open_storage(self) -> LocalShards:
        log_missing_abilities(self._storage)
        return LocalShards(
            self._storage,
            self._report_damage,
            list_reported=self._list_damaged,
            reports=self,
            on_failure=self._note_storage_failure,
            require_disk=self._missing_disk.require_disk,
            on_duration=self._node_metrics.time_storage_call,
            times=self._times,
            supervisor=self._supervisor,
        )

    def _make_port(self, certificates: ServerCertificates | None, admit: Admit) -> NodeServer:
        async def wait_for_shards() -> GuardedShards:
            return (await self._wait_until_serving()).shards

        routes = () if self._own_routes is None else self._own_routes(self)
        return NodeServer(wait_for_shards, routes, certificates, admit, self._node_metrics.count_error_answer)

    def _open_gate(self, path: Path) -> Gate:
        return RowGate(self.store, self.node_id, path, shard_files=self._shard_files)

    async def _make_parts(
        self, gate: Gate, shards: LocalShards, certificates: ServerCertificates | None
    ) -> EngineParts:
        store, node_id = self.store, self.node_id
        await run_in_thread(self._open_digests, gate, shards)
        await run_in_thread(shards.versions.load)
        assert isinstance(gate, RowGate)  # `_open_gate` has made it.
        guarded = GuardedShards(gate, shards, self._times)
        peers = Peers(node_id, guarded, certificates, self._get_own_token())
        self._parts.push_async_callback(peers.close)
        missing = MissingTombstones(store, gate, shards, peers, self._times)
        self._parts.callback(missing.close)
        guarded.admit_rows = missing.admit_rows
        transfer = RowTransfer(
            store, node_id, shards, peers, self._times, gate.has_missed_a_start, gate.find_untrusted_files
        )
        start_serving = partial(self._start_serving_rows, gate, shards, guarded, peers)
        return EngineParts(peers.client, transfer, shards, shards.calls, start_serving)

    def _open_digests(self, gate: Gate, shards: LocalShards) -> None:
        assert self._directory is not None
        saved, note = shards.digests.saved, find_note(gate)
        note.on_older_image = saved.forget_all
        saved.open(DigestFile(self._storage.folder, note, self._directory.lock, self._missing_disk.require_disk))

    def _start_maintenance(self, gate: Gate, shards: LocalShards) -> None:
        self._run_in_background("looking for lost files", shards.watch_files)
        is_writing = partial(self._is_writing, gate)
        saver = DigestSaver(self.store, self.node_id, shards, is_writing, self._clock.now, self._times)
        self._run_in_background("saving the digests of shards", saver.run)
        if shards.compactions.is_wanted:
            # Digests go first. Catching up needs them, and a compaction may make rows slower to scan.
            compact = partial(shards.compactions.run, is_busy=lambda: is_writing() or saver.is_working)
            self._run_in_background("compacting shards", compact)

    def _is_writing(self, gate: Gate) -> bool:
        """Whether the node works on a write, for a client or as an owner."""
        return bool(self._intake.backlogs.bytes or gate.count_writes())

    async def _start_serving_rows(
        self, gate: Gate, shards: LocalShards, guarded: GuardedShards, peers: Peers, calls: LoopCalls
    ) -> _Serving:
        store, node_id = self.store, self.node_id
        self._start_maintenance(gate, shards)
        versions, waiting_for = Versions(self._clock.version_time), self._load_meter.waiting_for
        router = BatchRouter(AsyncMetaStore(store), peers, node_id, self._times.send_timeout, waiting_for)
        admit, choose_budget = partial(self._intake.admit_call, node_id), peers.known.choose_write_budget
        count_written = self._node_metrics.count_written
        await self._report_old_versions()
        checker = self._make_checker()
        writer = PointWriter(store, router, versions, admit, choose_budget, count_written, checker)
        self._parts.callback(writer.close)
        reader = RowReader(router, peers, self._times)
        make_query = partial(ClusterQuery, reader, peers, shards.queries)
        make_listing = partial(ClusterListing, reader, peers)
        make_deletion = partial(Deletion, AsyncMetaStore(store), peers, versions, self._times)
        return _Serving(guarded, writer, reader, make_query, make_listing, make_deletion, calls)

    async def _report_old_versions(self) -> None:
        assert self._directory is not None
        issued = await run_in_thread(
            IssuedVersions, self.store, self._directory.versions_file, self._clock.version_time
        )
        self._problems.add_source(issued.find_problems)

    def _make_checker(self) -> WriteChecker | None:
        if self._check_write is None:
            return None
        threads = CheckThreads(self._times)
        self._problems.add_source(threads.find_problems)
        return WriteChecker(self.store, self._check_write, threads)

    # --- What rows add to the jobs, the reports and the shutdown

    def _make_run(self, job: Job, fence: Fence, stopping: threading.Event) -> JobRun:
        version = self._job_versions[job.name].reserve(1)
        return JobRun(node=self, fence=fence, version=version, now=self.now(), stopping=stopping)

    def _look_at_disk(self) -> None:
        self._missing_disk.look()
        super()._look_at_disk()

    def _report_damage(self, shard_id: int, reason: str) -> None:
        """Reports partial damage. The node checks whatever it reads, so the rest of the shard can still be read."""
        assert self._gate is not None  # nothing calls the storage before there is one
        self._missing_disk.require_disk()  # the files may be intact on a disk that went away during the call
        self._gate.report_damage(shard_id, reason, is_partial=True)

    def _list_damaged(self) -> Iterable[int]:
        return () if self._gate is None else self._gate.damaged_shards()

    def _close_gate_when_idle(self, shards: LocalShards) -> None:
        super()._close_gate_when_idle(shards)
        shards.queries.join()


async def _next_page(pages: Pages) -> Batch | None:
    return await anext(pages, None)


def _iterate_rows(page: Batch) -> Iterator[Row]:
    for part in PageBudget.AS_ROWS.split(page):
        yield from to_rows(part)


def _check_write_check(check_write: object) -> None:
    if check_write is None:
        return
    # Nothing would await a coroutine, so it would let every write pass.
    if not callable(check_write) or inspect.iscoroutinefunction(check_write):
        raise ConfigurationInvalid(
            "invalid value for check_write",
            value=type(check_write).__name__,
            rule="it is a plain function, which runs in a thread",
            remedy="define it as `def check(node, database, rows): …`, without async",
        )


def _check_storage(storage: AnyStorage) -> None:
    if not hasattr(storage, "folder"):
        raise ConfigurationInvalid(
            f"the storage is a {type(storage).__name__} without a folder",
            value=type(storage).__name__,
            rule="its class is a ColumnStorage or ShardStorage, whose constructor calls super().__init__(folder)",
            remedy="pass MyStorage(folder)",
        )
