"""The screens say if live nodes get no writes until a shard group ends, and how to change that."""

import re
import shlex
import time

import pytest

from etcdmeta.model.entities import ClusterRecord, DiskUsage, Liveness, StorageProblem
from etcdmeta.records import keys
from etcdmeta.report.idle_nodes import LEAST_SHARD_SIZE, find_idle_nodes
from tests.report.snapshots import DAY, NOW, WEEK, ClusterBuilder, owner
from tests.rigs.nodes import NodeRig, make_points
from tests.rigs.waiting import TIMEOUT


def test_the_screens_name_a_command_that_spreads_the_writes(etcd_cluster, etcd_prefix, etcd_cli, tmp_path, monkeypatch):
    with NodeRig(etcd_cluster.endpoints, etcd_prefix, tmp_path) as rig:
        [first] = rig.start_nodes(1)
        rig.store.create_database("-my db", replicas=1)

        def write(later=0):
            """Returns the nodes that own the group."""
            now = time.time_ns() + later
            first.write("-my db", [make_points(1)[0]._replace(time=now)], timeout=TIMEOUT)
            group = rig.store.read_consistent().policy("-my db").group_at(now)
            return {owner.node_id for shard in group.shards for owner in shard.owners}

        assert write() == write(later=WEEK) == {1}
        rig.start_nodes(1)  # One after the other, so that no id is skipped.
        rig.start_nodes(1)
        for screen in ("health", "check", "shard status", "node list"):
            assert "truncate" not in rig.do(screen), "two points are no load"

        monkeypatch.setattr("etcdmeta.report.idle_nodes._find_largest_copy", lambda _: LEAST_SHARD_SIZE)
        for screen in ("shard status", "node list"):
            answer = rig.run(screen)
            assert answer.code == 0, answer.text
            assert "n2, n3 get no writes" in answer.text.replace("# ", ""), screen
            assert "etcdmeta group truncate " in answer.text, screen

        [command] = re.findall("`etcdmeta (.*?)`", rig.do("node list"))
        assert etcd_cli(*shlex.split(command), stdin="y\n", terminal=True).code == 0
        first.store.read_consistent()
        assert write() == write(later=WEEK) == {1, 2, 3}
        assert "group truncate" not in rig.do("shard status")
        monkeypatch.undo()

        rig.store.drop_database("-my db")
        rig.store.create_database("one shard", replicas=3)
        rig.store.create_shard_group("one shard", "", time.time_ns())
        rig.store.alter_policy("one shard", "autogen", shards_per_group=2)
        rig.start_nodes(1)
        advice = rig.do("plan rebalance")
        assert "nothing to move" in advice
        assert "n4 gets no writes" in advice


def make_cluster(owners, replicas, shards_per_group=0, nodes=7):
    cluster = ClusterBuilder()
    for node_id in range(1, nodes + 1):
        cluster.node(node_id, has_rows=True)
    policy = cluster.policy("db", "rp", replicas=replicas)
    changed = policy.model_copy(update={"shards_per_group": shards_per_group})
    cluster.put(keys.policy_info(policy.database_id, policy.id), changed)
    cluster.group(1, ("db", "rp"), NOW - DAY, {n: list(map(owner, ids)) for n, ids in enumerate(owners, 1)})
    return cluster


def find_idle(cluster):
    return [found.node_ids for found in find_idle_nodes(cluster.snapshot(), NOW, least_size=0)]


@pytest.mark.parametrize(
    ("owners", "replicas", "shards_per_group", "nodes", "idle"),
    [
        ([[1, 2, 3]], 3, 0, 7, [(4, 5, 6, 7)]),
        ([[1]], 3, 0, 7, [(2, 3, 4, 5, 6, 7)]),
        ([[1], [1], [1]], 1, 3, 3, [(2, 3)]),
        ([[1, 2, 3], [4, 5, 6]], 3, 0, 7, []),  # A new group would leave one node out, too.
        ([[1, 2, 3]], 3, 0, 5, []),
        ([[1, 2]], 2, 1, 7, []),
        ([[1]], 3, 0, 3, []),  # A repair brings the writes to the others.
    ],
)
def test_a_new_group_must_reach_more_nodes(owners, replicas, shards_per_group, nodes, idle):
    assert find_idle(make_cluster(owners, replicas, shards_per_group, nodes)) == idle


def report(cluster, **fields):
    cluster.put(keys.liveness(2), Liveness(node_id=2, instance=1, since=NOW - DAY, **fields))


@pytest.mark.parametrize(
    "change",
    [
        lambda cluster: cluster.node(2, state="draining", has_rows=True),
        lambda cluster: cluster.node(2, has_rows=False),
        lambda cluster: report(cluster, database_problem="connection refused"),
        lambda cluster: report(cluster, disk=DiskUsage(used_bytes=99, free_bytes=1)),
        lambda cluster: report(cluster, storage_problems=(StorageProblem(kind="full", since=NOW),)),
        lambda cluster: cluster.put(keys.CLUSTER, ClusterRecord(cluster_id=1, epoch=1, read_only=True)),
    ],
)
def test_no_warning_if_truncating_would_not_help(change):
    cluster = make_cluster([[1]], replicas=1, nodes=2)
    assert find_idle(cluster) == [(2,)]
    change(cluster)
    assert find_idle(cluster) == []
