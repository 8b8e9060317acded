"""`Proxy`: a TCP proxy for tests that loses, delays or cuts connections on command.

::

    with Proxy("127.0.0.1:2379") as proxy:
        client = connect(proxy.address)
        proxy.drop_answers()                 # etcd gets the request, but the client never gets the answer
        client.put(…)                        # fails with a timeout
        proxy.wait_for(lambda seen: seen.dropped_from_server > 0, timeout=5)
        proxy.heal()

Open a store behind a proxy with ``sync=False``. Otherwise it may find a way around the proxy in etcd's member list.

A change takes effect before the method returns: after that, not a single byte passes that should not. To ensure this,
one thread owns all connections, and the methods, which any thread may call, run there.
"""

from __future__ import annotations

import queue
import select
import socket
import struct
import threading
from collections import Counter
from collections.abc import Callable
from concurrent.futures import Future
from dataclasses import dataclass
from typing import Literal, Self

_CALL_TIMEOUT_SECONDS = 10.0
_CONNECT_TIMEOUT_SECONDS = 3.0
"""Connecting blocks the proxy's thread. On this machine it ends at once, even if the server is frozen or down."""
_MAX_QUEUED_CALLS = 64
_CHUNK_BYTES = 64 * 1024

_Direction = Literal["to_server", "from_server"]


@dataclass(frozen=True)
class Seen:
    """What a proxy has counted since it was created: connections and bytes."""

    accepted: int = 0
    refused: int = 0
    to_server: int = 0
    from_server: int = 0
    dropped_to_server: int = 0
    dropped_from_server: int = 0
    cuts: int = 0
    """Connections that the proxy has reset."""


@dataclass(frozen=True)
class _Faults:
    """The directions whose bytes are held or dropped, and which connections are reset."""

    hold: tuple[_Direction, ...] = ()
    drop: tuple[_Direction, ...] = ()
    refuse: bool = False
    """Reset new connections."""
    cut_after: int | None = None
    """Reset the connection after this number of bytes from the server."""


@dataclass(eq=False)
class _HalfConnection:
    """One direction of a connection. It buffers at most one chunk; more bytes stay in the kernel's buffers."""

    direction: _Direction
    source: socket.socket
    sink: socket.socket
    pending: bytes = b""
    ended: bool = False
    dropped: bool = False
    """Bytes or the end of the connection were dropped. Then the rest is dropped, too, as it would be useless."""


class Proxy:
    """Listens on a free loopback port and forwards all connections to ``target`` (``host:port``)."""

    def __init__(self, target: str, *, host: str = "127.0.0.1", port: int = 0) -> None:
        target_host, _, target_port = target.rpartition(":")
        self._target = (target_host.strip("[]"), int(target_port))
        self._listener = socket.create_server((host, port), backlog=128)
        self._listener.setblocking(False)
        name = self._listener.getsockname()
        self.address: str = f"{name[0]}:{name[1]}"
        self._calls: queue.Queue[tuple[Callable[[], None], Future[None]]] = queue.Queue(_MAX_QUEUED_CALLS)
        self._wake_receiver, self._wake_sender = socket.socketpair()
        self._wake_receiver.setblocking(False)
        self._changed = threading.Condition()
        self._counts: Counter[str] = Counter()
        self._halves: dict[socket.socket, _HalfConnection] = {}
        """Both directions of all connections, by their source."""
        self._faults = _Faults()
        self._running = True
        self._thread = threading.Thread(target=self._run, name=f"proxy-{self.address}", daemon=True)
        self._thread.start()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    @property
    def seen(self) -> Seen:
        """The current values of all counters."""
        with self._changed:
            return Seen(**self._counts)

    def wait_for(self, condition: Callable[[Seen], bool], timeout: float) -> Seen:
        """Wait until the counters meet the condition, for at most ``timeout`` seconds. Raises TimeoutError."""
        with self._changed:
            if not self._changed.wait_for(lambda: condition(self.seen), timeout):
                raise TimeoutError(f"the condition was not met within {timeout:g} s; counters: {self.seen}")
            return self.seen

    # --- Faults

    def heal(self) -> None:
        """End all faults. Delayed bytes are delivered first. Connections that lost bytes are reset."""

        def end_faults() -> None:
            self._faults = _Faults()
            for half in list(self._halves.values()):
                if half.dropped:
                    self._cut(half)

        self._call_in_thread(end_faults)

    def hold_answers(self) -> None:
        """Delay everything that the server sends until `heal`."""
        self._set_faults(_Faults(hold=("from_server",)))

    def hold_requests(self) -> None:
        """Delay everything that clients send until `heal`. What the server sends by itself still arrives."""
        self._set_faults(_Faults(hold=("to_server",)))

    def drop_answers(self) -> None:
        """Discard everything that the server sends, even the end of the connection. Requests still arrive."""
        self._set_faults(_Faults(drop=("from_server",)))

    def drop_requests(self) -> None:
        """Discard everything that clients send. Connections stay open."""
        self._set_faults(_Faults(drop=("to_server",)))

    def pause(self) -> None:
        """Delay everything in both directions until `heal`, like an unplugged cable. Connections stay open."""
        self._set_faults(_Faults(hold=("to_server", "from_server")))

    def cut(self) -> None:
        """Reset all connections, and every new one until `heal`."""
        self._set_faults(_Faults(refuse=True))

    def reset(self) -> None:
        """Reset all existing connections. New ones are accepted."""
        self._call_in_thread(self._cut_all)

    def cut_after(self, count: int) -> None:
        """Forward ``count`` more bytes from the server, then reset that connection. This happens once."""
        self._set_faults(_Faults(cut_after=count))

    def close(self) -> None:
        """Reset all connections and end the thread. Further calls do nothing."""
        if not self._thread.is_alive():
            return

        def stop() -> None:
            self._cut_all()
            self._running = False

        self._call_in_thread(stop)
        self._thread.join(_CALL_TIMEOUT_SECONDS)
        for each in (self._listener, self._wake_receiver, self._wake_sender):
            each.close()

    def _set_faults(self, faults: _Faults) -> None:
        def change() -> None:
            self._faults = faults
            if faults.refuse:
                self._cut_all()

        self._call_in_thread(change)

    def _call_in_thread(self, function: Callable[[], None]) -> None:
        """Call the function in the proxy's thread and wait until it has returned."""
        if not self._thread.is_alive():
            raise ValueError("the proxy is closed")
        done: Future[None] = Future()
        self._calls.put((function, done), timeout=_CALL_TIMEOUT_SECONDS)
        self._wake_sender.send(b"!")
        done.result(_CALL_TIMEOUT_SECONDS)

    # --- The proxy's thread

    def _run(self) -> None:
        while self._running:
            ready = self._wait_for_sockets()
            for half in list(self._halves.values()):
                if half.source.fileno() in ready or half.sink.fileno() in ready:
                    try:
                        self._forward(half)
                    except BlockingIOError:
                        continue  # the socket was ready for the other direction, or the sink is full
                    except OSError:
                        self._cut(half)  # one side has reset its connection, so the other side is reset, too
            if self._listener.fileno() in ready:
                self._accept()
            if self._wake_receiver.fileno() in ready:
                self._wake_receiver.recv(4096)
            while not self._calls.empty():
                function, done = self._calls.get_nowait()
                function()
                done.set_result(None)

    def _wait_for_sockets(self) -> set[int]:
        """Wait until there is something to do. Returns the file descriptors that are ready."""
        wanted = Counter({self._listener: select.POLLIN, self._wake_receiver: select.POLLIN})
        for half in filter(self._is_flowing, self._halves.values()):
            if half.pending:
                wanted[half.sink] |= select.POLLOUT
            else:
                wanted[half.source] |= select.POLLIN
        poll = select.poll()
        for each, events in wanted.items():
            poll.register(each, events)
        return {descriptor for descriptor, _ in poll.poll()}

    def _is_flowing(self, half: _HalfConnection) -> bool:
        return not half.ended and half.direction not in self._faults.hold

    def _accept(self) -> None:
        try:
            client, _ = self._listener.accept()
        except OSError:
            return  # the client has already disconnected
        if self._faults.refuse:
            _reset_connection(client)
            self._count("refused")
            return
        self._count("accepted")
        try:
            server = socket.create_connection(self._target, _CONNECT_TIMEOUT_SECONDS)
        except OSError:
            _reset_connection(client)
            self._count("cuts")
            return
        for each in (client, server):
            each.setblocking(False)
            each.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self._halves[client] = _HalfConnection("to_server", client, server)
        self._halves[server] = _HalfConnection("from_server", server, client)

    def _forward(self, half: _HalfConnection) -> None:
        """Forward or drop one chunk, or the end of the connection. Raises the errors of the sockets."""
        if not self._is_flowing(half):
            return
        if not half.pending:
            half.pending = half.source.recv(_CHUNK_BYTES)
            half.ended = not half.pending
        if half.dropped or half.direction in self._faults.drop:
            self._count(f"dropped_{half.direction}", len(half.pending))
            half.pending, half.dropped = b"", True
        elif half.ended:
            half.sink.shutdown(socket.SHUT_WR)
        else:
            self._send(half)
        if half.ended and self._halves[half.sink].ended:
            for each in (half.source, half.sink):
                del self._halves[each]
                each.close()

    def _send(self, half: _HalfConnection) -> None:
        limit = self._faults.cut_after if half.direction == "from_server" else None
        sent = half.sink.send(half.pending[:limit])
        half.pending = half.pending[sent:]
        self._count(half.direction, sent)
        if sent == limit:
            self._faults = _Faults()
            self._cut(half)
        elif limit is not None:
            self._faults = _Faults(cut_after=limit - sent)

    def _cut_all(self) -> None:
        for half in list(self._halves.values()):
            self._cut(half)

    def _cut(self, half: _HalfConnection) -> None:
        """Reset both sides, unless that was already done for the other direction."""
        if half.source in self._halves:
            for each in (half.source, half.sink):
                del self._halves[each]
                _reset_connection(each)
            self._count("cuts")

    def _count(self, name: str, more: int = 1) -> None:
        """``name`` is a field of `Seen`."""
        with self._changed:
            self._counts[name] += more
            self._changed.notify_all()


def _reset_connection(connection: socket.socket) -> None:
    """Close with RST, so that the other side gets an error instead of a normal end."""
    connection.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
    connection.close()
