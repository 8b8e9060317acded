"""Routing batches of points, in CPU time.

Each batch is built just before it is routed, as a parser would do. Its points share their strings with those of earlier
batches. That is the best case for the table of hashes, so it gives the smallest denominators.
"""

from __future__ import annotations

import itertools
import time
import tracemalloc
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from operator import attrgetter

from etcdmeta import point_hash, series_key
from etcdmeta.model.routing import MAX_REMEMBERED_SERIES, AnySeries
from tests.benchmarks.dataset import DATABASE, FIRST, snapshot_of
from tests.benchmarks.measure import Pair, Result, Scale, Spread, alternate, ratio, seconds

BATCH = 5000
FEW_SERIES = 10_000
SERIES_PER_GROUP = 10
"""The scale counts groups. Its full size gives a million series."""
_NUMBERS = [str(number) for number in range(100)]


@dataclass(slots=True)
class Point:
    time: int
    measurement: str
    tags: dict[str, str]
    series: AnySeries = b""


def make_tags(host: str, number: int) -> dict[str, str]:
    """Ten tags in no order, which give a key of about 170 bytes."""
    return {
        "hostname": host,
        "region": "eu-west-1",
        "datacenter": "eu-west-1b",
        "rack": _NUMBERS[number % 100],
        "os": "Ubuntu16.04LTS",
        "arch": "x64",
        "team": "NYC",
        "service": _NUMBERS[number % 20],
        "service_version": "1",
        "service_environment": "production",
    }


class Fleet:
    """Series that report in turn to a store of their own. ``bring`` makes what each point brings along."""

    def __init__(self, size: int, bring: Callable[[str, dict[str, str]], AnySeries] | None = None) -> None:
        self.size = size
        self._snapshot = snapshot_of(100)
        self._hosts = [f"host_{number}" for number in range(size)]
        self._numbers = _count_in_turns(size)
        self._bring = bring

    def route_batch(self) -> float:
        """Returns the microseconds for each point."""
        numbers = itertools.islice(self._numbers, BATCH)
        points = [Point(FIRST, "cpu", make_tags(self._hosts[number], number)) for number in numbers]
        series = None
        if self._bring is not None:
            series = attrgetter("series")
            for point in points:
                point.series = self._bring(point.measurement, point.tags)
        start = time.thread_time()
        self._snapshot.route_all(DATABASE, "", points, series=series)
        return (time.thread_time() - start) * 1e6 / BATCH

    def route_turn(self) -> None:
        for _ in range(0, self.size, BATCH):
            self.route_batch()


def _count_in_turns(size: int) -> Iterator[int]:
    while True:
        yield from range(size)


def run(scale: Scale) -> Iterator[Result]:
    yield known_series(scale)
    size = scale.groups * SERIES_PER_GROUP
    few, many = Fleet(FEW_SERIES), Fleet(size)
    few.route_turn()
    many.route_turn()
    # A round is a whole turn, so that it has the series that the table remembers and those that it does not.
    pairs = [compare(many, few, batches=-(-size // BATCH)) for _ in range(scale.rounds)]
    what = f"routing a point among many series in turn ÷ among {FEW_SERIES:,}"
    yield ratio(what, f"{size:,} series of 10 tags", pairs, unit="µs")
    del many
    for name, bring in {"key, as bytes": series_key, "key, as str": _key_as_text, "hash": point_hash}.items():
        fleet = Fleet(size, bring)
        pairs = [compare(fleet, few, batches=scale.operations // 20 + 1) for _ in range(scale.rounds)]
        what = f"routing a point that brings its {name} ÷ one of {FEW_SERIES:,} known series"
        yield ratio(what, f"{size:,} series of 10 tags", pairs, unit="µs")
    yield from memory(size)


def _key_as_text(measurement: str, tags: dict[str, str]) -> str:
    return series_key(measurement, tags).decode()


def compare(ours: Fleet, baseline: Fleet, batches: int) -> Pair:
    """The means of batches in alternation. A median would leave out the cheap or the dear part of a turn."""
    times = [Pair(ours.route_batch(), baseline.route_batch()) for _ in range(batches)]
    return Pair(sum(pair.ours for pair in times) / batches, sum(pair.baseline for pair in times) / batches)


def memory(size: int) -> Iterator[Result]:
    """What routing allocates, with one batch. The table also keeps the strings of the points alive."""
    fleet = Fleet(size)
    tracemalloc.start()
    try:
        for _ in range(0, min(size, MAX_REMEMBERED_SERIES), BATCH):
            fleet.route_batch()
        _, when_full = tracemalloc.get_traced_memory()
        for _ in range(MAX_REMEMBERED_SERIES, size, BATCH):
            fleet.route_batch()
        _, at_the_end = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    setting = f"{size:,} series of 10 tags"
    yield Result("peak memory of routing", setting, Spread.of([at_the_end / 1e6]), "MB")
    what = "peak memory of routing ÷ that when the table of hashes has just filled"
    yield ratio(what, setting, [Pair(at_the_end / 1e6, when_full / 1e6)], unit="MB")


def known_series(scale: Scale) -> Result:
    """The baseline appends each point to a list that Python's own hash of its series selects."""
    snapshot = snapshot_of(100)
    points = [Point(FIRST + n, "cpu", {"host": f"h{n}", "region": "west", "core": "0"}) for n in range(5000)]

    def baseline() -> None:
        shards: list[list[Point]] = [[], [], []]
        for point in points:
            shards[hash((point.measurement, *point.tags.items())) % 3].append(point)

    def ours() -> None:
        snapshot.route_all(DATABASE, "", points)

    ours()
    millions = len(points) / 1e6
    pairs = [
        alternate(lambda: millions / seconds(baseline), lambda: millions / seconds(ours), 5)
        for _ in range(scale.rounds)
    ]
    what = "routing points of known series ÷ hashing them"
    return ratio(what, "5,000 series of 3 tags", pairs, unit="million/s")
