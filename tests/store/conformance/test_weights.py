"""Weights of nodes and shards per group as settings, with each kind of store."""

import math

import pytest

from etcdmeta.errors import DatabaseExists, InvalidInput, NodeExists, PolicyExists
from tests.store.conftest import runs_on


@runs_on("local", "etcd")
def test_weights(world):
    store = world.open()
    assert store.add_node("a:8088").weight == 1
    node = store.add_node("b:8088", weight=2.5)
    assert node.weight == store.add_node("b:8088").weight == store.add_node("b:8088", weight=2.5).weight == 2.5
    with pytest.raises(NodeExists, match=f"etcdmeta node weight {node.id} 3`"):
        store.add_node("b:8088", weight=3)
    assert store.set_node_weight("b:8088", 2.5).mod_revision == node.mod_revision
    assert [store.set_node_weight(node.id, weight).weight for weight in (0.01, 10_000, 1)] == [0.01, 10_000, 1]

    generation = store.snapshot().generation
    for weight in (0, -1, 0.009, 10_001, 10**400, math.inf, math.nan, True, "2"):
        with pytest.raises(InvalidInput, match=r"a weight is a number from 0\.01 to 10000"):
            store.set_node_weight(node.id, weight)
        with pytest.raises(InvalidInput, match="invalid weight"):
            store.add_node("c:8088", weight=weight)
    assert store.read_consistent().generation == generation


@runs_on("local")
def test_creating_again_without_shards_per_group_matches_any_number(world):
    store = world.open()
    store.init_cluster()
    store.create_database("d", shards_per_group=6)
    store.create_policy("d", "p", duration="1d", shards_per_group=4)
    for given in (None, 6):
        assert store.create_database("d", replicas=1, shards_per_group=given).policy("autogen").shards_per_group == 6
    for given in (None, 4):
        assert store.create_policy("d", "p", duration="1d", shards_per_group=given).shards_per_group == 4
    for other in (0, 5):
        with pytest.raises(DatabaseExists, match="shards per group 6"):
            store.create_database("d", shards_per_group=other)
        with pytest.raises(PolicyExists, match="with 4 shards"):
            store.create_policy("d", "p", duration="1d", shards_per_group=other)


@runs_on("local")
def test_altering_keeps_shards_per_group_within_its_limits(world):
    store = world.open()
    store.init_cluster()
    store.create_database("d", shards_per_group=1000)
    assert store.alter_policy("d", "autogen", replicas=10).shards_per_group == 1000
    for changes in ({"replicas": 11}, {"shards_per_group": 1001, "replicas": 1}, {"shards_per_group": -1}):
        with pytest.raises(InvalidInput, match="shards per group"):
            store.alter_policy("d", "autogen", **changes)
    with pytest.raises(InvalidInput, match="too many owners"):
        store.create_policy("d", "p", duration=0, replicas=11, shards_per_group=1000)
    policy = store.alter_policy("d", "autogen", replicas=11, shards_per_group=0)
    assert (policy.replicas, policy.shards_per_group) == (11, 0)
