"""What a shard of many hours costs an owner that restarts, and a node that writes it. The baseline is release 8d797aa6.

All figures are seconds of CPU, of one run each. Nothing is verified in the background.
"""

from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

from etcdmeta.demo.nodes import ReferenceNode
from tests.benchmarks.measure import FULL, Pair, Result, Scale, Spread, format_amount, ratio
from tests.benchmarks.old_shards.building import OldShard, write_shard
from tests.benchmarks.old_shards.owners import start_owners
from tests.benchmarks.old_shards.rolling import restart_in_turn
from tests.benchmarks.releases import find_release
from tests.compat.versions import ROOT

ROW = 89
RELEASE = "8d797aa6"
HOURS = 12
DUCKDB_HOURS = 2
"""The manual's storage takes much longer to write. With a tenth of this, a shard still has several windows."""


class Restarts(NamedTuple):
    """Each includes the start of the process."""

    nothing_missed: float
    after_stop: float
    after_kill: float
    late_points: float


TITLES = Restarts(
    "a restart without missed points",
    "catching up 10 s after a stop",
    "catching up 10 s after a kill",
    "catching up 20 late points",
)


def run_catching_up(scale: Scale) -> Iterator[Result]:
    young, old = choose_shards("Parquet", HOURS, scale)
    ours, verification = measure_restarts(old, ROOT, verifies=True)
    with find_release(RELEASE) as release:
        theirs = release and measure_restarts(old, release)[0]
    for index, goal in enumerate(Restarts(None, 0.02, 0.02, 0.25)):
        yield compare(f"{TITLES[index]} ÷ {RELEASE}", old, ours[index], theirs and theirs[index], "s", goal)
    yield from _compare_ages(young, old, ours)
    yield Result(ROW, "the first verification", str(old), Spread.of([verification]), "s")


def run_duckdb(scale: Scale) -> Iterator[Result]:
    young, old = choose_shards("DuckDB", DUCKDB_HOURS, scale)
    return _compare_ages(young, old, measure_restarts(old, ROOT)[0])


def run_writing(scale: Scale) -> Iterator[Result]:
    _, old = choose_shards("Parquet", HOURS, scale)
    ours = write_shard(old, ROOT)
    with find_release(RELEASE) as release:
        theirs = release and write_shard(old, release)
    quantities = (("CPU of writing", "s", 1.5), ("median latency", "ms", None), ("99th percentile", "ms", None))
    for index, (what, unit, goal) in enumerate(quantities):
        yield compare(f"{what} ÷ {RELEASE}", old, ours[index], theirs and theirs[index], unit, goal)


def run_rolling_restart(scale: Scale) -> Iterator[Result]:
    _, old = choose_shards("Parquet", HOURS, scale)
    with start_owners(old, ROOT, count=3) as owners:
        restarts = restart_in_turn(owners)
    for what, seconds in (
        ("from the stop of a node until it serves", [each.until_serving for each in restarts]),
        ("from the stop of a node until /caught-up", [each.until_green for each in restarts]),
        ("a restart of three nodes in turn", [sum(each.until_green for each in restarts)]),
    ):
        yield Result(ROW, what, f"{old}, under writes", Spread.of(seconds), "s")


def measure_restarts(shard: OldShard, source: Path, *, verifies: bool = False) -> tuple[Restarts, float | None]:
    """Also returns the CPU seconds of a verification, if it ``verifies``."""
    with start_owners(shard, source) as owners:
        restarts = Restarts(
            nothing_missed=owners.miss_nothing(),
            after_stop=owners.miss_ten_seconds(ReferenceNode.stop),
            after_kill=owners.miss_ten_seconds(ReferenceNode.kill),
            late_points=owners.miss_late_points(),
        )
        return restarts, owners.verify() if verifies else None


def choose_shards(storage: str, full_hours: float, scale: Scale) -> tuple[OldShard, OldShard]:
    hours = full_hours * scale.groups / FULL.groups
    return OldShard(storage, hours / 10), OldShard(storage, hours)


def _compare_ages(young: OldShard, old: OldShard, of_old: Restarts) -> Iterator[Result]:
    of_young, _ = measure_restarts(young, ROOT)
    for index, goal in enumerate(Restarts(None, 1.5, 1.5, None)):
        yield compare(f"{TITLES[index]} ÷ with {young.hours:g} hours", old, of_old[index], of_young[index], "s", goal)


def compare(
    what: str, shard: OldShard, ours: float, baseline: float | None, unit: str, goal: float | None, row: int = ROW
) -> Result:
    if baseline is None:
        return Result(row, what, str(shard), None, "×", goal, ours=format_amount(ours, unit))
    return ratio(row, what, str(shard), [Pair(ours, baseline)], unit=unit, goal=goal)
