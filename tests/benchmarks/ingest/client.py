"""Sends prepared bodies to any of the servers, and measures what that costs them."""

import time
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from http import HTTPStatus
from http.client import HTTPConnection
from typing import NamedTuple

import pyarrow as pa

from tests.benchmarks.measure import seconds
from tests.benchmarks.processes import read_cpu_seconds

DATABASE = "metrics"
WRITE = f"/write?db={DATABASE}"
CLIENTS = 4
TIMEOUT = 600
IDLE_SECONDS = 1.2
"""influxd looks for files to compact once a second."""
IDLE_SHARE_OF_CORE = 0.1


class Cost(NamedTuple):
    """Of storing one load. ``megabytes``: the peak memory of the largest process."""

    values: int
    seconds: float
    cpu_seconds: float
    megabytes: float
    disk_bytes: int

    @property
    def thousands_per_second(self) -> float:
        return self.values / self.seconds / 1000

    @property
    def microseconds_per_value(self) -> float:
        return self.seconds * 1e6 / self.values

    @property
    def cpu_microseconds_per_value(self) -> float:
        return self.cpu_seconds * 1e6 / self.values

    @property
    def bytes_per_value(self) -> float:
        return self.disk_bytes / self.values


def connect(address: str) -> closing[HTTPConnection]:
    return closing(HTTPConnection(address, timeout=TIMEOUT))


def request(connection: HTTPConnection, path: str, body: bytes | None = None) -> bytes:
    """Any refusal ends the benchmark: clients that wait for their answers are no overload."""
    connection.request("GET" if body is None else "POST", path, body)
    answer = connection.getresponse()
    content = answer.read()
    assert answer.status in (HTTPStatus.OK, HTTPStatus.NO_CONTENT), f"{path}: {answer.status} {content!r}"
    return content


def ask(address: str, path: str, body: bytes | None = None) -> bytes:
    with connect(address) as connection:
        return request(connection, path, body)


def read_all(address: str, expected_values: int, database: str = DATABASE) -> None:
    """Reads the whole database from a node, as Arrow."""
    with connect(address) as connection:
        connection.request("GET", f"/read?db={database}&format=arrow")
        answer = connection.getresponse()
        assert answer.status == HTTPStatus.OK, answer.read()
        values = sum(map(len, pa.ipc.open_stream(answer)))
    assert values == expected_values, f"a read has {values:,} of {expected_values:,} values"


def write_all(addresses: Sequence[str], bodies: Sequence[bytes], database: str = DATABASE) -> float:
    """Returns the seconds until the last answer. The bodies go out in their order, to the addresses in turn."""
    waiting = enumerate(bodies)

    def run_client(_: int) -> None:
        with ExitStack() as stack:
            connections = [stack.enter_context(connect(address)) for address in addresses]
            for number, body in waiting:
                request(connections[number % len(connections)], f"/write?db={database}", body)

    with ThreadPoolExecutor(CLIENTS) as clients:
        return seconds(lambda: list(clients.map(run_client, range(CLIENTS))))


def wait_until_idle(*pids: int) -> float:
    """Returns the CPU seconds of the processes when their work in the background had ended."""
    deadline = time.monotonic() + TIMEOUT
    while time.monotonic() < deadline:
        before = read_cpu_seconds(*pids)
        time.sleep(IDLE_SECONDS)
        if read_cpu_seconds(*pids) - before <= IDLE_SECONDS * IDLE_SHARE_OF_CORE:
            return before
    raise TimeoutError(f"the processes {pids} are still busy {TIMEOUT} s after the last write")
