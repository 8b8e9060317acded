"""The ways to start and stop a node, and calls that come too early or too late."""

import asyncio
import gc
import os
import socket
import subprocess
import sys
import threading
from contextlib import ExitStack, suppress

import pytest

from etcdmeta import errors
from etcdmeta.agent import AgentConfig
from etcdmeta.agent.config import DEFAULT_SERVICES
from etcdmeta.agent.heartbeat import Heartbeat
from etcdmeta.node import DatabaseNode
from tests.late import late_watch
from tests.rigs.memory_storage import MemoryStorage
from tests.rigs.nodes import NOW, PAGE_ROWS, TIMEOUT, NodeRig, make_points, times
from tests.rigs.times import patient_times
from tests.store.worlds import running_threads, wait_until


@pytest.fixture
def site(etcd_cluster, etcd_prefix, tmp_path, caplog):
    with NodeRig(etcd_cluster.endpoints, etcd_prefix, tmp_path) as site:
        yield site
    gc.collect()  # asyncio logs a forgotten task or error only then
    records = [*caplog.get_records("call"), *caplog.get_records("teardown")]
    assert [record.getMessage() for record in records if record.exc_info or record.name == "asyncio"] == []


def check_all_calls_raise(node, error):
    async def read():
        await anext(node.read_async("db"))

    for call in (
        lambda: node.write("db", make_points(1)),
        lambda: next(node.read("db")),
        lambda: asyncio.run(node.write_async("db", make_points(1))),
        lambda: asyncio.run(read()),
    ):
        with pytest.raises(error):
            call()


def open_sockets():
    links = set()
    for number in os.listdir("/proc/self/fd"):
        with suppress(FileNotFoundError):
            links.add(os.readlink(f"/proc/self/fd/{number}"))
    return {link for link in links if link.startswith("socket:")}


def test_with_and_what_is_left_afterwards(site):
    (peer,) = site.start_nodes(1)
    node = site.make_node()
    check_all_calls_raise(node, errors.Unavailable)
    with node:
        shard = site.create_shard(replicas=2)
        node.write(shard.database, make_points(25), timeout=TIMEOUT)
        rows = node.read(shard.database)
        assert next(rows).time == NOW
    check_all_calls_raise(node, errors.StoreClosed)
    with pytest.raises(errors.StoreClosed):  # the first page is not the whole
        list(rows)
    assert times(peer.read(shard.database)) == times(make_points(25))


@pytest.mark.skipif(sys.platform != "linux", reason="needs /proc")
@pytest.mark.long
def test_no_threads_and_sockets_are_left(site):
    nodes = [site.make_node() for _ in range(2)]
    database = site.create_database(replicas=2)
    threads, sockets = running_threads(), open_sockets()
    with nodes[0], nodes[1]:
        for node in nodes:
            node.write(database, make_points(25), timeout=TIMEOUT)
            assert len(list(node.read(database))) == 25
    gc.collect()
    wait_until(lambda: running_threads() <= threads, "the threads end")
    # The first agent of a process starts gRPC's poller, which keeps a pair of sockets.
    wait_until(lambda: len(open_sockets() - sockets) <= 2, "the sockets are closed")


def test_async_with(site):
    async def use():
        async with site.make_node() as node:
            database = await asyncio.to_thread(site.create_database, replicas=1)
            await node.write_async(database, make_points(3), timeout=TIMEOUT)
            return node, [row async for row in node.read_async(database)]

    node, rows = asyncio.run(use())
    assert times(rows) == times(make_points(3))
    check_all_calls_raise(node, errors.StoreClosed)


@pytest.mark.long
def test_run_on_an_own_loop_and_again_while_a_read_is_paused(site):
    database = site.create_database(replicas=1)

    async def run_and_pause_a_read(node):
        ready = asyncio.Event()
        async with asyncio.timeout(TIMEOUT), asyncio.TaskGroup() as tasks:
            tasks.create_task(node.run(ready.set))
            await ready.wait()
            await node.write_async(database, make_points(25), timeout=TIMEOUT)
            with pytest.raises(errors.InvalidInput, match="read_async"):
                next(node.read(database))
            rows = node.read_async(database)
            assert (await anext(rows)).time == NOW
            node.end()
        return rows

    async def run_twice():
        node = site.make_node()
        paused = await run_and_pause_a_read(node)
        await run_and_pause_a_read(site.make_successor(node))
        for _ in range(PAGE_ROWS - 1):
            await anext(paused)
        with pytest.raises(errors.StoreClosed):
            await anext(paused)

    asyncio.run(run_twice())


@pytest.mark.long
def test_write_that_is_running_at_the_shutdown_is_finished(site):
    (node,) = site.start_nodes(1, times=patient_times(drain=TIMEOUT))
    shard = site.create_shard(replicas=1)

    def is_refusing():
        try:
            node.write(shard.database, [])
        except errors.StoreClosed:
            return True
        return False

    with node.storage.hold("merge") as reached:
        writing = site.background.submit(node.write, shard.database, make_points(3), timeout=TIMEOUT)
        assert reached.wait(TIMEOUT)
        node.end()
        wait_until(is_refusing, "the node refuses further calls")
    writing.result(TIMEOUT)
    node.stop(TIMEOUT)
    assert node.storage.times(shard.id) == times(make_points(3))


@pytest.mark.long
def test_hanging_storage_hangs_neither_the_stop_nor_its_callers(site):
    site.start_nodes(2)
    shard = site.create_shard(replicas=1, points=1)
    (node,), (peer,) = shard.owners, shard.others
    path = f"/shard/write?ticket={shard.ticket(node)}"
    with node.storage.hold("merge") as reached:
        from_peer = site.background.submit(node.request, "POST", path, b'[[1,"cpu","load",1,"1"]]')
        assert reached.wait(TIMEOUT)
        own_calls = [
            site.background.submit(node.write, shard.database, make_points(1), timeout=TIMEOUT),
            site.background.submit(asyncio.run, node.write_async(shard.database, make_points(1), timeout=TIMEOUT)),
            site.background.submit(list, node.read(shard.database)),
        ]
        peer_read = site.background.submit(list, peer.read(shard.database))
        node.stop(TIMEOUT)
        assert [type(call.exception(TIMEOUT)) for call in own_calls] == [errors.StoreClosed] * 3
        assert isinstance(peer_read.exception(TIMEOUT), errors.ShardUnavailable)
        assert from_peer.exception(TIMEOUT) or from_peer.result()[0].status == 503


@pytest.mark.long
def test_no_start_while_a_deletion_of_the_last_node_hangs(site):
    """That deletion could take points with it that the new node has acknowledged."""
    (node,) = site.start_nodes(1, grace=0)
    shard = site.create_shard(replicas=1, points=1)
    with node.storage.hold("drop") as reached:
        site.store.drop_database(shard.database)
        assert reached.wait(TIMEOUT)
        node.stop(TIMEOUT)
        with pytest.raises(errors.NodeAlreadyRunning, match="another gate"):
            site.make_successor(node).start()

    def can_start():
        with suppress(errors.NodeAlreadyRunning), site.make_successor(node):
            return True
        return False

    wait_until(can_start, "the node starts again")


HANGING_PROGRAM = """
import sys, threading
from pathlib import Path
from etcdmeta.agent import AgentConfig
from etcdmeta.node import DatabaseNode
from tests.rigs.memory_storage import MemoryStorage

folder, host, cluster, *endpoints = sys.argv[1:]
config = AgentConfig(Path(folder), host, "127.0.0.1:0", endpoints=tuple(endpoints), cluster=cluster)
storage, reached = MemoryStorage(Path(folder, "shards")), threading.Event()
storage.shards = lambda: (reached.set(), threading.Event().wait())
with DatabaseNode(config, storage, grace=0):
    reached.wait()
"""


@pytest.mark.long
def test_hanging_storage_does_not_keep_the_process_alive(site, pytestconfig):
    arguments = [site.folder, site.reserve_address(), site.name, *site.endpoints]
    command = [sys.executable, "-c", HANGING_PROGRAM, *arguments]
    subprocess.run(command, cwd=pytestconfig.rootpath, timeout=TIMEOUT, check=True)


@pytest.mark.long
def test_read_follows_a_shard_whose_former_owner_has_stopped(site):
    (source,) = site.start_nodes(1)
    shard = site.create_shard(replicas=1, points=3)
    site.store.create_shard_group(shard.database, "", 0)  # the read has passed this group when it loses its owner
    (target,) = site.start_nodes(1)
    site.store.drain_node(source.node_id)
    target.write(shard.database, make_points(1, first=-1), timeout=TIMEOUT)  # the read pauses in this one
    rows = target.read(shard.database)
    assert next(rows).time == NOW - 1
    shard.move(source, target)
    source.stop(TIMEOUT)
    assert times(rows) == times(make_points(3))


@pytest.mark.long
def test_node_with_a_taken_port_does_not_join(site):
    node = site.make_node()
    host, port = node.config.host.split(":")
    with socket.create_server((host, int(port))), pytest.raises(errors.ConfigurationInvalid, match="already in use"):
        node.start()
    assert list(site.store.read_consistent().nodes()) == []
    check_all_calls_raise(node, errors.StoreClosed)


@pytest.mark.long
def test_port_answers_503_until_the_node_has_joined(site, proxy_factory):
    proxy = proxy_factory(site.endpoints[0])
    proxy.cut()
    node = site.make_node(config={"endpoints": (proxy.address,), "sync": False}, times=patient_times(start_wait=0.01))
    starting = site.background.submit(node.start)

    def ask():
        with suppress(ConnectionRefusedError):
            return node.request("GET", "/shard/read?ticket=1.1.1.1.1.1")[0].status
        return None

    wait_until(ask, "the port is open")
    assert ask() == 503
    node.stop(TIMEOUT)
    starting.result(TIMEOUT)
    assert ask() is None


@pytest.mark.long
def test_lost_disk_needs_a_decision_and_then_heals(site):
    node, peer = site.start_nodes(2)
    shard = site.create_shard(replicas=2, points=25)
    node.stop(TIMEOUT)
    node.storage.rows.clear()
    (node.storage.folder / "gate").unlink()
    with pytest.raises(errors.GateFileLost):
        site.make_successor(node).start()

    with site.make_successor(node, shard_files="lost"):
        shard.wait_until_all_serve()
    assert node.storage.rows[shard.id] == peer.storage.rows[shard.id]


@pytest.mark.long
def test_removed_node_stops(site):
    node = site.make_node(config={"ttl": 5.0})
    ready = threading.Event()
    running = site.background.submit(asyncio.run, node.run(ready.set))
    try:
        assert ready.wait(TIMEOUT)
        site.store.remove_node(node.node_id)
        assert isinstance(running.exception(TIMEOUT), errors.NodeRemoved)
    finally:
        node.end()
    check_all_calls_raise(node, errors.StoreClosed)
    with pytest.raises(ConnectionRefusedError):
        node.request("GET", "/")


@pytest.mark.parametrize(
    ("settings", "options", "expected"),
    [
        ({}, {}, DEFAULT_SERVICES),
        ({"services": ()}, {}, ()),
        ({}, {"default_services": False}, ()),
        ({"services": ("plans",)}, {"default_services": False}, ("plans",)),
    ],
)
def test_the_services_of_a_node(tmp_path, settings, options, expected):
    config = AgentConfig(tmp_path, "127.0.0.1:1", endpoints=("local://",), **settings)
    assert DatabaseNode(config, MemoryStorage(tmp_path), **options)._service_names == expected


def test_invalid_arguments(tmp_path):
    """None of these nodes is started."""
    without_folder = {"endpoints": ("127.0.0.1:1",), "host": "127.0.0.1:1"}
    config, storage = AgentConfig(data_dir=tmp_path, **without_folder), MemoryStorage(tmp_path)
    for arguments, options, message in [
        ((AgentConfig(**without_folder), storage), {}, "data directory"),
        ((config, MemoryStorage), {}, "without a folder"),
        ((config, storage), {"grace": -1}, "grace"),
        ((config, storage), {"grace": float("nan")}, "grace"),
    ]:
        with pytest.raises(errors.ConfigurationInvalid, match=message):
            DatabaseNode(*arguments, **options)


@pytest.mark.long
def test_a_restarted_node_reads_its_own_shards_at_once(site, monkeypatch):
    """Its cache learns late that it is live: only when somebody waits for that."""
    (node,) = site.start_nodes(1)
    shard = site.create_shard(replicas=1)
    node.write(shard.database, make_points(3), timeout=TIMEOUT)
    node.stop()

    again, late = DatabaseNode(node.config, node.storage), ExitStack()
    start_heartbeat = Heartbeat.start

    def start_with_a_late_watch(heartbeat):
        again.store.read_consistent()
        late.enter_context(late_watch(again.store))
        start_heartbeat(heartbeat)

    monkeypatch.setattr(Heartbeat, "start", start_with_a_late_watch)
    with again, late:
        assert again.store.latest().is_live(again.node_id)
        assert times(again.read(shard.database)) == times(make_points(3))
