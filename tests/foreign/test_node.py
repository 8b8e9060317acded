"""A node that follows the page "A node in any language" loses no point."""

import gc
import itertools
import json
import re
import shutil
import threading
import time
import weakref
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from importlib import resources
from pathlib import Path

import pytest
from google.protobuf.message_factory import GetMessageClass

from etcdmeta import errors, point_hash
from etcdmeta.agent import Agent
from etcdmeta.copies.merging import merge_copies
from etcdmeta.model.durations import DAY, HOUR
from etcdmeta.model.files_after_restore_rules import kept_files
from etcdmeta.reference.front import make_routes
from etcdmeta.reference.parquet import ParquetStorage
from tests.agent.client import expect_error, wait_until
from tests.foreign import node as foreign
from tests.rigs.nodes import NodeRig

NOW = time.time_ns()


def point(number):
    return foreign.Point(NOW, "cpu", {"n": str(number)})


def numbers(rows):
    return {int(row[1].removeprefix("cpu,n=")) for row in rows}


def wait_serving(store, shard_id, node):
    store.read_consistent()
    store.wait_for(lambda snapshot: snapshot.shard(shard_id).owner(node.id).serves)


def test_the_client_imports_nothing_of_this_project():
    assert not re.search(r"^\s*(from|import) (etcdmeta|tests|\.)", Path(foreign.__file__).read_text(), re.MULTILINE)


@pytest.mark.long
def test_the_classes_of_the_client_are_never_garbage(service):
    """Otherwise its threads can crash the process: see `foreign.keep_classes`."""
    task = service.methods_by_name["WatchTasks"].output_type
    classes = [weakref.ref(GetMessageClass(message)) for message in (task, task.nested_types_by_name["Copy"])]
    gc.collect()
    assert all(reference() for reference in classes)


def test_the_vectors_of_the_page_hold_for_the_client_and_the_library():
    page = (resources.files("etcdmeta") / "docs" / "languages.md").read_text()
    vectors = [json.loads(line) for line in page.splitlines() if line.startswith('["')]
    assert len(vectors) == 9
    for measurement, tags, key, hashed, index in vectors:
        assert foreign.series_key(measurement, tags) == key.encode()
        assert foreign.series_hash(key.encode()) == point_hash(measurement, tags) == int(hashed, 16)
        assert int(hashed, 16) % 7 == index


def test_a_dropped_name_is_free_when_the_node_has_raised_its_floor(etcd_store, start_agent, start_node):
    node = start_node(start_agent())
    etcd_store.create_database("metrics")
    etcd_store.create_shard_group("metrics", "", NOW)
    dropped = etcd_store.drop_database("metrics")
    etcd_store.create_database("metrics", timeout=60)
    assert json.loads((node.folder / "floor").read_text())["generation"] >= dropped.generation


def test_the_agent_judges_an_old_point_that_has_a_group(etcd_store, start_agent, start_node, monkeypatch):
    node, old = start_node(start_agent()), point(2)._replace(time=NOW - 30 * DAY)
    etcd_store.create_database("metrics")
    node.write(b"metrics", point(1), old)
    etcd_store.alter_policy("metrics", "autogen", duration="14d")
    node.call_and_wait("CurrentVersion")
    error, _ = expect_error(lambda: node.write(b"metrics", point(3), old._replace(tags={"n": "4"})))
    assert isinstance(error, errors.PointsRefused)

    monkeypatch.setattr(node, "now", lambda: NOW + 30 * DAY)
    node.write(b"metrics", point(5))
    assert numbers(node.read(b"metrics")) == {1, 2, 5}


def test_no_overwritten_value_returns_when_a_successor_is_deleted(etcd_store, start_agent, start_node):
    store, node = etcd_store, start_node(start_agent())
    store.create_database("metrics")
    group = store.create_shard_group("metrics", "", NOW)
    cut, end = group.start + HOUR, group.start + 2 * HOUR
    node.write(b"metrics", *(point(1)._replace(time=at) for at in (cut - 1, cut, end - 1, end)))
    store.truncate_shard_groups(cut, force=True)
    node.call_and_wait("CurrentVersion")
    store.alter_policy("metrics", "autogen", group_duration="1h")
    node.write(b"metrics", point(1)._replace(time=cut, value="2", version=1))
    assert [value for *_, value in node.read(b"metrics")] == ["1", "2", "1", "1"]

    store.delete_shard_group(store.read_consistent().policy("metrics", "").group_id_at(cut))
    assert [at for at, *_ in node.read(b"metrics")] == [cut - 1, end]
    assert node.map.groups == foreign.ShardMap(None, node.call("WatchShardMap")).groups


class SlowNode(foreign.Node):
    """Finishes a copy only after `may_finish`, so that writes fall between the export and its end."""

    def __init__(self, *arguments):
        self.has_fetched, self.may_finish = threading.Event(), threading.Event()
        super().__init__(*arguments)

    def copy(self, task, cancelled):
        super().copy(task, cancelled)
        self.has_fetched.set()
        self.may_finish.wait(foreign.SECONDS)


@contextmanager
def writing(acknowledged, *routers):
    """Each router writes until the block ends. Yields a function that waits for more points of each."""
    counter, counts, stopped = itertools.count(1), dict.fromkeys(routers, 0), threading.Event()

    def run(write):
        while not stopped.is_set():
            write(number := next(counter))
            acknowledged.add(number)
            counts[write] += 1

    def wait_for_more():
        before = dict(counts)
        wait_until(lambda: all(counts[router] >= before[router] + 5 for router in routers), "all routers write")

    with ThreadPoolExecutor(len(routers)) as threads:
        writers = [threads.submit(run, router) for router in routers]
        try:
            yield wait_for_more
        finally:
            stopped.set()
            for writer in writers:
                writer.result()


def test_it_routes_points_and_takes_over_a_hot_shard(
    etcd_cluster, etcd_store, stack, start_agent, start_node, tmp_path
):
    """From the Parquet files of a node in Python to one of ours, on to one whose agent delegates, and back."""
    store, acknowledged = etcd_store, set()
    rig = stack.enter_context(NodeRig(etcd_cluster.endpoints, store.cluster_name, tmp_path))
    (python,) = rig.start_nodes(1, storage=ParquetStorage, routes=make_routes)
    store.create_database("metrics", replicas=1)
    (shard,) = store.create_shard_group("metrics", "", NOW).shards
    first, second = start_node(start_agent(), SlowNode), start_node(start_agent(python.address), SlowNode)

    def write_in_python(number):
        response, _ = python.request("POST", "/write?db=metrics", f"cpu,n={number} v=1 {NOW}")
        assert response.status == 204

    routers = [lambda number, node=node: node.write(b"metrics", point(number)) for node in (first, second)]
    with writing(acknowledged, write_in_python, *routers) as wait_for_more:
        for source_id, target in ((python.node_id, first), (first.id, second)):
            wait_for_more()
            lagging = target.map
            store.begin_copy(shard.id, source_id, target.id)
            assert target.has_fetched.wait(foreign.SECONDS)
            assert target.write_round(lagging, b"metrics", [point(0)], foreign.Write()) == [point(0)]
            store.wait_for(lambda snapshot, node=target: snapshot.progress(shard.id, node.id).bytes_done)
            wait_for_more()
            target.may_finish.set()
            wait_serving(store, shard.id, target)
            store.remove_owner(shard.id, source_id)
        wait_until(lambda: first.shards() == [], "the former owner has deleted its file")
        wait_for_more()
    assert numbers(second.rows(shard.id)) == numbers(first.read(b"metrics")) == acknowledged
    _, lines = python.request("GET", "/read?db=metrics")
    assert len(lines.splitlines()) == len(acknowledged)

    # The only owner knows neither selections nor queries.
    _, lines = python.request("GET", "/read?db=metrics&tag.n=1")
    assert lines.decode() == f"cpu,n=1 v=1 {NOW}\n"
    response, _ = python.request("GET", "/aggregate?db=metrics&field=v")
    assert (response.status, response.getheader("X-Reason")) == (501, "QUERIES_UNSUPPORTED")

    store.begin_copy(shard.id, second.id, python.node_id)
    store.wait_for(lambda snapshot: snapshot.shard(shard.id).owner(python.node_id).serves)
    store.remove_owner(shard.id, second.id)
    wait_until(lambda: second.shards() == [], "only the node in Python has the shard")
    assert numbers(first.read(b"metrics")) == acknowledged


@pytest.mark.long
def test_it_puts_points_where_the_library_looks_for_them(etcd_store, start_agent, start_node):
    nodes = {node.id: node for node in (start_node(start_agent()) for _ in range(3))}
    etcd_store.create_database("metrics", replicas=1)
    for number in range(12):
        if number == 6:
            etcd_store.truncate_shard_groups(NOW, force=True)
            nodes[1].call_and_wait("CurrentVersion")
        nodes[1].write(b"metrics", point(number))
        route = etcd_store.read_consistent().route("metrics", "", NOW, "cpu", point(number).tags)
        assert len(route.group.shards) == 3
        assert number in numbers(nodes[route.owners[0].node_id].rows(route.shard.id))
    assert numbers(nodes[2].read(b"metrics")) == set(range(12))


@pytest.mark.long
def test_it_catches_up_after_a_mark_and_after_a_lost_disk(etcd_store, stack, start_agent, start_node, client):
    store, agent = etcd_store, start_agent()
    node, router = start_node(agent), start_node(start_agent())
    store.create_database("metrics", replicas=2)
    node.write(b"metrics", point(1))
    (shard_id,) = node.shards()
    agent.stop()
    node.write(b"metrics", point(2))  # needs no agent
    node.close()
    router.write(b"metrics", point(3))
    assert store.read_consistent().shard(shard_id).owner(node.id).is_catching_up
    assert store.history(commands=["mark missed writes"])[0].actor == f"database via n{router.id}"

    agent = stack.enter_context(Agent(agent.config))
    node = start_node(agent)
    wait_serving(store, shard_id, node)
    assert numbers(node.rows(shard_id)) == {1, 2, 3}

    node.close()
    shutil.rmtree(node.folder)
    call = client(agent)
    wait_until(
        lambda: isinstance(expect_error(lambda: call("CreateFloor", host=agent.config.host))[0], errors.GateFileLost),
        "a node without its floor is refused",
    )
    node = start_node(agent, shard_files="LOST")
    wait_serving(store, shard_id, node)
    assert numbers(node.rows(shard_id)) == {1, 2, 3}


@pytest.mark.long
def test_after_a_restore_it_keeps_and_merges_files(etcd_store, start_agent, start_node):
    store, owner = etcd_store, start_node(start_agent())
    store.create_database("metrics")
    owner.write(b"metrics", point(1))
    (shard_id,) = owner.shards()
    other = start_node(agent := start_agent())
    other.close()
    # What a lost move and a lost group leave behind.
    for lost in (shard_id, shard_id + 1):
        (other.folder / f"{lost}.shard").write_text(json.dumps([(NOW, "cpu,n=2", "v", 0, "1")]))
    store.accept_restore()
    store.release_cluster()  # too early, because this node exports leftover files only during the hold
    other = start_node(agent)
    store.wait_for(lambda snapshot: snapshot.file_report(owner.id) and snapshot.file_report(other.id))
    assert set(kept_files(store.latest())[other.id]) == {shard_id, shard_id + 1}

    assert merge_copies(store, timeout=foreign.SECONDS).is_complete
    assert store.latest().is_held
    other.write(b"metrics", point(3))
    assert numbers(other.read(b"metrics")) == {1, 2, 3}
    store.release_cluster()
    store.release_files(other.id, [shard_id])
    wait_until(lambda: other.shards() == [shard_id + 1], "only the released file is deleted")
