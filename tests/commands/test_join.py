"""A node joins with its identity: all cases of the table in `etcdmeta.commands.join`."""

from __future__ import annotations

from typing import Any

import pytest

from etcdmeta.commands.join import JoinNode
from etcdmeta.commands.node import AddNode, BeginNodeRemoval, FinishNodeRemoval, UpdateNode, identity_key
from etcdmeta.errors import (
    InvalidAddress,
    InvalidInput,
    NodeAlreadyRunning,
    NodeExists,
    NodeIdentityRefused,
    NodeRemoved,
    PrefixNotEmpty,
    RecordUnreadable,
    WrongCluster,
)
from etcdmeta.model.entities import Liveness
from etcdmeta.model.states import NodeState
from etcdmeta.records import keys
from etcdmeta.records.codec import encode_record
from etcdmeta.records.transaction import Compare, Delete, Put

IDENTITY, OTHER_IDENTITY = b"\x01" * 32, b"\x02" * 32
CLUSTER = 7


def join(host: str = "h1:8088", identity: bytes = IDENTITY, **fields: Any) -> JoinNode:
    return JoinNode(**{"host": host, "identity_hash": identity, "cluster_id": CLUSTER, "epoch": 9, **fields})


def add(host: str, **fields: Any) -> AddNode:
    return AddNode(host=host, cluster_id=CLUSTER, epoch=9, **fields)


def put_liveness(cluster, host: str, *, node_id: int = 1, **fields: Any) -> None:
    sign = Liveness(node_id=node_id, instance=5, since=cluster.now, host=host, **fields)
    cluster.write([Put(keys.liveness(node_id), encode_record(sign))])


def remove(cluster, node_id: int) -> None:
    cluster.run(BeginNodeRemoval(node_id=node_id))
    cluster.run(FinishNodeRemoval(node_id=node_id))


# --- A new node


def test_first_node_creates_the_cluster(cluster) -> None:
    transaction = cluster.run(join(labels={"zone": "a"}))
    assert transaction.result == {"node_id": 1, "cluster_id": CLUSTER, "known": False}
    assert cluster.snapshot.cluster.epoch == 9
    node = cluster.snapshot.node(1)
    assert (node.host, dict(node.labels), node.identity_hash) == ("h1:8088", {"zone": "a"}, IDENTITY)
    assert (node.reports_liveness, node.joined_at) == (True, cluster.now)
    assert cluster.snapshot.is_live(1) is False, "it said that it would report, and is silent"


def test_new_node_compares_that_its_identity_is_free(cluster) -> None:
    cluster.run(join())
    transaction = cluster.run(join("h2:8088", OTHER_IDENTITY, cluster_id=1000, epoch=1000))
    assert transaction.result == {"node_id": 2, "cluster_id": CLUSTER, "known": False}
    touched = {keys.node(2), keys.host_name("h2:8088"), identity_key(OTHER_IDENTITY)}
    assert set(transaction.compares) == {Compare.absent(key) for key in touched} | {
        Compare.mod_revision(keys.identity_name("spellings"), 0)
    }
    assert {write.key for write in transaction.writes} == touched


def test_first_nodes_that_join_at_once_create_one_cluster(cluster) -> None:
    empty = cluster.snapshot
    joins = [join(f"h{n}:8088", bytes([n]) * 32, cluster_id=n, epoch=n) for n in range(1, 5)]
    assert [cluster.commit(cluster.prepare(each, at=empty)) for each in joins] == [True, False, False, False]
    assert {cluster.run(each).result["cluster_id"] for each in joins} == {1}
    assert [node.host for node in cluster.snapshot.nodes()] == [each.host for each in joins]


def test_nodes_that_join_at_once_do_not_conflict(cluster) -> None:
    """Their commands can also share a transaction."""
    cluster.run(join())
    base = cluster.snapshot
    transactions = [cluster.prepare(join(f"n{n}:1", bytes([n]) * 32), at=base) for n in range(10, 20)]
    assert [cluster.commit(transaction) for transaction in transactions] == [True] * 10


# --- A node that returns


def test_joining_again_changes_nothing(cluster) -> None:
    cluster.run(join(labels={"zone": "a"}))
    for again in (join(), join(labels={"zone": "a"}), join(node_id=1, expected_cluster_id=CLUSTER)):
        transaction = cluster.run(again)
        assert (transaction.changed, transaction.result) == (
            False,
            {"node_id": 1, "cluster_id": CLUSTER, "known": True},
        )


def test_node_with_a_new_address_keeps_its_id(cluster) -> None:
    cluster.run(join(labels={"zone": "a"}))
    mods = cluster.snapshot.node(1).mod_revision, cluster.snapshot.host_name_revision("h1:8088")
    transaction = cluster.run(join("h2:8088", node_id=1, expected_cluster_id=CLUSTER))
    assert transaction.result == {"node_id": 1, "cluster_id": CLUSTER, "known": True}
    assert set(transaction.compares) == {
        Compare.mod_revision(keys.node(1), mods[0]),
        Compare.mod_revision(keys.host_name("h1:8088"), mods[1]),
        Compare.absent(keys.host_name("h2:8088")),
        Compare.mod_revision(keys.identity_name("spellings"), 0),
        Compare.absent(keys.liveness(1)),
    }
    assert Delete(keys.host_name("h1:8088")) in transaction.writes
    assert cluster.snapshot.node_by_host("h1:8088") is None
    node = cluster.snapshot.node("h2:8088")
    assert (node.id, dict(node.labels), node.identity_hash) == (1, {"zone": "a"}, IDENTITY)


def test_labels_are_replaced_if_given(cluster) -> None:
    cluster.run(join(labels={"zone": "a"}))
    assert cluster.run(join(labels={"zone": "b", "disk": "ssd"})).changed
    assert dict(cluster.snapshot.node(1).labels) == {"zone": "b", "disk": "ssd"}
    assert not cluster.run(join()).changed


@pytest.mark.parametrize("state", [NodeState.DRAINING, NodeState.REMOVING])
def test_draining_node_that_returns_gets_a_notice(cluster, state: NodeState) -> None:
    cluster.run(join())
    cluster.run(BeginNodeRemoval(node_id=1) if state is NodeState.REMOVING else UpdateNode(node_id=1, state=state))
    for again in (join(), join("h2:8088")):
        assert cluster.run(again).notices == (f"node 1 is {state} and gets no new shards",)
    assert cluster.snapshot.node(1).state == state


def test_node_added_with_its_identity_reports_liveness_after_joining(cluster) -> None:
    cluster.run(add("h1:8088", identity_hash=IDENTITY))
    assert cluster.snapshot.is_live(1) is None
    assert cluster.run(join()).changed
    assert (cluster.snapshot.is_live(1), cluster.snapshot.node(1).joined_at) == (False, cluster.now)


# --- An address that belongs to a node


def test_node_added_without_identity_gets_one(cluster) -> None:
    cluster.run(add("h1:8088", labels={"zone": "a"}))
    mod = cluster.snapshot.node(1).mod_revision
    transaction = cluster.run(join())
    assert transaction.result == {"node_id": 1, "cluster_id": CLUSTER, "known": True}
    assert set(transaction.compares) == {
        Compare.mod_revision(keys.node(1), mod),
        Compare.absent(identity_key(IDENTITY)),
    }
    node = cluster.snapshot.node(1)
    assert (node.identity_hash, dict(node.labels), node.reports_liveness) == (IDENTITY, {"zone": "a"}, True)
    assert cluster.run(join("h9:1")).result["node_id"] == 1, "the node is now recognised by its identity"


def test_node_can_join_with_the_id_it_was_added_with(cluster) -> None:
    cluster.add_nodes(2)
    assert cluster.run(join("h2:8088", node_id=2)).result["node_id"] == 2


def test_new_machine_on_an_old_address_is_refused(cluster) -> None:
    cluster.run(join())
    with pytest.raises(NodeExists, match="with another data directory") as refusal:
        cluster.prepare(join(identity=OTHER_IDENTITY))
    assert "does not inherit the node id" in str(refusal.value)
    remove(cluster, 1)
    assert cluster.run(join(identity=OTHER_IDENTITY)).result == {"node_id": 2, "cluster_id": CLUSTER, "known": False}


def test_node_cannot_take_the_address_of_another_node(cluster) -> None:
    cluster.run(join())
    cluster.run(add("h2:8088"))
    with pytest.raises(NodeExists, match="node 1 cannot use the address h2:8088: it belongs to node 2"):
        cluster.prepare(join("h2:8088"))


# --- A node that is live at another address


@pytest.mark.parametrize(("host", "shown"), [("h1:8088", "h1:8088"), ("", "an unknown address")])
def test_copied_data_directory_is_refused_while_the_node_is_live(cluster, host: str, shown: str) -> None:
    cluster.run(join())
    put_liveness(cluster, host, lease_seconds=14)
    before = cluster.snapshot.node(1)
    for again in (join("db-77:8088"), join("db-77:8088", node_id=1, labels={"zone": "b"})):
        with pytest.raises(
            NodeAlreadyRunning, match=f"node 1 is already running at {shown}; this process is at db-77"
        ) as error:
            cluster.prepare(again)
        assert error.value.value == 14
        assert "empty it and join as a new node" in str(error.value)
    assert cluster.snapshot.node(1) == before
    assert not cluster.run(join()).changed, "at the same address, the lease decides which process is the node"
    cluster.write([Delete(keys.liveness(1))])
    assert cluster.run(join("db-77:8088")).changed
    assert cluster.snapshot.node(1).host == "db-77:8088"


def test_unreadable_liveness_record_prevents_a_new_address(cluster) -> None:
    cluster.run(join())
    cluster.write([Put(keys.liveness(1), b"\xff")])
    stale = cluster.prepare(join("h2:8088"))
    assert Compare.absent(keys.liveness(1)) in stale.compares, "so the transaction fails while the record exists"
    assert not cluster.commit(stale)


def test_live_node_can_restore_its_own_address(cluster) -> None:
    """An operator has changed it by mistake."""
    cluster.run(join())
    put_liveness(cluster, "h1:8088")
    created = cluster.snapshot.revision
    cluster.run(UpdateNode(node_id=1, host="wrong:1"))
    transaction = cluster.prepare(join())
    assert Compare.create_revision(keys.liveness(1), created) in transaction.compares
    put_liveness(cluster, "h1:8088", generation=7)
    assert cluster.commit(transaction), "a new report does not matter"
    assert cluster.snapshot.node(1).host == "h1:8088"


def test_node_that_becomes_live_prevents_a_new_address(cluster) -> None:
    cluster.run(join())
    stale = cluster.prepare(join("db-77:8088"))
    put_liveness(cluster, "h1:8088")
    assert not cluster.commit(stale)
    with pytest.raises(NodeAlreadyRunning):
        cluster.prepare(join("db-77:8088"))


def test_liveness_of_other_nodes_does_not_matter(cluster) -> None:
    cluster.run(join())
    cluster.run(join("h2:8088", OTHER_IDENTITY))
    put_liveness(cluster, "h2:8088", node_id=2)
    assert cluster.run(join("h3:8088")).changed


# --- Refused


def test_removed_node_is_refused(cluster) -> None:
    cluster.run(join())
    remove(cluster, 1)
    for again in (join(), join("h2:8088"), join(node_id=1), join(node_id=5)):
        with pytest.raises(NodeRemoved, match="empty the data directory"):
            cluster.prepare(again)
    assert cluster.run(join(identity=OTHER_IDENTITY)).result["node_id"] == 2


def test_node_removed_before_it_had_an_identity_is_refused(cluster) -> None:
    cluster.add_nodes(1)
    remove(cluster, 1)
    with pytest.raises(NodeRemoved):
        cluster.prepare(join(node_id=1))


@pytest.mark.parametrize(
    ("fields", "why"),
    [
        ({"node_id": 77}, "there is no node 77"),
        ({"node_id": 2**70}, "there is no node"),
        ({"node_id": -1}, "there is no node -1"),
        ({"node_id": 2}, "its secret does not belong to node 2"),
        ({"node_id": 2, "host": "h2:8088"}, "its secret does not belong to node 2"),
        ({"node_id": 3}, "node 3 has no identity yet, and its address is h3:8088"),
        ({"node_id": 2, "identity": IDENTITY}, "its secret belongs to node 1, not to node 2"),
    ],
)
def test_node_id_that_does_not_match_the_identity_is_refused(cluster, fields: dict[str, Any], why: str) -> None:
    cluster.run(join())
    cluster.run(join("h2:8088", OTHER_IDENTITY))
    cluster.run(add("h3:8088"))
    with pytest.raises(NodeIdentityRefused, match=why) as refusal:
        cluster.prepare(join(**{"host": "h9:8088", "identity": b"\x03" * 32, **fields}))
    assert type(refusal.value) is NodeIdentityRefused
    assert "empty one to join as a new node" in str(refusal.value)


def test_node_of_another_cluster_is_refused(cluster) -> None:
    with pytest.raises(WrongCluster, match="belongs to cluster 8, but there is no cluster here"):
        cluster.prepare(join(node_id=1, expected_cluster_id=8))
    with pytest.raises(NodeIdentityRefused, match="there is no node 1"):
        cluster.prepare(join(node_id=1))
    cluster.run(join())
    with pytest.raises(WrongCluster, match="belongs to cluster 8, but this is cluster 7") as refusal:
        cluster.prepare(join(expected_cluster_id=8))
    assert "empty data directory" in str(refusal.value)


def test_deleted_cluster_record_is_not_created_again(cluster) -> None:
    cluster.run(join())
    cluster.write([Delete(keys.CLUSTER)])
    for command in (join(), join("h2:8088"), join(identity=OTHER_IDENTITY), join("h2:8088", OTHER_IDENTITY)):
        with pytest.raises(PrefixNotEmpty):
            cluster.prepare(command)


def test_unreadable_node_prevents_joining(cluster) -> None:
    cluster.add_nodes(2)
    cluster.write([Put(keys.node(2), b"\xff")])
    with pytest.raises(RecordUnreadable, match="has this identity"):
        cluster.prepare(join("h9:8088"))


@pytest.mark.parametrize(
    ("fields", "error"),
    [
        ({"host": "nowhere"}, InvalidAddress),
        ({"labels": {"": "a"}}, InvalidInput),
        ({"identity": b""}, InvalidInput),
        ({"identity": b"\x01" * 31}, InvalidInput),
        ({"cluster_id": 0}, InvalidInput),
    ],
)
def test_invalid_input_is_refused(cluster, fields: dict[str, Any], error: type[Exception]) -> None:
    with pytest.raises(error):
        cluster.prepare(join(**fields))


# --- Concurrent joins


def assert_conflict(cluster, one: JoinNode, other: JoinNode) -> None:
    """Prepares both on the same snapshot. The second one must not commit."""
    first, second = cluster.prepare(one), cluster.prepare(other)
    assert cluster.commit(first)
    assert not cluster.commit(second)


@pytest.mark.parametrize("rival", [join("a:1"), join("c:1", b"b" * 32), join("b:1", b"c" * 32)])
def test_taking_the_address_of_a_node_that_is_down_conflicts_with_other_moves(cluster, rival) -> None:
    for command in (join(), join("b:1", b"b" * 32), join("d:1", b"c" * 32)):
        cluster.run(command)
    assert_conflict(cluster, rival, join("b:1"))


def test_one_identity_that_joins_at_two_addresses_at_once_is_one_node(cluster) -> None:
    cluster.add_nodes(1)
    assert_conflict(cluster, join("a:1"), join("b:1"))
    assert cluster.run(join("b:1")).result == {"node_id": 2, "cluster_id": CLUSTER, "known": True}
    assert [node.host for node in cluster.snapshot.nodes()] == ["h1:8088", "b:1"]


def test_one_identity_that_joins_as_new_and_as_added_node_at_once_is_one_node(cluster) -> None:
    cluster.add_nodes(1)
    assert_conflict(cluster, join("h1:8088"), join("b:1"))
    assert cluster.run(join("b:1")).result["node_id"] == 1


def test_node_cannot_move_to_two_addresses_at_once(cluster) -> None:
    cluster.run(join())
    assert_conflict(cluster, join("a:1"), join("b:1"))
    assert cluster.run(join("b:1")).changed
    assert [node.host for node in cluster.snapshot.nodes()] == ["b:1"]


@pytest.mark.parametrize("there", [0, 1])
def test_two_identities_cannot_take_the_same_address_at_once(cluster, there: int) -> None:
    cluster.run(add("other:1"))
    if there:
        cluster.run(add("h1:8088"))
    assert_conflict(cluster, join(), join(identity=OTHER_IDENTITY))
    with pytest.raises(NodeExists, match="with another data directory"):
        cluster.prepare(join(identity=OTHER_IDENTITY))


def test_node_cannot_move_while_it_is_removed(cluster) -> None:
    cluster.run(join())
    cluster.run(BeginNodeRemoval(node_id=1))
    stale = cluster.prepare(join("b:1"))
    cluster.run(FinishNodeRemoval(node_id=1))
    assert not cluster.commit(stale)
    with pytest.raises(NodeRemoved):
        cluster.prepare(join("b:1"))


def test_added_node_cannot_get_an_identity_while_it_is_removed(cluster) -> None:
    cluster.add_nodes(1)
    cluster.run(BeginNodeRemoval(node_id=1))
    stale = cluster.prepare(join())
    cluster.run(FinishNodeRemoval(node_id=1))
    assert not cluster.commit(stale)
    assert cluster.run(join()).result == {"node_id": 2, "cluster_id": CLUSTER, "known": False}


def test_add_node_refuses_the_identity_of_another_node(cluster) -> None:
    cluster.run(join())
    with pytest.raises(NodeExists, match="belongs to node 1 at h1:8088"):
        cluster.prepare(add("h2:8088", identity_hash=IDENTITY))
    assert_conflict(cluster, join("h3:8088", OTHER_IDENTITY), add("h4:8088", identity_hash=OTHER_IDENTITY))


# --- Secrets


def test_identity_hash_is_not_shown(cluster) -> None:
    command = join(identity=b"secret-secret-secret-secret-hash")
    transaction = cluster.run(command)
    shown = (
        repr(command)
        + str(command.public_fields())
        + str(transaction.result)
        + transaction.summary
        + str([w.key for w in transaction.writes])
    )
    assert "secret-secret" not in shown
    assert command.identity_hash.hex() not in shown


def test_fingerprint_ignores_candidates_and_secrets() -> None:
    assert join().fingerprint() == join(identity=OTHER_IDENTITY, cluster_id=8, epoch=10).fingerprint()
    assert join().fingerprint() != join(node_id=1).fingerprint()
