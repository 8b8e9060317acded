"""The agent heals and verifies the copies of a node in another language, as far as that has declared the tasks."""

import asyncio
import math
import time

import pyarrow.parquet as pq
import pytest

from etcdmeta import errors
from etcdmeta.admin.verification import verify_shards
from etcdmeta.agent import Agent
from etcdmeta.agent.service.remote_transfer import ShareProgress
from etcdmeta.commands.damage import AcceptDamage, ReportDamage
from etcdmeta.demo.nodes import reference_nodes
from tests.agent.client import wait_until
from tests.foreign import node as foreign
from tests.foreign.checked_node import CheckedNode
from tests.foreign.test_calls import next_task, refusal
from tests.foreign.test_node import numbers, point


class QuietNode(CheckedNode):
    """Only the test's own requests find its damage."""

    verify_every_seconds = math.inf


@pytest.fixture
def owner(etcd_store, start_agent, client):
    """Calls the agent of node 1, which owns shard 1 together with node 2. It has a floor."""
    call = client(agent := start_agent())
    etcd_store.add_node("db-2:8088")
    etcd_store.create_database("metrics", replicas=2)
    etcd_store.create_shard_group("metrics", "", time.time_ns())
    return call, call("CreateFloor", host=agent.config.host)


def wait_until_intact(store, shard_id, node):
    store.read_consistent()
    store.wait_for(lambda snapshot: snapshot.shard(shard_id).owner(node.id).has_intact_copy)


def test_damage_that_is_found_during_a_salvage_is_not_forgotten(etcd_store, owner):
    call, floor = owner
    stream = call("WatchTasks", floor=floor, can_salvage=True, damaged=[{"shard_id": 1, "reason": "gone\x1b"}])
    first = next_task(stream, "salvage")
    marked = etcd_store.read_consistent().shard(1).owner(1)
    assert (marked.damage, marked.serves) == ("gone", False)
    ticket_revision = int(first.salvage.ticket.split(".")[-1])
    assert ticket_revision >= etcd_store.latest().group_of_shard(1).mod_revision  # so the floor includes the mark
    shown = foreign.ShardMap(None, call("WatchShardMap")).shards[1].owners
    assert {other.node_id: other.damaged for other in shown} == {1: True, 2: False}

    call("ReportDamage", damaged=[{"shard_id": 1, "reason": "gone again"}])
    call("FinishTask", task_id=first.id, succeeded=True)
    second = next(task for task in stream if not task.HasField("list_shards"))
    assert second.WhichOneof("kind") == "salvage"
    assert etcd_store.read_consistent().verification(1) is None  # it has not declared that it can share


@pytest.mark.long
def test_the_agent_commits_the_sizes_that_a_node_has_measured(etcd_store, owner, caplog):
    call, floor = owner
    stream = call("WatchTasks", floor=floor, can_measure=True)
    for sizes, settled in (([5], []), ([5, 5, 5], [True]), ([4096, -1, 0], [False, True, True])):
        task = next_task(stream, "measure_shards")
        answer = {"shard_ids": [1, 8, 9], "shard_bytes": sizes, "is_size_settled": settled}
        call("FinishTask", task_id=task.id, succeeded=True, **answer)
    assert etcd_store.wait_for(lambda snapshot: snapshot.copy_sizes(1)) == {1: 4096, 9: 0}
    assert etcd_store.latest().reported_copy(1, 1).settled_bytes == 0
    assert "1 shard_bytes for 3 shard_ids" in caplog.text


@pytest.mark.long
def test_a_node_gets_no_task_that_it_has_not_declared(etcd_store, owner):
    call, floor = owner
    etcd_store.execute(ReportDamage(shard_id=1, node_id=1, reason="reported by a later version of the node"))
    stream = call("WatchTasks", floor=floor, grace_seconds=0)
    next(stream)
    assert refusal(call, "ReportDamage", damaged=[{"shard_id": 1}]) is errors.NotFound
    etcd_store.remove_owner(1, 1)
    for task in stream:
        assert task.WhichOneof("kind") in ("list_shards", "copy", "cancel", "drop")
        if task.HasField("drop"):
            break
        if not task.HasField("copy"):
            call("FinishTask", task_id=task.id, succeeded=True, shard_ids=[1])


def test_progress_waits_for_the_throttle_and_counts_no_row_twice():
    async def play():
        counted, may_go_on = [], asyncio.Event()

        async def throttle(rows):
            counted.append(rows)
            await may_go_on.wait()

        progress = ShareProgress(throttle)
        await progress.advance(100, timeout=0)
        repeated = asyncio.ensure_future(progress.advance(100, timeout=foreign.SECONDS))
        assert not (await asyncio.wait([repeated], timeout=0.01))[0]
        may_go_on.set()
        await repeated
        await progress.advance(130, timeout=foreign.SECONDS)
        return counted

    assert asyncio.run(play()) == [100, 30]


@pytest.mark.long
def test_a_copy_heals_also_if_its_agent_was_away(etcd_store, stack, start_agent, start_node):
    store, agent = etcd_store, start_agent()
    node, other = start_node(agent, QuietNode), start_node(start_agent(), QuietNode)
    store.create_database("metrics", replicas=2)
    node.write(b"metrics", point(1), point(2))
    (shard_id,) = node.shards()
    file = node.folder / f"{shard_id}.shard"

    file.unlink()
    other.write(b"metrics", point(3))  # must not create the file again
    wait_until_intact(store, shard_id, node)
    assert numbers(node.rows(shard_id)) == {1, 2, 3}

    agent.stop()
    intact = file.read_text()
    file.write_text(intact.replace("n=2", "n=7"))
    with pytest.raises(foreign.Refusal):
        node.rows(shard_id)
    node.close()
    node = start_node(stack.enter_context(Agent(agent.config)), QuietNode)
    wait_until(lambda: file.read_text() == intact, "the file has healed, although no request has touched it")
    wait_until_intact(store, shard_id, node)
    assert not node.damaged


@pytest.mark.long
def test_the_last_copy_keeps_its_valid_rows_until_an_operator_decides(etcd_store, start_agent, start_node):
    store, node = etcd_store, start_node(start_agent(), QuietNode)
    store.create_database("metrics")
    node.write(b"metrics", point(1), point(2))
    (shard_id,) = node.shards()
    file = node.folder / f"{shard_id}.shard"
    file.write_text(file.read_text().replace("n=2", "n=7"))
    with pytest.raises(foreign.Refusal):
        node.read(b"metrics")
    store.wait_for(lambda snapshot: snapshot.shard(shard_id).owner(node.id).damage)
    node.write(b"metrics", point(3))

    store.execute(AcceptDamage(shard_id=shard_id, node_id=node.id))
    accepted = store.latest().generation
    wait_until_intact(store, shard_id, node)
    assert node.floor["generation"] >= accepted
    assert numbers(node.read(b"metrics")) == {1, 3}


@pytest.mark.long
def test_it_is_verified_together_with_a_reference_node(etcd_cluster, etcd_store, stack, start_agent, start_node):
    store, node = etcd_store, start_node(start_agent(), QuietNode)
    (python,) = stack.enter_context(reference_nodes(1))
    cluster = "--endpoints", ",".join(etcd_cluster.endpoints), "--cluster", store.cluster_name
    python.start(*cluster, "--ttl", "60s", "--verify-every", "never")
    store.wait_for(lambda snapshot: snapshot.verification(node.id) and snapshot.verification(python.id))
    store.create_database("metrics", replicas=2)
    node.write(b"metrics", point(1), point(2))
    (shard_id,) = node.shards()
    first, _ = node.rows(shard_id)
    only_here = [[first[0], f"cpu,n={number}", "v", 0, "1"] for number in (3, 4)]
    node.write_rows(shard_id, [first, *only_here])

    result = verify_shards(store, [shard_id], timeout=foreign.SECONDS)
    assert result.is_complete, result.problems
    assert {found.node_id: found.sent_rows for found in result.differences} == {node.id: 1, python.id: 2}
    assert numbers(node.rows(shard_id)) == {1, 2, 3, 4}
    files = python.shards.glob(f"{shard_id}/*.parquet")
    stored = {series for file in files for series in pq.ParquetFile(file).read()["series"].to_pylist()}
    assert stored == {f"cpu,n={number}" for number in (1, 2, 3, 4)}
