"""`Proxy` in front of an echo server: all faults, and what remains after closing it."""

import socket
import threading
from collections.abc import Callable, Iterator

import pytest

from etcdmeta.testing import Proxy

TIMEOUT = 10.0


class EchoServer:
    """Sends everything back, and records what it received."""

    def __init__(self) -> None:
        self._listener = socket.create_server(("127.0.0.1", 0))
        self.address = f"127.0.0.1:{self._listener.getsockname()[1]}"
        self.received = b""
        self.ends: list[str] = []
        self.changed = threading.Condition()
        self._connections: list[socket.socket] = []
        self._threads = [threading.Thread(target=self._accept)]
        self._threads[0].start()

    def _accept(self) -> None:
        while True:
            try:
                connection, _ = self._listener.accept()
            except OSError:
                return
            self._connections.append(connection)
            self._threads.append(threading.Thread(target=self._echo, args=(connection,)))
            self._threads[-1].start()

    def _echo(self, connection: socket.socket) -> None:
        end = "end"
        try:
            while data := connection.recv(65536):
                with self.changed:
                    self.received += data
                    self.changed.notify_all()
                connection.sendall(data)
        except OSError:
            end = "reset"
        connection.close()
        with self.changed:
            self.ends.append(end)
            self.changed.notify_all()

    def wait_for(self, condition: Callable[[], bool]) -> None:
        with self.changed:
            assert self.changed.wait_for(condition, TIMEOUT), (self.received, self.ends)

    def close(self) -> None:
        self._listener.shutdown(socket.SHUT_RDWR)
        self._listener.close()
        for connection in self._connections:
            try:
                connection.shutdown(socket.SHUT_RDWR)
            except OSError:
                continue  # closed by its own thread
        for thread in self._threads:
            thread.join(TIMEOUT)
            assert not thread.is_alive()


@pytest.fixture
def server() -> Iterator[EchoServer]:
    echo = EchoServer()
    yield echo
    echo.close()


@pytest.fixture
def proxy(server: EchoServer, proxy_factory: Callable[[str], Proxy]) -> Proxy:
    return proxy_factory(server.address)


def connect(proxy: Proxy) -> socket.socket:
    host, _, port = proxy.address.rpartition(":")
    return socket.create_connection((host, int(port)), timeout=TIMEOUT)


def receive(client: socket.socket, count: int) -> bytes:
    data = b""
    while len(data) < count and (chunk := client.recv(count - len(data))):
        data += chunk
    return data


def is_silent(client: socket.socket) -> bool:
    """Whether nothing has arrived. Call this only after the proxy has counted the bytes."""
    client.setblocking(False)
    try:
        return client.recv(1) is None
    except BlockingIOError:
        return True
    finally:
        client.settimeout(TIMEOUT)


def assert_reset(client: socket.socket) -> None:
    with pytest.raises(ConnectionResetError):
        receive(client, 1_000_000)


def assert_refused(proxy: Proxy) -> None:
    """The connection is reset while connecting or immediately afterwards."""
    with pytest.raises(ConnectionResetError), connect(proxy) as client:
        receive(client, 1)


def test_forward_and_count(proxy: Proxy, server: EchoServer) -> None:
    data = bytes(range(256)) * 4096
    with connect(proxy) as client:
        sender = threading.Thread(target=client.sendall, args=(data,))
        sender.start()
        assert receive(client, len(data)) == data
        sender.join(TIMEOUT)
    assert server.received == data
    seen = proxy.wait_for(lambda s: s.from_server == len(data), TIMEOUT)
    assert (seen.accepted, seen.to_server, seen.dropped_from_server, seen.cuts) == (1, len(data), 0, 0)


def test_end_of_the_connection_is_forwarded(proxy: Proxy, server: EchoServer) -> None:
    with connect(proxy) as client:
        client.sendall(b"last words")
        client.shutdown(socket.SHUT_WR)
        assert receive(client, 100) == b"last words"
    server.wait_for(lambda: server.ends == ["end"])


def test_drop_answers(proxy: Proxy, server: EchoServer) -> None:
    with connect(proxy) as client:
        proxy.drop_answers()
        client.sendall(b"put")
        proxy.wait_for(lambda s: s.dropped_from_server == 3, TIMEOUT)
        assert server.received == b"put"
        assert is_silent(client)
        proxy.heal()
        assert_reset(client)
    with connect(proxy) as client:
        client.sendall(b"again")
        assert receive(client, 5) == b"again"


def test_drop_requests(proxy: Proxy, server: EchoServer) -> None:
    with connect(proxy) as client:
        proxy.drop_requests()
        client.sendall(b"put")
        proxy.wait_for(lambda s: s.dropped_to_server == 3, TIMEOUT)
        proxy.heal()
        assert_reset(client)
    server.wait_for(lambda: server.ends == ["reset"])
    assert server.received == b""


def test_hold_answers(proxy: Proxy, server: EchoServer) -> None:
    with connect(proxy) as client:
        proxy.hold_answers()
        client.sendall(b"put")
        server.wait_for(lambda: server.received == b"put")
        assert proxy.seen.from_server == 0
        assert is_silent(client)
        proxy.heal()
        assert receive(client, 3) == b"put"


def test_pause(proxy: Proxy, server: EchoServer) -> None:
    with connect(proxy) as client:
        client.sendall(b"before")
        assert receive(client, 6) == b"before"
        proxy.pause()
        client.sendall(b"while")
        with connect(proxy) as second:  # the kernel accepts the connection, but the proxy forwards nothing
            second.sendall(b"second")
            proxy.wait_for(lambda s: s.accepted == 2, TIMEOUT)
            assert server.received == b"before"
            proxy.heal()
            assert receive(client, 5) == b"while"
            assert receive(second, 6) == b"second"


def test_cut(proxy: Proxy, server: EchoServer) -> None:
    with connect(proxy) as client:
        client.sendall(b"x")
        assert receive(client, 1) == b"x"
        proxy.cut()
        assert_reset(client)
    server.wait_for(lambda: server.ends == ["reset"])
    assert_refused(proxy)
    proxy.wait_for(lambda s: s.refused == 1, TIMEOUT)
    proxy.heal()
    with connect(proxy) as client:
        client.sendall(b"y")
        assert receive(client, 1) == b"y"


def test_reset(proxy: Proxy) -> None:
    with connect(proxy) as client, connect(proxy) as other:
        proxy.wait_for(lambda s: s.accepted == 2, TIMEOUT)
        proxy.reset()
        assert_reset(client)
        assert_reset(other)
    with connect(proxy) as client:
        client.sendall(b"y")
        assert receive(client, 1) == b"y"


@pytest.mark.parametrize("count", [1, 7, 1000])
def test_cut_after(proxy: Proxy, count: int) -> None:
    with connect(proxy) as client:
        proxy.cut_after(count)
        client.sendall(b"z" * 1001)
        proxy.wait_for(lambda s: s.cuts == 1, TIMEOUT)
        # The client may receive less, because a reset can overtake bytes that were sent before.
        assert proxy.seen.from_server == count
    with connect(proxy) as client:
        client.sendall(b"whole")
        assert receive(client, 5) == b"whole"


def test_server_that_refuses_connections(proxy_factory: Callable[[str], Proxy]) -> None:
    assert_refused(proxy_factory("127.0.0.1:1"))


def test_close(server: EchoServer) -> None:
    before = set(threading.enumerate())
    proxy = Proxy(server.address)
    with connect(proxy) as client:
        proxy.wait_for(lambda s: s.accepted == 1, TIMEOUT)
        proxy.close()
        proxy.close()
        assert_reset(client)
    assert not [t for t in set(threading.enumerate()) - before if t.name.startswith("proxy-")]
    with pytest.raises(ValueError, match="closed"):
        proxy.heal()


def test_wait_for_timeout(proxy: Proxy) -> None:
    with pytest.raises(TimeoutError, match="accepted=0"):
        proxy.wait_for(lambda s: s.accepted > 0, 0.01)
