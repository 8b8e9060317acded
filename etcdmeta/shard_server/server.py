"""`ShardServer`: what opaque entries add to a `BaseNode`, which starts and stops the parts."""

from __future__ import annotations

import logging
from collections.abc import Callable, Coroutine, Iterable
from pathlib import Path
from typing import Any, NamedTuple

from etcdmeta.agent.config import AgentConfig
from etcdmeta.agent.disk_monitor import WatchedDisk
from etcdmeta.agent.jobs import Job
from etcdmeta.agent.tls import ServerCertificates
from etcdmeta.callbacks import run_callback
from etcdmeta.copies.copying import DEFAULT_GRACE_SECONDS
from etcdmeta.dataplane.base_node import BaseNode, EngineParts
from etcdmeta.dataplane.loop_calls import LoopCalls
from etcdmeta.dataplane.query_limits import DEFAULT_QUERY_TIMEOUT_SECONDS, check_request
from etcdmeta.dataplane.times import DataPlaneTimes
from etcdmeta.dataplane.traffic.failing_requests import FailingRequests
from etcdmeta.dataplane.traffic.failure_log import Operation
from etcdmeta.dataplane.traffic.metrics import RequestMetrics
from etcdmeta.dataplane.wire.port import Admit
from etcdmeta.errors import EtcdMetaError
from etcdmeta.model.times import AnyTime, to_time
from etcdmeta.replication import Gate
from etcdmeta.replication.gate_start import ShardFiles
from etcdmeta.replication.write import DEFAULT_WRITE_TIMEOUT_SECONDS
from etcdmeta.shard_server.arguments import check_engine, check_on_failure
from etcdmeta.shard_server.checked_engine import CheckedEngine
from etcdmeta.shard_server.coordinator import Coordinator
from etcdmeta.shard_server.engine import Engine, Entry
from etcdmeta.shard_server.engine_calls import EngineCalls
from etcdmeta.shard_server.entries import check_entries, cut_into_batches
from etcdmeta.shard_server.owner import GuardedEngine, Question
from etcdmeta.shard_server.transfer import EntryTransfer
from etcdmeta.shard_server.wire import EntryPeers, EntryPort
from etcdmeta.threads import Threads

log = logging.getLogger("etcdmeta.node")

_DEFAULT_TIMES = DataPlaneTimes()


class _Serving(NamedTuple):
    """The parts that exist once the node has joined."""

    owner: GuardedEngine
    coordinator: Coordinator
    calls: LoopCalls


class ShardServer(BaseNode):
    """A node of a cluster that keeps its entries in ``engine``.

    It is an `Agent` that also replicates writes, queries any owner, moves shards, catches up after missed writes, heals
    lost and damaged shards, and deletes expired ones. Start it in ``async with`` or ``with``, in one process. Then any
    event loop may write and query; a thread without one calls ``asyncio.run(server.write(…))``. Its `store` changes the
    metadata, as in ``server.store.create_database("logs")``.

    - ``config``: it needs ``data_dir`` and ``host``. The node listens at ``host`` for other nodes, or at that port of
      all addresses if the agent listens on all. Beyond loopback, it needs ``tls`` with a client authority.
    - ``on_failure``: gets the error if the running node has ended by itself, such as `NodeRemoved`. It runs in a thread
      of its own, and should end the program. Leaving the ``with`` block raises the same error.
    - ``grace``: seconds until a shard is dropped that the node no longer owns.
    - ``shard_files``: only after `GateFileLost`. See `Gate`.
    - ``jobs``: each `Job` runs on one of the nodes that have it.
    - ``times``: for etcdmeta's own tests.

    The start raises the errors of `Agent` and of `Gate`.
    """

    _require_serving: Callable[[], _Serving]
    _wait_until_serving: Callable[[], Coroutine[Any, Any, _Serving]]

    def __init__(
        self,
        config: AgentConfig,
        engine: Engine,
        *,
        on_failure: Callable[[EtcdMetaError], object] | None = None,
        grace: float = DEFAULT_GRACE_SECONDS,
        shard_files: ShardFiles | None = None,
        jobs: Iterable[Job] = (),
        times: DataPlaneTimes = _DEFAULT_TIMES,
    ) -> None:
        check_engine(engine)
        check_on_failure(on_failure)
        super().__init__(config, engine.folder, grace, times, shard_files, jobs=jobs)
        if config.disk is None:
            self._disk = WatchedDisk(engine.folder, has_all_shards=True)  # That is a rule of `Engine`.
        self._trusts_loopback = False  # Its program opens the HTTP port for metrics, and may never create an admin.
        self._on_failure = on_failure
        self._engine = CheckedEngine(engine, self._get_gate)
        failing = self._watch_requests(FailingRequests)
        self._requests = RequestMetrics(self._metrics.registry, self._load_meter, failing, lambda: self.store)

    async def write(
        self,
        database: str,
        policy: str,
        entries: Iterable[Entry],
        *,
        min_copies: int | None = None,
        timeout: float = DEFAULT_WRITE_TIMEOUT_SECONDS,
    ) -> None:
        """Stores entries. When this returns, every owner that serves their shards has them, now and later.

        - ``policy``: empty for the default policy.
        - ``min_copies``: how many serving owners must have them; by default 2 of 3, and 1 of 2. Others that fail are
          marked, and catch up later.
        - ``timeout``: seconds for each batch. A large write is cut into batches of 10,000 entries or 2 MB.

        Raises `PointsRefused` for something that is not a valid `Entry`, and stores nothing then. Raises
        `NotAcknowledged` with the entries that are not safe, and their causes: for example the engine's
        `PointsRefused`, `DatabaseNotFound`, or `NodeBusy` if too many writes are waiting. Raises `Unavailable` before
        the start, and `StoreClosed` once the node is stopping. If the task is cancelled, no entry is acknowledged.
        """
        with self._requests.noting_failure(Operation.WRITES, database):
            serving = self._require_serving()
        listed = list(entries)  # If the caller's iterator raises an error, that must not count as a failed write.
        with self._requests.writing(database):
            check_entries(listed)
            writing = serving.coordinator.write(database, policy, cut_into_batches(listed), min_copies, timeout)
            await serving.calls.call_async(writing)

    async def query(
        self,
        database: str,
        policy: str,
        start: AnyTime,
        end: AnyTime,
        request: bytes,
        *,
        timeout: float = DEFAULT_QUERY_TIMEOUT_SECONDS,
    ) -> list[bytes]:
        """Returns one `Engine.answer` for each shard between ``start`` and ``end``, the oldest shard groups first.

        Together they cover each entry that was acknowledged before the call. A shard that has never had an entry may
        give no answer. After a truncation, a shard can give several, and an entry that was written twice can be in two.

        If an owner fails, or has not answered within 5 s, another one is asked. Raises `ShardUnavailable` if no owner
        of a shard answers, and `QueryTimedOut` after ``timeout`` seconds. Raises `InvalidQuery` if an engine refuses
        the request, if that has more than 1 MB, or if the answers have more than 100 MB. Raises `DatabaseNotFound`,
        `PolicyNotFound`, `InvalidTime`, and `Unavailable` without etcd.
        """
        with self._requests.querying(database):
            serving = self._require_serving()
            check_request(request, "split the query")
            question = Question(to_time(start), to_time(end), request)
            return await serving.calls.call_async(serving.coordinator.query(database, policy, question, timeout))

    # --- The parts for entries, in the order in which `BaseNode` asks for them

    def _open_storage(self) -> EngineCalls:
        time_call = self._requests.time_storage_call
        return EngineCalls(self._engine, self, self._note_storage_failure, self._times, time_call)

    def _make_port(self, certificates: ServerCertificates | None, admit: Admit) -> EntryPort:
        async def wait_for_owner() -> GuardedEngine:
            return (await self._wait_until_serving()).owner

        return EntryPort(wait_for_owner, certificates, admit, self._times)

    def _open_gate(self, path: Path) -> Gate:
        return Gate(self.store, self.node_id, path, shard_exists=self._engine.exists, shard_files=self._shard_files)

    async def _make_parts(
        self, gate: Gate, storage: EngineCalls, certificates: ServerCertificates | None
    ) -> EngineParts:
        owner = GuardedEngine(gate, self._engine, storage, self._times)
        peers = EntryPeers(owner, certificates, self._get_own_token())
        self._parts.push_async_callback(peers.close)

        async def start_serving(calls: LoopCalls) -> _Serving:
            coordinator = Coordinator(self.store, self.node_id, peers, self._requests, self._load_meter, self._times)
            return _Serving(owner, coordinator, calls)

        transfer = EntryTransfer(self.store, self.node_id, self._engine, storage, peers)
        return EngineParts(peers, transfer, searched_shards=None, storage_calls=storage, start_serving=start_serving)

    def _get_gate(self) -> Gate:
        assert self._gate is not None  # Nothing calls the engine before there is one.
        return self._gate

    # --- The end

    async def _shut_down(self) -> None:
        was_ready = self.health.is_ready  # Otherwise the start raises the error.
        try:
            await super()._shut_down()
        finally:
            if was_ready and self._failure is not None and self._on_failure is not None:
                # It may call `stop`, which waits for this thread.
                Threads("on-failure").submit(_tell_program, self._on_failure, self._failure)


def _tell_program(on_failure: Callable[[EtcdMetaError], object], failure: EtcdMetaError) -> None:
    try:
        run_callback("on_failure", on_failure, failure)
    except BaseException as error:  # In this thread, even SystemExit would end nothing.
        if error is not failure:  # `stop` raises it again, and the log has it already.
            log.exception("on_failure has raised an error; to end the program, send it a signal")
