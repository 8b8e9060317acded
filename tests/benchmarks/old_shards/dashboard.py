"""A dashboard over many hours of the fleet, whose newest points keep arriving in small requests.

One reference node owns the shard, and a second one owns nothing. All times are CPU. For the nodes, it is that of both.
"""

import statistics
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from functools import partial
from itertools import cycle, islice
from random import Random
from typing import NamedTuple

from tests.benchmarks import fleet
from tests.benchmarks.ingest.baselines import Influxd, VictoriaMetrics, choose_baselines
from tests.benchmarks.ingest.client import ask, wait_until_idle, write_all
from tests.benchmarks.ingest.readers import Answer, InfluxdReader, NodeReader, Reader, VictoriaMetricsReader
from tests.benchmarks.ingest.side_by_side import check_same_rows
from tests.benchmarks.measure import FULL, Pair, Result, Scale, format_rounds, ratio
from tests.benchmarks.old_shards.building import (
    REPORTS_PER_INTERVAL,
    REPORTS_PER_POD,
    OldShard,
    choose_shard,
    place_baseline_files,
)
from tests.benchmarks.old_shards.idling import wait_until_at_rest
from tests.benchmarks.old_shards.owners import launch_owners
from tests.benchmarks.old_shards.questions import LAST_MINUTES, LAST_VALUES, MEANS, PANEL, WHOLE_HOST, Moment, Question
from tests.benchmarks.processes import pid_of, read_cpu_seconds

OWNER, OTHER_NODE = "the owner", "another node"
_READERS = {Influxd: InfluxdReader, VictoriaMetrics: VictoriaMetricsReader}
_FIRST_INTERVALS = 33
"""So many are written before the first question. The last five minutes have then come in small requests."""
_ROUNDS_OF_MEANS = 3

Costs = Mapping[str, float]
"""Milliseconds, by the name of the server."""


class Server(NamedTuple):
    """``pids``: the processes whose CPU counts."""

    reader: Reader
    pids: Sequence[int]


def run(scale: Scale) -> Iterator[Result]:
    shard = choose_shard(scale)
    rounds = {PANEL: [], LAST_MINUTES: [], WHOLE_HOST: [], LAST_VALUES: []}
    with start_servers(shard) as servers:
        dashboard = Dashboard(shard, servers)
        dashboard.write(max(1, _FIRST_INTERVALS * scale.groups // FULL.groups))
        for question in rounds:
            dashboard.ask(question)  # This warms the servers up.
        for _ in range(scale.rounds):
            for question, costs in rounds.items():
                costs.append(dashboard.write_and_ask(question))
        # These take so long that the owner would see no write meanwhile, and make a block of its newest points.
        wait_until_at_rest(*servers[OWNER].pids)
        rounds[MEANS] = [dashboard.ask(MEANS) for _ in range(min(scale.rounds, _ROUNDS_OF_MEANS))]
    for question, costs in rounds.items():
        yield from compare(question.title, str(shard), costs)


@contextmanager
def start_servers(shard: OldShard) -> Iterator[dict[str, Server]]:
    """Leaves out the baselines that are not installed."""
    with ExitStack() as stack:
        servers = {}
        for kind in choose_baselines():
            if kind.is_installed():
                baseline = kind(stack)
                place_baseline_files(shard, baseline)
                baseline.start()
                servers[kind.PROGRAM] = Server(_READERS[kind](baseline.address), [baseline.pid])
        owner, other = stack.enter_context(launch_owners(shard, count=1, spares=1)).nodes
        pids = [pid_of(owner), pid_of(other)]
        yield servers | {OWNER: Server(NodeReader(owner.host), pids), OTHER_NODE: Server(NodeReader(other.host), pids)}


class Dashboard:
    """Each question is about another host."""

    def __init__(self, shard: OldShard, servers: Mapping[str, Server]) -> None:
        self._servers = servers
        self._start, self._end = shard.start, shard.end
        self._reports = fleet.make_reports(start=shard.end, reports_per_pod=REPORTS_PER_POD)
        self._hosts = cycle(Random(1).sample(range(fleet.HOSTS), fleet.HOSTS))

    def write(self, intervals: int) -> None:
        """Each report is a request. The owner comes last, so that the questions find its newest files as they are."""
        reports = list(islice(self._reports, intervals * REPORTS_PER_INTERVAL))
        self._end = int(reports[-1].rpartition(b" ")[-1]) + 10**9
        for name, server in self._servers.items():
            if name != OTHER_NODE:
                write_all([server.reader.address], reports)
            if name == VictoriaMetrics.PROGRAM:  # It would not return the newest points otherwise.
                ask(server.reader.address, "/internal/force_flush")
        wait_until_idle(*{pid for server in self._servers.values() for pid in server.pids})

    def write_and_ask(self, question: Question) -> Costs:
        """The first node that is asked pays for the files that are new. So each is the first after ten seconds."""
        costs = {}
        for node in (OTHER_NODE, OWNER):
            self.write(1)
            others = {name: server for name, server in self._servers.items() if name not in (OWNER, OTHER_NODE)}
            costs |= self.ask(question, {node: self._servers[node], **others})
        return costs

    def ask(self, question: Question, servers: Mapping[str, Server] | None = None) -> Costs:
        """Returns the mean of one round."""
        moments = [Moment(self._start, self._end, host) for host in islice(self._hosts, question.per_round)]
        return average([ask_all(servers or self._servers, partial(question.ask, moment=each)) for each in moments])


def average(costs: Sequence[Costs]) -> Costs:
    return {name: statistics.mean(each[name] for each in costs) for name in costs[0]}


def ask_all(
    servers: Mapping[str, Server], question: Callable[[Reader], Answer], *, has_exact_values: bool = False
) -> Costs:
    """Asks the servers in turn. The answers must be equal. That of VictoriaMetrics counts only if it need not round."""
    costs, answers = {}, {}
    for name, server in servers.items():
        cpu_before = read_cpu_seconds(*server.pids)
        answers[name] = question(server.reader).rows
        costs[name] = 1000 * (read_cpu_seconds(*server.pids) - cpu_before)
        assert answers[name], f"{name} has no rows"
    if not has_exact_values:
        answers.pop(VictoriaMetrics.PROGRAM, None)
    (first_name, first), *others = answers.items()
    for name, rows in others:
        check_same_rows(first, rows, f"the answers of {first_name} and {name}")
    return costs


def compare(what: str, setting: str, rounds: Sequence[Costs]) -> Iterator[Result]:
    for node in (OWNER, OTHER_NODE):
        for baseline in choose_baselines():
            title = f"CPU of {what}, at {node} ÷ {baseline.PROGRAM}"
            pairs = [Pair(costs[node], costs.get(baseline.PROGRAM)) for costs in rounds]
            yield ratio(title, f"{setting}, {format_rounds(len(rounds))}", pairs, unit="ms")
