"""Passes requests about data to the database at ``--data-url``. Its answers are streamed.

If an answer breaks off, the methods raise an error, for which `reset_cut_responses` resets the client's connection.
"""

from __future__ import annotations

import asyncio
import base64
import re
import ssl
import zlib
from collections.abc import AsyncIterator, Callable, Mapping
from contextlib import asynccontextmanager
from http import HTTPStatus
from typing import IO, Any
from urllib.parse import quote, urlsplit

import aiohttp
from aiohttp import web
from aiohttp.connector import Connection

from etcdmeta.agent.client_errors import explain_client_error
from etcdmeta.agent.http.body import CHUNK_BYTES
from etcdmeta.agent.http.cuts import cancelled_if_client_leaves
from etcdmeta.agent.http.reads import INCOMPLETE_HEADER, SELECTS_HEADER, encode_read_parameters
from etcdmeta.agent.http.refusal_reasons import ERROR_HEADER
from etcdmeta.agent.http.server import find_connection_limit
from etcdmeta.agent.http.write_v2 import WRITE_V2_PATH
from etcdmeta.agent.node_tokens import list_tokens
from etcdmeta.agent.resolver import Resolver
from etcdmeta.errors import Unavailable
from etcdmeta.model.names import is_loopback
from etcdmeta.model.node_token import TOKEN_FORMAT

CONNECT_TIMEOUT_SECONDS = 10.0
SILENCE_TIMEOUT_SECONDS = 600.0
"""Time for the database to send the next part of its answer. Queries can take minutes."""
ACTOR_HEADER = "X-Acting-For"
"""In a forwarded query: ``USER@ADDRESS`` of the agent's client, with the escapes of a URL."""
_VIA = "1.1 etcdmeta"
_REQUEST_HEADERS = ("Accept", "Accept-Encoding", "Authorization", "User-Agent")
"""Without Content-Encoding, because the agent has decompressed the body."""
_RESPONSE_HEADERS = (
    "Content-Type",
    "Content-Encoding",
    "Request-Id",
    "WWW-Authenticate",
    ERROR_HEADER,
    "Retry-After",
    "X-Reason",
    INCOMPLETE_HEADER,
    SELECTS_HEADER,
)
_NO_DATABASE = re.compile(rb'{\s*("results":\s*\[\s*{\s*"statement_id":\s*0,\s*)?"error":\s*"database not found')
_START_BYTES = 256
_MAX_REFUSAL_BYTES = 2**16
_MAX_OPENING_CONNECTIONS = 8
_MAX_QUEUE_SECONDS = 60.0


class _Pool(aiohttp.TCPConnector):
    """Can have a connection for each client of the port, so that no request waits for the answer to another one.

    It opens only a few at a time. Most requests of a burst then get one that has become free meanwhile. A thousand
    TLS handshakes at once would stop the event loop for seconds.
    """

    def __init__(self) -> None:
        super().__init__(limit=find_connection_limit(), resolver=Resolver())
        self._opening = asyncio.Semaphore(_MAX_OPENING_CONNECTIONS)
        self._connected_at = 0.0

    async def connect(self, *args: Any, **kwargs: Any) -> Connection:
        loop = asyncio.get_running_loop()
        asked_at = loop.time()
        async with self._opening, asyncio.timeout_at(self._find_deadline(asked_at)):
            connection = await super().connect(*args, **kwargs)
        self._connected_at = loop.time()
        return connection

    def _find_deadline(self, asked_at: float) -> float:
        """While the requests before this one get connections, the database is reachable, and the queue is only long."""
        waiting_since = max(asked_at, self._connected_at)
        return min(waiting_since + CONNECT_TIMEOUT_SECONDS, asked_at + _MAX_QUEUE_SECONDS)


class DataForwarder:
    """The connections to the database. Use it only on one event loop."""

    def __init__(self, url: str, headers: Mapping[str, str], tls: Callable[[], ssl.SSLContext | None]) -> None:
        """``headers`` are added to each response. ``tls`` returns the context for HTTPS, None for the system's."""
        self._tls = tls
        self._url = url.rstrip("/")
        self._is_on_this_machine = is_loopback(urlsplit(url).hostname or "")
        self._headers = headers
        self._session: aiohttp.ClientSession | None = None

    async def close(self) -> None:
        if self._session is not None:
            await self._session.close()

    async def forward(
        self,
        request: web.Request,
        path: str,
        parameters: Mapping[str, str],
        body: IO[bytes] | Mapping[str, str],
        actor: str = "",
    ) -> web.StreamResponse:
        """Posts to a path of the database, with the client's credentials. Raises `Unavailable`.

        The metadata has the databases of the request. A file is sent from its start up to its position.
        """
        headers = self._select_request_headers(request)
        if actor:
            headers[ACTOR_HEADER] = quote(actor, safe="@:", errors="replace")
        is_v2 = request.path == WRITE_V2_PATH
        if is_v2:
            _translate_to_v1(headers)
        if not isinstance(body, Mapping):
            headers["Content-Length"] = str(body.tell())
        data = body if isinstance(body, Mapping) else _read_file(body)
        async with self._ask(request, "POST", path, headers, params=parameters, data=data) as answer:
            start = await self._read_start(answer)
            if is_v2 and answer.status >= HTTPStatus.BAD_REQUEST:  # The port must add to its body.
                refusal = start + await _read_up_to(answer, _MAX_REFUSAL_BYTES)
                return web.Response(status=answer.status, headers=self._make_headers(answer), body=refusal)
            response = await self._begin_response(request, answer)
            await response.write(start)
            async for chunk in answer.content.iter_any():
                await response.write(chunk)
        return response

    async def forward_read(self, request: web.Request, path: str, authorize: Callable[[], None]) -> web.StreamResponse:
        """Passes on a GET or HEAD with the client's parameters and credentials. Raises `Unavailable`.

        ``authorize`` is called before each part of the answer, because a client can take any time to fetch it.
        """
        target = f"{path}?{encode_read_parameters(request)}"
        with cancelled_if_client_leaves(request):  # The database then stops its work, too.
            async with self._ask(request, request.method, target, self._select_request_headers(request)) as answer:
                response = await self._begin_response(request, answer)
                async for chunk in answer.content.iter_any():
                    authorize()
                    await response.write(chunk)
        return response

    async def try_out(self, request: web.Request, path: str, parameters: Mapping[str, str]) -> tuple[int, bytes]:
        """Posts without a body, with the client's credentials. Returns the status, and the start of a typed refusal."""
        headers = _select(self._select_request_headers(request), ("Authorization",))
        _translate_to_v1(headers)
        async with self._ask(request, "POST", path, headers, params=parameters) as answer:
            return answer.status, await _read_up_to(answer, _MAX_REFUSAL_BYTES) if "X-Reason" in answer.headers else b""

    def _select_request_headers(self, request: web.Request) -> dict[str, str]:
        """A node's token stays on this machine."""
        headers = _select(request.headers, _REQUEST_HEADERS)
        tokens = list_tokens([headers.get("Authorization", "")])
        if not self._is_on_this_machine and any(map(TOKEN_FORMAT.fullmatch, tokens)):
            del headers["Authorization"]
        return headers

    @asynccontextmanager
    async def _ask(
        self, request: web.Request, method: str, target: str, headers: Mapping[str, str], **options: Any
    ) -> AsyncIterator[aiohttp.ClientResponse]:
        """Raises `Unavailable`, also if the answer breaks off during the block. ``options`` are aiohttp's."""
        if request.headers.get("Via") == _VIA:
            raise Unavailable("--data-url leads to an agent", remedy="use the address of the database")
        if self._session is None:
            self._session = aiohttp.ClientSession(
                connector=_Pool(),
                timeout=aiohttp.ClientTimeout(sock_read=SILENCE_TIMEOUT_SECONDS),
                auto_decompress=False,
                skip_auto_headers=["Accept-Encoding"],
                cookie_jar=aiohttp.DummyCookieJar(),
            )
        answer = None
        try:
            async with self._session.request(
                method,
                self._url + target,
                headers={"Via": _VIA, **headers},
                allow_redirects=False,
                ssl=self._tls() or True,
                **options,
            ) as answer:
                yield answer
        except (aiohttp.ClientError, OSError, zlib.error) as error:
            uses_tls = self._url.startswith("https:")
            failure = explain_client_error(error, uses_tls=uses_tls, has_answer=answer is not None)
            problem = f"no complete answer from the database at {self._url}: {failure.cause}"
            may_have_changed = method == "POST" and not isinstance(error, aiohttp.ClientConnectorError)
            rule = "it may have executed the request, or a part of it" if may_have_changed else None
            raise Unavailable(
                problem, value=self._url, rule=rule, remedy=failure.remedy or _find_remedy(error)
            ) from None

    async def _begin_response(self, request: web.Request, answer: aiohttp.ClientResponse) -> web.StreamResponse:
        response = web.StreamResponse(status=answer.status, headers=self._make_headers(answer))
        response.content_length = answer.content_length
        await response.prepare(request)
        return response

    def _make_headers(self, answer: aiohttp.ClientResponse) -> dict[str, str]:
        return {**self._headers, **_select(answer.headers, _RESPONSE_HEADERS)}

    async def _read_start(self, answer: aiohttp.ClientResponse) -> bytes:
        """The first bytes of an answer. Raises `Unavailable` if they contradict the metadata."""
        start = await _read_up_to(answer, _START_BYTES)
        if "X-Reason" in answer.headers:  # It is built on etcdmeta, and may know of a drop before this agent does.
            return start
        is_gzip = answer.headers.get("Content-Encoding") == "gzip"
        if _NO_DATABASE.match(zlib.decompressobj(16 + zlib.MAX_WBITS).decompress(start) if is_gzip else start):
            raise Unavailable(
                f"the metadata has this database, but the server at {self._url} does not",
                value=self._url,
                rule="the server at --data-url must take its databases from etcdmeta; a stock influxd keeps its own",
                remedy="use a database that is built on etcdmeta, or send the request to influxd itself",
            )
        return start


async def _read_up_to(answer: aiohttp.ClientResponse, size: int) -> bytes:
    try:
        return await answer.content.readexactly(size)
    except asyncio.IncompleteReadError as short:
        return short.partial


def _translate_to_v1(headers: dict[str, str]) -> None:
    """Changes the headers of a request to `WRITE_V2_PATH`, which is forwarded to ``/write``."""
    headers.pop("Accept-Encoding", None)  # The agent must be able to read a refusal.
    if "Authorization" in headers:
        headers["Authorization"] = _replace_token(headers["Authorization"])


def _replace_token(authorization: str) -> str:
    """A database that has only ``/write`` knows basic authentication, but perhaps not ``Token USER:PASSWORD``."""
    scheme, _, credentials = authorization.partition(" ")
    if scheme.lower() != "token" or ":" not in credentials:
        return authorization
    return f"Basic {base64.b64encode(credentials.encode(errors='surrogateescape')).decode()}"


def _find_remedy(error: Exception) -> str:
    if isinstance(error, aiohttp.SocketTimeoutError):
        return (
            f"check the database; if the request needs more than {SILENCE_TIMEOUT_SECONDS:g} s, "
            "split it into shorter ranges of time, or send it to the database itself"
        )
    return "check the database and --data-url"


def _read_file(file: IO[bytes]) -> bytes | AsyncIterator[bytes]:
    """Returns a small body whole, which is cheaper to send."""
    size = file.tell()
    file.seek(0)
    return file.read() if size <= CHUNK_BYTES else _read_chunks(file)


async def _read_chunks(file: IO[bytes]) -> AsyncIterator[bytes]:
    while chunk := file.read(CHUNK_BYTES):
        yield chunk


def _select(headers: Mapping[str, str], names: tuple[str, ...]) -> dict[str, str]:
    return {name: headers[name] for name in names if name in headers}
