"""What it costs to move a shard of many hours, and to verify it, if its owners have different files.

Two nodes own the shard, and a third gets a copy. CPU is that of all three, and nothing is verified in the background.
"""

import statistics
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from typing import NamedTuple

from etcdmeta import admin
from tests.benchmarks import fleet
from tests.benchmarks.ingest.client import CLIENTS, WRITE, connect, request
from tests.benchmarks.measure import Pair, Result, Scale, Spread, ratio, seconds
from tests.benchmarks.old_shards.building import add_absent_owner, choose_shard
from tests.benchmarks.old_shards.floor import send_files
from tests.benchmarks.old_shards.idling import wait_until_at_rest
from tests.benchmarks.old_shards.owners import Owners, start_owners
from tests.benchmarks.processes import pid_of, read_cpu_seconds, read_peak_megabytes

_MAX_ROUNDS = 3
_WRITE_PAUSE_SECONDS = 0.04
"""Each client waits so long after an answer. Together they send fewer reports than the fleet, which is no overload."""
_SECONDS_WITHOUT_MOVE = 20


class Copy(NamedTuple):
    """``cpu_seconds`` last until all nodes are at rest."""

    seconds: float
    cpu_seconds: float


class Mover:
    """Copies the shard from its first owner to the last node, and removes it there again."""

    def __init__(self, owners: Owners) -> None:
        self._owners = owners
        self._store, self._shard_id = owners.store, owners.shard_id
        self._source, *_, self._target = owners.nodes
        self._pids = list(map(pid_of, owners.nodes))
        self._reports = fleet.make_reports(start=owners.next_time)

    def measure_copy(self) -> Copy:
        cpu_before = read_cpu_seconds(*self._pids)
        return Copy(seconds(self._copy), wait_until_at_rest(*self._pids) - cpu_before)

    def measure_floor(self) -> tuple[float, int]:
        """Returns the seconds and the bytes."""
        files = list((self._source.shards / str(self._shard_id)).iterdir())
        return send_files(files, self._target.shards.parent), sum(path.stat().st_size for path in files)

    def hand_over(self) -> float:
        """Returns the CPU seconds until the files of the copy are deleted."""
        store, target = self._store, self._target
        cpu_before = read_cpu_seconds(*self._pids)
        store.remove_owner(self._shard_id, target.id)
        store.wait_for(lambda _: admin.leftover_files(store)[target.id])
        admin.prepare_file_deletion(store, target.id).run()
        store.wait_for(lambda _: not admin.leftover_files(store)[target.id])
        return read_cpu_seconds(*self._pids) - cpu_before

    def compare_writes(self) -> Pair:
        """Returns the 99th percentiles in milliseconds, during a copy and before it."""
        without = self._measure_writes(partial(time.sleep, _SECONDS_WITHOUT_MOVE))
        return Pair(self._measure_writes(self._copy), without)

    def _copy(self) -> None:
        self._store.begin_copy(self._shard_id, self._source.id, self._target.id)
        self._store.wait_for(lambda now: now.shard(self._shard_id).owner(self._target.id).status != "copying")
        shard = self._store.read_consistent().shard(self._shard_id)
        assert all(shard.owner(node.id).serves for node in self._owners.nodes)

    def _measure_writes(self, meanwhile: Callable[[], None]) -> float:
        stopping, lock = threading.Event(), threading.Lock()

        def write(_: int) -> list[float]:
            latencies = []
            with connect(self._source.host) as connection:
                while not stopping.wait(_WRITE_PAUSE_SECONDS) or not latencies:
                    with lock:
                        report = next(self._reports)
                    latencies.append(seconds(partial(request, connection, WRITE, report)))
            return latencies

        with ThreadPoolExecutor(CLIENTS) as clients:
            results = clients.map(write, range(CLIENTS))
            try:
                meanwhile()
            finally:
                stopping.set()
            latencies = [latency for each in results for latency in each]
        return 1000 * statistics.quantiles(latencies, n=100, method="inclusive")[-1]


def copy_to_second_owner(owners: Owners) -> Iterator[Result]:
    """For one owner and a spare node. The source first saves its digests, as it does if it is not the only owner."""
    source, _ = owners.nodes
    absent_id = add_absent_owner(owners.store, owners.shard_id)
    wait_until_at_rest(pid_of(source))
    mover = Mover(owners)
    floor_seconds, size = mover.measure_floor()
    copy = mover.measure_copy()
    owners.store.remove_owner(owners.shard_id, absent_id)
    owners.store.remove_node(absent_id)  # A node that has never run would prevent deletions.
    setting = f"{owners.shard}, 1 round"
    what = f"the time of a copy of {size / 1e6:,.0f} MB ÷ two bare processes"
    yield ratio(what, setting, [Pair(copy.seconds, floor_seconds)], unit="s")
    yield Result("its CPU, with the work that follows it", setting, Spread.of([copy.cpu_seconds]), "s")
    megabytes = max(map(read_peak_megabytes, owners.nodes))
    yield Result("peak memory of a node until then", setting, Spread.of([megabytes]), "MB")


def run(scale: Scale) -> Iterator[Result]:
    shard = choose_shard(scale)
    setting, rounds = str(shard), range(min(scale.rounds, _MAX_ROUNDS))
    with start_owners(shard, spares=1) as owners:
        mover = Mover(owners)
        first_verification, verification = owners.verify(), owners.verify()
        copies, times, rates, hand_overs, writes = [], [], [], [], []
        for _ in rounds:
            floor, size = mover.measure_floor()
            copies.append(copy := mover.measure_copy())
            times.append(Pair(copy.seconds, floor))
            rates.append(size / copy.seconds / 1e6)
            hand_overs.append(mover.hand_over())
        for _ in rounds:
            writes.append(mover.compare_writes())
            mover.hand_over()
    yield ratio("the time of a copy ÷ the floor", setting, times, unit="s")
    yield Result("its rate", setting, Spread.of(rates), "MB/s")
    yield Result("its CPU, with the work that follows it", setting, Spread.of([c.cpu_seconds for c in copies]), "s")
    yield Result("CPU of its hand-over to two owners", setting, Spread.of(hand_overs), "s")
    what = "CPU of verifying two unchanged copies ÷ of their first verification"
    yield ratio(what, setting, [Pair(verification, first_verification)], unit="s")
    yield ratio("the 99th percentile of small writes during a move ÷ without", setting, writes, unit="ms")
