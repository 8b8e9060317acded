"""Sends small requests. It shares the cores with the servers, so it writes prepared bytes straight to its sockets."""

import asyncio
import re
import resource
import time
from base64 import b64encode
from collections import deque
from collections.abc import Iterable, Iterator, Sequence
from http import HTTPStatus
from itertools import cycle, islice
from typing import NamedTuple

from tests.benchmarks.ingest.client import WRITE
from tests.benchmarks.load import ANSWER_TIMEOUT, Answer

_CONTENT_LENGTH = re.compile(rb"\r\ncontent-length: *(\d+)")


class Target(NamedTuple):
    """``login``: a user and a password, with a colon between them."""

    addresses: Sequence[str]
    path: str = WRITE
    login: str = ""

    def prepare(self, bodies: Iterable[bytes]) -> list[bytes]:
        head = f"POST {self.path} HTTP/1.1\r\nHost: {self.addresses[0]}\r\n".encode()
        if self.login:
            head += b"Authorization: Basic %b\r\n" % b64encode(self.login.encode())
        return [b"%bContent-Length: %d\r\n\r\n%b" % (head, len(body), body) for body in bodies]


class Connection(asyncio.Protocol):
    """Carries one request at a time. It connects when it is first used, and again after the server has closed it."""

    def __init__(self, address: str) -> None:
        self._host, _, self._port = address.rpartition(":")
        self._transport: asyncio.Transport | None = None
        self._head: asyncio.Future[bytes] | None = None
        self._received = b""

    async def send(self, request: bytes, sent_at: float) -> Answer:
        """No request is repeated."""
        try:
            head = await self._exchange(request)
        except OSError:
            return Answer(sent_at, time.monotonic(), None, has_retry_after=False)
        status = int(head.split(maxsplit=2)[1])
        has_known_end = status == HTTPStatus.NO_CONTENT or _CONTENT_LENGTH.search(head)
        if b"\r\nconnection: close" in head or not has_known_end:
            await self.close()
        return Answer(sent_at, time.monotonic(), status, has_retry_after=b"\r\nretry-after:" in head)

    async def _exchange(self, request: bytes) -> bytes:
        """Returns the head of the answer, in lower case."""
        loop = asyncio.get_running_loop()
        if self._transport is None:
            await loop.create_connection(lambda: self, self._host, int(self._port))
        if self._transport is None:
            raise ConnectionResetError
        self._head = loop.create_future()
        self._transport.write(request)
        return await self._head

    async def close(self) -> None:
        if self._transport is not None:
            self._transport.abort()
            await asyncio.sleep(0)  # The loop calls `connection_lost` in its next turn.

    def connection_made(self, transport: asyncio.Transport) -> None:
        self._transport = transport
        self._received = b""

    def data_received(self, data: bytes) -> None:
        self._received += data
        head, is_head_complete, body = self._received.lower().partition(b"\r\n\r\n")
        length = _CONTENT_LENGTH.search(head)
        is_body_complete = length is None or len(body) >= int(length[1])
        if is_head_complete and is_body_complete and self._is_waiting:
            self._received = b""
            self._head.set_result(head)

    def connection_lost(self, _: Exception | None) -> None:
        self._transport = None
        if self._is_waiting:
            self._head.set_exception(ConnectionResetError())

    @property
    def _is_waiting(self) -> bool:
        return self._head is not None and not self._head.done()


class Pace(NamedTuple):
    """How requests are sent.

    Without a ``rate``, each connection sends again as soon as it has its answer. With one, that many requests a second
    are due by the clock, and their latency counts from that time. One that finds all connections busy is left out.
    """

    connections: int
    rate: float | None = None

    def __str__(self) -> str:
        if self.rate:
            return f"{self.rate:,.0f} /s by the clock"
        return "1 connection" if self.connections == 1 else f"{self.connections:,} connections"


def send(target: Target, requests: Iterable[bytes], pace: Pace, seconds: float) -> list[Answer]:
    """Sends until the time or the requests are used up, and waits for all answers. The addresses share the load."""

    async def run() -> list[Answer]:
        connections = list(map(Connection, islice(cycle(target.addresses), pace.connections)))
        try:
            async with asyncio.timeout(seconds + ANSWER_TIMEOUT):
                if pace.rate:
                    return await _send_by_clock(connections, iter(requests), pace.rate, seconds)
                return await _send_in_turns(connections, iter(requests), seconds)
        finally:
            await asyncio.gather(*(connection.close() for connection in connections))

    _allow_all_connections()
    return asyncio.run(run())


def _allow_all_connections() -> None:
    """Under the usual limit of 1,024 open files, the client's own failures would count against the server."""
    _, hard_limit = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (hard_limit, hard_limit))


async def _send_in_turns(connections: list[Connection], requests: Iterator[bytes], seconds: float) -> list[Answer]:
    """Each connection sends at least once."""
    end = time.monotonic() + seconds
    answers = []

    async def keep_sending(connection: Connection) -> None:
        for request in requests:
            answers.append(await connection.send(request, time.monotonic()))
            if time.monotonic() >= end:
                break

    await asyncio.gather(*map(keep_sending, connections))
    return answers


async def _send_by_clock(
    connections: list[Connection], requests: Iterator[bytes], rate: float, seconds: float
) -> list[Answer]:
    began = time.monotonic()
    idle = deque(connections)
    answers = []

    async def send_one(connection: Connection, request: bytes, due_at: float) -> None:
        answers.append(await connection.send(request, due_at))
        idle.append(connection)

    async with asyncio.TaskGroup() as tasks:
        for number, request in enumerate(islice(requests, round(rate * seconds))):
            due_at = began + number / rate
            if (delay := due_at - time.monotonic()) > 0:
                await asyncio.sleep(delay)
            if idle:
                # The connection that was used last is still open, so the client opens no more than it needs.
                tasks.create_task(send_one(idle.pop(), request, due_at))
    return answers
