"""Three nodes and other databases with the same points. They answer in turns, and each answer must be the same."""

import math
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from itertools import count, islice
from typing import NamedTuple

from tests.benchmarks.ingest.baselines import Baseline, Influxd, VictoriaMetrics
from tests.benchmarks.ingest.cases import CPU, RATE, Comparison
from tests.benchmarks.ingest.client import Cost, wait_until_idle
from tests.benchmarks.ingest.loads import PreparedLoad
from tests.benchmarks.ingest.nodes import Nodes, start_nodes
from tests.benchmarks.ingest.readers import (
    Answer,
    InfluxdReader,
    Mean,
    NodeReader,
    Reader,
    Scope,
    VictoriaMetricsReader,
)
from tests.benchmarks.measure import Pair, Result, Spread, format_rounds, ratio

WARM_UP_ROUNDS = 4
MAX_RESTARTS = 3
_READERS = {Influxd: InfluxdReader, VictoriaMetrics: VictoriaMetricsReader}

Question = Callable[[Reader], Answer]


class Peer(NamedTuple):
    reader: Reader
    writing: Cost


class Round(NamedTuple):
    """The milliseconds that each server took for one question."""

    ours: float
    peers: dict[type[Baseline], float]


@contextmanager
def start_side_by_side(load: PreparedLoad, baselines: Sequence[type[Baseline]], rounds: int) -> Iterator["SideBySide"]:
    """Leaves out the baselines that are not installed. The others have compacted their files."""
    with ExitStack() as stack:
        peers = {}
        for baseline in baselines:
            if baseline.is_installed():
                server = baseline(stack)
                peers[baseline] = Peer(_READERS[baseline](server.address), server.measure(load.values, load.bodies))
        nodes = stack.enter_context(start_nodes(3))
        writing = nodes.measure(load.values, load.bodies)
        nodes.check_stored(load.values)
        yield SideBySide(load, nodes, NodeReader(nodes.find_non_owner().host), writing, baselines, peers, rounds)


@dataclass(frozen=True)
class SideBySide:
    """``reader`` asks the node that does not own the shard. Each round takes the next of the ``questions``."""

    load: PreparedLoad
    nodes: Nodes
    reader: NodeReader
    writing: Cost
    baselines: Sequence[type[Baseline]]
    peers: Mapping[type[Baseline], Peer]
    """Those of the baselines that are installed."""
    rounds: int

    def vary_whole_range(self) -> Iterator[Scope]:
        """Each scope has all points of ``cpu``. Their ends differ, so that a question does not repeat."""
        return map(Scope, count(self.load.end, 10**9))

    def compare(self, title: str, questions: Iterator[Question]) -> Iterator[Result]:
        """Yields a result for each baseline."""
        for question in islice(questions, WARM_UP_ROUNDS):
            self._ask_all(question)
        rounds = [self._ask_all(question) for question in islice(questions, self.rounds)]
        for baseline in self.baselines:
            pairs = [Pair(each.ours, each.peers.get(baseline)) for each in rounds]
            yield ratio(f"{title} ÷ {baseline.PROGRAM}", self.load.title, pairs, unit="ms")

    def compare_writing(self) -> Iterator[Result]:
        for baseline in self.baselines:
            title = f"three nodes with two replicas ÷ one {baseline.PROGRAM}"
            peer = self.peers.get(baseline)
            comparison = Comparison(title, self.load.title, self.writing, peer and peer.writing)
            yield from map(comparison.divide, (RATE, CPU))

    def time_first_read(self, title: str, questions: Iterator[Question]) -> Result:
        """Call it before any other read. It shows the work that the writes have left to their first reader."""
        milliseconds = self._ask_all(next(questions)).ours
        wait_until_idle(*self.nodes.pids)
        return self._report_times(f"{title}, as the first read after the writes", [milliseconds])

    def time_after_restarts(self, title: str, questions: Iterator[Question]) -> Result:
        times = []
        for question in islice(questions, min(self.rounds, MAX_RESTARTS)):
            self.nodes.restart_owners()
            times.append(self._ask_all(question).ours)
        return self._report_times(f"{title}, as the first read after a restart of the owners", times)

    def _report_times(self, what: str, times: Sequence[float]) -> Result:
        return Result(what, f"{self.load.title}, {format_rounds(len(times))}", Spread.of(times), "ms")

    def _ask_all(self, question: Question) -> Round:
        ours = question(self.reader)
        assert ours.rows, f"the nodes have no rows for {question}"
        times = {}
        for baseline, peer in self.peers.items():
            theirs = question(peer.reader)
            check_same_rows(ours.rows, theirs.rows, f"{question} at the nodes and at {baseline.PROGRAM}")
            times[baseline] = theirs.milliseconds
        return Round(ours.milliseconds, times)


def check_same_rows(ours: Sequence, theirs: Sequence, context: str) -> None:
    assert len(ours) == len(theirs), f"{context}: {len(ours):,} and {len(theirs):,} rows"
    for our_row, their_row in zip(ours, theirs, strict=True):
        assert _is_same(our_row, their_row), f"{context}: {our_row} and {their_row}"


def _is_same(ours: object, theirs: object) -> bool:
    if isinstance(ours, Mean):
        # The last digits of a sum depend on the order of its terms.
        return ours.time == theirs.time and math.isclose(ours.number, theirs.number)
    return ours == theirs
