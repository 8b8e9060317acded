"""`Listener`: an HTTP port that has a limited number of connections, and still lets new clients in.

asyncio's own server accepts connections until the process has no files left, and then logs each further attempt. This
one keeps some room free. For that, it drops the connections that have waited longest for their clients. While there is
room, it drops nothing.

On a node's port, other nodes must always get through, or they would mark the node. So the requests of clients may take
only half of the connections, and up to a quarter are kept for peers even when idle: a write that a peer sends just as
its connection is dropped would fail.
"""

from __future__ import annotations

import asyncio
import logging
import socket
import time
from collections.abc import Iterable, Iterator
from functools import partial
from itertools import islice
from operator import attrgetter

from aiohttp import web

from etcdmeta.agent.http.connection import ChooseTls, Connection, find_connection
from etcdmeta.agent.resolver import find_listening_addresses
from etcdmeta.throttle import Throttle

log = logging.getLogger("etcdmeta.agent")

_IDLE_GRACE_SECONDS = 0.25
"""A connection without a request is kept at least so long, so that a flood cannot drop a client before it has sent
one. It is short because new connections, also those of peers, wait meanwhile."""
_STALL_SECONDS = 1.0
"""A request has stalled when it has waited so long for its client."""
_LONG_REQUEST_SECONDS = 10.0
"""Only after this time, a request may be dropped although the server is working on it."""
_FULL_PAUSE_SECONDS = 0.01
_SEARCH_PAUSE_SECONDS = 0.1
"""A search for a stalled request looks at thousands. After one that has found none, refusals do without it so long."""
_MAX_FREE_ROOM = 128
_MAX_ACCEPTS_AT_ONCE = 32
"""Their TLS handshakes take one turn of the event loop, for which everything else in the process waits."""
_LOG_INTERVAL_SECONDS = 60.0
_ACTIVE_AT = attrgetter("active_at")


class Listener:
    """Serves the application of ``runner``, which needs the middleware `follow_request`. Belongs to one event loop.

    ``limit``: the number of connections. ``timeout``: see `Connection`.
    """

    def __init__(self, runner: web.AppRunner, limit: int, choose_tls: ChooseTls, timeout: float | None = None) -> None:
        self.max_client_requests = max(1, limit // 2)
        self._max_kept_for_peers = limit // 4
        self._free_room = max(1, min(limit // 8, _MAX_FREE_ROOM))
        self._limit = limit
        self._runner = runner
        self._choose_tls = choose_tls
        self._timeout = timeout
        self._port = 0
        self._sockets: list[socket.socket] = []
        self._connections: set[Connection] = set()
        """Each has a file, also one that is dropped but not closed yet."""
        self._admitted: set[Connection] = set()
        """Those with a running request that `admit_client` has let pass."""
        self._next_search_at = 0.0
        self._pause: asyncio.TimerHandle | None = None
        self._warnings = Throttle(shortest=_LOG_INTERVAL_SECONDS)
        self._handshake_warnings = Throttle(shortest=_LOG_INTERVAL_SECONDS)

    async def start(self, host: str, port: int) -> int:
        """An empty host means all addresses, port 0 any free port. Returns the port. Raises OSError, UnicodeError."""
        await self._runner.setup()
        try:
            await self._bind(host, port)
        except BaseException:
            await self.stop()
            raise
        self._port = int(self._sockets[0].getsockname()[1])
        self._resume_accepting()
        return self._port

    async def _bind(self, host: str, port: int) -> None:
        """asyncio binds the addresses of the host. It lends its sockets only as duplicates."""
        loop = asyncio.get_running_loop()
        addresses = await find_listening_addresses(host, port)
        unused_server = await loop.create_server(asyncio.Protocol, addresses, port, start_serving=False)
        try:
            self._sockets = [bound.dup() for bound in unused_server.sockets]
        finally:
            unused_server.close()
        for listening in self._sockets:
            listening.setblocking(False)
            listening.listen(socket.SOMAXCONN)

    async def stop(self) -> None:
        """Closes the port and all connections. Requests in progress have the runner's time to finish."""
        self._stop_accepting()
        while self._sockets:
            self._sockets.pop().close()
        for connection in self._connections:
            if not connection.is_open:
                connection.drop()
        await self._runner.cleanup()

    # --- Requests on a port that clients share with peers

    def note_peer(self, request: web.Request) -> None:
        if (connection := find_connection(request)) is not None:
            connection.is_peer = True

    def admit_client(self, request: web.Request) -> bool:
        """Whether there is room for one more request of a client, if necessary in place of one that has stalled."""
        connection = find_connection(request)
        if connection is None:
            return True
        connection.is_peer = False  # a proxy uses one connection for anybody
        if len(self._admitted) >= self.max_client_requests:
            stalled = self._find_stalled_request()
            if stalled is None:
                return False
            self._drop(stalled)
        self._admitted.add(connection)
        return True

    def _find_stalled_request(self) -> Connection | None:
        now = time.monotonic()
        if now < self._next_search_at:
            return None
        stalled = next(_find_droppable(self._admitted, now), None)
        if stalled is None:
            self._next_search_at = now + _SEARCH_PAUSE_SECONDS
        return stalled

    # --- Accepting

    def _accept(self, listening: socket.socket) -> None:
        room = min(self._limit - len(self._connections), self._free_room, _MAX_ACCEPTS_AT_ONCE)
        if room <= 0:
            self._pause_accepting()
        for _ in range(room):
            try:
                accepted, address = listening.accept()
            except (BlockingIOError, ConnectionError):  # nobody is waiting, or the client has left
                return
            except OSError as error:
                self._warn(f"cannot accept connections: {error.strerror}")
                self._pause_accepting()
                return
            accepted.setblocking(False)
            server = self._runner.server
            assert server is not None  # since `start`
            connection = Connection(
                accepted,
                server,
                self._choose_tls,
                self._timeout,
                on_request_ended=self._admitted.discard,
                on_closed=self._forget,
                on_tls_failed=partial(self._warn_of_handshake, address[0]),
            )
            self._connections.add(connection)

    def _warn_of_handshake(self, client: str, why: str) -> None:
        """asyncio sends the client no alert, so only this end knows the reason."""
        if not self._handshake_warnings.is_resting:
            self._handshake_warnings.rest_after(0)
            log.warning("the TLS handshake of %s at port %d has failed: %s", client, self._port, why)

    def _forget(self, connection: Connection) -> None:
        self._connections.discard(connection)
        self._admitted.discard(connection)

    def _pause_accepting(self) -> None:
        """New connections wait in the kernel's queue meanwhile, where they need no file."""
        self._stop_accepting()
        self._pause = asyncio.get_running_loop().call_later(_FULL_PAUSE_SECONDS, self._end_pause, time.monotonic())

    def _end_pause(self, began_at: float) -> None:
        # On a busy loop, a request needs some turns to reach its handler. That is not the silence of its client.
        self._make_room(began_at)
        self._resume_accepting()

    def _stop_accepting(self) -> None:
        if self._pause is not None:
            self._pause.cancel()
        for listening in self._sockets:
            asyncio.get_running_loop().remove_reader(listening)

    def _resume_accepting(self) -> None:
        for listening in self._sockets:
            asyncio.get_running_loop().add_reader(listening, self._accept, listening)

    # --- Making room

    def _make_room(self, now: float) -> None:
        if len(self._connections) < self._limit:
            return
        remaining = [connection for connection in self._connections if not connection.is_dropped]
        excess = len(remaining) - (self._limit - self._free_room)
        if excess > 0:
            for connection in islice(self._choose_for_dropping(remaining, now), excess):
                self._drop(connection)

    def _choose_for_dropping(self, connections: list[Connection], now: float) -> Iterable[Connection]:
        """The best choice comes first."""
        clients = [connection for connection in connections if not connection.is_peer]
        peers = sorted((connection for connection in connections if connection.is_peer), key=_ACTIVE_AT, reverse=True)
        candidates = clients + peers[self._max_kept_for_peers :]
        if len(connections) < self._limit or any(connection.is_waiting_for_client for connection in candidates):
            return _find_droppable(candidates, now)
        # All are being served, perhaps for ever. A health probe or a peer must get in nevertheless.
        overdue = [each for each in clients if now - each.active_at >= _LONG_REQUEST_SECONDS]
        return sorted(overdue, key=_ACTIVE_AT)[:1]

    def _drop(self, connection: Connection) -> None:
        self._warn(f"has too many connections, and closes those that have been silent longest; it takes {self._limit}")
        self._admitted.discard(connection)
        connection.drop()

    def _warn(self, problem: str) -> None:
        if not self._warnings.is_resting:
            self._warnings.rest_after(0)
            log.warning("port %d %s", self._port, problem)


def _find_droppable(connections: Iterable[Connection], now: float) -> Iterator[Connection]:
    """Those that had waited long enough for their clients at that time. Idle ones come first, then the longest wait."""
    waiting = sorted((connection for connection in connections if connection.is_waiting_for_client), key=_ACTIVE_AT)
    idle = [each for each in waiting if each.request is None and now - each.active_at >= _IDLE_GRACE_SECONDS]
    stalled = [each for each in waiting if each.request is not None and now - each.active_at >= _STALL_SECONDS]
    return (connection for connection in idle + stalled if not connection.has_unread_input())
