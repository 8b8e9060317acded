"""Connections that send garbage, or nothing: they cost little memory, do not disturb others, and are closed in the end.

The tests use two agents in processes of their own: one with plaintext and one with mutual TLS.
"""

from __future__ import annotations

import random
import resource
import socket
import subprocess
import sys
import threading
import time
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Any

import grpc
import pytest

from etcdmeta.agent.service.server import SERVER_OPTIONS, raise_open_files
from etcdmeta.rpc.pb import agent_pb2 as pb
from etcdmeta.rpc.pb import agent_pb2_grpc
from tests.agent import http2
from tests.agent.certs import Authority, client_credentials, write
from tests.agent.client import SECONDS, wait_until
from tests.sizes import soak

if TYPE_CHECKING:
    from collections.abc import Iterator

SLOW_CONNECTIONS = 500
ROOT = Path(__file__).parents[2]
MAX_GROWTH_BYTES = 64 * 2**20


@dataclass
class Agent:
    """An agent in a process of its own."""

    process: subprocess.Popen[str]
    port: int
    credentials: Any

    def fetch(self) -> int:
        """Fetches the complete snapshot on a new connection. Returns its revision."""
        options = (("grpc.use_local_subchannel_pool", 1),)
        address = f"127.0.0.1:{self.port}"
        with (
            grpc.secure_channel(address, self.credentials, options)
            if self.credentials
            else grpc.insecure_channel(address, options)
        ) as channel:
            stub = agent_pb2_grpc.MetadataStub(channel)
            messages = list(stub.Fetch(pb.FetchRequest(), timeout=SECONDS))
        return int(messages[0].revision)

    def memory(self) -> int:
        """Resident memory in bytes."""
        connections = Path(f"/proc/{self.process.pid}/status").read_text().splitlines()
        return next(int(line.split()[1]) for line in connections if line.startswith("VmRSS")) * 1024

    def files(self) -> int:
        """Number of open files, including sockets."""
        return sum(1 for _ in Path(f"/proc/{self.process.pid}/fd").iterdir())


@contextmanager
def running(*arguments: str, credentials: Any = None) -> Iterator[Agent]:
    process = subprocess.Popen(
        [sys.executable, "-m", "tests.agent.garbage_server", *arguments],
        cwd=ROOT,
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        stderr=subprocess.DEVNULL,  # gRPC logs every failed handshake there
        text=True,
    )
    try:
        assert process.stdout is not None
        port = process.stdout.readline()
        assert port, "the agent did not start"
        agent = Agent(process, int(port), credentials)
        assert agent.fetch() > 0
        yield agent
        assert process.poll() is None, "the agent has crashed"
        process.communicate("", timeout=SECONDS)
        assert process.returncode == 0
    finally:
        process.kill()
        process.wait()


@pytest.fixture(scope="module")
def plain() -> Iterator[Agent]:
    with running() as agent:
        yield agent


@pytest.fixture(scope="module")
def secure(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Agent]:
    directory, authority = tmp_path_factory.mktemp("certificates"), Authority()
    write(directory, authority.server(), authority.pem)
    with running(str(directory), credentials=client_credentials(authority.pem, authority.client("a.example"))) as agent:
        yield agent


@pytest.fixture(params=["plain", "secure"])
def agent(request: pytest.FixtureRequest) -> Agent:
    agent: Agent = request.getfixturevalue(request.param)
    return agent


# --- One connection of each kind.

GARBAGE = {
    "HTTP/1": b"GET /metrics HTTP/1.1\r\nHost: localhost\r\n\r\n",
    "HTTP/1 POST": b"POST / HTTP/1.1\r\nContent-Length: 1000000\r\n\r\n" + b"x" * 1000,
    "TLS": http2.TLS_HELLO + bytes(200),
    "HTTP/2 without TLS": http2.opening() + http2.call("Fetch"),
    "half of a TLS hello": http2.TLS_HELLO,
    "half of the HTTP/2 preface": http2.PREFACE[:10],
    "a preface without settings": http2.PREFACE,
    "zeros": bytes(4096),
    "a frame of 16 MiB": http2.opening() + b"\xff\xff\xff" + bytes(100),
    "headers without end": http2.opening() + http2.frame(http2.HEADERS, b"\x82", stream=1),
    "invalid headers": http2.opening() + http2.frame(http2.HEADERS, b"\xff" * 50, flags=http2.END_HEADERS, stream=1),
    "a call without a body": http2.opening() + http2.call("Execute"),
    "an incomplete body": http2.opening()
    + http2.call("Execute")
    + http2.frame(http2.DATA, b"\0\0\xff\xff\xff", stream=1),
    "nothing": b"",
}


@pytest.mark.long
def test_garbage_is_disconnected_and_others_are_served(agent: Agent) -> None:
    rng = random.Random(20261123)
    starts = (b"", http2.PREFACE, http2.opening(), http2.opening() + http2.call("Fetch"), http2.TLS_HELLO)
    random_data = {
        f"random {number}": rng.choice(starts) + rng.randbytes(rng.randrange(1, 2000)) for number in range(150)
    }
    with ExitStack() as stack:
        peers = {
            name: stack.enter_context(http2.connect(agent.port, data)) for name, data in (GARBAGE | random_data).items()
        }
        assert agent.fetch() > 0
        open_peers = http2.until_closed(peers.values(), seconds=SECONDS)
        assert not [name for name, peer in peers.items() if peer in open_peers]
    assert agent.fetch() > 0


# --- Many slow connections.

# First bytes of a connection, and the byte that it then sends again and again.
SLOW_START_AND_BYTE = {
    "plain": (
        (b"", http2.PREFACE[:1]),
        (http2.opening(), b"\0"),
        (http2.opening() + http2.frame(http2.HEADERS, b"\x82", stream=1)[:9], b"\x82"),
        (http2.opening() + http2.call("Execute") + http2.frame(http2.DATA, bytes(100), stream=1)[:10], b"\1"),
    ),
    "secure": (
        (b"", b"\x16"),
        (http2.TLS_HELLO, b"\0"),
        (http2.TLS_HELLO[:3], b"\0"),
        (http2.TLS_HELLO + bytes(50), b"\0"),
    ),
}


@pytest.mark.long
@pytest.mark.parametrize("kind", [soak("plain"), "secure"])
def test_500_slow_connections_cost_little_memory_and_others_are_served(
    kind: str, request: pytest.FixtureRequest
) -> None:
    agent: Agent = request.getfixturevalue(kind)
    raise_open_files(SLOW_CONNECTIONS + 256)
    assert resource.getrlimit(resource.RLIMIT_NOFILE)[0] >= SLOW_CONNECTIONS + 256, "this test needs a higher ulimit -n"
    for _ in range(20):  # memory that every process allocates once
        agent.fetch()
    before, files = agent.memory(), agent.files()
    with ExitStack() as stack:
        connections = SLOW_START_AND_BYTE[kind]
        peers = [
            stack.enter_context(http2.connect(agent.port, connections[n % len(connections)][0]))
            for n in range(SLOW_CONNECTIONS)
        ]
        stop = threading.Event()
        sending = threading.Thread(target=_send_slowly, args=(peers, [line[1] for line in connections], stop))
        sending.start()
        stack.callback(lambda: (stop.set(), sending.join(SECONDS)))
        # Connections are accepted in order: after the first fetch, the agent has accepted all slow ones.
        max_memory = 0
        for _ in range(10):
            assert agent.fetch() > 0
            max_memory = max(max_memory, agent.memory())
        assert max_memory - before < MAX_GROWTH_BYTES
        assert not http2.until_closed(peers, seconds=SECONDS), (
            "the agent must close connections even if they keep sending"
        )
        assert agent.fetch() > 0
    assert agent.memory() - before < MAX_GROWTH_BYTES
    wait_until(lambda: agent.files() <= files + 5, "the agent's sockets are closed")


def _send_slowly(peers: list[socket.socket], bytes_: list[bytes], stop: threading.Event) -> None:
    while not stop.wait(0.5):
        for number, byte in enumerate(bytes_):
            http2.send_byte(peers[number :: len(bytes_)], byte)


# --- Options of gRPC. It ignores unknown options, so their effect must be tested.


@pytest.mark.long
def test_clients_may_ping_every_second() -> None:
    """By default, gRPC treats the fourth ping within 5 minutes as an attack."""
    with _bare_server(SERVER_OPTIONS) as port, http2.connect(port, http2.opening()) as peer:
        for number in range(4):
            time.sleep(1.1 if number else 0.0)  # the agent allows one ping per second
            peer.send(http2.frame(http2.PING, number.to_bytes(8, "big")))
        received = http2.frames(http2.receive(peer, seconds=SECONDS, enough=4))
    assert not [payload for kind, _, payload in received if kind == http2.GOAWAY]
    assert [payload[-1] for kind, _, payload in received if kind == http2.PING] == [0, 1, 2, 3]


def test_connections_beyond_the_limit_are_closed_at_once() -> None:
    with _bare_server({**SERVER_OPTIONS, "grpc.max_allowed_incoming_connections": 5}) as port, ExitStack() as stack:
        peers = [stack.enter_context(http2.connect(port)) for _ in range(8)]
        wait_until(lambda: len(http2.until_closed(peers, seconds=0.1)) == 5, "three connections are closed at once")
        open_peers = http2.until_closed(peers, seconds=0.5)
        assert len(open_peers) == 5
        open_peers[0].close()
        wait_until(
            lambda: bool(http2.until_closed([stack.enter_context(http2.connect(port))], seconds=0.2)),
            "a new connection is accepted",
        )


def test_two_agents_cannot_share_a_port() -> None:
    with _bare_server(SERVER_OPTIONS) as port:
        other = grpc.server(None, options=tuple(SERVER_OPTIONS.items()))
        with pytest.raises(RuntimeError):
            other.add_insecure_port(f"127.0.0.1:{port}")


@contextmanager
def _bare_server(options: dict[str, int]) -> Iterator[int]:
    server = grpc.server(None, options=tuple(options.items()))
    port = server.add_insecure_port("127.0.0.1:0")
    server.start()
    try:
        yield port
    finally:
        server.stop(None).wait(SECONDS)


# --- The limit of open files.


def test_the_limit_of_open_files_is_raised_up_to_the_hard_limit(caplog: pytest.LogCaptureFixture) -> None:
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    try:
        resource.setrlimit(resource.RLIMIT_NOFILE, (300, hard))
        assert raise_open_files(400) == 400
        assert resource.getrlimit(resource.RLIMIT_NOFILE) == (400, hard)
        assert raise_open_files(300) == 400, "never lowered"
        assert not caplog.records
        if hard != resource.RLIM_INFINITY:
            assert raise_open_files(hard + 1) == hard
            assert "LimitNOFILE" in caplog.text
    finally:
        resource.setrlimit(resource.RLIMIT_NOFILE, (soft, hard))
