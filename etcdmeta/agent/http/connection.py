"""`Connection`: one connection to an HTTP port, which knows whether it is waiting for its client, and since when."""

from __future__ import annotations

import asyncio
import logging
import socket
import ssl
import struct
import time
from collections.abc import Callable
from contextlib import suppress
from typing import cast

from aiohttp import HttpVersion11, web
from aiohttp.typedefs import Handler

from etcdmeta.consensus.tls_faults import classify_tls_error, describe_tls_error

log = logging.getLogger("etcdmeta.agent")

_TLS_HANDSHAKE = b"\x16"
"""The first byte of a TLS connection (RFC 8446, 5.1). No HTTP request begins with it."""
_CLOSE_WITH_RESET = struct.pack("ii", 1, 0)
_CLOSE_NORMALLY = struct.pack("ii", 0, 0)

ChooseTls = Callable[[bool], ssl.SSLContext | None]
"""Gets whether the client begins with a handshake. Returns None for plain HTTP."""


class Connection(asyncio.Protocol):
    """Stands between the transport and aiohttp's protocol, and lasts from ``accept`` until the socket is closed.

    ``timeout``: seconds for the first byte, and as many for the head of the first request. A handshake has asyncio's
    minute, because a busy server needs long for thousands at once. ``on_closed`` is called at least once.
    ``on_tls_failed`` gets why a handshake has failed.
    """

    def __init__(
        self,
        accepted: socket.socket,
        make_protocol: Callable[[], asyncio.Protocol],
        choose_tls: ChooseTls,
        timeout: float | None,
        on_request_ended: Callable[[Connection], object],
        on_closed: Callable[[Connection], object],
        on_tls_failed: Callable[[str], object],
    ) -> None:
        self.request: web.Request | None = None
        """The one whose handler is running."""
        self.is_peer = False
        self.is_dropped = False
        self.active_at = time.monotonic()
        """When the client has last sent or fetched something, or it became the client's turn to do so."""
        self._socket = accepted
        self._make_protocol = make_protocol
        self._timeout = timeout
        self._first_request_timer: asyncio.TimerHandle | None = None
        self._on_request_ended = on_request_ended
        self._on_closed = on_closed
        self._on_tls_failed = on_tls_failed
        self._transport: asyncio.Transport | None = None
        self._is_answer_stuck = False
        self._is_lost = False
        self._opening = asyncio.create_task(self._open(choose_tls))
        self._opening.add_done_callback(self._close_unless_open)

    @property
    def is_open(self) -> bool:
        """Whether aiohttp has got the connection."""
        return self._transport is not None

    @property
    def is_waiting_for_client(self) -> bool:
        """For a handshake, a request or the rest of one, or until the client fetches more of an answer."""
        if self.request is None or self._transport is None or self._transport.is_closing() or self._is_answer_stuck:
            return True
        return not self.request.content.is_eof() and self._transport.is_reading()

    def has_unread_input(self) -> bool:
        """Whether the client has sent something that the event loop will read next."""
        transport = self._transport
        if transport is not None and (transport.is_closing() or self._is_answer_stuck or not transport.is_reading()):
            return False
        try:
            return bool(self._socket.recv(1, socket.MSG_PEEK))
        except OSError:  # also if there is nothing to read
            return False

    def drop(self) -> None:
        """Closes the connection without waiting for the client."""
        if self.is_dropped or self._is_lost:
            return  # asyncio's transport for TLS fails if it is aborted after aiohttp has closed it once more.
        self.is_dropped = True
        if self._transport is None:
            self._opening.cancel()
            return
        if self.request is not None or self._transport.is_closing():
            self._set_way_of_closing(_CLOSE_WITH_RESET)
        self._transport.abort()

    def _allow_normal_close(self) -> None:
        if not self.is_dropped:
            self._set_way_of_closing(_CLOSE_NORMALLY)

    def _set_way_of_closing(self, linger: bytes) -> None:
        """In HTTP/1.0, which many proxies speak, a connection that closes normally ends a complete answer."""
        with suppress(OSError):  # the socket is closed already
            self._socket.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, linger)

    def note_activity(self) -> None:
        self.active_at = time.monotonic()

    def begin_request(self, request: web.Request) -> None:
        self.request = request
        self._stop_first_request_timer()
        if request.version < HttpVersion11:  # The system closes the socket by itself if this process is killed.
            self._set_way_of_closing(_CLOSE_WITH_RESET)

    def end_request(self) -> None:
        if self.request is not None and self.request.version < HttpVersion11 and self.request.secure:
            self._allow_normal_close()  # With TLS, `connection_lost` comes only after the socket is closed.
        self.request = None
        self.note_activity()
        self._on_request_ended(self)

    # --- The beginning

    async def _open(self, choose_tls: ChooseTls) -> None:
        try:
            async with asyncio.timeout(self._timeout):
                first_byte = await self._peek()
            context = choose_tls(first_byte == _TLS_HANDSHAKE)
            self.note_activity()
            await asyncio.get_running_loop().connect_accepted_socket(lambda: self, self._socket, ssl=context)
        except OSError as error:  # also timeouts and failed handshakes
            if isinstance(error, ssl.SSLError) and classify_tls_error(error) is not None:
                self._on_tls_failed(describe_tls_error(error))
            log.debug("closed a connection before its first request: %r", error)

    async def _peek(self) -> bytes:
        """Waits for the first byte, and leaves it in the socket."""
        loop, readable = asyncio.get_running_loop(), asyncio.Event()
        loop.add_reader(self._socket, readable.set)
        try:
            await readable.wait()
        finally:
            loop.remove_reader(self._socket)
        return self._socket.recv(1, socket.MSG_PEEK)

    def _close_unless_open(self, _: asyncio.Task[None]) -> None:
        if self._transport is None:
            self._socket.close()
            self._on_closed(self)

    def _stop_first_request_timer(self) -> None:
        if self._first_request_timer is not None:
            self._first_request_timer.cancel()
            self._first_request_timer = None

    # --- What the transport calls

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast("asyncio.Transport", transport)
        self.note_activity()
        if self._timeout is not None:
            self._first_request_timer = asyncio.get_running_loop().call_later(self._timeout, self.drop)
        self._protocol = self._make_protocol()
        self._protocol.connection_made(transport)

    def data_received(self, data: bytes) -> None:
        self.note_activity()
        self._protocol.data_received(data)

    def eof_received(self) -> bool | None:
        return self._protocol.eof_received()

    def pause_writing(self) -> None:
        self._is_answer_stuck = True
        self.note_activity()
        self._protocol.pause_writing()

    def resume_writing(self) -> None:
        self._is_answer_stuck = False
        self.note_activity()
        self._protocol.resume_writing()

    def connection_lost(self, error: Exception | None) -> None:
        self._is_lost = True
        self._stop_first_request_timer()
        if error is None and self.request is None:
            self._allow_normal_close()  # Until now, the end of a response may have been only in this process.
        self._on_closed(self)
        if self._transport is not None:
            self._protocol.connection_lost(error)


def find_connection(request: web.Request) -> Connection | None:
    """None if the connection has ended, or is about to."""
    transport = request.transport
    if transport is None or transport.is_closing():
        return None
    return cast("Connection", transport.get_protocol())


@web.middleware
async def follow_request(request: web.Request, handler: Handler) -> web.StreamResponse:
    """Must be the first middleware of an application that a `Listener` serves."""
    connection = find_connection(request)
    if connection is not None:
        connection.begin_request(request)
    try:
        return await handler(request)
    except ConnectionError:
        if find_connection(request) is not None:  # it is about another connection
            raise
        # Nobody gets this answer. But aiohttp would log a traceback for each client that has left.
        raise web.HTTPRequestTimeout from None
    finally:
        if connection is not None:
            connection.end_request()
