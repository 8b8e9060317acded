"""Routing batches of points. The baseline appends each point to a list that Python's own hash of its series selects."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass

from tests.benchmarks.dataset import DATABASE, FIRST, snapshot_of
from tests.benchmarks.measure import Result, Scale, alternate, ratio, seconds


@dataclass(slots=True)
class Point:
    time: int
    measurement: str
    tags: dict[str, str]


def run(scale: Scale) -> Iterator[Result]:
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
    yield ratio(6, what, "5,000 series of 3 tags", pairs, unit="million/s", goal=None)
