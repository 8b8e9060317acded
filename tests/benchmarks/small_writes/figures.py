"""The figures of one round, and how those of several rounds become results."""

import statistics
from collections.abc import Iterator, Sequence
from typing import NamedTuple

from etcdmeta.model.names import pluralize
from tests.benchmarks.measure import Pair, Result, Spread, format_amount, ratio


class Figure(NamedTuple):
    """Of one round. With ``is_ratio``, it is divided by ``baseline``, which is None if that was not measured."""

    what: str
    setting: str
    unit: str
    ours: float
    baseline: float | None = None
    goal: float | None = None
    at_least: bool = False
    is_ratio: bool = True


def make_amount(what: str, setting: str, unit: str, value: float, goal: float | None = None) -> Figure:
    return Figure(what, setting, unit, value, goal=goal, is_ratio=False)


def summarize(row: int, rounds: Sequence[Figure]) -> Result:
    """Joins the rounds of one figure."""
    first = rounds[0]
    setting = f"{first.setting}, {pluralize(len(rounds), 'round')}"
    ours = [figure.ours for figure in rounds]
    if not first.is_ratio:
        return Result(row, first.what, setting, Spread.of(ours), first.unit, first.goal, first.at_least)
    if first.baseline is None:
        amount = format_amount(statistics.median(ours), first.unit)
        return Result(row, first.what, setting, None, "×", first.goal, first.at_least, ours=amount)
    pairs = [Pair(figure.ours, figure.baseline) for figure in rounds]
    return ratio(row, first.what, setting, pairs, unit=first.unit, goal=first.goal, at_least=first.at_least)


def summarize_rounds(row: int, rounds: Sequence[Sequence[Figure]]) -> Iterator[Result]:
    """Each round has the same figures, in the same order."""
    return (summarize(row, figures) for figures in zip(*rounds, strict=True))
