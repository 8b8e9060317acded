"""Passes requests about data to the database at ``--data-url``. Bodies are streamed in both directions."""

from __future__ import annotations

import logging
from collections.abc import Mapping

import aiohttp
from aiohttp import web

from etcdmeta.errors import Unavailable

log = logging.getLogger("etcdmeta.agent")

CONNECT_TIMEOUT_SECONDS = 10.0
SILENCE_TIMEOUT_SECONDS = 600.0
"""Time for the database to send the next part of its answer. Queries can take minutes."""
_VIA = "1.1 etcdmeta"
_REQUEST_HEADERS = ("Accept", "Accept-Encoding", "Authorization", "User-Agent")
"""Without Content-Encoding, because aiohttp's server has decompressed the body."""
_RESPONSE_HEADERS = ("Content-Type", "Content-Encoding", "Request-Id", "WWW-Authenticate", "X-Influxdb-Error")


class DataForwarder:
    """The connections to the database. Use it only on one event loop."""

    def __init__(self, url: str, headers: Mapping[str, str]) -> None:
        """``headers`` are added to each response."""
        self._url = url.rstrip("/")
        self._headers = headers
        self._session: aiohttp.ClientSession | None = None

    async def close(self) -> None:
        if self._session is not None:
            await self._session.close()

    async def forward(
        self, request: web.Request, parameters: Mapping[str, str], body: aiohttp.StreamReader | Mapping[str, str]
    ) -> web.StreamResponse:
        """Posts to the same path at the database, with the client's credentials. Raises `Unavailable`."""
        if request.headers.get("Via") == _VIA:
            raise Unavailable("--data-url leads to an agent", remedy="use the address of the database")
        if self._session is None:
            self._session = aiohttp.ClientSession(
                timeout=aiohttp.ClientTimeout(connect=CONNECT_TIMEOUT_SECONDS, sock_read=SILENCE_TIMEOUT_SECONDS),
                auto_decompress=False,
                skip_auto_headers=["Accept-Encoding"],
                cookie_jar=aiohttp.DummyCookieJar(),
            )
        headers = {"Via": _VIA, **_select(request.headers, _REQUEST_HEADERS)}
        response = web.StreamResponse(headers=self._headers)
        try:
            async with self._session.post(
                self._url + request.path, params=parameters, data=body, headers=headers, allow_redirects=False
            ) as answer:
                response.set_status(answer.status)
                response.headers.update(_select(answer.headers, _RESPONSE_HEADERS))
                await response.prepare(request)
                async for chunk in answer.content.iter_any():
                    await response.write(chunk)
        except (aiohttp.ClientError, OSError) as error:
            # Only the name of the error, because its text may contain the URL with a password.
            problem = f"no complete answer from the database at {self._url}: {type(error).__name__}"
            if not response.prepared:
                raise Unavailable(problem, value=self._url, remedy="check the database and --data-url") from None
            if request.transport is not None and not request.transport.is_closing():
                log.warning("%s", problem)
                request.transport.abort()  # so that the client does not take a part for the whole
        return response


def _select(headers: Mapping[str, str], names: tuple[str, ...]) -> dict[str, str]:
    return {name: headers[name] for name in names if name in headers}
