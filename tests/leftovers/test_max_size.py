"""The files of a group that was deleted for the max size of its policy, and a restore that lists the group again."""

import math
from contextlib import contextmanager

import pytest

from etcdmeta.agent import Agent
from etcdmeta.commands.cluster import SetReadOnly
from etcdmeta.commands.group_maintenance import ExpireShardGroups
from etcdmeta.commands.hold import HoldCluster
from etcdmeta.commands.max_size import ExpireBySize
from etcdmeta.errors import ShardDamaged, ShardUnavailable
from etcdmeta.model.durations import HOUR, MINUTE
from etcdmeta.node import DataPoint
from etcdmeta.replication.tickets import make_destination
from tests.backup.readers import Read, wait_for_answers
from tests.foreign import node as foreign
from tests.foreign.checked_node import CheckedNode
from tests.foreign.conftest import service, stack, start_agent, start_node
from tests.hold.restores import backup, restore
from tests.leftovers.steps import wait_listed
from tests.report.reported_sizes import report_sizes
from tests.rigs.memory_storage import MemoryStorage
from tests.rigs.nodes import NOW, NodeRig, times
from tests.rigs.parts import SHORT_TIMES, PartsRig
from tests.rigs.parts_node import Node
from tests.rigs.waiting import TIMEOUT, wait_until
from tests.store.worlds import etcd_world
from tests.stress.full_disks import SimulatedDisk

__all__ = ["service", "stack", "start_agent", "start_node"]

GRACE = 24 * 3600.0
SHARD_BYTES = 2**20
OFTEN = 0.02
"""A node that looks at its files at this interval shows soon that it keeps them."""


def delete_for_size(store, count=1):
    """Deletes the oldest groups of "d", which must have one shard each."""
    groups = list(store.read_consistent().policy("d").groups())
    store.alter_policy("d", "autogen", max_size=(len(groups) - count) * SHARD_BYTES)

    def try_to_delete():
        """The nodes measure the same sizes, but report them only after seconds. An older report may be on its way."""
        for node in store.latest().nodes():
            report_sizes(store, node.id, {group.shards[0].id: SHARD_BYTES for group in groups})
        store.execute(ExpireBySize(now=NOW, database="d", policy="autogen"))
        return store.latest().policy("d").group_ids() == {group.id for group in groups[count:]}

    wait_until(try_to_delete)


def open_new_gate(site):
    """Returns node 1 with a gate that knows only what is in its files."""
    node = site.nodes[1]
    node.store = site.store
    node.open_gate()
    return node


def running(site, **options):
    return open_new_gate(site).running(**options)


def find_refused(site):
    """Returns the shards that a new gate of node 1 calls damaged. No job runs that could have told it.

    It may refuse the others, because the node has not reported its files. A read would wait for that first.
    """
    node, snapshot, refused = open_new_gate(site), site.store.read_consistent(), set()
    for group, shard, _ in snapshot.shards_of(1):
        ticket = make_destination(snapshot, group, shard, 1).ticket._replace(token=1)  # as for a copy
        try:
            with node.gate.export(ticket):
                pass
        except ShardDamaged:
            refused.add(shard.id)
        except ShardUnavailable as refusal:
            if "are reported" not in refusal.message:
                raise
    return refused


class MeasuredNode(Node):
    async def measure_shards(self):
        return dict.fromkeys(list(self.points), SHARD_BYTES)


@pytest.fixture
def site(etcd_cluster, etcd_prefix, etcd_cli, tmp_path):
    """The only node owns the shards 1 to 5, one for each hour. It looks only when the metadata gives it a reason."""
    options = {"grace": GRACE, "look_every": 3600.0, "times": SHORT_TIMES}
    with PartsRig(etcd_world(etcd_cluster, etcd_prefix), tmp_path, cli=etcd_cli, **options) as site:
        points = site.populate(nodes=1, shards=5).nodes[1].points
        site.nodes[1] = MeasuredNode(site, 1, site.store)
        site.nodes[1].points = points
        yield site


# --- When the files are deleted


def test_only_a_group_that_was_deleted_for_size_has_no_grace_period(site):
    with running(site) as node:
        wait_until(lambda: node.looks)
        site.store.alter_policy("d", "autogen", duration="1h")
        site.store.execute(ExpireShardGroups(now=2 * HOUR + MINUTE, most=1))
        site.store.delete_shard_group(2)
        delete_for_size(site.store)
        node.wait_for(1, 2, 4, 5)  # The next regular look is an hour away.
    with running(site, look_every=OFTEN):
        assert node.settled() == {1, 2, 4, 5}


def test_a_node_that_was_down_frees_the_space_after_its_start(site):
    delete_for_size(site.store, 2)
    with running(site) as node:
        node.wait_for(3, 4, 5)


def test_an_endless_grace_period_keeps_the_files_until_an_operator_asks(site):
    with running(site, grace=None, look_every=OFTEN) as node:
        delete_for_size(site.store)
        wait_listed(site, 1)
        assert node.settled() == {1, 2, 3, 4, 5}
        (warning,) = site.run("health", "-o", "json", code=10).json["summary"]["reasons"]
        assert "frees no space on n1" in warning
        assert "`etcdmeta cluster delete-files`" in warning
        site.run("cluster", "delete-files", "--yes")
        node.wait_for(2, 3, 4, 5)


@pytest.mark.parametrize("state", ["held", "read-only"])
def test_the_files_stay_while_the_cluster_is_held_or_read_only(site, state):
    open_new_gate(site)  # A read-only cluster would not record the first start of a gate.
    delete_for_size(site.store)
    epoch = site.store.latest().position.epoch
    site.store.execute(HoldCluster(epoch=epoch) if state == "held" else SetReadOnly(read_only=True))
    with running(site, look_every=OFTEN) as node:
        assert node.settled() == {1, 2, 3, 4, 5}
    looks = node.looks
    with running(site):
        wait_until(lambda: node.looks > looks)
        if state == "held":
            site.store.release_cluster()
        else:
            site.store.execute(SetReadOnly(read_only=False))
        node.wait_for(2, 3, 4, 5)


# --- What a node remembers for a restore


def test_the_gate_refuses_a_restored_shard_before_its_damage_is_reported(site):
    backup(site)
    with running(site) as node:
        delete_for_size(site.store)
        node.wait_for(2, 3, 4, 5)
    restore(site)
    assert find_refused(site) == {1}
    assert not site.store.read_consistent().shard(1).owner(1).damage


@pytest.mark.long
def test_a_full_disk_gets_its_space_and_then_takes_the_marker(site, monkeypatch):
    disk, node = SimulatedDisk(site.folder, monkeypatch), site.nodes[1]
    drop = node.drop

    async def drop_and_free(shard_id):
        await drop(shard_id)
        disk.lacks = None

    monkeypatch.setattr(node, "drop", drop_and_free)
    backup(site)
    with running(site):
        disk.lacks = "inodes"
        delete_for_size(site.store)
        wait_until((site.folder / "gate-1.expired" / "1").exists)
        assert set(node.points) == {2, 3, 4, 5}
    restore(site)
    assert find_refused(site) == {1}


@pytest.mark.long
def test_a_node_remembers_only_the_latest_shards(site, monkeypatch):
    monkeypatch.setattr("etcdmeta.replication.expired_shards.MAX_EXPIRED_SHARDS", 2)
    backup(site)
    with running(site) as node:
        delete_for_size(site.store, 2)
        node.wait_for(3, 4, 5)
    with running(site):
        delete_for_size(site.store)
        node.wait_for(4, 5)
    restore(site)
    assert find_refused(site) == {2, 3}


# --- Whole nodes after a restore

TIMES = [NOW - hours * HOUR for hours in (3, 2, 1)]
"""Each has a group of its own."""


class MeasuredStorage(MemoryStorage):
    def shard_bytes(self, _shard_id):
        return SHARD_BYTES


@pytest.fixture
def rig(etcd_cluster, etcd_prefix, tmp_path):
    with NodeRig(etcd_cluster.endpoints, etcd_prefix, tmp_path) as rig:
        yield rig


def lose_oldest_group(rig, nodes):
    """Node 1 deletes its files of shard 1 after a backup. Then all nodes stop, and the backup is restored."""
    rig.store.create_database("d", replicas=len(nodes), group_duration="1h", shards_per_group=1)
    for time in TIMES:
        nodes[0].write("d", [DataPoint(time, "cpu", {}, {"load": "1"})], timeout=TIMEOUT)
    rig.do(f"backup {rig.folder / 'backup'}")
    delete_for_size(rig.store)
    wait_until(lambda: 1 not in nodes[0].storage.shards())
    for node in nodes:
        node.stop(TIMEOUT)
    rig.restore(rig.folder / "backup")


def test_a_restored_shard_without_files_is_damaged_until_its_group_is_deleted(rig):
    (node,) = rig.start_nodes(1, storage=MeasuredStorage, grace=GRACE)
    lose_oldest_group(rig, [node])
    node = rig.make_successor(node, grace=GRACE)
    node.start()

    rig.wait_for(lambda now: now.shard(1).owner(1).damage)  # No request has needed the shard.
    assert "deleted for the max size" in rig.run("shard explain 1").text
    assert "damaged: n1 (1)" in rig.run("shard status").text
    assert rig.run("health").text.startswith("UNAVAILABLE")
    with pytest.raises(ShardUnavailable):
        list(node.read("d"))
    assert times(node.read("d", TIMES[1])) == TIMES[1:]

    rig.do("cluster release --yes")
    rig.do("group delete 1 --yes")
    assert times(node.read("d")) == TIMES[1:]
    assert "2 shards: 2 ok" in rig.do("shard status")
    assert rig.do("health").startswith("OK")


@pytest.mark.long
def test_a_restored_shard_heals_from_an_owner_that_has_kept_its_files(rig):
    (node,), (keeper,) = (rig.start_nodes(1, storage=MeasuredStorage, grace=grace) for grace in (GRACE, math.inf))
    lose_oldest_group(rig, [node, keeper])
    node, keeper = rig.make_successor(node, grace=GRACE), rig.make_successor(keeper, grace=math.inf)
    keeper.start()
    node.start()
    wait_for_answers([Read("the read", lambda: times(node.read("d")), TIMES)])

    rig.do("cluster release --yes")
    wait_until(lambda: node.storage.times(1) == TIMES[:1])
    rig.wait_for(lambda now: all(owner.has_intact_copy for owner in now.shard(1).owners))

    keeper.stop(TIMEOUT)
    assert times(node.read("d")) == TIMES
    node.stop(TIMEOUT)
    node = rig.make_successor(node, grace=GRACE)
    node.start()
    assert times(node.read("d")) == TIMES


class NodeWithGrace(foreign.Node):
    @contextmanager
    def open_tasks(self, **declared):
        yield self.call("WatchTasks", floor=self.floor, grace_seconds=GRACE, **declared)


class ForeignNode(CheckedNode, NodeWithGrace):
    """It reports damage, and has a grace period of a day."""

    verify_every_seconds = math.inf

    def measure(self, _shard_id):
        return SHARD_BYTES


class NodeWithoutHealing(NodeWithGrace):
    """It reports sizes, but cannot report or salvage damage."""


def restore_after_deletion(rig, node, agent):
    """Stops the node in another language and its agent before the restore."""
    rig.store.create_database("d", group_duration="1h")
    for time in TIMES:
        node.write(b"d", foreign.Point(time, "cpu", {}))
    rig.do(f"backup {rig.folder / 'backup'}")
    delete_for_size(rig.store)
    wait_until(lambda: 1 not in node.shards())
    node.close()
    agent.stop()
    rig.restore(rig.folder / "backup")


@pytest.mark.long
def test_the_agent_remembers_the_shards_of_a_node_in_another_language(rig, stack, start_agent, start_node):
    agent = start_agent()
    restore_after_deletion(rig, start_node(agent, ForeignNode), agent)
    node = start_node(stack.enter_context(Agent(agent.config)), ForeignNode)

    rig.wait_for(lambda now: now.shard(1).owner(1).damage)
    with pytest.raises(foreign.Refusal, match="SHARD_UNAVAILABLE"):
        node.read(b"d")
    rig.do("group delete 1 --yes")
    assert [time for time, *_ in node.read(b"d")] == TIMES[1:]


@pytest.mark.long
def test_a_node_that_cannot_heal_reports_the_restored_shard_as_damaged(rig, stack, start_agent, start_node):
    agent = start_agent()
    node = start_node(agent, NodeWithoutHealing)
    restore_after_deletion(rig, node, agent)
    start_node(stack.enter_context(Agent(agent.config)), NodeWithoutHealing)
    rig.wait_for(lambda now: now.shard(1).owner(1).damage)
    assert "etcdmeta group delete 1" in rig.run("shard explain 1").text
