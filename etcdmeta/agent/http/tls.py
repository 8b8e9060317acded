"""HTTP and HTTPS on one port: passwords need TLS, while Prometheus and health probes usually come without it."""

from __future__ import annotations

import asyncio
import logging
import socket
from collections.abc import Callable

from etcdmeta.agent.tls import ServerCertificates

log = logging.getLogger("etcdmeta.agent")

_TLS_HANDSHAKE = b"\x16"
"""The first byte of a TLS connection (RFC 8446, 5.1). No HTTP request begins with it."""


class TlsDetector(asyncio.Protocol):
    """The first protocol of all connections. It passes each one on, with or without TLS, when its first byte is there.

    A connection has ``timeout`` seconds for that byte and the handshake. If ``limit`` are waiting, a new one replaces
    the oldest.
    """

    def __init__(
        self, accept: Callable[[], asyncio.BaseProtocol], certificates: ServerCertificates, limit: int, timeout: float
    ) -> None:
        self._accept = accept
        self._certificates = certificates
        self._limit = limit
        self._timeout = timeout
        self._waiting: dict[asyncio.Task[None], socket.socket] = {}

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        # A transport would consume the byte, which TLS needs. The duplicate keeps the connection open without one.
        try:
            connection = transport.get_extra_info("socket").dup()
        finally:
            transport.close()
        active = [task for task in self._waiting if not task.cancelling()]
        if len(active) >= self._limit:
            active[0].cancel()
        task = asyncio.create_task(self._pass_on(connection))
        self._waiting[task] = connection
        task.add_done_callback(lambda done: self._waiting.pop(done).close())

    def close(self) -> None:
        """Closes the connections that are waiting."""
        for task in self._waiting:
            task.cancel()

    async def _pass_on(self, connection: socket.socket) -> None:
        loop, readable = asyncio.get_running_loop(), asyncio.Event()
        try:
            async with asyncio.timeout(self._timeout):
                loop.add_reader(connection, readable.set)
                try:
                    await readable.wait()
                finally:
                    loop.remove_reader(connection)
                is_tls = connection.recv(1, socket.MSG_PEEK) == _TLS_HANDSHAKE
                context = self._certificates.https_context() if is_tls else None
                await loop.connect_accepted_socket(self._accept, socket.socket(fileno=connection.detach()), ssl=context)
        except OSError as error:  # also timeouts and failed handshakes
            log.debug("closed a connection to the HTTP port: %r", error)
