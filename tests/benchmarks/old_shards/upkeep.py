"""A shard of many hours gets a second owner, which then misses points. At last it is read whole, and loses a host.

Each step is measured once. CPU is that of both nodes, and nothing is verified in the background. The copy gives both
owners the same files, which they need not compare. `catching_up` and `moves` have owners with different files.
"""

import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from itertools import count

import pyarrow as pa

from etcdmeta.demo.nodes import ReferenceNode
from tests.benchmarks.fleet import VALUES_PER_REPORT
from tests.benchmarks.ingest.client import CLIENTS, DATABASE, WRITE, ask, connect
from tests.benchmarks.ingest.nodes import list_marks
from tests.benchmarks.measure import Result, Scale, Spread, seconds
from tests.benchmarks.old_shards.building import REPORTS_PER_INTERVAL, choose_shard
from tests.benchmarks.old_shards.dead_hosts import delete
from tests.benchmarks.old_shards.idling import wait_until_at_rest
from tests.benchmarks.old_shards.moves import copy_to_second_owner
from tests.benchmarks.old_shards.owners import Owners, launch_owners
from tests.benchmarks.processes import pid_of, read_peak_megabytes


def run(scale: Scale) -> Iterator[Result]:
    with launch_owners(choose_shard(scale), count=1, spares=1) as owners:
        yield from copy_to_second_owner(owners)
        owners.settle()
        for what, end in (("a stop", ReferenceNode.stop), ("a kill", ReferenceNode.kill)):
            title = f"CPU of catching up 10 s after {what}, with equal older files"
            yield _report(owners, title, owners.miss_ten_seconds(end), "s")
        yield from _read_and_delete(owners)


def _report(owners: Owners, what: str, value: float, unit: str) -> Result:
    return Result(what, f"{owners.shard}, 1 round", Spread.of([value]), unit)


def _read_and_delete(owners: Owners) -> Iterator[Result]:
    """A point arrives each second meanwhile."""
    earlier_marks, stopping = len(list_marks(owners.store)), threading.Event()
    with ThreadPoolExecutor(1) as background:
        writing = background.submit(_write_each_second, owners, stopping)
        try:
            reading_seconds = seconds(partial(_read_in_parts, owners))
            deleting_seconds = seconds(partial(_delete_host, owners))
        finally:
            stopping.set()
        latencies = writing.result()
    wait_until_at_rest(*map(pid_of, owners.nodes))
    yield _report(owners, f"reading everything as Arrow, in {CLIENTS} parts at once", reading_seconds, "s")
    yield _report(owners, "deleting one host, until both owners have erased it", deleting_seconds, "s")
    yield _report(owners, "the longest write during both", max(latencies), "s")
    yield _report(owners, "owners that were marked during both", len(list_marks(owners.store)) - earlier_marks, "")
    yield _report(owners, "peak memory of a node until the end", max(map(read_peak_megabytes, owners.nodes)), "MB")


def _read_in_parts(owners: Owners) -> None:
    """Each client reads another part of the time, so that they share nothing that the node has decoded."""
    node, shard = owners.nodes[0], owners.shard
    borders = [shard.start + (shard.end - shard.start) * part // CLIENTS for part in range(CLIENTS + 1)]
    with ThreadPoolExecutor(CLIENTS) as clients:
        values = sum(clients.map(partial(_read, node), borders[:-1], borders[1:]))
    written = shard.intervals * REPORTS_PER_INTERVAL * VALUES_PER_REPORT
    assert values == written, f"the clients have read {values:,} of {written:,} values"


def _delete_host(owners: Owners) -> None:
    deleted = delete(owners.nodes[0].host, "DROP SERIES WHERE host = 'host-0500'")
    assert deleted, "the host has no values"


def _write_each_second(owners: Owners, stopping: threading.Event) -> list[float]:
    """Writes through the node without readers, whose router would mark the other one. Returns the latencies."""
    latencies = []
    for number in count():
        began = time.monotonic()
        ask(owners.nodes[-1].host, WRITE, b"probe,host=a value=1 %d" % (owners.next_time + number))
        latencies.append(time.monotonic() - began)
        if stopping.wait(1):
            break
    return latencies


def _read(node: ReferenceNode, start: int, end: int) -> int:
    """Returns the number of values."""
    with connect(node.host) as connection:
        connection.request("GET", f"/read?db={DATABASE}&format=arrow&start={start}&end={end}")
        return sum(map(len, pa.ipc.open_stream(connection.getresponse())))
