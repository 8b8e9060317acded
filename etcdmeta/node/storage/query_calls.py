"""`QueryCalls`: runs queries and listings in threads of their own, outside of the turns, so that no write waits."""

from __future__ import annotations

import asyncio
import threading
import traceback
from collections.abc import Awaitable, Callable, Iterator
from contextvars import copy_context
from functools import partial

import pyarrow as pa

from etcdmeta import clock
from etcdmeta.dataplane.loop_calls import LoopCalls
from etcdmeta.dataplane.query_limits import check_answer_size
from etcdmeta.dataplane.storage.calls import StorageCalls, make_stopping_refusal, make_storage_threads, submit_call
from etcdmeta.dataplane.storage.hangs import Call
from etcdmeta.dataplane.storage.turns import Purpose
from etcdmeta.dataplane.streams import WORKING
from etcdmeta.errors import EtcdMetaError, InvalidInput, InvalidQuery, QueriesUnsupported, ShardDamaged
from etcdmeta.node.data.batches import ROW_SCHEMA, Batch
from etcdmeta.node.data.listings import Listing, make_listing
from etcdmeta.node.data.queries import Question, ShardQuery
from etcdmeta.node.data.selection import EVERYTHING
from etcdmeta.node.data.streams import Answering, OwnerPages
from etcdmeta.node.storage.answer_memory import AnswerMemory, NoRoom, report_memory
from etcdmeta.node.storage.base import AnyStorage
from etcdmeta.node.times import NodeTimes

MAX_RUNNING_QUERIES = 12
"""It is more than `MAX_PARALLEL_SHARDS`, so that one query cannot take all threads."""
_MIN_BATCH_BYTES = 100_000
"""Smaller batches of an answer are joined. For large ones, that would only double the memory."""

_ReadPages = Callable[[], OwnerPages]


class QueryCalls:
    """Passes queries to the storage of this node."""

    def __init__(self, storage: AnyStorage, calls: StorageCalls, times: NodeTimes) -> None:
        self._storage = storage
        self._calls = calls
        self._times = times
        self._threads = make_storage_threads(MAX_RUNNING_QUERIES)
        self._memory = AnswerMemory()
        self._is_closed = False

    def close(self) -> None:
        self._is_closed = True
        self._threads.close()
        self._threads.cancel_waiting()

    def join(self) -> None:
        """Blocks until no query is in the storage. An engine can crash if the process ends under it."""
        self._threads.join()

    async def answer(self, question: Question, read: _ReadPages, shard_id: int | None = None) -> Answering:
        """Lets the storage answer from the rows that ``read`` yields, or from the files of ``shard_id``.

        Raises the errors of the pages, `InvalidQuery`, `QueriesUnsupported` and `ShardUnavailable`.
        """
        self._require_open()
        has_begun = threading.Event()
        result = asyncio.create_task(self._answer_in_place(partial(self._attempt, question, read, shard_id, has_begun)))
        shown_at = clock.monotonic()
        try:
            while not await self._wait_for(result):
                # Without a thread, it is silent for so long that the asker tries another owner as well.
                if has_begun.is_set() or clock.monotonic() - shown_at >= self._times.page_timeout / 2:
                    shown_at = clock.monotonic()
                    yield WORKING
            yield result.result()
        finally:
            result.cancel()
            await asyncio.gather(result, return_exceptions=True)
            del result  # Its error refers to this frame, and that cycle would keep the request in memory.

    async def _answer_in_place(self, attempt: Callable[[], Awaitable[pa.Table]]) -> pa.Table:
        with self._memory.open_place() as place:
            return await place.run(attempt)

    async def _attempt(
        self, question: Question, read: _ReadPages, shard_id: int | None, has_begun: threading.Event
    ) -> pa.Table:
        self._require_open()
        pages = read()
        rows = _RowFeed(pages)
        query = ShardQuery(
            request=question.request,
            start=question.start,
            end=question.end,
            selection=question.selection,
            rows=rows.open(),
            shard_id=shard_id,
        )
        run = partial(self._run, question, query, rows, has_begun)
        try:
            with rows.calls.closing(pages):
                return await submit_call(self._threads, partial(copy_context().run, run))
        finally:
            query.ended.set()
            await rows.close()

    async def _wait_for(self, result: asyncio.Future[pa.Table]) -> bool:
        await asyncio.wait([result], timeout=self._times.keep_alive)
        self._require_open()
        return result.done()

    def _require_open(self) -> None:
        if self._is_closed:
            raise make_stopping_refusal()

    def _run(self, question: Question, query: ShardQuery, rows: _RowFeed, has_begun: threading.Event) -> pa.Table:
        has_begun.set()
        try:
            with self._calls.timing(question.method):
                answer = self._list(query) if question.is_listing else _load_answer(self._storage.answer_query(query))
        except BaseException as error:  # even SystemExit, which would end the event loop without a shutdown
            # The frames refer to the storage's stream, which may keep files from an erasure for as long as it lives.
            traceback.clear_frames(error.__traceback__)
            if isinstance(error, NoRoom):
                raise
            rows.raise_failure()
            if isinstance(error, QueriesUnsupported | ShardDamaged):
                raise  # As its own cause, it would be a cycle, and keep the request in memory.
            raise self._explain(error, question.method, query) from error
        rows.raise_failure()
        return answer

    def _list(self, query: ShardQuery) -> pa.Table:
        found = query.rows if query.shard_id is None else self._storage.list_series(query)
        still_to_select = EVERYTHING if found is query.rows else query.selection
        listing = make_listing(query.request.decode(errors="surrogateescape"), still_to_select)
        with _open_answer(found, "list_series") as stream:
            for batch in stream:
                if query.ended.is_set():
                    raise make_stopping_refusal()
                listing.check(batch)
                listing.add(batch)
                report_memory(Listing, listing.merged_bytes)
        return listing.answer()

    def _explain(self, error: BaseException, method: str, query: ShardQuery) -> EtcdMetaError:
        if isinstance(error, InvalidInput):
            return InvalidQuery(error.message, value=error.value, rule=error.rule, remedy=error.remedy)
        if query.ended.is_set():  # Any error is a proper way to stop, and does not belong in the log.
            return make_stopping_refusal()
        return self._calls.explain_failure(Call(method, query.shard_id, Purpose.READ), error)


class _RowFeed:
    """Brings pages from the event loop to the storage's threads."""

    def __init__(self, pages: OwnerPages) -> None:
        self.calls = LoopCalls()
        self._pages = pages
        self._failure: Exception | None = None
        self._is_closed = False

    def open(self) -> pa.RecordBatchReader:
        return pa.RecordBatchReader.from_batches(ROW_SCHEMA, self._read())

    async def close(self) -> None:
        self._is_closed = True
        await self.calls.close(timeout=0)

    def raise_failure(self) -> None:
        """Raises the error of the rows, if they had one.

        The storage's library may have turned it into one of its own, or taken it for the end of the rows.
        """
        if self._failure is not None:
            raise self._failure

    def _read(self) -> Iterator[Batch]:
        try:
            while (page := self.calls.call(self._fetch_rows())) is not None:
                yield page
        except Exception as error:
            self._failure = error
            raise

    async def _fetch_rows(self) -> Batch | None:
        try:
            async for page in self._pages:
                if page is not WORKING:
                    return page
            return None
        finally:
            # If the page has overtaken the cancellation, `close` could not end the running generator.
            if self._is_closed:
                await self._pages.aclose()


def _open_answer(answer: object, method: str) -> pa.RecordBatchReader:
    if not hasattr(answer, "__arrow_c_stream__"):
        raise QueriesUnsupported(
            f"{method}() has returned an object of the type {type(answer).__name__}",
            value=type(answer).__name__,
            rule="it returns an Arrow table or stream",
            remedy="build one, for example with pyarrow.table()",
        )
    # The conversion would turn a `ShardDamaged` of the stream into an error of Arrow.
    return answer if isinstance(answer, pa.RecordBatchReader) else pa.RecordBatchReader.from_stream(answer)


def _load_answer(answer: object) -> pa.Table:
    batches, size = [], 0
    with _open_answer(answer, "answer_query") as stream:
        for batch in stream:
            size += batch.nbytes
            check_answer_size(size)
            batches.append(batch)
        table = pa.Table.from_batches(batches, stream.schema)
    has_small_batches = size < len(batches) * _MIN_BATCH_BYTES
    return table.combine_chunks() if has_small_batches or _shares_buffers(table) else table


def _shares_buffers(table: pa.Table) -> bool:
    """Returns whether the batches may have dictionaries or views.

    On the wire, each batch would repeat its dictionaries, or all texts that its views refer to.
    """
    return not all(pa.types.is_primitive(kind) or pa.types.is_string(kind) for kind in table.schema.types)
