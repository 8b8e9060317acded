"""Commands for nodes, and for the cluster record that the first node creates."""

import pytest

from etcdmeta.commands.cluster import InitCluster
from etcdmeta.commands.group import CreateShardGroup, DeleteShardGroup
from etcdmeta.commands.node import AddNode, BeginNodeRemoval, FinishNodeRemoval, UpdateNode
from etcdmeta.commands.shard import RemoveOwner
from etcdmeta.errors import (
    InvalidAddress,
    InvalidInput,
    NodeExists,
    NodeNotFound,
    NodeOwnsShards,
    PrefixNotEmpty,
    RecordUnreadable,
    TransitionRefused,
)
from etcdmeta.model.durations import WEEK
from etcdmeta.model.states import NodeState
from etcdmeta.records import keys
from etcdmeta.records.transaction import Compare, Delete, Put

MONDAY = 1_795_392_000 * 10**9


def add(host: str = "h1:8088", **fields) -> AddNode:
    return AddNode(host=host, cluster_id=7, epoch=9, **fields)


# --- The cluster record


def test_first_node_creates_the_cluster(cluster) -> None:
    transaction = cluster.run(add())
    assert transaction.result == {"node_id": 1, "cluster_id": 7}
    assert Compare.absent(keys.CLUSTER) in transaction.compares
    cluster = cluster.snapshot.cluster
    assert (cluster.cluster_id, cluster.epoch, cluster.read_only) == (7, 9, False)


def test_second_node_does_not_change_the_cluster(cluster) -> None:
    cluster.run(add())
    transaction = cluster.run(AddNode(host="h2:8088", cluster_id=1000, epoch=1000))
    assert transaction.result == {"node_id": 2, "cluster_id": 7}
    assert cluster.snapshot.cluster.epoch == 9


def test_first_nodes_that_are_added_at_once_create_one_cluster(cluster) -> None:
    empty = cluster.snapshot
    transactions = [cluster.prepare(AddNode(host=f"h{n}:8088", cluster_id=n, epoch=n), at=empty) for n in range(1, 5)]
    assert [cluster.commit(transaction) for transaction in transactions] == [True, False, False, False]
    assert cluster.run(AddNode(host="h2:8088", cluster_id=2, epoch=2)).result["cluster_id"] == 1


def test_init_cluster(cluster) -> None:
    transaction = cluster.run(InitCluster(cluster_id=7, epoch=9))
    assert transaction.result == {"cluster_id": 7}
    again = cluster.run(InitCluster(cluster_id=8, epoch=10))
    assert (again.changed, again.result) == (False, {"cluster_id": 7})
    assert cluster.snapshot.nodes() == ()


@pytest.mark.parametrize("candidates", [(0, 9), (7, 0), (2**64, 9), (7, -1)])
def test_init_cluster_refuses_invalid_candidates(cluster, candidates) -> None:
    with pytest.raises(InvalidInput):
        cluster.prepare(InitCluster(cluster_id=candidates[0], epoch=candidates[1]))


def test_deleted_cluster_record_is_not_created_again(cluster) -> None:
    cluster.run(add())
    cluster.write([Delete(keys.CLUSTER)])
    with pytest.raises(PrefixNotEmpty):
        cluster.prepare(add("h2:8088"))
    with pytest.raises(PrefixNotEmpty):
        cluster.prepare(InitCluster(cluster_id=7, epoch=9))


def test_stale_init_does_not_commit_if_other_records_exist(cluster) -> None:
    transaction = cluster.prepare(InitCluster(cluster_id=7, epoch=9))
    cluster.write([Put(b"state/later/thing", b"")])
    assert not cluster.commit(transaction)


def test_fingerprint_ignores_candidates(cluster) -> None:
    assert add().fingerprint() == AddNode(host="h1:8088", cluster_id=8, epoch=10).fingerprint()
    assert InitCluster(cluster_id=1, epoch=2).fingerprint() == InitCluster(cluster_id=3, epoch=4).fingerprint()
    assert add().fingerprint() != add("h2:8088").fingerprint()


# --- Add


def test_add_compares_and_writes(cluster) -> None:
    cluster.run(add(labels={"zone": "a"}, identity_hash=b"\xff" * 32))
    transaction = cluster.run(add("h2:8088"))
    assert transaction.result["node_id"] == 2
    assert {w.key for w in transaction.writes} == {keys.node(2), keys.host_name("h2:8088")}
    assert set(transaction.compares) == {
        Compare.absent(keys.node(2)),
        Compare.absent(keys.host_name("h2:8088")),
        Compare.mod_revision(keys.identity_name("spellings"), 0),
    }
    node = cluster.snapshot.node("h1:8088")
    assert (node.id, dict(node.labels), node.state) == (1, {"zone": "a"}, NodeState.JOINED)


@pytest.mark.parametrize("again", [{}, {"labels": {"zone": "a"}}, {"identity_hash": b"i"}])
def test_adding_the_same_node_again_returns_its_id(cluster, again) -> None:
    cluster.run(add(labels={"zone": "a"}, identity_hash=b"i"))
    transaction = cluster.run(add(**again))
    assert (transaction.changed, transaction.result) == (False, {"node_id": 1, "cluster_id": 7})


@pytest.mark.parametrize("again", [{"labels": {"zone": "b"}}, {"identity_hash": b"j"}])
def test_add_refuses_the_address_of_a_different_node(cluster, again) -> None:
    cluster.run(add(labels={"zone": "a"}, identity_hash=b"i"))
    with pytest.raises(NodeExists, match="h1:8088 is already registered as node 1"):
        cluster.prepare(add(**again))


def test_draining_node_that_is_added_again_gets_a_notice(cluster) -> None:
    cluster.run(add())
    cluster.run(UpdateNode(node_id=1, state=NodeState.DRAINING))
    assert cluster.run(add()).notices == ("node 1 is draining and gets no new shards",)


@pytest.mark.parametrize("host", ["", "h1", "h1:", ":8088", "h1:0", "h1:65536", "h 1:8088", "h1:8088\0", "é:8088"])
def test_add_refuses_invalid_addresses(cluster, host) -> None:
    with pytest.raises(InvalidAddress):
        cluster.prepare(add(host))


@pytest.mark.parametrize(
    "labels",
    [{"": "a"}, {"a=b": "c"}, {"zone": "a\n"}, {"zone\0": "a"}, {"z" * 256: "a"}, {"z": "\udcff"},
     {f"l{n}": "" for n in range(65)}],
)  # fmt: skip
def test_add_refuses_invalid_labels(cluster, labels) -> None:
    with pytest.raises(InvalidInput):
        cluster.prepare(add(labels=labels))


def test_identity_hash_is_not_shown() -> None:
    command = add(identity_hash=b"topsecret")
    assert "topsecret" not in repr(command) + str(command.public_fields())


# --- Update


def test_update_the_address(cluster) -> None:
    cluster.run(add())
    transaction = cluster.run(UpdateNode(node_id=1, host="h9:8088"))
    assert cluster.snapshot.node_by_host("h1:8088") is None
    assert cluster.snapshot.node("h9:8088").id == 1
    assert len(transaction.compares) == 4
    assert cluster.run(add()).result["node_id"] == 2


@pytest.mark.parametrize("state", [NodeState.JOINED, NodeState.DRAINING])
def test_update_the_state_cancels_a_removal(cluster, state) -> None:
    cluster.run(add())
    cluster.run(BeginNodeRemoval(node_id=1))
    cluster.run(UpdateNode(node_id=1, state=state))
    assert cluster.snapshot.node(1).state == state


def test_update_replaces_all_labels(cluster) -> None:
    cluster.run(add(labels={"zone": "a", "disk": "ssd"}))
    cluster.run(UpdateNode(node_id=1, labels={"zone": "b"}))
    assert dict(cluster.snapshot.node(1).labels) == {"zone": "b"}


def test_update_without_a_change(cluster) -> None:
    cluster.run(add(labels={"zone": "a"}))
    same = UpdateNode(node_id=1, host="h1:8088", labels={"zone": "a"}, state=NodeState.JOINED)
    assert not cluster.run(same).changed
    assert not cluster.run(UpdateNode(node_id=1)).changed


@pytest.mark.parametrize(
    ("command", "error"),
    [
        (UpdateNode(node_id=3, labels={}), NodeNotFound),
        (UpdateNode(node_id=1, host="h2:8088"), NodeExists),
        (UpdateNode(node_id=1, host="nowhere"), InvalidAddress),
        (UpdateNode(node_id=1, labels={"": ""}), InvalidInput),
        (UpdateNode(node_id=1, state=NodeState.REMOVING), InvalidInput),
        (UpdateNode(node_id=1, state=NodeState.REMOVED), InvalidInput),
        (BeginNodeRemoval(node_id=3), NodeNotFound),
        (FinishNodeRemoval(node_id=3), NodeNotFound),
        (FinishNodeRemoval(node_id=1), TransitionRefused),
    ],
)
def test_invalid_commands_are_refused(cluster, command, error) -> None:
    cluster.add_nodes(2)
    with pytest.raises(error):
        cluster.prepare(command)


# --- Remove


def test_removed_node_stays_as_a_tombstone(cluster) -> None:
    cluster.add_nodes(2)
    mod = cluster.snapshot.node(1).mod_revision
    begin = cluster.run(BeginNodeRemoval(node_id=1))
    assert begin.compares == (Compare.mod_revision(keys.node(1), mod),)
    assert not cluster.run(BeginNodeRemoval(node_id=1)).changed
    mod, revision = cluster.snapshot.node(1).mod_revision, cluster.snapshot.revision
    finish = cluster.run(FinishNodeRemoval(node_id=1))
    assert set(finish.compares) == {
        Compare.mod_revision(keys.node(1), mod),
        Compare.unchanged_range(*keys.IMPORTS_RANGE, revision),
    }
    assert set(finish.writes) >= {Delete(keys.host_name("h1:8088")), Delete(keys.liveness(1))}
    assert cluster.snapshot.node(1).state == NodeState.REMOVED
    assert [node.id for node in cluster.snapshot.nodes()] == [2]
    for done in (BeginNodeRemoval(node_id=1), FinishNodeRemoval(node_id=1)):
        assert not cluster.run(done).changed
    with pytest.raises(NodeNotFound, match="was removed"):
        cluster.prepare(UpdateNode(node_id=1, labels={}))
    assert cluster.run(add("h1:8088")).result["node_id"] == 3


def test_node_that_owns_shards_cannot_be_removed(cluster) -> None:
    cluster.add_nodes(1)
    cluster.add_database()
    shards = [cluster.add_group(MONDAY + week * WEEK).shards[0].id for week in range(12)]
    cluster.run(BeginNodeRemoval(node_id=1))
    with pytest.raises(NodeOwnsShards, match=r"still owns 12 shards: 1, .*, 10 and 2 more") as refusal:
        cluster.prepare(FinishNodeRemoval(node_id=1))
    assert refusal.value.value == tuple(shards[:10])


def test_node_that_only_owns_deleted_shards_can_be_removed(cluster) -> None:
    cluster.add_nodes(1)
    cluster.add_database()
    cluster.run(DeleteShardGroup(group_id=cluster.add_group(MONDAY).id))
    cluster.run(BeginNodeRemoval(node_id=1))
    assert cluster.run(FinishNodeRemoval(node_id=1)).changed


def test_stale_group_does_not_get_a_removed_node_as_owner(cluster) -> None:
    """The group is prepared before the removal begins."""
    cluster.add_nodes(1)
    cluster.add_database()
    before = cluster.snapshot
    stale = cluster.prepare(CreateShardGroup(database="metrics", policy="autogen", at=MONDAY), at=before)
    cluster.run(BeginNodeRemoval(node_id=1))
    finish = cluster.prepare(FinishNodeRemoval(node_id=1))
    assert not cluster.commit(stale)
    assert cluster.commit(finish)
    assert not cluster.commit(stale)


def test_removal_cannot_begin_and_finish_in_one_batch(cluster) -> None:
    """Otherwise no compare would notice a shard group that another client creates on the node at the same time."""
    cluster.add_nodes(1)
    with pytest.raises(TransitionRefused, match="in the batch that changes the node"):
        cluster.prepare(BeginNodeRemoval(node_id=1), FinishNodeRemoval(node_id=1))


def test_unreadable_group_prevents_removal(cluster) -> None:
    cluster.add_nodes(1)
    cluster.add_database()
    cluster.write([Put(keys.group(1, 1, MONDAY, 5), b"\xff")])
    cluster.run(BeginNodeRemoval(node_id=1))
    with pytest.raises(RecordUnreadable):
        cluster.prepare(FinishNodeRemoval(node_id=1))


def test_node_can_be_removed_after_its_owners_were_removed_by_force(cluster) -> None:
    cluster.add_nodes(1)
    cluster.add_database()
    shard = cluster.add_group(MONDAY).shards[0]
    cluster.run(BeginNodeRemoval(node_id=1))
    cluster.run(RemoveOwner(shard_id=shard.id, node_id=1, force=True, reason="disk lost", allow_last=True))
    assert cluster.run(FinishNodeRemoval(node_id=1)).changed
