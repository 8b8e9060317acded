"""One node, influxd and VictoriaMetrics take many hours of the fleet, and are asked for single hosts.

No compaction is forced. All times are CPU of the server's process, with whatever else it does meanwhile.
"""

import shutil
import statistics
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack
from dataclasses import dataclass
from itertools import cycle, islice
from random import Random
from typing import NamedTuple

from tests.benchmarks import fleet
from tests.benchmarks.ingest.baselines import Baseline, Influxd, VictoriaMetrics
from tests.benchmarks.ingest.client import WRITE, ask, wait_until_idle
from tests.benchmarks.ingest.goals import MAX_MEGABYTES
from tests.benchmarks.ingest.nodes import Nodes, start_nodes
from tests.benchmarks.ingest.readers import Answer, InfluxdReader, NodeReader, Scope, VictoriaMetricsReader
from tests.benchmarks.ingest.side_by_side import MAX_RESTARTS, WARM_UP_ROUNDS, check_same_rows
from tests.benchmarks.measure import Pair, Result, Scale, Spread, format_amount, ratio
from tests.benchmarks.old_shards.building import (
    HOUR,
    OldShard,
    add_absent_owner,
    keep_files,
    make_intervals,
    measure_writing,
)
from tests.benchmarks.old_shards.goals import HOURS, choose_shards
from tests.benchmarks.processes import read_cpu_seconds
from tests.compat.versions import ROOT

ROW = 95
QUESTIONS = {"one host": ("cpu", "mem", "pod"), "the CPU fields of one host": ("cpu",)}
_HOSTS_PER_ROUND = 4
"""A round has their mean, because influxd collects its garbage only in some requests."""
_INTERVALS_PER_ROUND = 19
"""Between two rounds under writes. Such a number lets each round find the newest files in another state."""
_NODE = "the node"

Costs = Mapping[str, float]
"""By the name of the server."""


class Server(NamedTuple):
    address: str
    pid: Callable[[], int]
    read: Callable[[Scope], Answer]


def run(scale: Scale) -> Iterator[Result]:
    _, shard = choose_shards("Parquet", HOURS, scale)
    with ExitStack() as stack:
        servers, writing, disk = {}, {}, {}
        for kind in (Influxd, VictoriaMetrics):
            if shutil.which(kind.PROGRAM):
                baseline = kind(stack)
                baseline.start()
                servers[kind.PROGRAM] = _describe(baseline)
                writing[kind.PROGRAM] = measure_writing(shard, baseline.address, baseline.pid).cpu_seconds
                disk[kind.PROGRAM] = baseline.count_disk_bytes() / 1e6
        nodes = stack.enter_context(start_nodes(1))
        add_absent_owner(nodes.store, nodes.find_shard().id)
        servers[_NODE] = Server(nodes.address, lambda: min(nodes.pids), NodeReader(nodes.address).read_points)
        writing[_NODE] = measure_writing(shard, nodes.address, *nodes.pids).cpu_seconds
        disk[_NODE] = max(nodes.count_disk_bytes()) / 1e6

        yield from _compare("CPU of writing, with digests and compaction", shard, [writing], "s", goal=1.3)
        yield from _compare("bytes on disk", shard, [disk], "MB", goal=0.9)
        megabytes = Spread.of([nodes.peak_megabytes])
        yield Result(ROW, "peak memory while writing and compacting", str(shard), megabytes, "MB", MAX_MEGABYTES)
        dashboard = Dashboard(shard, servers, nodes, scale.rounds)
        for title, measurements in QUESTIONS.items():
            yield from dashboard.compare_at_rest(title, measurements)
        keep_files(nodes, shard.find_folder(ROOT))
        nodes.restart_owners()
        yield from dashboard.compare_under_writes()


@dataclass
class Dashboard:
    """Asks all servers in turn, each time for another host, and checks that their answers are equal."""

    shard: OldShard
    servers: Mapping[str, Server]
    nodes: Nodes
    rounds: int

    def __post_init__(self) -> None:
        self._hosts = cycle(Random(1).sample(range(fleet.HOSTS), fleet.HOSTS))

    def compare_at_rest(self, title: str, measurements: tuple[str, ...]) -> Iterator[Result]:
        self._ask(measurements, WARM_UP_ROUNDS)
        rounds = [self._ask(measurements, _HOSTS_PER_ROUND) for _ in range(self.rounds)]
        yield from _compare(title, self.shard, rounds, "ms", goal=4)
        first_reads = []
        for later in rounds[:MAX_RESTARTS]:
            self.nodes.restart_owners()
            first_reads.append({**later, _NODE: self._ask(measurements, 1)[_NODE]})
        yield from _compare(f"{title}, the first read after a start", self.shard, first_reads, "ms", goal=10)

    def compare_under_writes(self) -> Iterator[Result]:
        """The newest files are then in no block, or in small ones."""
        intervals = make_intervals(self.shard.end)
        rounds = {title: [] for title in QUESTIONS}
        for _ in range(self.rounds):
            for body in islice(intervals, _INTERVALS_PER_ROUND):
                for server in self.servers.values():
                    ask(server.address, WRITE, body)
            if VictoriaMetrics.PROGRAM in self.servers:  # It would not return the newest points otherwise.
                ask(self.servers[VictoriaMetrics.PROGRAM].address, "/internal/force_flush")
            wait_until_idle(*self.nodes.pids)
            for title, measurements in QUESTIONS.items():
                rounds[title].append(self._ask(measurements, _HOSTS_PER_ROUND))
        for title, costs in rounds.items():
            yield from _compare(f"{title}, while points keep arriving", self.shard, costs, "ms", goal=None)

    def _ask(self, measurements: tuple[str, ...], hosts: int) -> Costs:
        """Returns the mean milliseconds."""
        costs = dict.fromkeys(self.servers, 0.0)
        for host in islice(self._hosts, hosts):
            scope = Scope(self.shard.end + HOUR, measurements=measurements, tags={"host": f"host-{host:04}"})
            answers = {}
            for name, server in self.servers.items():
                cpu_before = read_cpu_seconds(server.pid())
                answers[name] = server.read(scope).rows
                costs[name] += 1000 * (read_cpu_seconds(server.pid()) - cpu_before) / hosts
            ours = answers.pop(_NODE)
            assert ours, f"the node has no rows for {scope}"
            for name, theirs in answers.items():
                expected = ours if name == Influxd.PROGRAM else sorted(value.time for value in ours)
                check_same_rows(expected, theirs, f"{scope} at the node and at {name}")
        return costs


def _describe(baseline: Baseline) -> Server:
    if isinstance(baseline, Influxd):
        return Server(baseline.address, lambda: baseline.pid, InfluxdReader(baseline.address).read_points)
    return Server(baseline.address, lambda: baseline.pid, VictoriaMetricsReader(baseline.address).list_times)


def _compare(what: str, shard: OldShard, rounds: Sequence[Costs], unit: str, goal: float | None) -> Iterator[Result]:
    for name, own_goal in ((Influxd.PROGRAM, goal), (VictoriaMetrics.PROGRAM, None)):
        if all(name in costs for costs in rounds):
            pairs = [Pair(costs[_NODE], costs[name]) for costs in rounds]
            yield ratio(ROW, f"{what} ÷ {name}", str(shard), pairs, unit=unit, goal=own_goal)
        else:
            ours = format_amount(statistics.median(costs[_NODE] for costs in rounds), unit)
            yield Result(ROW, f"{what} ÷ {name}", str(shard), None, "×", own_goal, ours=ours)
