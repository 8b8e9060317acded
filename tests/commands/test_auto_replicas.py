"""The replicas of a policy that names none follow the nodes."""

import pytest

from etcdmeta.commands.auto_replicas import AdjustReplicas
from etcdmeta.commands.database import CreateDatabase
from etcdmeta.commands.group import CreateShardGroup
from etcdmeta.commands.node import BeginNodeRemoval, DrainNode, UndrainNode, UpdateNode
from etcdmeta.commands.policy import AlterPolicy
from etcdmeta.influxql.parser import parse_query
from etcdmeta.model.entities import Node
from etcdmeta.model.states import NodeState
from etcdmeta.records import keys
from tests.commands.conftest import MONDAY


def read_replicas(cluster, policy="autogen"):
    record = cluster.snapshot.policy("metrics", policy).record
    return record.replicas, record.has_auto_replicas


def test_the_number_follows_the_nodes_up_to_three(cluster):
    cluster.add_nodes(1)
    cluster.run(DrainNode(node_id=1))
    (statement,) = parse_query("CREATE RETENTION POLICY p ON metrics DURATION 1w")
    creations = CreateDatabase(name="metrics"), statement.action
    assert all(cluster.run(command).changed for command in creations)
    assert read_replicas(cluster) == (1, True)
    for replicas in (1, 2, 3, 3):
        cluster.add_nodes(1)
        assert read_replicas(cluster) == read_replicas(cluster, "p") == (replicas, True)
        assert not any(cluster.run(command).changed for command in creations)
    for command, replicas, is_lowered in [
        (DrainNode(node_id=2), 3, False),
        (DrainNode(node_id=3), 2, True),
        (UndrainNode(node_id=3), 3, False),
        (BeginNodeRemoval(node_id=3), 2, True),
        (UpdateNode(node_id=4, state=NodeState.DRAINING), 1, True),
        (DrainNode(node_id=5), 1, False),
    ]:
        notices = cluster.run(command).notices
        assert read_replicas(cluster) == (replicas, True)
        assert is_lowered == (f"metrics.autogen, metrics.p go from {replicas + 1} to {replicas} cop" in str(notices))


@pytest.mark.parametrize("how", ["create", "create again", "alter", "alter by 0.7.0"])
def test_a_chosen_number_stays(cluster, how):
    cluster.add_nodes(1 if how == "alter by 0.7.0" else 2)
    cluster.run(CreateDatabase(name="metrics", replicas=2 if how == "create" else None))
    if how == "create again":
        cluster.run(CreateDatabase(name="metrics", replicas=2))
    elif how == "alter":
        cluster.run(AlterPolicy(database="metrics", name="autogen", replicas=2))
    elif how == "alter by 0.7.0":
        cluster.alter_policy(replicas=2)
    cluster.add_nodes(2)
    assert read_replicas(cluster) == (2, False)


def test_an_outdated_number_is_raised_for_a_new_group_but_not_after_a_drain(cluster):
    cluster.add_nodes(2)
    cluster.run(CreateDatabase(name="metrics"))
    create = CreateShardGroup(database="metrics", at=MONDAY)
    with_two_owners = cluster.prepare(create)
    cluster.put(keys.node(3), Node(id=3, host="h3:8088"))  # as 0.7.0 does it
    assert not cluster.commit(with_two_owners)

    drained, late = cluster.copy(), cluster.prepare(AdjustReplicas())
    drained.run(DrainNode(node_id=3))
    assert not drained.commit(late)

    assert len(cluster.add_group(MONDAY).shards[0].owners) == 3
    assert read_replicas(cluster) == (3, True)


def test_two_drains_at_once_do_not_both_commit(cluster):
    cluster.add_nodes(4)
    cluster.run(CreateDatabase(name="metrics"))
    late = cluster.prepare(DrainNode(node_id=3))
    cluster.run(DrainNode(node_id=4))
    assert not cluster.commit(late)
