"""A node in another language that declares its starts gives no short read after an image of its disk was put back."""

import threading
from concurrent.futures import ThreadPoolExecutor
from unittest.mock import patch

import pytest

from etcdmeta import errors
from etcdmeta.commands.doubts import RecordStart
from etcdmeta.copies.node_jobs import NodeJobs
from etcdmeta.model.doubts import find_report
from etcdmeta.model.durations import DAY
from etcdmeta.reference.front import make_routes
from etcdmeta.reference.parquet import ParquetStorage
from etcdmeta.replication.gate import find_gate_doubts
from tests.agent.client import wait_until
from tests.foreign import node as foreign
from tests.foreign.doubting_node import OPEN_PULL, SURE_PULL
from tests.foreign.machines import FullNode, create_shard, wait_until_sure
from tests.foreign.test_calls import refusal
from tests.foreign.test_node import NOW, numbers, point
from tests.rigs.nodes import NodeRig


def lose_a_point(machine):
    """All owners store the point 2. Then the node crashes, and gets an image from before."""
    put_back = machine.take_image()
    machine.node.write(b"metrics", point(2))
    machine.node.close()
    put_back()


def test_after_a_crash_it_pulls_only_the_written_shard_and_refuses_until_then(etcd_store, add_machine):
    victim, other = add_machine(), add_machine()
    hot = create_shard(etcd_store, victim)
    victim.node.write(b"metrics", point(9)._replace(time=NOW - 30 * DAY))
    (cold,) = set(victim.node.shards()) - {hot}
    other.age_notes()
    wait_until(lambda: victim.node.saved.get("complete_until"), "the node has saved a time")
    lose_a_point(victim)

    victim.may_fetch.clear()
    victim.start()
    assert victim.ask(hot) is None
    assert victim.first_answer(cold) == {9}
    assert victim.ask(hot, "export") is victim.ask(hot, "export", token=SURE_PULL) is None
    assert victim.ask(hot, "export", token=OPEN_PULL) == {1}
    victim.node.write(b"metrics", point(3))
    assert numbers(victim.node.read(b"metrics")) == {1, 2, 3, 9}

    victim.may_fetch.set()
    assert victim.first_answer(hot) == {1, 2, 3}
    wait_until_sure(etcd_store, victim)
    assert (set(victim.fetched), other.fetched) == ({hot}, [])


def test_an_orderly_stop_spares_the_pull_once(etcd_store, add_machine):
    victim = add_machine(FullNode, through=add_machine().agent.address)
    shard_id = create_shard(etcd_store, victim)
    victim.node.stop()
    put_back = victim.take_image()
    victim.start()
    assert victim.ask(shard_id) == {1}
    wait_until_sure(etcd_store, victim)
    assert victim.fetched == []

    victim.node.write(b"metrics", point(2))
    victim.node.stop()
    put_back()
    victim.start()
    assert victim.first_answer(shard_id) == {1, 2}


@pytest.mark.long
def test_a_new_agent_neither_loses_nor_invents_a_doubt(etcd_store, add_machine):
    victim, other = add_machine(), add_machine()
    shard_id = create_shard(etcd_store, victim)
    lose_a_point(victim)
    victim.may_fetch.clear()
    victim.start()
    etcd_store.wait_for(lambda snapshot: find_report(snapshot, victim.id).shards)
    for machine in (other, victim):
        machine.agent.stop()
        machine.start_agent()
    assert (victim.ask(shard_id), other.ask(shard_id)) == (None, {1, 2})
    victim.may_fetch.set()
    assert victim.first_answer(shard_id) == {1, 2}
    wait_until_sure(etcd_store, victim)
    assert other.fetched == []


@pytest.mark.long
def test_without_etcd_an_orderly_stop_serves_and_an_old_cache_hides_no_image(
    etcd_cluster, etcd_store, proxy_factory, add_machine
):
    link = proxy_factory(etcd_cluster.endpoints[0])
    victim, other = add_machine(endpoints=[link.address]), add_machine()
    shard_id = create_shard(etcd_store, victim)
    victim.node.stop()
    victim.agent.stop()
    put_back = victim.take_image(victim.agent.config.data_dir)
    victim.start_agent()
    victim.start()
    wait_until_sure(etcd_store, victim)
    other.node.write(b"metrics", point(2))
    victim.node.stop()
    victim.agent.stop()
    other.wait_for_map()
    used = other.node.map
    other.agent.stop()  # The victim's agent would follow it.

    put_back()
    link.cut()
    victim.may_fetch.clear()
    victim.start_agent()
    victim.start()
    assert victim.ask(shard_id, consistent=False) == {1}
    (group,) = used.groups.values()
    ticket = used.ticket(group, used.shards[shard_id], victim.id, is_consistent_read=True)
    assert int(ticket.split(".")[-1]) > victim.node.map.version.revision
    other.start_agent()
    link.heal()
    assert victim.ask(shard_id) is None
    victim.may_fetch.set()
    assert victim.first_answer(shard_id) == {1, 2}


@pytest.mark.long
def test_it_serves_while_the_other_owner_is_down_and_pulls_from_it_although_it_is_marked(etcd_store, add_machine):
    victim, other = add_machine(), add_machine()
    shard_id = create_shard(etcd_store, victim)
    lose_a_point(victim)
    other.node.stop()
    other.agent.stop()
    victim.start()
    assert victim.first_answer(shard_id) == {1}
    victim.node.write(b"metrics", point(3))
    assert etcd_store.read_consistent().shard(shard_id).owner(other.id).has_fallen_behind

    other.start_agent()
    assert victim.ask(shard_id) is None
    other.start()
    assert victim.first_answer(shard_id) == {1, 2, 3}
    etcd_store.wait_for(lambda snapshot: snapshot.shard(shard_id).owner(other.id).serves)
    assert other.first_answer(shard_id) == {1, 2, 3}


@pytest.mark.long
def test_a_write_is_sent_again_to_an_owner_that_has_crashed_and_pulled_meanwhile(etcd_store, add_machine, monkeypatch):
    victim, other = add_machine(), add_machine()
    shard_id = create_shard(etcd_store, victim)
    put_back, send, may_send = victim.take_image(), other.node.send, threading.Event()

    def send_late(used, group, shard, owner, rows):
        assert owner.node_id == victim.id or may_send.wait(foreign.SECONDS)
        send(used, group, shard, owner, rows)

    monkeypatch.setattr(other.node, "send", send_late)
    with ThreadPoolExecutor(1) as thread:
        writing = thread.submit(other.node.write, b"metrics", point(2))
        wait_until(lambda: victim.ask(shard_id) == {1, 2}, "the first owner has the point")
        victim.node.close()
        put_back()
        victim.start()
        assert victim.first_answer(shard_id) == {1}
        wait_until(lambda: other.node.map.nodes[victim.id].crash_revision, "the router knows of the crash")
        may_send.set()
        writing.result()
    assert victim.ask(shard_id) == {1, 2}


@pytest.mark.long
def test_it_and_a_node_in_python_pull_from_each_other(etcd_cluster, etcd_store, stack, add_machine, tmp_path):
    rig = stack.enter_context(NodeRig(etcd_cluster.endpoints, etcd_store.cluster_name, tmp_path))
    (python,) = rig.start_nodes(1, storage=ParquetStorage, routes=make_routes)
    machine = add_machine()
    shard_id = create_shard(etcd_store, machine)
    lose_a_point(machine)
    machine.start()
    assert machine.first_answer(shard_id) == {1, 2}
    wait_until_sure(etcd_store, machine)

    with patch.object(NodeJobs, "prove_stop"):
        python.stop()
    machine.node.merge(shard_id, [[NOW, "cpu,n=3", "v", 0, "1"]])  # as if the other node had lost it
    python = rig.make_successor(python, routes=make_routes)
    python.start()
    wait_until(lambda: not find_gate_doubts(python._gate).doubts, "the node in Python has pulled")
    machine.node.close()
    _, lines = python.request("GET", "/read?db=metrics")
    assert len(lines.splitlines()) == 3


def test_a_program_without_the_ability_ends_the_doubts_of_its_predecessor(etcd_store, start_agent, client):
    call = client(agent := start_agent())
    floor = call("CreateFloor", host=agent.config.host)
    etcd_store.execute(RecordStart(node_id=1, start_id=7))
    etcd_store.execute(RecordStart(node_id=1, start_id=8))
    assert find_report(etcd_store.latest(), 1).has_all_shards
    for start in ({}, {"id": 7, "stopped_id": 7}, {"id": 7, "complete_until": -1}):
        assert refusal(call, "WatchShardMap", start=start) is errors.InvalidInput
        assert refusal(call, "WatchTasks", floor=floor, start=start) is errors.InvalidInput
    stream = call("WatchTasks", floor=floor)
    etcd_store.wait_for(lambda snapshot: find_report(snapshot, 1) is None)
    stream.cancel()
