"""Prints the CPU time of a repeated `shards_between` in milliseconds, as JSON. It also runs with release db753f9.

Arguments: endpoint, cluster, the number of shards in the database db0, and the number of queries.
"""

import asyncio
import json
import statistics
import sys
import time
from contextlib import contextmanager

from etcdmeta import AsyncMetaStore, MetaStore
from etcdmeta.replication import AsyncRouter, Router

EVERYTHING = "db0", "", 0, 2**62


async def measure(store, shards, queries):
    times = {}

    @contextmanager
    def timed(case):
        start = time.process_time()
        yield
        times.setdefault(case, []).append(1000 * (time.process_time() - start))

    # A database node reads through an `AsyncRouter`.
    router, async_router = Router(store, None, local_node=1), AsyncRouter(AsyncMetaStore(store), None, local_node=1)
    assert len(router.shards_between(*EVERYTHING)) == len(await async_router.shards_between(*EVERYTHING)) == shards
    for _ in range(queries):
        with timed("Router"):
            router.shards_between(*EVERYTHING)
        with timed("AsyncRouter"):
            await async_router.shards_between(*EVERYTHING)
        with timed("Router without etcd"):
            router.shards_between(*EVERYTHING, consistent=False)
        newest = max(group.end for group in store.snapshot().policy("db1").groups())
        store.create_shard_group("db1", "", newest)
        with timed("Router after a commit"):
            router.shards_between(*EVERYTHING)
    return {case: statistics.median(values) for case, values in times.items()}


if __name__ == "__main__":
    endpoint, cluster, shards, queries = sys.argv[1:]
    with MetaStore.open([endpoint], cluster=cluster, timeout=60) as opened:
        print(json.dumps(asyncio.run(measure(opened, int(shards), int(queries)))))
