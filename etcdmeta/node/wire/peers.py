"""`Peers`: sends requests to the owners of shards."""

from __future__ import annotations

import math
from collections.abc import AsyncIterator, Callable
from contextlib import AbstractAsyncContextManager, aclosing, asynccontextmanager, suppress
from http import HTTPStatus

from aiohttp import (
    ClientResponse,
)

from etcdmeta import clock
from etcdmeta.agent.open_files import PAUSED_READS_PART, count_files
from etcdmeta.agent.tls import ServerCertificates
from etcdmeta.errors import PointsRefused, QueriesUnsupported, ShardUnavailable
from etcdmeta.model.times import MAX_TIME, MIN_TIME
from etcdmeta.node.data import row_arrow, row_json
from etcdmeta.node.data.batches import NO_ROWS, Batch, drop_unused_names, find_misplaced_time, last_key
from etcdmeta.node.data.digests import Comparison
from etcdmeta.node.data.pages import count_first_page
from etcdmeta.node.data.queries import Answering, Question
from etcdmeta.node.data.rows import key_before
from etcdmeta.node.data.selection import EVERYTHING, Selection
from etcdmeta.node.owner.shards import Differences, GuardedShards, Pages
from etcdmeta.node.wire import encoding, questions
from etcdmeta.node.wire.client import (
    JSON_TYPE,
    ColumnsUnknown,
    NodeClient,
    OnProgress,
    PathUnknown,
    as_remote_errors,
    await_own_result,
    await_result,
    ignore_progress,
    relay,
)
from etcdmeta.node.wire.deletion_peers import DeletionPeers
from etcdmeta.node.wire.paused_reads import PausedReads
from etcdmeta.replication import Destination, remote_error

_ROW_OWNER_MEMORY_SECONDS = 60.0


class Peers:
    """Reaches other nodes over the wire, and this node directly. Belongs to one event loop.

    Whichever node is asked, the methods raise only what `remote_error` returns. ``certificates``: for mutual TLS.
    ``can_share``: whether a node has recorded that it takes part in verification.
    """

    def __init__(
        self,
        node_id: int,
        own: GuardedShards,
        certificates: ServerCertificates | None,
        can_share: Callable[[int], bool],
    ) -> None:
        self._node_id = node_id
        self._own = own
        self._client = NodeClient(certificates, can_share)
        self.deletions = DeletionPeers(node_id, own, self._client)
        self._rows_met_at: float | None = None
        """When an owner that keeps rows last answered a write. None before any owner has answered one."""
        self._paused_reads = PausedReads(count_files(PAUSED_READS_PART))

    async def close(self) -> None:
        await self._client.close()

    def knows_columns(self, node_id: int) -> bool:
        """Whether the node has said so in its latest answer."""
        return node_id in self._client.column_nodes

    def may_meet_rows(self) -> bool:
        """Whether writes may go to an owner that keeps rows. It would seem silent during a full batch of columns."""
        return self._rows_met_at is None or clock.monotonic() - self._rows_met_at < _ROW_OWNER_MEMORY_SECONDS

    def _note_write(self, *, has_columns: bool) -> None:
        if not has_columns:
            self._rows_met_at = clock.monotonic()
        elif self._rows_met_at is None:
            self._rows_met_at = -math.inf

    async def write(self, to: Destination, rows: Batch, on_progress: OnProgress | None = None) -> None:
        """Returns when the rows are durable on that owner.

        ``on_progress`` gets the owner's `WriteQueue.progress` while the write waits or is refused. With it, the write
        has no timeout: the caller must cancel it.

        Raises `RowsDeleted` if the owner refuses the rows because a deletion covers some of them.
        """
        try:
            await self._write(to, rows, on_progress)
        except PointsRefused:
            await self.deletions.require_not_deleted(to, rows)
            raise

    async def _write(self, to: Destination, rows: Batch, on_progress: OnProgress | None) -> None:
        if to.node_id == self._node_id:
            with as_remote_errors():
                await self._write_own(to, rows, on_progress or ignore_progress)
            self._note_write(has_columns=self._own.has_columns(to.ticket))
            return
        may_try_columns = True
        while rows:
            if may_try_columns and self.knows_columns(to.node_id):
                may_try_columns = False
                with suppress(ColumnsUnknown):
                    await self._post(to, row_arrow.encode_batch(rows), encoding.COLUMNS_TYPE, on_progress)
                    return
            count = count_first_page(rows, as_rows=True)
            await self._post(to, row_json.encode_rows(rows[:count]), JSON_TYPE, on_progress)
            rows = rows[count:]

    async def _post(self, to: Destination, body: bytes, body_type: str, on_progress: OnProgress | None) -> None:
        path = encoding.WRITE_PATH
        async with self._client.request(
            "POST", to, path, body=body, body_type=body_type, on_progress=on_progress
        ) as response:
            self._note_write(has_columns=response.headers.get(encoding.KEEPS_HEADER) == encoding.KEEPS_COLUMNS)
            if response.status == HTTPStatus.ACCEPTED:
                await await_result(to, response, on_progress or ignore_progress)

    async def _write_own(self, to: Destination, rows: Batch, on_progress: OnProgress) -> None:
        writes = self._own.writes
        if (refusal := writes.find_refusal()) is not None:
            on_progress(writes.progress)
            raise refusal
        # The rows count for no bytes here, because the request that has brought them holds them anyway.
        await await_own_result(writes.store(to.ticket, rows, size=0), on_progress)

    def read(self, owner: Destination, start: int, end: int, selection: Selection = EVERYTHING) -> Pages:
        """Also raises `ReadInterrupted`."""
        if owner.node_id == self._node_id:
            return relay(self._own.read(owner.ticket, start, end, selection), remote_error)
        if selection == EVERYTHING:
            return self._read_remote(owner, encoding.READ_PATH, start, end)
        return self._select_remote(owner, start, end, selection)

    def query(self, owner: Destination, question: Question, timeout: float) -> Answering:
        """Also raises `InvalidQuery` and `QueriesUnsupported`."""
        if owner.node_id == self._node_id:
            return relay(self._own.query(owner.ticket, question), questions.owner_error)
        return self._query_remote(owner, question, timeout)

    async def export(self, source: Destination) -> Pages:
        """All rows of a shard, for a copy. A copy needs no order, so that is not checked."""
        async with self._download(source, encoding.EXPORT_PATH, MIN_TIME, MAX_TIME) as (_, pages):
            async for page in pages:
                yield page

    def read_differences(self, owner: Destination, comparison: Comparison) -> AbstractAsyncContextManager[Differences]:
        """Asks another node where it differs. Entering also raises `CannotCompare`."""
        return self._compare(owner, encoding.READ_DIFFERENCES_PATH, comparison)

    def export_differences(
        self, source: Destination, comparison: Comparison, *, has_tombstones: bool
    ) -> AbstractAsyncContextManager[Differences]:
        """`read_differences` for a copy. Unless the copy has fetched them, entering may raise `TombstonesFirst`."""
        query = f"&{encoding.HAS_TOMBSTONES}=1" if has_tombstones else ""
        return self._compare(source, encoding.EXPORT_DIFFERENCES_PATH, comparison, query)

    @asynccontextmanager
    async def _compare(
        self, owner: Destination, path: str, comparison: Comparison, query: str = ""
    ) -> AsyncIterator[Differences]:
        body = encoding.encode_comparison(comparison)
        async with self._client.request("POST", owner, path, query=query, body=body) as response:
            try:
                ranges = encoding.decode_ranges(await encoding.receive_page(response.content), comparison)
            except ValueError:
                raise ShardUnavailable(f"{owner.host} sent invalid ranges") from None
            async with aclosing(_receive_rows(owner, response, row_json.decode_checked_rows)) as pages:
                yield Differences(ranges, pages)

    async def _select_remote(self, owner: Destination, start: int, end: int, selection: Selection) -> Pages:
        body = questions.encode_selection(selection)
        try:
            async with aclosing(self._read_remote(owner, encoding.SELECT_PATH, start, end, body)) as pages:
                async for page in pages:
                    yield page
        except PathUnknown:
            async with aclosing(self._read_remote(owner, encoding.READ_PATH, start, end)) as pages:
                async for page in pages:
                    yield drop_unused_names(selection.filter(page))

    async def _query_remote(self, owner: Destination, question: Question, timeout: float) -> Answering:
        body = questions.encode_query(question, timeout)
        times = f"&start={question.start}&end={question.end}"
        try:
            async with aclosing(self._client.ask(owner, encoding.QUERY_PATH, times, body)) as steps:
                async for step in steps:
                    yield step
        except PathUnknown:
            raise QueriesUnsupported(f"{owner.host} does not know queries; upgrade it") from None

    async def _read_remote(
        self, owner: Destination, path: str, start: int, end: int, body: bytes | None = None
    ) -> Pages:
        after = key_before(start)
        async with self._download(owner, path, start, end, body) as (response, pages):
            async for page in pages:
                if find_misplaced_time(page, after, end) is not None:
                    raise ShardUnavailable(f"{owner.host} sent rows that are out of order, or outside of the range")
                if page:
                    after = last_key(page)
                with self._paused_reads.pausing(response):
                    yield page

    @asynccontextmanager
    async def _download(
        self, owner: Destination, path: str, start: int, end: int, body: bytes | None = None
    ) -> AsyncIterator[tuple[ClientResponse, Pages]]:
        method = "GET" if body is None else "POST"
        async with (
            self._client.request(method, owner, path, query=f"&start={start}&end={end}", body=body) as response,
            aclosing(_receive_rows(owner, response, row_json.decode_rows)) as pages,
        ):
            yield response, pages


async def _receive_rows(owner: Destination, response: ClientResponse, decode_json: Callable[[bytes], Batch]) -> Pages:
    decode = row_arrow.decode_batch if response.content_type == encoding.COLUMNS_TYPE else decode_json
    may_skip_rows = response.url.path == encoding.SELECT_PATH or encoding.DELETIONS_HEADER in response.headers
    while page := await encoding.receive_page(response.content):
        if page == encoding.KEEP_ALIVE and may_skip_rows:
            yield NO_ROWS
            continue
        try:
            questions.raise_if_failure(page)
            rows = decode(page)
        except (PointsRefused, ValueError):
            raise ShardUnavailable(f"{owner.host} sent invalid rows") from None
        if rows:
            yield rows
