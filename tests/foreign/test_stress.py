"""A node that follows the page gets slower under stress, and stays available."""

import math
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest

from tests.agent.client import wait_until
from tests.foreign import node as foreign
from tests.foreign.test_node import numbers, point


class HeldNode(foreign.Node):
    """Its storage works only while ``works`` is set."""

    def __init__(self, *arguments):
        self.works, self.calls = threading.Event(), []
        self.works.set()
        super().__init__(*arguments)

    def merge(self, shard_id, rows):
        self.calls.append("merge")
        self.works.wait(4 * foreign.SECONDS)
        super().merge(shard_id, rows)

    def rows(self, shard_id):
        self.works.wait(4 * foreign.SECONDS)
        return super().rows(shard_id)


@pytest.fixture
def owners(etcd_store, stack, start_agent, start_node):
    """Two nodes with one shard that has point 1, in the order in which a read asks them."""
    nodes = [start_node(start_agent(), HeldNode) for _ in range(2)]
    etcd_store.create_database("metrics", replicas=2)
    nodes[0].write(b"metrics", point(1))
    for node in nodes:
        node.call_and_wait("CurrentVersion")
        node.calls.clear()
        stack.callback(node.works.set)
    (shard,) = nodes[0].map.shards.values()
    return sorted(nodes, key=lambda node: node.id != shard.owners[0].node_id)


@pytest.mark.long
def test_slow_owners_are_awaited_and_only_a_silent_one_is_marked(etcd_store, owners, monkeypatch):
    router, other = owners
    (shard_id,) = router.shards()
    monkeypatch.setattr(foreign, "SEND_SECONDS", 0)
    for node in owners:
        node.works.clear()
    write = foreign.Write()
    write.deadline = 0  # each round ends at once
    for _ in range(3):
        assert router.write_round(router.map, b"metrics", [point(2)], write) == [point(2)]
    wait_until(lambda: router.calls and other.calls, "both owners have the write")
    assert not etcd_store.history(commands=["mark missed writes"])

    router.works.set()
    write.deadline = math.inf
    assert router.write_round(router.map, b"metrics", [point(2)], write) == [point(2)]
    assert not etcd_store.read_consistent().shard(shard_id).owner(other.id).serves
    assert router.calls == ["merge"]


@pytest.mark.long
def test_read_passes_a_hanging_owner(owners, monkeypatch):
    hanging, healthy = owners
    monkeypatch.setattr(foreign, "READ_PATIENCE_SECONDS", 0.05)
    hanging.works.clear()
    with ThreadPoolExecutor(1) as thread:
        assert numbers(thread.submit(healthy.read, b"metrics").result(foreign.SECONDS / 2)) == {1}


@pytest.mark.long
def test_it_reads_from_the_cache_and_from_an_owner_that_is_down(
    etcd_cluster, etcd_store, start_agent, start_node, proxy_factory
):
    owner = start_node(owners_agent := start_agent())
    etcd_store.create_database("metrics")
    owner.write(b"metrics", point(1))
    link = proxy_factory(etcd_cluster.endpoints[0])
    reader = start_node(start_agent(endpoints=[link.address]))
    owners_agent.stop()
    wait_until(lambda: reader.map.nodes[owner.id].down, "the owner is down")
    assert numbers(reader.read(b"metrics")) == {1}

    link.cut()
    reader.map = foreign.ShardMap(None, reader.call("WatchShardMap"))  # as after a start of the node
    assert numbers(reader.read(b"metrics", consistent=False)) == {1}
    link.heal()
