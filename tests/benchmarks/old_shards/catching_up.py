"""What a shard of many hours costs an owner that restarts. The baseline is a shard with a tenth of the hours.

The figures are seconds of CPU, of one run each. Nothing is verified in the background.
"""

from collections.abc import Iterator

from etcdmeta.demo.nodes import ReferenceNode
from tests.benchmarks.measure import Pair, Result, Scale, Spread, ratio
from tests.benchmarks.old_shards.building import OldShard, choose_shard
from tests.benchmarks.old_shards.owners import start_owners
from tests.benchmarks.old_shards.rolling import restart_in_turn

DUCKDB_HOURS = 2
"""The manual's storage takes much longer to write. With a tenth of this, a shard still has several windows."""


def run(scale: Scale) -> Iterator[Result]:
    return _compare_ages(choose_shard(scale))


def run_duckdb(scale: Scale) -> Iterator[Result]:
    return _compare_ages(choose_shard(scale, DUCKDB_HOURS, "DuckDB"))


def run_rolling_restart(scale: Scale) -> Iterator[Result]:
    old = choose_shard(scale)
    with start_owners(old, count=3) as owners:
        restarts = restart_in_turn(owners)
    for what, seconds in (
        ("from the stop of a node until it serves", [each.until_serving for each in restarts]),
        ("from the stop of a node until /caught-up", [each.until_green for each in restarts]),
        ("a restart of three nodes in turn", [sum(each.until_green for each in restarts)]),
    ):
        yield Result(what, f"{old}, under writes", Spread.of(seconds), "s")


def _measure_restarts(shard: OldShard) -> dict[str, float]:
    """Returns the CPU seconds by their titles. Each includes the start of the process."""
    with start_owners(shard) as owners:
        return {
            "a restart without missed points": owners.miss_nothing(),
            "catching up 10 s after a stop": owners.miss_ten_seconds(ReferenceNode.stop),
            "catching up 10 s after a kill": owners.miss_ten_seconds(ReferenceNode.kill),
            "catching up 20 late points": owners.miss_late_points(),
        }


def _compare_ages(old: OldShard) -> Iterator[Result]:
    young = old._replace(hours=old.hours / 10)
    of_old, of_young = _measure_restarts(old), _measure_restarts(young)
    for title, seconds in of_old.items():
        yield ratio(f"{title} ÷ with {young.hours:g} hours", str(old), [Pair(seconds, of_young[title])], unit="s")
