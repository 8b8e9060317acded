"""One node and other databases take many hours of the fleet, one after the other. Later topics get their files."""

from collections.abc import Iterator

from tests.benchmarks.ingest.baselines import choose_baselines
from tests.benchmarks.measure import Pair, Result, Scale, ratio
from tests.benchmarks.old_shards.building import choose_shard, write_baseline_shard, write_shard


def run(scale: Scale) -> Iterator[Result]:
    shard = choose_shard(scale)
    ours = write_shard(shard)
    for baseline in choose_baselines():
        theirs = write_baseline_shard(shard, baseline) if baseline.is_installed() else None
        for what, unit, pair in (
            ("CPU of writing, until rest", "s", Pair(ours.cpu_seconds, theirs and theirs.cpu_seconds)),
            ("bytes on disk", "MB", Pair(ours.disk_megabytes, theirs and theirs.disk_megabytes)),
            ("peak memory meanwhile", "MB", Pair(ours.peak_megabytes, theirs and theirs.peak_megabytes)),
        ):
            yield ratio(f"{what} ÷ {baseline.PROGRAM}", f"{shard}, 1 round", [pair], unit=unit)
