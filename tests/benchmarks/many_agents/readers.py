"""`shard status` and `shards_of` with many nodes. The records say that all nodes are live, but none runs."""

from __future__ import annotations

import re
import time
import tracemalloc
from collections.abc import Iterator, Sequence
from pathlib import Path

from etcdmeta.embedded import Cluster
from etcdmeta.store import MetaStore
from tests.benchmarks.many_agents.children import Child
from tests.benchmarks.many_agents.layout import fill_cluster, pretend_live, reserve_hosts
from tests.benchmarks.many_agents.settings import TIMEOUT, Settings, make_result
from tests.benchmarks.measure import Pair, Result, ratio
from tests.benchmarks.shards import run_command

_NODE_ID = 7


def measure_readers(settings: Settings) -> Iterator[Result]:
    with Cluster(members=1, unsafe_no_fsync=True) as etcd, reserve_hosts(settings.nodes) as hosts:
        (endpoint,) = etcd.endpoints
        yield _compare_screens(settings, endpoint, hosts, scattered=False)
        yield _compare_screens(settings, endpoint, hosts, scattered=True)

        with Child(_Reader, endpoint) as reader:
            seconds, megabytes = reader.call("measure_shards_of")
        setting = f"{settings.nodes:,} nodes, {settings.shards:,} shards"
        yield make_result("`shards_of` for one node: CPU", setting, seconds, "s")
        yield make_result("`shards_of` for one node: peak memory", setting, megabytes, "MB")


def _compare_screens(settings: Settings, endpoint: str, hosts: Sequence[str], *, scattered: bool) -> Result:
    """Fills a large and a small cluster, which stay in etcd."""
    large, small = ("large-scattered", "small-scattered") if scattered else ("large", "small")
    for cluster, its_hosts in ((large, hosts), (small, hosts[: settings.screen_baseline_nodes])):
        fill_cluster(endpoint, cluster, its_hosts, settings.shards, scattered=scattered)
        pretend_live(endpoint, cluster, len(its_hosts))

    def time_screen(cluster: str) -> float:
        return run_command(["--endpoints", endpoint, "--cluster", cluster], "shard status", terminal=True).seconds

    pairs = [Pair(time_screen(large), time_screen(small)) for _ in range(settings.screen_rounds)]
    what = "CPU of `shard status` on a terminal" + (", owners scattered" if scattered else "")
    setting = f"{settings.nodes:,} nodes ÷ {settings.screen_baseline_nodes}, {settings.shards:,} shards"
    return ratio(what, setting, pairs, unit="s")


class _Reader:
    """Runs in a `Child`, whose memory nothing else has used."""

    def __init__(self, endpoint: str) -> None:
        self._endpoint = endpoint

    def measure_shards_of(self) -> tuple[float, float]:
        """Returns seconds and MB.

        Resident memory misses what was free in the heap, and `tracemalloc` misses protobuf's. The larger one counts.
        """
        with self._open_store() as store:
            snapshot = store.snapshot()
            Path("/proc/self/clear_refs").write_text("5")  # resets the peak
            resident, began = _read_peak_bytes(), time.process_time()
            shards = list(snapshot.shards_of(_NODE_ID))
            seconds, resident = time.process_time() - began, _read_peak_bytes() - resident
        with self._open_store() as store:
            snapshot = store.snapshot()
            tracemalloc.start()
            again = list(snapshot.shards_of(_NODE_ID))
            _, traced = tracemalloc.get_traced_memory()
            tracemalloc.stop()
        assert len(shards) == len(again) > 0
        return seconds, max(resident, traced) / 1e6

    def _open_store(self) -> MetaStore:
        return MetaStore.open([self._endpoint], cluster="large", timeout=TIMEOUT)


def _read_peak_bytes() -> int:
    return int(re.search(r"VmHWM:\s*(\d+)", Path("/proc/self/status").read_text())[1]) * 1024
