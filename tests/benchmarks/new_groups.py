"""The CPU time of `create_shard_group` with 999 nodes and with 30, for three replicas, on a real etcd.

It is the time of the whole command in the calling process, until its cache shows the group.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from itertools import count

from etcdmeta import MetaStore
from etcdmeta.embedded import Cluster
from etcdmeta.model.durations import HOUR
from tests.benchmarks.measure import Result, Scale, alternate, ratio

FEW, MANY = 30, 999
_GROUPS_PER_ROUND = 5
_CASES = {"no zones": (0, (1,)), "3 zones": (3, (1,)), "weights of 1, 2 and 4": (0, (1, 2, 4))}


def run(scale: Scale) -> Iterator[Result]:
    many = min(MANY, scale.groups)
    with Cluster(1, unsafe_no_fsync=True) as etcd:
        for case, (zones, weights) in _CASES.items():
            with _cluster(etcd, FEW, zones, weights) as small, _cluster(etcd, many, zones, weights) as large:
                pairs = [alternate(small, large, _GROUPS_PER_ROUND) for _ in range(scale.rounds)]
            yield ratio(f"a new group with {many} nodes ÷ with {FEW}", f"CPU; {case}", pairs, unit="ms")


@contextmanager
def _cluster(etcd: Cluster, nodes: int, zones: int, weights: tuple[int, ...]) -> Iterator[Callable[[], float]]:
    """Gives a function that creates another group, and returns its milliseconds."""
    with MetaStore.open(etcd.endpoints, cluster=f"n{nodes}-z{zones}-w{len(weights)}", timeout=60) as store:
        for node in range(nodes):
            labels = {"zone": f"z{node % zones}"} if zones else {}
            store.add_node(f"n{node}:8088", labels, weight=weights[node % len(weights)])
        store.create_database("metrics", replicas=3, group_duration="1h")
        yield partial(_create_group, store, count())


def _create_group(store: MetaStore, hours: Iterator[int]) -> float:
    start = time.process_time()
    store.create_shard_group("metrics", "", next(hours) * HOUR)
    return 1000 * (time.process_time() - start)
