"""A program that lets gevent patch Python, in one of several ways."""

import asyncio
import sys
from contextlib import suppress

ENDPOINT, CLUSTER, WAY = sys.argv[1:]
TIMEOUT = 60

if WAY == "after-import":  # gunicorn does this with --preload.
    import etcdmeta.consensus.etcd
    import etcdmeta.store.async_store  # noqa: F401

import gevent.monkey  # noqa: E402

gevent.monkey.patch_all(thread=WAY != "real-threads", queue=WAY != "real-queues")

if WAY == "own-init":
    from grpc.experimental.gevent import init_gevent

    init_gevent()

from etcdmeta import Agent, AgentConfig, AsyncMetaStore, MetaStore, errors  # noqa: E402
from etcdmeta.copies.copying import Copying, ShardTransfer  # noqa: E402


class NoShards(ShardTransfer):
    async def copy(self, job):
        pass

    async def drop(self, shard_id):
        pass

    async def shards(self):
        return []


# With a second endpoint, the store also watches for frozen members.
endpoints = [ENDPOINT, ENDPOINT.replace("127.0.0.1", "localhost")]
with (
    MetaStore.open(endpoints, cluster=CLUSTER, timeout=TIMEOUT) as store,
    MetaStore.open(ENDPOINT, cluster=CLUSTER, timeout=TIMEOUT) as follower,
):
    store.init_cluster()
    gevent.joinall([gevent.spawn(store.create_database, f"db{number}") for number in range(20)], raise_error=True)
    follower.wait_for(lambda now: len(now.databases()) == 20)
    print("databases:", len(store.read_consistent().databases()))

    first, second = (Copying(store, store.add_node(host).id, NoShards()) for host in ("db-2:8088", "db-3:8088"))
    first.start()
    with suppress(errors.ConfigurationInvalid):
        second.start()
        print("started: both")
    first.stop(TIMEOUT)
    second.stop(TIMEOUT)


async def follow_shards():
    async with AsyncMetaStore.open(ENDPOINT, cluster=CLUSTER, timeout=TIMEOUT) as store:
        node = await store.add_node("db-1:8088")
        await store.create_shard_group("db0", "", 0)
        assert (await anext(store.follow_shards(node.id))).shard.id


asyncio.run(follow_shards())

try:
    with Agent(AgentConfig(endpoints=(ENDPOINT,), cluster=CLUSTER, listen="127.0.0.1:0", timeout=TIMEOUT)):
        print("agent: runs")
except errors.ConfigurationInvalid as error:
    print("agent:", error.value, "etcdmeta agent run" in error.remedy)
