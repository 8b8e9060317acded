"""`PeerClient`: the HTTP requests to other nodes, and the same results and errors for requests to this node."""

from __future__ import annotations

import ssl
from abc import ABC, abstractmethod
from collections.abc import AsyncGenerator, AsyncIterator, Callable, Iterator, Mapping
from contextlib import AbstractAsyncContextManager, aclosing, asynccontextmanager, contextmanager, suppress
from functools import lru_cache
from http import HTTPStatus
from typing import ClassVar, NamedTuple, TypeVar

from aiohttp import (
    ClientConnectorError,
    ClientError,
    ClientResponse,
    ClientSession,
    ClientTimeout,
    DummyCookieJar,
    StreamReader,
    TCPConnector,
)
from aiohttp.http import HttpProcessingError
from pydantic import ValidationError

from etcdmeta import clock
from etcdmeta.agent.client_errors import explain_client_error
from etcdmeta.agent.resolver import Resolver
from etcdmeta.agent.tls import ServerCertificates
from etcdmeta.dataplane.streams import WORKING
from etcdmeta.dataplane.wire import encoding
from etcdmeta.dataplane.write_queue import Items, Reports, WriteQueue
from etcdmeta.errors import EtcdMetaError, PointsRefused, ShardUnavailable
from etcdmeta.model.names import is_loopback
from etcdmeta.model.outages import Silence, note_silence
from etcdmeta.replication import Destination, remote_error

_SILENCE = ClientTimeout(sock_connect=5, sock_read=15)
_WHILE_ROUTER_WAITS = ClientTimeout(sock_connect=5)
JSON_TYPE = "application/json"
_NOT_A_NODE = "it refuses the names in the client certificate; see --allow-join"
_MAX_ERROR_BYTES = 4096

T = TypeVar("T")
OnProgress = Callable[[int], None]
_ConvertError = Callable[[str, str], EtcdMetaError]


class SentRequest(NamedTuple):
    """What the checks of a `PeerClient` know of a request."""

    to: Destination
    path: str
    body_type: str


class PeerClient(ABC):
    """Sends HTTP requests to other nodes, and notes who leaves them unanswered.

    ``certificates``: for mutual TLS. Without them, nodes on loopback get this node's ``token``. They get it even if
    this node asks for none, so that nodes can get etcd's credentials one after the other.
    """

    ACCEPT: ClassVar[str] = "*/*"
    WRITING_PATHS: ClassVar[tuple[str, ...]]
    """An owner may refuse these for now, or report progress. Pass their responses to `await_result`."""

    def __init__(self, certificates: ServerCertificates | None, token: str = "") -> None:
        self.unanswered_since: dict[int, float] = {}
        """By node id, the time of the first request since that node's last answer."""
        self._certificates = certificates
        self._proof = {"Authorization": f"Bearer {token}"} if token and certificates is None else {}
        connector = TCPConnector(limit=0, resolver=Resolver())
        self._session = ClientSession(connector=connector, timeout=_SILENCE, cookie_jar=DummyCookieJar())

    async def close(self) -> None:
        await self._session.close()

    async def probe(self, node_id: int, host: str) -> str:
        """Returns why the node cannot be reached, or ""."""
        url, tls = self._address(host, encoding.PROBE_PATH)
        self.unanswered_since.setdefault(node_id, clock.monotonic())
        try:
            async with self._session.get(url, headers=self._prove(host), ssl=tls, allow_redirects=False) as response:
                return self._note_answer(node_id, response)
        except (ClientError, OSError) as error:
            return explain_client_error(error, uses_tls=self._certificates is not None).cause

    def _address(self, host: str, path: str) -> tuple[str, ssl.SSLContext | bool]:
        """Returns the URL, and aiohttp's argument ``ssl``."""
        if self._certificates is None:
            return f"http://{host}{path}", True
        return f"https://{host}{path}", self._certificates.mutual_tls().client

    def _prove(self, host: str) -> dict[str, str]:
        return self._proof if _is_on_this_machine(host) else {}

    def _note_answer(self, node_id: int, response: ClientResponse) -> str:
        """Returns why this answer does not show that the node can be reached, or ""."""
        answering = response.headers.get(encoding.NODE_HEADER, "")
        if answering.isdecimal() and answering != str(node_id):
            return f"n{answering} answers there"
        if response.status == HTTPStatus.FORBIDDEN:
            return "it refuses the access" if self._certificates is None else _NOT_A_NODE
        self.unanswered_since.pop(node_id, None)
        return ""

    @asynccontextmanager
    async def request(
        self,
        method: str,
        to: Destination,
        path: str,
        *,
        query: str = "",
        headers: Mapping[str, str] | None = None,
        body: bytes | None = None,
        body_type: str = JSON_TYPE,
        on_progress: OnProgress | None = None,
    ) -> AsyncIterator[ClientResponse]:
        """Raises what `remote_error` returns, also in the block. With ``on_progress``, it has no timeout."""
        url, tls = self._address(to.host, f"{path}?ticket={to.ticket}{query}")
        headers = {"Accept": self.ACCEPT, **self._prove(to.host), **(headers or {})}
        if body is not None:
            headers["Content-Type"] = body_type
        good_statuses = {HTTPStatus.OK, HTTPStatus.NO_CONTENT}
        if path in self.WRITING_PATHS:
            headers[encoding.CAN_WAIT_HEADER] = "1"
            good_statuses.add(HTTPStatus.ACCEPTED)
        timeout = _SILENCE if on_progress is None else _WHILE_ROUTER_WAITS
        sent = SentRequest(to, path, body_type)
        has_answer = False
        self.unanswered_since.setdefault(to.node_id, clock.monotonic())
        try:
            async with self._session.request(
                method, url, data=body, headers=headers, ssl=tls, allow_redirects=False, timeout=timeout
            ) as response:
                has_answer = True
                self._note_answer(to.node_id, response)
                await self._check_answer(sent, response)
                if on_progress is not None:
                    _report_progress_header(response, on_progress)
                if response.status not in good_statuses:
                    raise await read_error(to, response)
                yield response
        except (ClientError, OSError, EOFError) as error:
            if not has_answer and not isinstance(error, ClientConnectorError | TimeoutError):
                self._explain_hang_up(sent)
            cause, remedy = explain_client_error(error, uses_tls=self._certificates is not None, has_answer=has_answer)
            failure = ShardUnavailable(f"no complete answer from {to.host}: {cause}", remedy=remedy)
            raise note_silence(failure, Silence.NO_CONNECTION) from error

    @abstractmethod
    async def _check_answer(self, sent: SentRequest, response: ClientResponse) -> None:
        """Raises an error if the answer shows that the node does not know the request."""

    def _explain_hang_up(self, sent: SentRequest) -> None:  # noqa: B027 - it is optional
        """May raise another error if the node has closed the connection without an answer."""


@lru_cache(4096)
def _is_on_this_machine(address: str) -> bool:
    return is_loopback(address.rpartition(":")[0].strip("[]"))


async def read_error(to: Destination, response: ClientResponse) -> EtcdMetaError:
    text = encoding.decode_error_text(await response.content.read(_MAX_ERROR_BYTES))
    reason = response.headers.get(encoding.REASON_HEADER, "")
    return remote_error(reason, text or f"{to.host} answered {response.status} {reason}")


async def receive_stream(
    owner: Destination,
    request: AbstractAsyncContextManager[ClientResponse],
    decode: Callable[[StreamReader], AsyncGenerator[T, None]],
) -> AsyncGenerator[T, None]:
    """Sends ``request``, and yields what ``decode`` makes of the answer."""
    try:
        async with request as response, aclosing(decode(response.content)) as steps:
            async for step in steps:
                yield step
    except (PointsRefused, ValidationError):
        raise ShardUnavailable(f"{owner.host} sent an invalid answer") from None


def ignore_progress(_: int) -> None:
    pass


def _report_progress_header(response: ClientResponse, on_progress: OnProgress) -> None:
    with suppress(KeyError, ValueError):
        on_progress(int(response.headers[encoding.PROGRESS_HEADER]))


async def await_result(owner: Destination, response: ClientResponse, on_progress: OnProgress) -> None:
    """Returns only if the owner says that the write is stored. Raises EOFError if the answer ends too early."""
    if response.status != HTTPStatus.ACCEPTED:
        return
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


# --- Requests to this node


async def write_own(writes: WriteQueue[Items], to: Destination, items: Items, on_progress: OnProgress) -> None:
    """Stores a write of which this node is an owner, with the refusals, reports and errors of the wire."""
    with as_remote_errors():
        if (refusal := writes.find_refusal(to.ticket)) is not None:
            on_progress(writes.progress)
            raise refusal
        # The items count for no bytes here, because the request that has brought them holds them anyway.
        await await_own_result(writes.store(to.ticket, items, size=0), on_progress)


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
