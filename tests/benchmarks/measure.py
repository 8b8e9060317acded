"""Results of the benchmarks: medians of several rounds, and ratios to a baseline that is measured in the same round."""

from __future__ import annotations

import statistics
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass


@dataclass(frozen=True, slots=True)
class Scale:
    """The size of a run: the numbers of shard groups, of rounds, and of repetitions in a round."""

    groups: int
    rounds: int
    operations: int


FULL = Scale(groups=100_000, rounds=7, operations=400)
QUICK = Scale(groups=10_000, rounds=3, operations=100)


@dataclass(frozen=True, slots=True)
class Spread:
    """Median, minimum and maximum of the rounds."""

    median: float
    low: float
    high: float

    @classmethod
    def of(cls, values: Sequence[float]) -> Spread:
        return cls(statistics.median(values), min(values), max(values))


@dataclass(frozen=True, slots=True)
class Pair:
    """The measurements of one round, etcdmeta's and the baseline's, in the same unit.

    ``baseline`` is None if its program is not installed.
    """

    ours: float
    baseline: float | None


@dataclass(frozen=True, slots=True)
class Result:
    """A row of the table. ``ours`` and ``baseline`` are the two values of a ratio, as text.

    ``measured`` is None if the baseline is not available.
    """

    what: str
    setting: str
    measured: Spread | None
    unit: str
    ours: str = ""
    baseline: str = ""


def ratio(what: str, setting: str, pairs: Sequence[Pair], *, unit: str) -> Result:
    """Divides etcdmeta's measurement of each round by the baseline's. ``unit`` is the unit of both."""
    ours = format_amount(statistics.median(pair.ours for pair in pairs), unit)
    if any(pair.baseline is None for pair in pairs):
        return Result(what, setting, None, "×", ours)
    baseline = format_amount(statistics.median(pair.baseline for pair in pairs), unit)
    return Result(what, setting, Spread.of([pair.ours / pair.baseline for pair in pairs]), "×", ours, baseline)


def format_amount(value: float, unit: str) -> str:
    return f"{value:,.0f} {unit}" if value >= 100 else f"{value:.3g} {unit}"


def format_rounds(count: int) -> str:
    return "1 round" if count == 1 else f"{count} rounds"


def alternate(baseline: Callable[[], float], ours: Callable[[], float], operations: int, *, block: int = 1) -> Pair:
    """Measures both in alternation, so that other load on the machine affects both, and returns their medians.

    ``block`` is the number of consecutive runs of each. With 1, each run finds the CPU caches filled by the other.
    """
    baselines: list[float] = []
    times: list[float] = []
    while len(times) < operations:
        baselines += [baseline() for _ in range(block)]
        times += [ours() for _ in range(block)]
    return Pair(statistics.median(times), statistics.median(baselines))


def seconds(action: Callable[[], object]) -> float:
    start_time = time.perf_counter()
    action()
    return time.perf_counter() - start_time
