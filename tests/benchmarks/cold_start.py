"""A cold start: opening a store until it has a current snapshot. The baseline is reading the same keys from etcd.

`MetaStore.open` connects, lists all records, builds the snapshot, starts a watch and checks that it continues the list.
The baseline connects and reads the same keys at one revision, in pages of the same size, and discards them.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import closing

from etcdmeta import MetaStore
from etcdmeta.embedded import Cluster
from tests.benchmarks.dataset import make_cluster
from tests.benchmarks.measure import Pair, Result, Scale, ratio, seconds
from tests.benchmarks.raw import RawMember

PAGE = 10_000
"""The page size of `EtcdStrategy`."""
_CLUSTER = "ours1"


def run(scale: Scale) -> Iterator[Result]:
    with Cluster(members=1, unsafe_no_fsync=True) as cluster:
        endpoints = list(cluster.endpoints)
        start, end = make_cluster(endpoints, _CLUSTER, scale.groups).state_range

        def baseline() -> None:
            with closing(RawMember(endpoints[0])) as member:
                if member.read_all(start, end, PAGE) < scale.groups:
                    raise RuntimeError("groups are missing")

        def ours() -> float:
            stores: list[MetaStore] = []
            taken = seconds(lambda: stores.append(MetaStore.open(endpoints, cluster=_CLUSTER, timeout=60.0)))
            stores[0].close()
            return taken

        ours()
        seconds(baseline)
        pairs = [Pair(1e3 * ours(), 1e3 * seconds(baseline)) for _ in range(scale.rounds)]
    what = f"cold start with {scale.groups:,} groups of 3 owners ÷ reading the same range raw, same pages"
    yield ratio(what, f"1 member, pages of {PAGE:,}", pairs, unit="ms")
