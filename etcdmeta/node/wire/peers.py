"""`Peers`: sends requests to the owners of shards."""

from __future__ import annotations

import math
import os
import ssl
import time
from collections.abc import AsyncGenerator, AsyncIterator, Callable, Iterator
from contextlib import AbstractAsyncContextManager, aclosing, asynccontextmanager, contextmanager, suppress
from http import HTTPStatus
from typing import TypeVar

from aiohttp import (
    ClientConnectorCertificateError,
    ClientConnectorError,
    ClientError,
    ClientResponse,
    ClientSession,
    ClientTimeout,
    DummyCookieJar,
    TCPConnector,
)
from aiohttp.http import HttpProcessingError
from pydantic import ValidationError

from etcdmeta.agent.open_files import PAUSED_READS_PART, count_files
from etcdmeta.agent.tls import ServerCertificates
from etcdmeta.errors import EtcdMetaError, PointsRefused, QueriesUnsupported, ShardUnavailable
from etcdmeta.model.times import MAX_TIME, MIN_TIME
from etcdmeta.node import row_arrow, row_json
from etcdmeta.node.batches import NO_ROWS, Batch, drop_unused_names, find_misplaced_time, last_key
from etcdmeta.node.digests import Comparison
from etcdmeta.node.owner import Differences, GuardedShards, Pages
from etcdmeta.node.pages import count_first_page
from etcdmeta.node.queries import Answering, Question
from etcdmeta.node.rows import key_before
from etcdmeta.node.selection import EVERYTHING, Selection
from etcdmeta.node.wire import encoding, questions
from etcdmeta.node.wire.paused_reads import PausedReads
from etcdmeta.replication import Destination, remote_error

_SILENCE = ClientTimeout(sock_connect=5, sock_read=15)
_WHILE_ROUTER_WAITS = ClientTimeout(sock_connect=5)
_JSON_TYPE = "application/json"
_MAX_ERROR_BYTES = 4096
_ROW_OWNER_MEMORY_SECONDS = 60.0
_UNKNOWN_PATH = (HTTPStatus.NOT_FOUND, HTTPStatus.METHOD_NOT_ALLOWED, HTTPStatus.NOT_IMPLEMENTED)
_SELECTING_PATHS = (encoding.SELECT_PATH, encoding.QUERY_PATH)
_COMPARING_PATHS = (encoding.READ_DIFFERENCES_PATH, encoding.EXPORT_DIFFERENCES_PATH)


T = TypeVar("T")
OnProgress = Callable[[int], None]
_ConvertError = Callable[[str, str], EtcdMetaError]


class CannotCompare(Exception):
    """The other node does not know digests. It is of an older release, or in another language."""


class _PathUnknown(Exception):
    """The other node does not know selections or queries."""


class _ColumnsUnknown(Exception):
    """A node that took columns may have gone back to an older release."""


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
        self._can_share = can_share
        self._node_id = node_id
        self._own = own
        self._certificates = certificates
        self._column_nodes: set[int] = set()
        self._rows_met_at: float | None = None
        """When an owner that keeps rows last answered a write. None before any owner has answered one."""
        self._paused_reads = PausedReads(count_files(PAUSED_READS_PART))
        self._session = ClientSession(connector=TCPConnector(limit=0), timeout=_SILENCE, cookie_jar=DummyCookieJar())

    async def close(self) -> None:
        await self._session.close()

    def knows_columns(self, node_id: int) -> bool:
        """Whether the node has said so in its latest answer."""
        return node_id in self._column_nodes

    def may_meet_rows(self) -> bool:
        """Whether writes may go to an owner that keeps rows. It would seem silent during a full batch of columns."""
        return self._rows_met_at is None or time.monotonic() - self._rows_met_at < _ROW_OWNER_MEMORY_SECONDS

    def _note_write(self, *, has_columns: bool) -> None:
        if not has_columns:
            self._rows_met_at = time.monotonic()
        elif self._rows_met_at is None:
            self._rows_met_at = -math.inf

    async def write(self, to: Destination, rows: Batch, on_progress: OnProgress | None = None) -> None:
        """Returns when the rows are durable on that owner.

        ``on_progress`` gets the owner's `WriteQueue.progress` while the write waits or is refused. With it, the write
        has no timeout: the caller must cancel it.
        """
        if to.node_id == self._node_id:
            with _as_remote_errors():
                await self._write_own(to, rows, on_progress or _ignore_progress)
            self._note_write(has_columns=self._own.has_columns(to.ticket))
            return
        may_try_columns = True
        while rows:
            if may_try_columns and self.knows_columns(to.node_id):
                may_try_columns = False
                with suppress(_ColumnsUnknown):
                    await self._post(to, row_arrow.encode_batch(rows), encoding.COLUMNS_TYPE, on_progress)
                    return
            count = count_first_page(rows, as_rows=True)
            await self._post(to, row_json.encode_rows(rows[:count]), _JSON_TYPE, on_progress)
            rows = rows[count:]

    async def _post(self, to: Destination, body: bytes, body_type: str, on_progress: OnProgress | None) -> None:
        path = encoding.WRITE_PATH
        async with self._request("POST", to, path, body=body, body_type=body_type, on_progress=on_progress) as response:
            self._note_write(has_columns=response.headers.get(encoding.KEEPS_HEADER) == encoding.KEEPS_COLUMNS)
            if response.status == HTTPStatus.ACCEPTED:
                await _await_result(to, response, on_progress or _ignore_progress)

    async def _write_own(self, to: Destination, rows: Batch, on_progress: OnProgress) -> None:
        writes = self._own.writes
        if (refusal := writes.find_refusal()) is not None:
            on_progress(writes.progress)
            raise refusal
        # The rows count for no bytes here, because the request that has brought them holds them anyway.
        async with aclosing(writes.store(to.ticket, rows, size=0)) as reports:
            async for progress in reports:
                if progress is not None:
                    on_progress(progress)

    def read(self, owner: Destination, start: int, end: int, selection: Selection = EVERYTHING) -> Pages:
        """Also raises `ReadInterrupted`."""
        if owner.node_id == self._node_id:
            return _relay(self._own.read(owner.ticket, start, end, selection), remote_error)
        if selection == EVERYTHING:
            return self._read_remote(owner, encoding.READ_PATH, start, end)
        return self._select_remote(owner, start, end, selection)

    def query(self, owner: Destination, question: Question, timeout: float) -> Answering:
        """Also raises `InvalidQuery` and `QueriesUnsupported`."""
        if owner.node_id == self._node_id:
            return _relay(self._own.query(owner.ticket, question), questions.owner_error)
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
        self, source: Destination, comparison: Comparison
    ) -> AbstractAsyncContextManager[Differences]:
        """`read_differences` for a copy."""
        return self._compare(source, encoding.EXPORT_DIFFERENCES_PATH, comparison)

    @asynccontextmanager
    async def _compare(self, owner: Destination, path: str, comparison: Comparison) -> AsyncIterator[Differences]:
        async with self._request("POST", owner, path, body=encoding.encode_comparison(comparison)) as response:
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
        except _PathUnknown:
            async with aclosing(self._read_remote(owner, encoding.READ_PATH, start, end)) as pages:
                async for page in pages:
                    yield drop_unused_names(selection.filter(page))

    async def _query_remote(self, owner: Destination, question: Question, timeout: float) -> Answering:
        body = questions.encode_query(question, timeout)
        times = f"&start={question.start}&end={question.end}"
        try:
            async with (
                self._request("POST", owner, encoding.QUERY_PATH, query=times, body=body) as response,
                aclosing(questions.receive_answer(response.content)) as steps,
            ):
                async for step in steps:
                    yield step
        except _PathUnknown:
            raise QueriesUnsupported(f"{owner.host} does not know queries; upgrade it") from None
        except (PointsRefused, ValidationError):
            raise ShardUnavailable(f"{owner.host} sent an invalid answer") from None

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
            self._request(method, owner, path, query=f"&start={start}&end={end}", body=body) as response,
            aclosing(_receive_rows(owner, response, row_json.decode_rows)) as pages,
        ):
            yield response, pages

    @asynccontextmanager
    async def _request(
        self,
        method: str,
        to: Destination,
        path: str,
        *,
        query: str = "",
        body: bytes | None = None,
        body_type: str = _JSON_TYPE,
        on_progress: OnProgress | None = None,
    ) -> AsyncIterator[ClientResponse]:
        context = None if self._certificates is None else self._certificates.mutual_tls().client
        url = f"{'http' if context is None else 'https'}://{to.host}{path}?ticket={to.ticket}{query}"
        headers = {"Accept": f"{encoding.COLUMNS_TYPE}, */*"}
        if body is not None:
            headers["Content-Type"] = body_type
        good_statuses = {HTTPStatus.OK, HTTPStatus.NO_CONTENT}
        if path == encoding.WRITE_PATH:
            headers[encoding.CAN_WAIT_HEADER] = "1"
            good_statuses.add(HTTPStatus.ACCEPTED)
        timeout = _SILENCE if on_progress is None else _WHILE_ROUTER_WAITS
        is_comparison, has_answer = path in _COMPARING_PATHS, False
        # Older nodes refuse an unknown path in many ways, or hang up. From a newer one that is a fault, and a copy
        # without digests would lose the checksums of its rows.
        may_not_know_path = is_comparison and not self._can_share(to.node_id)
        try:
            async with self._session.request(
                method, url, data=body, headers=headers, ssl=context or True, allow_redirects=False, timeout=timeout
            ) as response:
                has_answer = True
                self._note_answer(to, response, body_type)
                if path in _SELECTING_PATHS and not _knows_selections(response):
                    raise _PathUnknown
                if on_progress is not None:
                    _report_progress_header(response, on_progress)
                if response.status not in good_statuses:
                    raise await _read_error(
                        to, response, is_comparison=is_comparison, may_not_know_path=may_not_know_path
                    )
                yield response
        except (ClientError, OSError, EOFError) as error:
            was_turned_away = not has_answer and not isinstance(error, ClientConnectorError | TimeoutError)
            if may_not_know_path and was_turned_away:
                raise CannotCompare from error
            if path == encoding.SELECT_PATH and was_turned_away:
                raise _PathUnknown from error
            if body_type == encoding.COLUMNS_TYPE and was_turned_away:
                raise _ColumnsUnknown from error
            raise ShardUnavailable(f"no complete answer from {to.host}: {_describe(error)}") from error

    def _note_answer(self, to: Destination, response: ClientResponse, body_type: str) -> None:
        if encoding.KEEPS_HEADER in response.headers:
            self._column_nodes.add(to.node_id)
            return
        self._column_nodes.discard(to.node_id)
        if body_type == encoding.COLUMNS_TYPE:
            raise _ColumnsUnknown


def _knows_selections(response: ClientResponse) -> bool:
    """At an older node, the author's routes get the request, and may answer it in any way."""
    return encoding.KEEPS_HEADER in response.headers and response.status not in _UNKNOWN_PATH


async def _read_error(
    to: Destination, response: ClientResponse, *, is_comparison: bool, may_not_know_path: bool
) -> Exception:
    text = encoding.decode_error_text(await response.content.read(_MAX_ERROR_BYTES))
    reason = response.headers.get(encoding.REASON_HEADER, "")
    is_refusal_of_gate = response.status == HTTPStatus.SERVICE_UNAVAILABLE and bool(reason)
    is_unknown_path = is_comparison and response.status in _UNKNOWN_PATH
    if is_unknown_path or (may_not_know_path and not is_refusal_of_gate):
        return CannotCompare()
    return remote_error(reason, text or f"{to.host} answered {response.status} {reason}")


def _ignore_progress(_: int) -> None:
    pass


def _report_progress_header(response: ClientResponse, on_progress: OnProgress) -> None:
    with suppress(KeyError, ValueError):
        on_progress(int(response.headers[encoding.PROGRESS_HEADER]))


async def _await_result(owner: Destination, response: ClientResponse, on_progress: OnProgress) -> None:
    """Returns only if the owner says that the rows are stored. Raises EOFError if the answer ends before its result."""
    while True:
        try:
            report = encoding.WriteReport.model_validate_json(await response.content.readline(), strict=True)
        except (ValueError, HttpProcessingError):  # also the empty line at the end of the answer
            raise EOFError from None
        if report.error is not None:
            raise remote_error(report.reason, report.error or f"{owner.host} answered {report.reason}")
        if report.is_stored:
            return
        if report.progress is not None:
            on_progress(report.progress)


async def _receive_rows(owner: Destination, response: ClientResponse, decode_json: Callable[[bytes], Batch]) -> Pages:
    decode = row_arrow.decode_batch if response.content_type == encoding.COLUMNS_TYPE else decode_json
    while page := await encoding.receive_page(response.content):
        if page == encoding.KEEP_ALIVE and response.url.path == encoding.SELECT_PATH:
            yield NO_ROWS
            continue
        try:
            rows = decode(page)
        except PointsRefused:
            raise ShardUnavailable(f"{owner.host} sent invalid rows") from None
        if rows:
            yield rows


async def _relay(own: AsyncGenerator[T, None], convert: _ConvertError) -> AsyncGenerator[T, None]:
    with _as_remote_errors(convert):
        async with aclosing(own):
            async for page in own:
                yield page


@contextmanager
def _as_remote_errors(convert: _ConvertError = remote_error) -> Iterator[None]:
    """The router must judge this node like any other. A closed gate, for example, is a reason to mark it."""
    try:
        yield
    except EtcdMetaError as error:
        raise convert(error.reason, str(error)) from error


def _describe(error: Exception) -> str:
    if isinstance(error, ClientConnectorCertificateError):
        return f"its certificate is not accepted ({getattr(error.certificate_error, 'verify_message', 'invalid')})"
    if isinstance(error, ssl.SSLError):
        return "the TLS handshake failed; all nodes need the same authority in --tls-client-ca"
    if isinstance(error, TimeoutError):
        return "it is silent"
    if isinstance(error, EOFError):
        return "the answer is cut off"
    if isinstance(error, OSError) and error.errno is not None and error.errno > 0:
        return os.strerror(error.errno).lower()
    return type(error).__name__
