"""What blocks cost those who read an old shard in the order of its times. The baseline is a commit without them."""

import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from itertools import count
from pathlib import Path
from typing import NamedTuple
from urllib.parse import urlencode

import pyarrow as pa

from etcdmeta.demo.nodes import ReferenceNode
from tests.benchmarks.ingest.client import CLIENTS, DATABASE, WRITE, ask, connect
from tests.benchmarks.ingest.goals import MAX_MEGABYTES
from tests.benchmarks.ingest.tsbs import START
from tests.benchmarks.measure import Pair, Result, Scale, Spread, format_amount, ratio, seconds
from tests.benchmarks.old_shards.blocks import ROW
from tests.benchmarks.old_shards.building import OldShard
from tests.benchmarks.old_shards.goals import HOURS, choose_shards
from tests.benchmarks.old_shards.idling import wait_until_at_rest
from tests.benchmarks.old_shards.owners import Owners, launch_owners, start_owners
from tests.benchmarks.processes import pid_of, read_peak_megabytes
from tests.benchmarks.releases import find_release
from tests.compat.versions import ROOT

BASELINE = "20afe526"
_CATCH_UPS = 3


class Durations(NamedTuple):
    """In seconds. Only reading counts the clock's, because the others have pauses and two nodes."""

    reading: float
    verifying: float
    catching_up: float


TITLES = Durations("reading everything", "verifying, by its CPU", "catching up 10 s, by its CPU")


def run(scale: Scale) -> Iterator[Result]:
    _, shard = choose_shards("Parquet", HOURS, scale)
    ours = _measure(shard, ROOT)
    with find_release(BASELINE) as baseline:
        theirs = baseline and _measure(shard, baseline)
        for index, title in enumerate(TITLES):
            what = f"the time of {title} ÷ {BASELINE}"
            if theirs:
                yield ratio(ROW, what, str(shard), [Pair(ours[index], theirs[index])], unit="s", goal=1 / 0.8)
            else:
                yield Result(ROW, what, str(shard), None, "×", 1 / 0.8, ours=format_amount(ours[index], "s"))
        yield from _upgrade_under_load(shard, writer=baseline or ROOT)


def _measure(shard: OldShard, source: Path) -> Durations:
    with start_owners(shard, source) as owners:
        return Durations(
            reading=seconds(lambda: _read(owners.nodes[0], START, shard.end)),
            catching_up=min(owners.miss_ten_seconds(ReferenceNode.stop) for _ in range(_CATCH_UPS)),
            verifying=owners.verify(),
        )


def _upgrade_under_load(shard: OldShard, writer: Path) -> Iterator[Result]:
    """Two owners make their first blocks, while points arrive and clients read everything. Then a host is deleted."""
    with launch_owners(shard, ROOT, writer) as owners, ThreadPoolExecutor(CLIENTS + 1) as clients:
        node, stopping = owners.nodes[0], threading.Event()
        writing = clients.submit(_write_each_second, owners, stopping)
        try:
            # Each begins elsewhere and then reads the rest, so that they share nothing that the node has decoded.
            starts = range(START, shard.end, (shard.end - START) // CLIENTS + 1)
            values = set(clients.map(lambda start: _read(node, start, shard.end) + _read(node, START, start), starts))
            statement = {"db": DATABASE, "q": "DELETE WHERE host = 'host-0500'"}
            ask(node.host, f"/query?{urlencode(statement)}", b"")
        finally:
            stopping.set()
        latencies = writing.result()
        wait_until_at_rest(*map(pid_of, owners.nodes))
        assert len(values) == 1, f"the clients have read {values} values"
        marks = owners.store.history(commands=["mark missed writes"])
        assert not marks, f"an owner was marked: {marks}"
        megabytes = Spread.of([max(map(read_peak_megabytes, owners.nodes))])
    setting = f"{shard}, under writes"
    yield Result(ROW, "peak memory while compacting, with four readers", setting, megabytes, "MB", MAX_MEGABYTES)
    yield Result(ROW, "the longest write meanwhile", setting, Spread.of([max(latencies)]), "s")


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
    if start == end:
        return 0
    with connect(node.host) as connection:
        connection.request("GET", f"/read?db={DATABASE}&format=arrow&start={start}&end={end}")
        return sum(map(len, pa.ipc.open_stream(connection.getresponse())))
