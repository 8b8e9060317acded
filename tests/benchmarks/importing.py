"""Importing a file of InfluxDB: reading and checking it, writing the records, and waiting until the store has them.

An import runs once in a cluster's life, so the result is a number of seconds instead of a ratio.
"""

from __future__ import annotations

import gc
import hashlib
from collections.abc import Iterator

from etcdmeta.embedded import Cluster
from etcdmeta.influxdb import read_metadata
from etcdmeta.store import MetaStore
from etcdmeta.store.importer import ImportRequest, run_import
from tests.benchmarks.influxdb import make_data
from tests.benchmarks.measure import Result, Scale, Spread, seconds


def run(scale: Scale) -> Iterator[Result]:
    content = make_data(scale.groups)
    with Cluster(1, unsafe_no_fsync=True) as cluster:
        times = [_import(cluster, f"c{number}", content) for number in range(max(1, scale.rounds // 2))]
    setting = f"1 member, {scale.groups:,} groups of 3 owners"
    yield Result("importing InfluxDB's file", setting, Spread.of(times), "s")


def _import(cluster: Cluster, name: str, content: bytes) -> float:
    """Returns the duration in seconds."""

    def read_and_import() -> None:
        metadata, _ = read_metadata(content, now=1)
        record = run_import(store, ImportRequest("benchmark", hashlib.sha256(content).digest(), metadata))
        if len(store.snapshot().tables.groups) != record.groups:
            raise RuntimeError("the import is not complete")

    with MetaStore.open(cluster.endpoints, cluster=name, timeout=60) as store:
        gc.collect()
        return seconds(read_and_import)
