"""One node and other databases take many hours of the fleet, one after the other. Later topics get their files."""

from collections.abc import Iterator

from tests.benchmarks.ingest.baselines import choose_baselines
from tests.benchmarks.measure import Pair, Result, Scale, Spread, ratio
from tests.benchmarks.old_shards.building import choose_shard, write_baseline_shard, write_shard


def run(scale: Scale) -> Iterator[Result]:
    shard = choose_shard(scale)
    setting = f"{shard}, 1 round"
    ours = write_shard(shard)
    # The resident memory of the others includes the files that they map, so it is no baseline.
    yield Result("peak memory of the node that takes the writes", setting, Spread.of([ours.peak_megabytes]), "MB")
    for baseline in choose_baselines():
        theirs = write_baseline_shard(shard, baseline) if baseline.is_installed() else None
        cpu = Pair(ours.cpu_seconds, theirs and theirs.cpu_seconds)
        yield ratio(f"CPU of writing, with the work in the background ÷ {baseline.PROGRAM}", setting, [cpu], unit="s")
        disk = Pair(ours.disk_megabytes, theirs and theirs.disk_megabytes)
        yield ratio(f"bytes on disk ÷ {baseline.PROGRAM}", setting, [disk], unit="MB")
