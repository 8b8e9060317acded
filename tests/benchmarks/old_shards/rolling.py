"""Restarts all owners of an old shard in turn, as an orchestrator does, while the fleet goes on writing."""

import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from http import HTTPStatus
from typing import NamedTuple

from etcdmeta.demo.nodes import ReferenceNode
from tests.benchmarks.fleet import LINES_PER_REPORT
from tests.benchmarks.ingest.client import DATABASE, WRITE, ask, connect
from tests.benchmarks.ingest.tsbs import INTERVAL
from tests.benchmarks.old_shards.owners import TIMEOUT, Owners

_AWAY_SECONDS = 10
_REQUESTS_PER_INTERVAL = 10
_LOOK_SECONDS = 0.1


class Restart(NamedTuple):
    """Seconds since the stop of the node, which stays away for ten of them."""

    until_serving: float
    until_green: float


def restart_in_turn(owners: Owners) -> list[Restart]:
    """Also checks that each node has all points that were acknowledged meanwhile."""
    # The hosts miss reports at random, so the times of an interval overlap those of its neighbours.
    read_newest = f"/read?db={DATABASE}&start={owners.next_time - 3 * INTERVAL}"
    earlier_points = ask(owners.nodes[0].host, read_newest).count(b"\n")
    load = _Load(owners)
    with ThreadPoolExecutor(1) as background:
        writing = background.submit(load.write_each_second)
        try:
            restarts = [_restart(owners, node, load) for node in owners.nodes]
        finally:
            load.stopping.set()
        writing.result()
    for node in owners.nodes:  # A node reads its own copy.
        found = ask(node.host, read_newest).count(b"\n") - earlier_points
        assert found == load.points, f"node {node.id} has {found:,} of {load.points:,} points"
    return restarts


class _Load:
    def __init__(self, owners: Owners) -> None:
        self.stopping = threading.Event()
        self.points = 0
        self._owners = owners
        self._lock = threading.Lock()
        self._receiver = owners.nodes[0]

    def avoid(self, away: ReferenceNode) -> None:
        with self._lock:
            self._receiver = next(node for node in self._owners.nodes if node is not away)

    def write_each_second(self) -> None:
        while not self.stopping.is_set():
            lines = self._owners.take_interval().splitlines(keepends=True)
            size = len(lines) // _REQUESTS_PER_INTERVAL // LINES_PER_REPORT * LINES_PER_REPORT
            for start in range(0, len(lines), size):
                with self._lock:
                    ask(self._receiver.host, WRITE, b"".join(lines[start : start + size]))
                self.points += len(lines[start : start + size])
                self.stopping.wait(1)


def _restart(owners: Owners, node: ReferenceNode, load: _Load) -> Restart:
    load.avoid(node)
    began = time.monotonic()
    node.stop()
    time.sleep(max(0, began + _AWAY_SECONDS - time.monotonic()))
    assert not owners.store.read_consistent().shard(owners.shard_id).owner(node.id).serves
    owners.launch(node)
    owners.store.wait_for(lambda snapshot: snapshot.shard(owners.shard_id).owner(node.id).serves)
    until_serving = time.monotonic() - began
    while not _is_green(owners.probes[node]):
        assert time.monotonic() - began < TIMEOUT, f"node {node.id} has not caught up"
        time.sleep(_LOOK_SECONDS)
    return Restart(until_serving, time.monotonic() - began)


def _is_green(address: str) -> bool:
    with suppress(ConnectionError), connect(address) as connection:
        connection.request("GET", "/caught-up")
        return connection.getresponse().status == HTTPStatus.OK
    return False
