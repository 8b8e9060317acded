"""The regular load, the fleet and the load with many series in one form, so that a benchmark can take any of them."""

import re
from collections.abc import Iterator
from dataclasses import dataclass, field
from itertools import cycle
from random import Random

from tests.benchmarks import fleet
from tests.benchmarks.ingest import tsbs
from tests.benchmarks.ingest.runs import POINTS_PER_GROUP
from tests.benchmarks.measure import Scale

HOSTS_PER_RACK = 100
FIELD = "usage_user"
"""Each load has this field, in the measurement ``cpu``."""


@dataclass(frozen=True)
class PreparedLoad:
    """``bodies`` are in the order of their times. ``host_tag``: the name of the tag that identifies a host."""

    title: str
    values: int
    bodies: list[bytes] = field(repr=False)
    measurements: tuple[str, ...] = ("cpu",)
    host_tag: str = "hostname"

    @property
    def end(self) -> int:
        """One second after the last point."""
        return int(self.bodies[-1].rpartition(b" ")[-1]) + 10**9

    def draw_hosts(self) -> Iterator[dict[str, str]]:
        """Yields the tags of the hosts in the last requests, in random order. None repeats until all are drawn."""
        last_lines = b"".join(self.bodies[-20:]).decode()
        hosts = sorted(set(re.findall(r"^cpu,(\S+)", last_lines, re.MULTILINE)))
        Random(1).shuffle(hosts)
        return (dict(tag.split("=") for tag in tags.split(",")) for tags in cycle(hosts))


def prepare_regular(scale: Scale) -> PreparedLoad:
    load = tsbs.Load(scale.groups * POINTS_PER_GROUP)
    return PreparedLoad(str(load), load.values, tsbs.make_bodies(load))


def prepare_fleet(scale: Scale) -> PreparedLoad:
    points = scale.groups * POINTS_PER_GROUP
    reports = points // fleet.LINES_PER_REPORT
    return PreparedLoad(
        title=f"the fleet, {points:,} points",
        values=reports * fleet.VALUES_PER_REPORT,
        bodies=fleet.make_bodies(reports, tsbs.LINES_PER_REQUEST),
        measurements=("cpu", "mem", "pod"),
        host_tag="host",
    )


def prepare_many_series(scale: Scale) -> PreparedLoad:
    load = tsbs.Load(scale.groups * POINTS_PER_GROUP, hosts=scale.groups, fields=1, racks=count_racks(scale))
    return PreparedLoad(str(load), load.values, tsbs.make_bodies(load))


def count_racks(scale: Scale) -> int:
    """Of the load with many series."""
    return max(1, scale.groups // HOSTS_PER_RACK)
