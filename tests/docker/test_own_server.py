"""The program of the manual's page on a server of your own, on three nodes, with etcd in containers."""

import subprocess
import sys
import time
from contextlib import contextmanager

import pytest

from etcdmeta import MetaStore, admin
from tests.docker.compose import NAMES
from tests.docs.pages import read_server
from tests.rigs.waiting import TIMEOUT, wait_until

pytestmark = [pytest.mark.docker, pytest.mark.long, pytest.mark.xdist_group("docker"), pytest.mark.timeout(600)]

WITH_SLOW_TRANSFER = """
import pathlib, runpy, sys

read_bytes = pathlib.Path.read_bytes

def read_when_released(path):
    if path.name.isdigit():
        print("transfer begins", flush=True)
        sys.stdin.read()
    return read_bytes(path)

pathlib.Path.read_bytes = read_when_released
runpy.run_path("server.py", run_name="__main__")
"""
"""Runs the program unchanged. Its transfers take until its input is closed."""


class Servers:
    """The servers run in one folder. ``number`` is also the id of the node."""

    def __init__(self, folder, store):
        self._folder = folder
        self._store = store
        self._processes = {}

    def start(self, number):
        self.launch(number)
        self._store.wait_for(lambda now: now.is_live(number))

    def launch(self, number):
        with (self._folder / f"{number}.log").open("w") as log:
            command = [sys.executable, "-c", WITH_SLOW_TRANSFER, f"db-{number}:8088"]
            self._processes[number] = subprocess.Popen(command, cwd=self._folder, stdin=subprocess.PIPE, stdout=log)

    def kill(self, number):
        with self._processes.pop(number) as process:
            process.kill()

    def cache_file(self, number):
        return self._folder / f"db-{number}:8088" / "agent" / "picture.cache"

    def release_transfers(self, number):
        self._processes[number].stdin.close()

    def shard_file(self, number, shard_id):
        return self._folder / f"db-{number}:8088" / str(shard_id)

    def read_log(self, number):
        return (self._folder / f"{number}.log").read_text()

    def wait_for_line(self, number, text):
        wait_until(lambda: text in self.read_log(number), lambda: self.read_log(number))

    def kill_all(self):
        for number in list(self._processes):
            self.kill(number)


@pytest.fixture
def store(compose, etcd_prefix):
    with MetaStore.open(compose.endpoints.values(), cluster=etcd_prefix, timeout=TIMEOUT, sync=False) as opened:
        yield opened


@pytest.fixture
def servers(compose, store, tmp_path):
    printed = 'endpoints=("127.0.0.1:12379",),'
    program = read_server().text
    assert printed in program
    ours = f"endpoints={tuple(compose.endpoints.values())!r}, cluster={store.cluster_name!r},"
    (tmp_path / "server.py").write_text(program.replace(printed, ours))
    running = Servers(tmp_path, store)
    yield running
    running.kill_all()


@contextmanager
def stopped_etcd(compose):
    try:
        compose.compose("stop", "--timeout=1", *NAMES)
        yield
    finally:
        compose.compose("start", *NAMES)
        for name in NAMES:
            compose.wait_for_health(name)


@pytest.mark.soak
def test_a_copy_that_only_an_old_cache_file_asks_for_is_not_made(compose, store, servers):
    servers.start(1)
    store.create_database("metrics")
    (shard,) = store.create_shard_group("metrics", "", time.time_ns()).shards
    servers.start(2)
    attempt = store.begin_copy(shard.id, source=1, target=2).owner(2).attempt
    servers.wait_for_line(2, "transfer begins")
    servers.kill(2)
    # The agent saves its cache only now and then, so a store saves the running copy in its place.
    settings = {"cluster": store.cluster_name, "timeout": TIMEOUT, "sync": False}
    with MetaStore.open(compose.endpoints.values(), cache_file=servers.cache_file(2), **settings) as saving:
        saving.read_consistent()
    store.finish_copy(shard.id, 2, attempt)
    servers.shard_file(2, shard.id).write_text("a newer point\n")

    with stopped_etcd(compose):
        servers.launch(2)
        servers.release_transfers(2)
        servers.wait_for_line(2, "no etcd member could answer")
    servers.wait_for_line(2, f"shard {shard.id}: active")
    assert servers.read_log(2).startswith(f"shard {shard.id}: copying")
    assert "transfer begins" not in servers.read_log(2)
    assert servers.shard_file(2, shard.id).read_text() == "a newer point\n"


def test_a_move_ends_although_etcd_restarts_in_the_middle(compose, store, servers):
    servers.start(1)
    servers.start(2)
    store.create_database("metrics", replicas=2)
    (shard,) = store.create_shard_group("metrics", "", time.time_ns()).shards
    for number in (1, 2):
        wait_until(servers.shard_file(number, shard.id).exists)
        servers.shard_file(number, shard.id).write_text("cpu load=0.5\n")
    servers.start(3)

    (plan,) = admin.prepare_drain(store, 1).run(wait=False)
    servers.wait_for_line(3, "transfer begins")
    with stopped_etcd(compose):
        servers.release_transfers(3)
        servers.wait_for_line(3, "no etcd member could answer")
    store.wait_live()

    servers.wait_for_line(1, "no longer owned")
    servers.wait_for_line(3, f"shard {shard.id}: active")
    assert servers.read_log(1).splitlines() == [
        f"shard {shard.id}: {status}" for status in ("active", "leaving", "no longer owned")
    ]
    assert set(servers.shard_file(3, shard.id).read_text().splitlines()) == {"cpu load=0.5"}
    moved = store.read_consistent().shard(shard.id)
    assert ({owner.node_id: owner.status for owner in moved.owners}, moved.data_losses) == (
        {2: "active", 3: "active"},
        (),
    )

    # A copy that was cancelled meanwhile does not end the server, and one whose source lacks the files is reported.
    store.wait_for(lambda now: now.plan(plan.id).has_ended)
    store.undrain_node(1)
    store.begin_copy(shard.id, source=2, target=1)
    servers.wait_for_line(1, "transfer begins")
    store.cancel_copy(shard.id, 1)
    servers.shard_file(3, shard.id).unlink()
    store.begin_copy(shard.id, source=3, target=1)
    servers.release_transfers(1)
    servers.wait_for_line(1, f"shard {shard.id}: failed")
    assert "No such file" in store.read_consistent().shard(shard.id).owner(1).reason
