"""The figures of one round, and how those of several rounds become results."""

from collections.abc import Iterator, Sequence
from typing import NamedTuple

from etcdmeta.model.names import pluralize
from tests.benchmarks.measure import Pair, Result, Spread, ratio


class Figure(NamedTuple):
    """Of one round. With ``is_ratio``, it is divided by ``baseline``, which is None if that was not measured."""

    what: str
    setting: str
    unit: str
    ours: float
    baseline: float | None = None
    is_ratio: bool = True


def make_amount(what: str, setting: str, unit: str, value: float) -> Figure:
    return Figure(what, setting, unit, value, is_ratio=False)


def summarize(rounds: Sequence[Figure]) -> Result:
    """Joins the rounds of one figure."""
    first = rounds[0]
    setting = f"{first.setting}, {pluralize(len(rounds), 'round')}"
    if not first.is_ratio:
        return Result(first.what, setting, Spread.of([figure.ours for figure in rounds]), first.unit)
    pairs = [Pair(figure.ours, figure.baseline) for figure in rounds]
    return ratio(first.what, setting, pairs, unit=first.unit)


def summarize_rounds(rounds: Sequence[Sequence[Figure]]) -> Iterator[Result]:
    """Each round has the same figures, in the same order."""
    return (summarize(figures) for figures in zip(*rounds, strict=True))
