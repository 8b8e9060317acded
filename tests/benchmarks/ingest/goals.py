"""The goals for taking points, as ratios of runs. Each case is a function that yields its results."""

from collections.abc import Callable, Iterator
from dataclasses import replace
from typing import NamedTuple

from tests.benchmarks.ingest import last_release
from tests.benchmarks.ingest.baselines import Influxd, VictoriaMetrics
from tests.benchmarks.ingest.client import Cost
from tests.benchmarks.ingest.runs import Runs
from tests.benchmarks.ingest.tsbs import Load
from tests.benchmarks.measure import Pair, Result, Scale, Spread, format_amount, ratio

ROW = 41
MAX_MEGABYTES = 500
MAX_GROWTH = 4 / 3
MANY_SERIES = 100_000


class Quantity(NamedTuple):
    name: str
    unit: str
    of: Callable[[Cost], float]
    is_more_better: bool = False


RATE = Quantity("values a second", "k/s", lambda cost: cost.thousands_per_second, is_more_better=True)
TIME = Quantity("time for a value", "µs", lambda cost: cost.microseconds_per_value)
CPU = Quantity("CPU for a value", "µs", lambda cost: cost.cpu_microseconds_per_value)
DISK = Quantity("bytes on disk for a value", "B", lambda cost: cost.bytes_per_value)
MEMORY = Quantity("peak memory", "MB", lambda cost: cost.megabytes)


class Comparison(NamedTuple):
    """Two runs. ``baseline`` is None if it was not measured."""

    title: str
    load: Load
    ours: Cost
    baseline: Cost | None

    def divide(self, quantity: Quantity, goal: float | None = None) -> Result:
        what, setting = f"{quantity.name}, {self.title}", f"{self.load}, 1 round"
        ours = quantity.of(self.ours)
        if self.baseline is None:
            amount = format_amount(ours, quantity.unit)
            return Result(ROW, what, setting, None, "×", goal, at_least=quantity.is_more_better, ours=amount)
        pair = Pair(ours, quantity.of(self.baseline))
        return ratio(ROW, what, setting, [pair], unit=quantity.unit, goal=goal, at_least=quantity.is_more_better)


def report_memory(work: str, load: Load, megabytes: float) -> Result:
    what = f"peak memory of a node, {work}"
    return Result(ROW, what, f"{load}, 1 round", Spread.of([megabytes]), "MB", MAX_MEGABYTES)


def compare_one_node(runs: Runs, load: Load, goals: dict[Quantity, float]) -> Iterator[Result]:
    ours = runs.of_nodes(load)
    for baseline, own_goals in ((Influxd, goals), (VictoriaMetrics, {})):
        comparison = Comparison(f"one node ÷ {baseline.PROGRAM}", load, ours, runs.of_baseline(load, baseline))
        for quantity in (RATE, CPU, DISK):
            yield comparison.divide(quantity, own_goals.get(quantity))
    yield report_memory("alone", load, ours.megabytes)


def one_node(runs: Runs) -> Iterator[Result]:
    return compare_one_node(runs, runs.load, {RATE: 1, CPU: 0.7, DISK: 2})


def many_series(runs: Runs) -> Iterator[Result]:
    return compare_one_node(runs, replace(runs.load, hosts=MANY_SERIES, fields=1), {RATE: 0.7})


def three_nodes(runs: Runs) -> Iterator[Result]:
    load = runs.load
    ours = runs.of_nodes(load, count=3)
    comparison = Comparison("three nodes with two replicas ÷ one influxd", load, ours, runs.of_baseline(load, Influxd))
    yield comparison.divide(RATE)
    yield comparison.divide(CPU, 1.2)
    yield report_memory("among three", load, ours.megabytes)


def strings(runs: Runs) -> Iterator[Result]:
    without = runs.of_nodes(runs.load)
    ours = runs.of_nodes(replace(runs.load, has_strings=True))
    comparison = Comparison("with a quoted string in every 20th line ÷ without", runs.load, ours, without)
    yield comparison.divide(RATE, 0.7)
    yield comparison.divide(CPU)
    yield report_memory("with strings", runs.load, ours.megabytes)


def growth(runs: Runs) -> Iterator[Result]:
    tenth = runs.of_nodes(replace(runs.load, points=runs.load.points // 10))
    comparison = Comparison("all points ÷ a tenth", runs.load, runs.of_nodes(runs.load), tenth)
    yield comparison.divide(MEMORY, MAX_GROWTH)
    yield comparison.divide(TIME, MAX_GROWTH)
    yield comparison.divide(CPU)


def copy(runs: Runs) -> Iterator[Result]:
    transfers = runs.of_transfers(runs.load)

    def compare(title: str, seconds: float) -> Comparison:
        return Comparison(title, runs.load, transfers.writing._replace(seconds=seconds), transfers.writing)

    yield compare("copy of the shard ÷ writing", transfers.copy_seconds).divide(RATE, 1)
    yield compare("verification ÷ writing", transfers.verification_seconds).divide(RATE, 0.5)
    yield report_memory("with copy and verification", runs.load, transfers.megabytes)


CASES = {
    case.__name__: case
    for case in (copy, one_node, three_nodes, growth, strings, many_series, last_release.latency, last_release.sqlite)
}
"""In this order, they need the fewest runs."""


def run(scale: Scale) -> Iterator[Result]:
    runs = Runs(scale)
    for case in CASES.values():
        yield from case(runs)
