"""Safe writes. The sends do nothing, so that the router's own cost is as visible as it can be."""

import logging
import threading
import time
from concurrent.futures import ThreadPoolExecutor, wait
from contextlib import ExitStack
from unittest.mock import patch

from etcdmeta import MetaStore
from etcdmeta.embedded import Cluster
from etcdmeta.replication import Router
from tests.benchmarks.measure import Result, Spread, alternate, ratio, seconds
from tests.benchmarks.routing import Point

ROW = 30
ROUTERS = 8
SEND_TIMEOUT = 0.5
WEEK = 7 * 86400 * 10**9


def run(scale):
    with Cluster(1, unsafe_no_fsync=True) as etcd:
        yield from cost(etcd, scale)
        shards = min(200, scale.groups // 10)
        with patch.object(logging.getLogger("etcdmeta.replication"), "disabled", True):
            rounds = [failover(etcd, f"failover-{number}", shards) for number in range(scale.rounds)]
    pauses, commits = zip(*rounds, strict=True)
    setting = f"{shards} shards, {ROUTERS} routers"
    yield Result(ROW, "longest write when an owner dies, minus the send timeout", setting, Spread.of(pauses), "s", 1)
    yield Result(ROW, "commits for each shard of that owner", setting, Spread.of(commits), "", 1)


def create(etcd, name, nodes):
    store = MetaStore.open(etcd.endpoints, cluster=name, timeout=60)
    for number in range(nodes):
        store.add_node(f"db-{number}:8088")
    store.create_database("metrics", replicas=2)
    return store


def cost(etcd, scale):
    def send(to, points):
        pass

    points = [Point(WEEK + n, "cpu", {"host": f"h{n}", "region": "west", "core": "0"}) for n in range(5000)]
    with create(etcd, "cost", 4) as store, Router(store, send) as router, ThreadPoolExecutor(4) as pool:

        def baseline():
            routes = store.snapshot().route_all("metrics", "", points)
            wait([pool.submit(send, owner, batch) for route, batch in routes for owner in route.owners])

        def ours():
            router.write("metrics", "", points, timeout=60)

        ours()
        pairs = [
            alternate(lambda: seconds(baseline) * 1e3, lambda: seconds(ours) * 1e3, scale.operations // 4)
            for _ in range(scale.rounds)
        ]
        with (
            patch.object(store.strategy, "read", wraps=store.strategy.read) as reads,
            patch.object(store.strategy, "transact", wraps=store.strategy.transact) as transactions,
        ):
            requests = []
            for _ in range(scale.operations):
                before = reads.call_count + transactions.call_count
                ours()
                requests.append(reads.call_count + transactions.call_count - before)
    setting = "5,000 points, 2 shards of 2 owners"
    yield ratio(ROW, "safe write ÷ route_all with the same sends", setting, pairs, unit="ms", goal=1.2)
    yield Result(ROW, "requests to etcd during one safe write", setting, Spread.of(requests), "", 0)


def failover(etcd, name, shards):
    """Each router has its own store and writes to all shards. Each shard is in another group, the worst case."""
    is_alive = threading.Event()

    def send(to, points):
        if to.node_id == 2:
            is_alive.wait(60)

    def write(router):
        return seconds(lambda: router.write("metrics", "", points, timeout=60))

    points = [Point(time.time_ns() + n * WEEK, "cpu", {}) for n in range(shards)]
    with create(etcd, name, 2) as store, ExitStack() as stack, ThreadPoolExecutor(ROUTERS) as pool:
        for point in points:
            store.create_shard_group("metrics", "", point.time)
        stores = [stack.enter_context(MetaStore.open(etcd.endpoints, cluster=name, timeout=60)) for _ in range(ROUTERS)]
        routers = [stack.enter_context(Router(own, send, send_timeout=SEND_TIMEOUT)) for own in stores]
        stack.callback(is_alive.set)
        before = store.snapshot().generation
        longest = max(pool.map(write, routers))
        return longest - SEND_TIMEOUT, (store.read_consistent().generation - before) / shards
