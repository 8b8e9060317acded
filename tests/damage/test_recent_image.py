"""An image of the disk from after the node's last start is noticed, if the node has stored rows since."""

import json
from dataclasses import replace

import pytest

from etcdmeta.commands.damage import RaiseStartCount
from etcdmeta.errors import InvalidInput, ReadOnly
from etcdmeta.replication.tickets import Ticket
from tests.rigs.parts import SHORT_TIMES, sharing_rig
from tests.rigs.waiting import TIMEOUT, wait_until
from tests.store.worlds import etcd_world

TIMES = replace(SHORT_TIMES, first_retry=0.02, raise_start_count=0.02)


@pytest.fixture
def rig(etcd_cluster, etcd_prefix, tmp_path):
    with sharing_rig(etcd_world(etcd_cluster, etcd_prefix), tmp_path) as rig:
        rig.shards.append(rig.create_shard())
        rig.start(times=TIMES)
        yield rig


def write(rig, point):
    snapshot = rig.store.read_consistent()
    cluster, shard = snapshot.cluster, snapshot.shard(rig.shards[0])
    for node in rig.nodes.values():
        ticket = Ticket(cluster.cluster_id, cluster.epoch, node.id, shard.id, shard.last_attempt, snapshot.revision)
        node.receive(ticket, {point})


def wait_for_raise(rig, node):
    rig.store.wait_for(lambda _: node.record().running_count > node.record().starts, TIMEOUT)


def test_an_image_from_before_a_write_is_noticed_at_the_start(rig):
    node = rig.nodes[1]
    image = node.gate_file.read_bytes()
    write(rig, "late")
    wait_for_raise(rig, node)
    node.stop()
    node.gate_file.write_bytes(image)
    node.points.clear()
    node.open_gate()
    assert node.gate.has_missed_a_start(rig.store.read_consistent())
    node.start(times=TIMES)
    wait_until(lambda: node.points.get(rig.shards[0]) == {"late"}, lambda: f"it has {node.points}")
    rig.wait_until_all_serve()
    assert not node.gate.has_missed_a_start(rig.store.read_consistent())


def test_counting_the_start_of_an_image_keeps_a_floor_that_has_risen_meanwhile(rig):
    node = rig.nodes[1]
    node.stop()
    node.open_gate()
    rig.store.execute(RaiseStartCount(node_id=node.id, count=100))
    before_drop = rig.store.read_consistent()
    rig.store.create_database("later")
    generation = node.store.read_consistent().generation
    with node.gate.drop(999):
        pass
    node.gate.count_start(before_drop)
    assert json.loads(node.gate_file.read_text().splitlines()[0])["generation"] >= generation


@pytest.mark.long
def test_a_raise_is_no_start_and_an_ordinary_restart_trusts_the_disk(rig):
    node = rig.nodes[1]
    write(rig, "late")
    wait_for_raise(rig, node)
    assert node.record().starts == 1  # the other owners compare their shards when this rises
    node.stop()
    node.open_gate()
    assert not node.gate.has_missed_a_start(rig.store.read_consistent())
    node.start(times=TIMES)
    assert node.copies == 0
    assert set(rig.statuses(rig.shards[0]).values()) == {"active"}


@pytest.mark.long
def test_a_copy_raises_the_count_of_its_target_and_not_of_idle_nodes(rig):
    target = rig.add_node()
    target.start(times=TIMES)
    image = target.gate_file.read_bytes()
    rig.store.begin_copy(rig.shards[0], 1, target.id)
    wait_for_raise(rig, target)
    assert [rig.nodes[node_id].record().running_count for node_id in (1, 2)] == [0, 0]
    target.stop()
    target.gate_file.write_bytes(image)
    target.open_gate()
    assert target.gate.has_missed_a_start(rig.store.read_consistent())


@pytest.mark.long
@pytest.mark.parametrize("error", [InvalidInput, ReadOnly])
def test_a_refused_raise_is_logged_once_and_made_up_for(rig, monkeypatch, caplog, error):
    node, counts = rig.nodes[1], []

    def refuse(command, _context):
        counts.append(command.count)
        raise error("not now")

    rig.nodes[2].stop()
    monkeypatch.setattr(RaiseStartCount, "prepare", refuse)
    write(rig, "late")
    wait_until(lambda: len(counts) >= 4, lambda: "the node does not try again")
    monkeypatch.undo()
    wait_for_raise(rig, node)
    assert set(counts) == {2}
    assert sum("count of starts will be tried again" in line for line in caplog.messages) == 1
