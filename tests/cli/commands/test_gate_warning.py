"""The warning that a copy between nodes without a gate can lose points."""

import time

import pytest

from etcdmeta.commands.replication import SetGateUse
from etcdmeta.model.plans import Move
from etcdmeta.model.ungated import find_ungated_copies
from etcdmeta.placement import plan_decommission
from etcdmeta.store import MetaStore
from tests.sizes import soak

WARNING = (
    "points written during the copy of {} can be lost, backfill included: the database on n1, n2 does not use the "
    "gate; stop these writes first"
)


@pytest.fixture
def store(etcd_cluster, etcd_prefix):
    """Node 1 owns the cold shard 1 and the hot shard 2. Node 2 is empty."""
    with MetaStore.open(etcd_cluster.endpoints, cluster=etcd_prefix) as store:
        store.add_node("db-1:1")
        store.create_database("metrics", replicas=1)
        for at in (0, time.time_ns()):
            store.create_shard_group("metrics", "autogen", at)
        store.add_node("db-2:1")
        yield store


@pytest.mark.parametrize(
    ("before", "command", "extent"),
    [
        ([], "node drain 1 --yes --detach", "2 shards (1 hot)"),
        soak([], "node replace 1 2 --dry-run", "2 shards (1 hot)"),
        (["plan rebalance"], "plan apply 1 --yes --detach", "1 shard (0 hot)"),
        soak(["node drain 1 --yes --detach", "plan pause 1"], "plan apply 1 --detach", "2 shards (1 hot)"),
        soak(["node drain 1 --yes --detach", "plan pause 1"], "node drain 1 --detach", "2 shards (1 hot)"),
        ([], "shard copy 2 --from 1 --to 2", "1 shard (1 hot)"),
        soak([], "shard set-status 1 2 copying --source 1", "1 shard (0 hot)"),
    ],
)
def test_commands_warn_once(store, etcd_cli, before, command, extent):
    for earlier in before:
        assert etcd_cli(*earlier.split()).code == 0
    result = etcd_cli(*command.split(), "-o", "json")
    assert (result.code, result.err.count(WARNING.format(extent))) == (0, 1), result.err
    assert WARNING.format(extent) in result.json["warnings"]


def test_library_warns_until_both_nodes_use_the_gate(store):
    plan = store.propose(plan_decommission(store.snapshot(), [1]))
    assert store.start_plan(plan.id).notices == (WARNING.format("2 shards (1 hot)"),)
    store.pause_plan(plan.id)
    store.execute(SetGateUse(node_id=2, uses_gate=True))
    store.begin_copy(1, 1, 2)
    store.finish_copy(1, 2, 1)
    moves = [Move(1, 1, 2), Move(1, 1, 0), Move(2, 1, 2), Move(99, 1, 2)]
    assert find_ungated_copies(store.snapshot(), moves, time.time_ns()) == ((2,), (2,), (1,))
    store.execute(SetGateUse(node_id=1, uses_gate=True))
    assert store.start_plan(plan.id).notices == ()
