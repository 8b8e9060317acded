"""Random selections and counts, and what their answers may be. It uses no code of the nodes."""

from collections import defaultdict
from dataclasses import dataclass
from functools import lru_cache
from typing import NamedTuple

from etcdmeta.model.durations import MINUTE, SECOND
from etcdmeta.model.times import MAX_TIME, MIN_TIME

INTERVALS = {"1ms": SECOND // 1000, "1s": SECOND, "1m": MINUTE}
_NUMERIC_FIELD = "n"


class LoggedPoint(NamedTuple):
    """A line of a writer's log. ``number`` is never negative, and is 0 for a text."""

    series: str
    measurement: str
    host: str
    field: str
    number: int
    time: int

    @property
    def key(self):
        return self.time, self.series, self.field


@lru_cache(maxsize=250_000)
def parse_point(line):
    """Each check needs all points of its round again."""
    series, assignment, at = line.split(" ")
    measurement, *pairs = series.split(",")
    tags = dict(pair.split("=") for pair in pairs)
    field, value = assignment.split("=")
    number = int(value.removesuffix("i")) if field == _NUMERIC_FIELD else 0
    return LoggedPoint(series, measurement, tags["host"], field, number, int(at))


class Selection(NamedTuple):
    """An empty value sets no condition."""

    measurement: str = ""
    hosts: tuple[str, ...] = ()
    series: tuple[str, ...] = ()
    field: str = ""
    start: int = MIN_TIME
    end: int = MAX_TIME

    @property
    def parameters(self):
        given = {name: value for name, value in self._asdict().items() if value != self._field_defaults[name]}
        return {"tag.host" if name == "hosts" else name: value for name, value in given.items()}

    def filter(self, lines):
        return {line for line in lines if self._selects(parse_point(line))}

    def _selects(self, point):
        return (
            self.start <= point.time < self.end
            and self.measurement in ("", point.measurement)
            and self.field in ("", point.field)
            and (not self.hosts or point.host in self.hosts)
            and (not self.series or point.series in self.series)
        )


class Group(NamedTuple):
    time: int | None
    host: str | None


@dataclass
class Bounds:
    """For one group. They differ only by points that were sent, but not acknowledged before the count."""

    min_count: int = 0
    max_count: int = 0
    min_sum: int = 0
    max_sum: int = 0

    def allow(self, count, total):
        return self.min_count <= count <= self.max_count and self.min_sum <= total <= self.max_sum


class Count(NamedTuple):
    """It also asks for the sum of numbers, which shows a changed value, or an overwritten one that has returned.

    A batch of a writer lies within a millisecond. So with the defaults, an unacknowledged batch has groups of its own,
    and cannot hide a mistake in another one.
    """

    selection: Selection = Selection(field=_NUMERIC_FIELD)
    every: str = "1ms"
    by: str = "host"

    @property
    def parameters(self):
        functions = ["count", "sum"] if self.selection.field == _NUMERIC_FIELD else ["count"]
        own = {"function": functions, "every": self.every, "by": self.by}
        return self.selection.parameters | {name: value for name, value in own.items() if value}

    def find_bounds(self, required, sent):
        """By `Group`. The arguments are lines. A required value is the last one of its key."""
        bounds = defaultdict(Bounds)
        certain = {point.key: point for point in map(parse_point, self.selection.filter(required))}
        ascending = sorted(map(parse_point, self.selection.filter(sent - required)), key=lambda point: point.number)
        greatest = {point.key: point for point in ascending} | certain
        for key, point in greatest.items():
            of_group = bounds[self.find_group(point)]
            of_group.max_count += 1
            of_group.max_sum += point.number
            if key in certain:
                of_group.min_count += 1
                of_group.min_sum += point.number
        return dict(bounds)

    def find_group(self, point):
        start = point.time - point.time % INTERVALS[self.every] if self.every else None
        return Group(start, point.host if self.by else None)


def find_wrong_groups(rows, bounds):
    """Yields a text for each. ``rows``: the answer of ``/aggregate``."""
    found = {}
    for row in rows:
        group = Group(row.get("time"), row.get("tag"))
        if group in found:
            yield f"{group} comes twice"
        found[group] = row["count"], row.get("sum", 0)
    for group in found.keys() | bounds.keys():
        count, total = found.get(group, (0, 0))
        allowed = bounds.get(group, Bounds())
        if not allowed.allow(count, total):
            yield f"{group} has the count {count} and the sum {total}, outside of {allowed}"


def draw_selection(lines, dice):
    """It has one to three conditions, and selects at least one of the lines."""
    return _draw_conditions(_draw_points(lines, dice), dice.randint(1, 3), dice)


def draw_count(lines, dice):
    """Half of the counts have the finest groups. In the others, the node must add up the answers of several shards."""
    points = _draw_points(lines, dice)
    selection = _draw_conditions(points, dice.randint(0, 2), dice)._replace(field=points[0].field)
    if dice.random() < 0.5:
        return Count(selection)
    return Count(selection, every=dice.choice(["", *INTERVALS]), by=dice.choice(["", "host"]))


def _draw_points(lines, dice):
    return [parse_point(line) for line in dice.choices(list(lines), k=dice.choice((1, 2, 10)))]


def _draw_conditions(points, count, dice):
    """The first point meets them all."""
    times = [point.time for point in points]
    conditions = [
        {"measurement": points[0].measurement},
        {"hosts": tuple(point.host for point in points)},
        {"series": tuple(point.series for point in points)},
        {"field": points[0].field},
        {"start": min(times), "end": max(times) + 1},
    ]
    return Selection(**{name: value for chosen in dice.sample(conditions, count) for name, value in chosen.items()})
