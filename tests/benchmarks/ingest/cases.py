"""Large writes, as ratios of runs. Each case is a function that yields its results.

The other databases index the tags and convert each value to a number, whereas a node keeps values as texts. Few points
therefore flatter the nodes, because the others then spend most of their bytes and much of their time on that index.
"""

from collections.abc import Callable, Iterable, Iterator
from dataclasses import replace
from typing import NamedTuple

from tests.benchmarks.ingest.baselines import Influxd, choose_baselines
from tests.benchmarks.ingest.client import Cost
from tests.benchmarks.ingest.runs import Runs
from tests.benchmarks.ingest.tsbs import Load
from tests.benchmarks.measure import Pair, Result, Scale, Spread, ratio

MANY_SERIES = 100_000


class Quantity(NamedTuple):
    name: str
    unit: str
    of: Callable[[Cost], float]


RATE = Quantity("values a second", "k/s", lambda cost: cost.thousands_per_second)
TIME = Quantity("time for a value", "µs", lambda cost: cost.microseconds_per_value)
CPU = Quantity("CPU for a value", "µs", lambda cost: cost.cpu_microseconds_per_value)
DISK = Quantity("bytes on disk for a value", "B", lambda cost: cost.bytes_per_value)
MEMORY = Quantity("peak memory", "MB", lambda cost: cost.megabytes)


class Comparison(NamedTuple):
    """Two runs. ``baseline`` is None if it was not measured."""

    title: str
    load: Load | str
    ours: Cost
    baseline: Cost | None

    def divide(self, quantity: Quantity) -> Result:
        pair = Pair(quantity.of(self.ours), self.baseline and quantity.of(self.baseline))
        return ratio(f"{quantity.name}, {self.title}", f"{self.load}, 1 round", [pair], unit=quantity.unit)


def report_memory(work: str, load: Load, megabytes: float) -> Result:
    what = f"peak memory of a node, {work}"
    return Result(what, f"{load}, 1 round", Spread.of([megabytes]), "MB")


def compare_one_node(runs: Runs, load: Load) -> Iterator[Result]:
    ours = runs.of_nodes(load)
    for baseline in choose_baselines():
        comparison = Comparison(f"one node ÷ {baseline.PROGRAM}", load, ours, runs.of_baseline(load, baseline))
        for quantity in (RATE, CPU, DISK):
            yield comparison.divide(quantity)
    yield report_memory("alone", load, ours.megabytes)


def one_node(runs: Runs) -> Iterator[Result]:
    return compare_one_node(runs, runs.load)


def many_series(runs: Runs) -> Iterator[Result]:
    return compare_one_node(runs, replace(runs.load, hosts=MANY_SERIES, fields=1))


def three_nodes(runs: Runs) -> Iterator[Result]:
    load = runs.load
    ours = runs.of_nodes(load, count=3)
    comparison = Comparison("three nodes with two replicas ÷ one influxd", load, ours, runs.of_baseline(load, Influxd))
    yield comparison.divide(RATE)
    yield comparison.divide(CPU)
    yield report_memory("among three", load, ours.megabytes)


def strings(runs: Runs) -> Iterator[Result]:
    without = runs.of_nodes(runs.load)
    ours = runs.of_nodes(replace(runs.load, has_strings=True))
    comparison = Comparison("with a quoted string in every 20th line ÷ without", runs.load, ours, without)
    yield comparison.divide(RATE)
    yield comparison.divide(CPU)
    yield report_memory("with strings", runs.load, ours.megabytes)


def growth(runs: Runs) -> Iterator[Result]:
    tenth = runs.of_nodes(replace(runs.load, points=runs.load.points // 10))
    comparison = Comparison("all points ÷ a tenth", runs.load, runs.of_nodes(runs.load), tenth)
    yield comparison.divide(MEMORY)
    yield comparison.divide(TIME)
    yield comparison.divide(CPU)


def copy(runs: Runs) -> Iterator[Result]:
    transfers = runs.of_transfers(runs.load)

    def compare(title: str, seconds: float) -> Comparison:
        return Comparison(title, runs.load, transfers.writing._replace(seconds=seconds), transfers.writing)

    yield compare("copy of the shard ÷ writing", transfers.copy_seconds).divide(RATE)
    yield compare("verification ÷ writing", transfers.verification_seconds).divide(RATE)
    yield report_memory("with copy and verification", runs.load, transfers.megabytes)


_MAIN_CASES = one_node, three_nodes
_VARIANTS = copy, growth, strings, many_series
"""In this order, they need the fewest runs."""
CASES = {case.__name__: case for case in (*_MAIN_CASES, *_VARIANTS)}


def run(scale: Scale) -> Iterator[Result]:
    return _run_cases(_MAIN_CASES, Runs(scale))


def run_variants(scale: Scale) -> Iterator[Result]:
    return _run_cases(_VARIANTS, Runs(scale))


def _run_cases(cases: Iterable[Callable[[Runs], Iterator[Result]]], runs: Runs) -> Iterator[Result]:
    for case in cases:
        yield from case(runs)
