"""Safe writes. The sends do nothing, so that the router's own cost is as visible as it can be."""

import logging
import multiprocessing
import threading
import time
from concurrent.futures import ThreadPoolExecutor, wait
from unittest.mock import patch

from etcdmeta import MetaStore
from etcdmeta.embedded import Cluster
from etcdmeta.replication import Router
from tests.benchmarks.measure import Result, Spread, alternate, ratio, seconds
from tests.benchmarks.routing import Point

SEND_TIMEOUT = 0.5
WEEK = 7 * 86400 * 10**9


def run(scale):
    with Cluster(1, unsafe_no_fsync=True) as etcd:
        yield from cost(etcd, scale)
        shards, routers = (200, 8) if scale.groups > 200 else (10, 1)
        rounds = [failover(etcd, f"failover-{number}", shards, routers) for number in range(scale.rounds)]
    pauses, commits = zip(*rounds, strict=True)
    setting = f"{shards} shards, {routers} routers"
    yield Result("longest write when an owner dies, minus the send timeout", setting, Spread.of(pauses), "s")
    yield Result("commits for each shard of that owner", setting, Spread.of(commits), "")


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
    yield ratio("safe write ÷ route_all with the same sends", setting, pairs, unit="ms")
    yield Result("requests to etcd during one safe write", setting, Spread.of(requests), "")


def failover(etcd, name, shards, routers):
    """Each router has its own process and writes to all shards. Each shard is in another group, the worst case."""
    points = [Point(time.time_ns() + n * WEEK, "cpu", {}) for n in range(shards)]
    context = multiprocessing.get_context("spawn")
    together, results = context.Barrier(routers), context.Queue()
    with create(etcd, name, 2) as store:
        for point in points:
            store.create_shard_group("metrics", "", point.time)
        before = store.snapshot().generation
        arguments = etcd.endpoints, name, points, together, results
        processes = [
            context.Process(target=write_while_an_owner_dies, args=arguments, daemon=True) for _ in range(routers)
        ]
        for process in processes:
            process.start()
        longest = max(results.get(timeout=180) for _ in processes)
        for process in processes:
            process.join()
        return longest - SEND_TIMEOUT, (store.read_consistent().generation - before) / shards


def write_while_an_owner_dies(endpoints, name, points, together, results):
    logging.disable(logging.WARNING)
    is_alive = threading.Event()

    def send(to, points):
        if to.node_id == 2:
            is_alive.wait(60)

    with (
        MetaStore.open(endpoints, cluster=name, timeout=60) as store,
        Router(store, send, send_timeout=SEND_TIMEOUT) as router,
    ):
        is_alive.set()
        router.write("metrics", "", points, min_copies=2, timeout=60)
        is_alive.clear()
        together.wait(120)
        results.put(seconds(lambda: router.write("metrics", "", points, timeout=60)))
        together.wait(120)
        is_alive.set()
