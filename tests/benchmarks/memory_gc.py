"""The memory that 100,000 groups need, and how long Python's garbage collector pauses the process because of them.

One process opens a store on a large cluster, another one on an empty cluster. The difference of their resident memory
(RSS) is the memory of the groups, with buffers that the allocator did not return. Then full collections are forced; the
longest one counts. The garbage collector has Python's default settings.
"""

from __future__ import annotations

import gc
import json
import subprocess
import sys
import time
from collections.abc import Iterator
from pathlib import Path
from statistics import median

from etcdmeta import MetaStore
from etcdmeta.embedded import Cluster
from tests.benchmarks.dataset import DATABASE, make_cluster, start_of
from tests.benchmarks.measure import Pair, Result, Scale, Spread

_LARGE, _EMPTY = "large", "empty"
_COLLECTIONS = 20
_PAGE_SIZE = 4096


def run(scale: Scale) -> Iterator[Result]:
    weights, pauses = [], []
    with Cluster(members=1, unsafe_no_fsync=True) as cluster:
        endpoints = list(cluster.endpoints)
        make_cluster(endpoints, _LARGE, scale.groups)
        make_cluster(endpoints, _EMPTY, 1)
        for _ in range(scale.rounds):
            large, empty = (_run_child(endpoints, name, scale.groups) for name in (_LARGE, _EMPTY))
            weights.append((large["rss"] - empty["rss"]) / scale.groups)
            pauses.append(Pair(large["pause"], empty["pause"]))
    held = f"1 member, {scale.groups:,} groups of 3 owners held"
    yield Result("memory per group of 3 owners, held (RSS)", held, Spread.of(weights), "B")
    what = "longest pause by the garbage collector, forced full collections"
    whole = Spread.of([pair.ours for pair in pauses])
    yield Result(what, held, whole, "ms", baseline=f"{median(pair.baseline for pair in pauses):.3g} ms with 1 group")
    part = Spread.of([pair.ours - pair.baseline for pair in pauses])
    yield Result("… the part caused by the groups: without the pause with 1 group", held, part, "ms")


def _run_child(endpoints: list[str], cluster: str, groups: int) -> dict[str, float]:
    command = [sys.executable, "-m", "tests.benchmarks.memory_gc", cluster, str(groups), *endpoints]
    root = Path(__file__).parents[2]
    done = subprocess.run(command, check=True, capture_output=True, text=True, timeout=120, cwd=root)
    answer: dict[str, float] = json.loads(done.stdout)
    return answer


def _measure_store(cluster: str, groups: int, endpoints: list[str]) -> dict[str, float]:
    with MetaStore.open(endpoints, cluster=cluster, timeout=60.0) as store:
        rss = int(Path("/proc/self/statm").read_text().split()[1]) * _PAGE_SIZE
        store.snapshot().policy(DATABASE).group_at(start_of(groups))
        longest = start_time = 0.0

        def watch(phase: str, _: dict[str, int]) -> None:
            nonlocal longest, start_time
            if phase == "start":
                start_time = time.perf_counter()
            else:
                longest = max(longest, time.perf_counter() - start_time)

        gc.callbacks.append(watch)
        for _ in range(_COLLECTIONS):
            gc.collect()
        gc.callbacks.remove(watch)
    return {"rss": rss, "pause": 1e3 * longest}


if __name__ == "__main__":
    json.dump(_measure_store(sys.argv[1], int(sys.argv[2]), sys.argv[3:]), sys.stdout)
