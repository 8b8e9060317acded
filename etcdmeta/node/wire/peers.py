"""`Peers`: sends requests to the owners of shards."""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable
from contextlib import AbstractAsyncContextManager, AsyncExitStack, aclosing, asynccontextmanager, suppress
from functools import partial
from typing import NamedTuple

from aiohttp import ClientResponse, StreamReader

from etcdmeta.agent.open_files import PAUSED_READS_PART, count_files
from etcdmeta.agent.tls import ServerCertificates
from etcdmeta.dataplane.streams import WORKING, Working
from etcdmeta.dataplane.wire.client import JSON_TYPE, OnProgress, await_result, ignore_progress, relay, write_own
from etcdmeta.dataplane.wire.encoding import KEEP_ALIVE, owner_error, raise_if_failure, receive_page
from etcdmeta.dataplane.wire.read_ahead import ReadAhead
from etcdmeta.errors import PointsRefused, QueriesUnsupported, ShardUnavailable
from etcdmeta.model.times import MAX_TIME, MIN_TIME
from etcdmeta.node.data import row_arrow, row_json
from etcdmeta.node.data.batches import Batch, drop_unused_names, find_misplaced_time, last_key
from etcdmeta.node.data.digests import Comparison
from etcdmeta.node.data.listings import make_listing
from etcdmeta.node.data.pages import PageBudget
from etcdmeta.node.data.queries import Question
from etcdmeta.node.data.rows import key_before
from etcdmeta.node.data.selection import EVERYTHING, Selection
from etcdmeta.node.data.stamps import RULE_UNKNOWN, GreatestVersion, Stamp
from etcdmeta.node.data.streams import Answering, OwnerPages
from etcdmeta.node.data.windows import WindowDigests
from etcdmeta.node.owner.shards import Differences, GuardedShards, StampedRows
from etcdmeta.node.wire import encoding, questions
from etcdmeta.node.wire.client import ColumnsUnknown, KnownPeers, NodeClient, PathUnknown
from etcdmeta.node.wire.deletion_peers import DeletionPeers
from etcdmeta.node.wire.file_peers import FilePeers
from etcdmeta.node.wire.paused_reads import PausedReads
from etcdmeta.node.wire.version_peers import VersionPeers
from etcdmeta.replication import Destination, remote_error
from etcdmeta.threads import run_in_thread


class _Download(NamedTuple):
    """An answer with rows. The receiver applies ``still_to_select``, for an owner that knows no selections."""

    response: ClientResponse
    pages: OwnerPages
    still_to_select: Selection = EVERYTHING


class Peers:
    """Reaches other nodes over the wire, and this node directly. Belongs to one event loop.

    Whichever node is asked, the methods raise only what `remote_error` returns. `PeerClient` describes the last two
    arguments.
    """

    def __init__(
        self, node_id: int, own: GuardedShards, certificates: ServerCertificates | None, token: str = ""
    ) -> None:
        self._node_id = node_id
        self._own = own
        self.known = KnownPeers(node_id)
        self.client = NodeClient(certificates, self.known, token)
        self.deletions = DeletionPeers(node_id, own, self.client)
        self.versions = VersionPeers(node_id, own.versions, self.client)
        self.files = FilePeers(self.client)
        self._paused_reads = PausedReads(count_files(PAUSED_READS_PART))

    async def close(self) -> None:
        await self.client.close()

    async def write(
        self, to: Destination, rows: Batch, on_progress: OnProgress | None = None, stamp: Stamp | None = None
    ) -> GreatestVersion:
        """Returns when the rows are durable on that owner. The result counts only if the ``stamp`` has a moment.

        ``on_progress`` gets the owner's `WriteQueue.progress` while the write waits or is refused. With it, the write
        has no timeout: the caller must cancel it.

        Raises `RowsDeleted` if the owner refuses the rows because a deletion covers some of them.
        """
        try:
            return await self._write(to, rows, on_progress, stamp)
        except PointsRefused:
            await self.deletions.require_not_deleted(to, rows)
            raise

    async def _write(
        self, to: Destination, rows: Batch, on_progress: OnProgress | None, stamp: Stamp | None
    ) -> GreatestVersion:
        if to.node_id == self._node_id:
            await write_own(self._own.writes, to, StampedRows(rows, stamp), on_progress or ignore_progress)
            self.known.note_write(has_columns=self._own.has_columns(to.ticket))
            return (stamp and self._own.versions.answer_write(to.ticket, stamp)) or RULE_UNKNOWN
        post = partial(self._post, to, on_progress, stamp)
        may_try_columns, answers = True, []
        while rows:
            if may_try_columns and self.known[to.node_id].knows_columns:
                may_try_columns = False
                with suppress(ColumnsUnknown):
                    answers.append(await post(row_arrow.encode_batch(rows), encoding.COLUMNS_TYPE))
                    break
            count = PageBudget.AS_ROWS.count_first_page(rows)
            answers.append(await post(row_json.encode_rows(rows[:count]), JSON_TYPE))
            rows = rows[count:]
        return answers[0] if answers else RULE_UNKNOWN  # The later ones may count this very write.

    async def _post(
        self, to: Destination, on_progress: OnProgress | None, stamp: Stamp | None, body: bytes, body_type: str
    ) -> GreatestVersion:
        path, headers = encoding.WRITE_PATH, encoding.encode_stamp(stamp)
        async with self.client.request(
            "POST", to, path, headers=headers, body=body, body_type=body_type, on_progress=on_progress
        ) as response:
            self.known.note_write(has_columns=response.headers.get(encoding.KEEPS_HEADER) == encoding.KEEPS_COLUMNS)
            await await_result(to, response, on_progress or ignore_progress)
            return encoding.decode_greatest(to.host, response.headers)

    def read(self, owner: Destination, start: int, end: int, selection: Selection = EVERYTHING) -> OwnerPages:
        """Yields an owner's selected rows. Also raises `ReadInterrupted`."""
        if owner.node_id == self._node_id:
            return relay(self._own.read(owner.ticket, start, end, selection), remote_error)
        return self._read_remote(owner, start, end, selection)

    def query(self, owner: Destination, question: Question, timeout: float) -> Answering:
        """Asks an owner for its answer. Also raises `InvalidQuery` and `QueriesUnsupported`."""
        if owner.node_id == self._node_id:
            return relay(self._own.query(owner.ticket, question), owner_error)
        if question.is_listing:
            return self._list_remote(owner, question, timeout)
        return self._query_remote(owner, question, timeout)

    async def export(self, source: Destination) -> OwnerPages:
        """Yields all rows of a shard, for a copy. A copy needs no order, so that is not checked."""
        async with self._download(source, encoding.EXPORT_PATH, MIN_TIME, MAX_TIME) as download:
            async for page in download.pages:
                yield page

    def read_differences(self, owner: Destination, comparison: Comparison) -> AbstractAsyncContextManager[Differences]:
        """Asks another node where it differs. Entering also raises `CannotCompare`."""
        return self._compare(owner, encoding.READ_DIFFERENCES_PATH, comparison)

    def export_differences(
        self, source: Destination, comparison: Comparison, *, has_tombstones: bool
    ) -> AbstractAsyncContextManager[Differences]:
        """Asks the source of a copy where it differs. Without ``has_tombstones``, it may raise `TombstonesFirst`."""
        query = encoding.HAS_TOMBSTONES_QUERY if has_tombstones else ""
        return self._compare(source, encoding.EXPORT_DIFFERENCES_PATH, comparison, query)

    async def export_digests(self, source: Destination, *, has_tombstones: bool) -> WindowDigests | None:
        """Asks the source of a copy for its saved digests. Also raises `PathUnknown` and `TombstonesFirst`."""
        query = encoding.HAS_TOMBSTONES_QUERY if has_tombstones else ""
        async with self.client.request("GET", source, encoding.EXPORT_DIGESTS_PATH, query=query) as response:
            try:
                return encoding.decode_digests(await receive_page(response.content))
            except ValueError:
                raise ShardUnavailable(f"{source.host} sent invalid digests") from None

    @asynccontextmanager
    async def _compare(
        self, owner: Destination, path: str, comparison: Comparison, query: str = ""
    ) -> AsyncIterator[Differences]:
        body = encoding.encode_comparison(comparison)
        async with AsyncExitStack() as stack:
            response = await stack.enter_async_context(self.client.request("POST", owner, path, query=query, body=body))
            stream: StreamReader | ReadAhead = response.content
            if path == encoding.EXPORT_DIFFERENCES_PATH:
                stream = await stack.enter_async_context(ReadAhead(response.content))
            try:
                ranges = encoding.decode_ranges(await receive_page(stream), comparison)
            except ValueError:
                raise ShardUnavailable(f"{owner.host} sent invalid ranges") from None
            async with aclosing(_receive_rows(owner, response, stream, row_json.decode_checked_rows)) as pages:
                yield Differences(ranges, pages)

    async def _query_remote(self, owner: Destination, question: Question, timeout: float) -> Answering:
        try:
            async with aclosing(self._ask(owner, encoding.QUERY_PATH, question, timeout)) as steps:
                async for step in steps:
                    yield step
        except PathUnknown:
            raise QueriesUnsupported(f"{owner.host} does not know queries") from None

    async def _list_remote(self, owner: Destination, question: Question, timeout: float) -> Answering:
        """Asks for the list, or makes it from the rows of an owner that does not know lists."""
        listing = make_listing(question.request.decode())
        with suppress(PathUnknown):
            async with aclosing(self._ask(owner, encoding.LIST_SERIES_PATH, question, timeout)) as steps:
                async for step in steps:
                    if step is not WORKING:
                        listing.check(step)
                    yield step
            return
        async with aclosing(self._read_remote(owner, question.start, question.end, question.selection)) as pages:
            async for page in pages:
                if page is not WORKING:
                    await run_in_thread(listing.add, page)
                yield WORKING
        yield await run_in_thread(listing.answer)

    def _ask(self, owner: Destination, path: str, question: Question, timeout: float) -> Answering:
        times = f"&start={question.start}&end={question.end}"
        return self.client.ask(owner, path, times, questions.encode_query(question, timeout))

    async def _read_remote(self, owner: Destination, start: int, end: int, selection: Selection) -> OwnerPages:
        """Yields the selected rows of another node, and checks their order."""
        after = key_before(start)
        async with self._download_selected(owner, start, end, selection) as download:
            async for page in download.pages:
                if page is not WORKING:
                    if find_misplaced_time(page, after, end) is not None:
                        raise ShardUnavailable(f"{owner.host} sent rows that are out of order, or outside of the range")
                    after = last_key(page)
                with self._paused_reads.pausing(download.response):
                    yield _keep_selected(page, download.still_to_select)

    @asynccontextmanager
    async def _download_selected(
        self, owner: Destination, start: int, end: int, selection: Selection
    ) -> AsyncIterator[_Download]:
        """Asks for the selected rows, or for all if the owner does not know selections."""
        if selection != EVERYTHING:
            body = questions.encode_selection(selection)
            with suppress(PathUnknown):  # It comes only before the answer's first page.
                async with self._download(owner, encoding.SELECT_PATH, start, end, body) as download:
                    yield download
                return
        async with self._download(owner, encoding.READ_PATH, start, end) as download:
            yield download._replace(still_to_select=selection)

    @asynccontextmanager
    async def _download(
        self, owner: Destination, path: str, start: int, end: int, body: bytes | None = None
    ) -> AsyncIterator[_Download]:
        method = "GET" if body is None else "POST"
        async with (
            self.client.request(method, owner, path, query=f"&start={start}&end={end}", body=body) as response,
            aclosing(_receive_rows(owner, response, response.content, row_json.decode_rows)) as pages,
        ):
            yield _Download(response, pages)


def _keep_selected(page: Batch | Working, selection: Selection) -> Batch | Working:
    if page is WORKING or selection == EVERYTHING:
        return page
    return drop_unused_names(selection.filter(page)) or WORKING


async def _receive_rows(
    owner: Destination,
    response: ClientResponse,
    stream: StreamReader | ReadAhead,
    decode_json: Callable[[bytes], Batch],
) -> OwnerPages:
    decode = row_arrow.decode_batch if response.content_type == encoding.COLUMNS_TYPE else decode_json
    may_skip_rows = response.url.path == encoding.SELECT_PATH or encoding.DELETIONS_HEADER in response.headers
    while page := await receive_page(stream):
        if page == KEEP_ALIVE and may_skip_rows:
            yield WORKING
            continue
        try:
            raise_if_failure(page)
            rows = decode(page)
        except (PointsRefused, ValueError):
            raise ShardUnavailable(f"{owner.host} sent invalid rows") from None
        if rows:
            yield rows
