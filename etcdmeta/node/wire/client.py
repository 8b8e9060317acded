"""`NodeClient`: the HTTP requests to other nodes, and what the answers show of their releases."""

from __future__ import annotations

import ssl
from collections.abc import AsyncGenerator, AsyncIterator, Callable, Iterator
from contextlib import aclosing, asynccontextmanager, contextmanager, suppress
from http import HTTPStatus
from typing import TypeVar

from aiohttp import (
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

from etcdmeta import clock
from etcdmeta.agent.client_errors import explain_client_error
from etcdmeta.agent.resolver import Resolver
from etcdmeta.agent.tls import ServerCertificates
from etcdmeta.errors import EtcdMetaError, PointsRefused, ShardUnavailable
from etcdmeta.model.outages import Silence, note_silence
from etcdmeta.node.data.streams import WORKING, Answering
from etcdmeta.node.owner.deletions import TombstonesFirst
from etcdmeta.node.owner.write_queue import Reports
from etcdmeta.node.wire import encoding, questions
from etcdmeta.node.wire.abilities import Abilities, KnownPeers
from etcdmeta.replication import Destination, remote_error

_SILENCE = ClientTimeout(sock_connect=5, sock_read=15)
_WHILE_ROUTER_WAITS = ClientTimeout(sock_connect=5)
JSON_TYPE = "application/json"
_NOT_A_NODE = "it refuses the names in the client certificate; see --allow-join"
_MAX_ERROR_BYTES = 4096
_UNKNOWN_PATH = (HTTPStatus.NOT_FOUND, HTTPStatus.METHOD_NOT_ALLOWED, HTTPStatus.NOT_IMPLEMENTED)
_SELECTING_PATHS = (encoding.SELECT_PATH, encoding.QUERY_PATH, encoding.LIST_SERIES_PATH)
_REPLACEABLE_PATHS = (
    encoding.SELECT_PATH,
    encoding.LIST_SERIES_PATH,
    encoding.EXPORT_DIGESTS_PATH,
    *encoding.FILES_PATHS,
)
"""Without one of these, a node gets the same result in a slower way."""
_WRITING_PATHS = (encoding.WRITE_PATH, encoding.ADD_TOMBSTONES_PATH)
_COMPARING_PATHS = (encoding.READ_DIFFERENCES_PATH, encoding.EXPORT_DIFFERENCES_PATH)


T = TypeVar("T")
OnProgress = Callable[[int], None]
_ConvertError = Callable[[str, str], EtcdMetaError]


class CannotCompare(Exception):
    """The other node does not know digests. It is of an older release, or in another language."""


class PathUnknown(Exception):
    """The other node does not know selections, queries, saved digests or whole files."""


class ColumnsUnknown(Exception):
    """A node that took columns may have gone back to an older release."""


class DeletionsUnknown(ShardUnavailable):
    """The other node does not know deletions. For a router, that is a reason to mark it."""


class NodeClient:
    """Sends HTTP requests to other nodes, and notes in ``known`` what their answers show."""

    def __init__(self, certificates: ServerCertificates | None, known: KnownPeers) -> None:
        self.known = known
        self.unanswered_since: dict[int, float] = {}
        """By node id, the time of the first request since that node's last answer."""
        self._certificates = certificates
        connector = TCPConnector(limit=0, resolver=Resolver())
        self._session = ClientSession(connector=connector, timeout=_SILENCE, cookie_jar=DummyCookieJar())

    async def close(self) -> None:
        await self._session.close()

    async def probe(self, node_id: int, host: str) -> str:
        """Returns why the node cannot be reached, or "". Every release refuses this request without any work."""
        url, tls = self._address(host, encoding.READ_PATH)
        self.unanswered_since.setdefault(node_id, clock.monotonic())
        try:
            async with self._session.get(url, ssl=tls, allow_redirects=False) as response:
                return self._note_answer(node_id, response)
        except (ClientError, OSError) as error:
            return explain_client_error(error, uses_tls=self._certificates is not None).cause

    def _address(self, host: str, path: str) -> tuple[str, ssl.SSLContext | bool]:
        """Returns the URL, and aiohttp's argument ``ssl``."""
        if self._certificates is None:
            return f"http://{host}{path}", True
        return f"https://{host}{path}", self._certificates.mutual_tls().client

    def _note_answer(self, node_id: int, response: ClientResponse) -> str:
        """Returns why this answer does not show that the node can be reached, or ""."""
        answering = response.headers.get(encoding.NODE_HEADER, "")
        if answering.isdecimal() and answering != str(node_id):
            return f"n{answering} answers there"
        if response.status == HTTPStatus.FORBIDDEN:
            return "it refuses the access" if self._certificates is None else _NOT_A_NODE
        self.unanswered_since.pop(node_id, None)
        return ""

    async def ask(self, owner: Destination, path: str, query: str = "", body: bytes | None = None) -> Answering:
        """Sends a request to a path that answers as a query does."""
        method = "GET" if body is None else "POST"
        try:
            async with (
                self.request(method, owner, path, query=query, body=body) as response,
                aclosing(questions.receive_answer(response.content)) as steps,
            ):
                async for step in steps:
                    yield step
        except (PointsRefused, ValidationError):
            raise ShardUnavailable(f"{owner.host} sent an invalid answer") from None

    @asynccontextmanager
    async def request(
        self,
        method: str,
        to: Destination,
        path: str,
        *,
        query: str = "",
        body: bytes | None = None,
        body_type: str = JSON_TYPE,
        on_progress: OnProgress | None = None,
    ) -> AsyncIterator[ClientResponse]:
        url, tls = self._address(to.host, f"{path}?ticket={to.ticket}{query}")
        headers = {"Accept": f"{encoding.COLUMNS_TYPE}, */*"}
        if body is not None:
            headers["Content-Type"] = body_type
        good_statuses = {HTTPStatus.OK, HTTPStatus.NO_CONTENT}
        if path in _WRITING_PATHS:
            headers[encoding.CAN_WAIT_HEADER] = "1"
            good_statuses.add(HTTPStatus.ACCEPTED)
        timeout = _SILENCE if on_progress is None else _WHILE_ROUTER_WAITS
        peer = self.known[to.node_id]
        is_comparison, has_answer = path in _COMPARING_PATHS, False
        # Older nodes refuse an unknown path in many ways, or hang up. From a newer one that is a fault, and a copy
        # without digests would lose the checksums of its rows.
        may_not_know_path = is_comparison and not peer.knows_digests()
        self.unanswered_since.setdefault(to.node_id, clock.monotonic())
        try:
            async with self._session.request(
                method, url, data=body, headers=headers, ssl=tls, allow_redirects=False, timeout=timeout
            ) as response:
                has_answer = True
                self._note_answer(to.node_id, response)
                peer.note_answer(response.headers)
                _require_abilities(to, peer, path, body_type, response.status)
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
            if path in encoding.FILES_PATHS and was_turned_away and peer.knows_files:
                peer.knows_files = False  # Rows take far longer, so only a second hang-up counts as an older release.
            elif path in _REPLACEABLE_PATHS and was_turned_away:
                raise PathUnknown from error
            if body_type == encoding.COLUMNS_TYPE and was_turned_away:
                raise ColumnsUnknown from error
            cause, remedy = explain_client_error(error, uses_tls=self._certificates is not None, has_answer=has_answer)
            failure = ShardUnavailable(f"no complete answer from {to.host}: {cause}", remedy=remedy)
            raise note_silence(failure, Silence.NO_CONNECTION) from error


def _require_abilities(to: Destination, peer: Abilities, path: str, body_type: str, status: int) -> None:
    """Raises an error if the node that has just answered does not know the request.

    At an older node, the author's routes get a request for an unknown path, and may answer it in any way.
    """
    if body_type == encoding.COLUMNS_TYPE and not peer.knows_columns:
        raise ColumnsUnknown
    if path in _SELECTING_PATHS and (not peer.knows_columns or status in _UNKNOWN_PATH):
        raise PathUnknown
    if path == encoding.EXPORT_DIGESTS_PATH and not peer.knows_windows:
        raise PathUnknown
    if path in encoding.FILES_PATHS and not peer.knows_files:
        raise PathUnknown
    if path in encoding.DELETION_PATHS and not peer.knows_deletions:
        raise DeletionsUnknown(f"{to.host} does not know deletions; upgrade it")


async def _read_error(
    to: Destination, response: ClientResponse, *, is_comparison: bool, may_not_know_path: bool
) -> Exception:
    text = encoding.decode_error_text(await response.content.read(_MAX_ERROR_BYTES))
    reason = response.headers.get(encoding.REASON_HEADER, "")
    if reason == TombstonesFirst.reason:
        return TombstonesFirst(text)
    is_refusal_of_gate = response.status == HTTPStatus.SERVICE_UNAVAILABLE and bool(reason)
    is_unknown_path = is_comparison and response.status in _UNKNOWN_PATH
    if is_unknown_path or (may_not_know_path and not is_refusal_of_gate):
        return CannotCompare()
    return remote_error(reason, text or f"{to.host} answered {response.status} {reason}")


def ignore_progress(_: int) -> None:
    pass


def _report_progress_header(response: ClientResponse, on_progress: OnProgress) -> None:
    with suppress(KeyError, ValueError):
        on_progress(int(response.headers[encoding.PROGRESS_HEADER]))


async def await_result(owner: Destination, response: ClientResponse, on_progress: OnProgress) -> None:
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


async def await_own_result(reports: Reports, on_progress: OnProgress) -> None:
    async with aclosing(reports):
        async for progress in reports:
            if progress is not WORKING:
                on_progress(progress)


async def relay(own: AsyncGenerator[T, None], convert: _ConvertError) -> AsyncGenerator[T, None]:
    """Passes a stream of this node on, with the errors that it would have on the wire."""
    with as_remote_errors(convert):
        async with aclosing(own):
            async for page in own:
                yield page


@contextmanager
def as_remote_errors(convert: _ConvertError = remote_error) -> Iterator[None]:
    """Turns this node's own errors into those that it would send.

    The router must judge this node like any other. A closed gate, for example, is a reason to mark it.
    """
    try:
        yield
    except EtcdMetaError as error:
        raise convert(error.reason, encoding.format_error(error)) from error
