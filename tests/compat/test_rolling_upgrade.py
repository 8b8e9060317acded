"""Agents and nodes of the real previous release are replaced by today's, one by one, while clients write."""

import os
import subprocess
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from itertools import count
from pathlib import Path
from typing import NamedTuple

import pytest

from etcdmeta import MetaStore, admin, new_operation_id
from etcdmeta.commands.custom_record import SetRecord
from etcdmeta.demo.nodes import reference_nodes
from etcdmeta.demo.writer import Writer, ask_node
from etcdmeta.errors import OutcomeUnknown, Unavailable
from etcdmeta.model.durations import DAY
from etcdmeta.testing.stores import make_certificates
from etcdmeta.version import PREVIOUS_RELEASE, __version__
from tests.store.worlds import wait_until

pytestmark = [pytest.mark.long, pytest.mark.xdist_group("previous release")]

PREVIOUS_COMMIT = "f5efad2d"
SECONDS = 120
ASKS_FOR_UPGRADE = "the upgrade is not finished"


class Release(NamedTuple):
    version: str
    python: str


TODAY = Release(__version__, sys.executable)


@pytest.fixture(scope="module")
def previous(tmp_path_factory):
    """It is installed as its README says, with the libraries that it has locked."""
    folder = tmp_path_factory.mktemp("previous")
    archive = ["git", "archive", PREVIOUS_COMMIT, ":!tests"]
    found = subprocess.run(archive, cwd=Path(__file__).parents[2], capture_output=True, check=False)
    if found.returncode:
        (pytest.fail if os.environ.get("CI") == "true" else pytest.skip)("needs the history: git fetch --unshallow")
    subprocess.run(["tar", "-x"], cwd=folder, input=found.stdout, check=True)
    environ = {name: value for name, value in os.environ.items() if name not in ("SSL_CERT_FILE", "XDG_CACHE_HOME")}
    subprocess.run([folder / "scripts/venv", "--no-dev"], env=environ | {"PYTHON": sys.executable}, check=True)
    return Release(PREVIOUS_RELEASE, str(folder / ".venv/bin/python"))


class Site:
    """Three machines. ``settings``: the variables with which their programs reach etcd."""

    def __init__(self, nodes, store, program, settings):
        self.nodes, self.store, self._program = nodes, store, program
        self._settings = {f"ETCDMETA_{name.upper()}": value for name, value in settings.items()}
        self.flags = dict.fromkeys(nodes, ())

    def launch(self, node, release):
        node.stop()
        place = "--data-dir", node.folder.name, "--host", node.host, "--listen", node.agent, "--ttl", "60s"
        settings = self._settings | ({"ETCDMETA_ENDPOINTS": ""} if "--join" in self.flags[node] else {})
        node.launch([release.python, "-m", *self._program, *place, *self.flags[node]], node.folder.parent, **settings)

    def start(self, node, release):
        self.launch(node, release)
        wait_until(lambda: " is live as " in node.output() or not node.is_running, "the agent is live", SECONDS)
        assert node.is_running, node.output()
        node_id = self.store.read_consistent().node(node.host).id
        assert node.id in (0, node_id)
        node.id = node_id
        self.store.wait_for(lambda snapshot: snapshot.is_live(node_id), SECONDS)
        assert self.store.snapshot().liveness(node_id).version == release.version

    def run(self, release, line, code=0):
        """Returns all that a command line has printed."""
        command = [release.python, "-m", "etcdmeta", *line.split(), "--timeout", f"{SECONDS}s"]
        folder = self.nodes[0].folder.parent
        environ = self._settings | {"HOME": str(folder)}
        done = subprocess.run(command, cwd=folder, env=environ, capture_output=True, text=True, check=False)
        assert done.returncode == code, done.stdout + done.stderr
        return " ".join((done.stdout + done.stderr).split())

    def check_that_the_upgrade_waits(self):
        assert f"(etcdmeta {PREVIOUS_RELEASE})" in self.run(TODAY, "cluster upgrade --yes", 4)
        assert ASKS_FOR_UPGRADE not in self.run(TODAY, "health --lenient")

    def finish_the_upgrade(self, node, previous):
        """``node`` cannot return to the previous release, with its files from before the upgrade or from after it."""
        assert ASKS_FOR_UPGRADE in self.run(TODAY, "health --lenient")
        node.stop()
        self.run(TODAY, "cluster upgrade --yes")
        assert "upgrade etcdmeta on this machine" in self.run(previous, "db list", 7)
        for _files in ("from before", "from after"):
            self.launch(node, previous)
            wait_until(lambda: not node.is_running, "the previous release has given up", SECONDS)
            assert node.exit_code == 7, node.output()
            self.start(node, TODAY)
        assert ASKS_FOR_UPGRADE not in self.run(TODAY, "health --lenient")


@contextmanager
def writing_records(store):
    """Yields the acknowledged numbers. A write that was applied twice would raise `RecordChanged`."""
    numbers, stopping = [], threading.Event()

    def write():
        for number in count():
            command, operation_id = SetRecord.of(f"r{number}", number, if_version=0), new_operation_id()
            while len(numbers) == number:
                if stopping.wait(0.05):
                    return
                with suppress(Unavailable, OutcomeUnknown):
                    store.execute(command, operation_id=operation_id)
                    numbers.append(number)

    with ThreadPoolExecutor(1) as thread:
        writing = thread.submit(write)
        try:
            yield numbers
        finally:
            stopping.set()
            writing.result()


def test_agents(previous, etcd_cluster_factory, tmp_path):
    """With TLS and etcd's password. The second agent learns etcd's address from the first, and the third delegates."""
    tls = make_certificates(tmp_path / "tls")
    etcd = etcd_cluster_factory(1, tls=tls)
    etcd.enable_auth("correct-horse")
    files = {"cacert": str(tls.ca), "cert": str(tls.cert), "key": str(tls.key)}
    access = {"endpoints": f"https://{etcd.endpoints[0]}", "user": "root", "password": "correct-horse", **files}
    program = "etcdmeta", "agent", "run", f"--tls-cert={tls.cert}", f"--tls-key={tls.key}", f"--tls-client-ca={tls.ca}"
    program += "--allow-join=etcdmeta-test", "--allow-execute=etcdmeta-test"
    with reference_nodes(3, tmp_path) as agents, MetaStore.open(**access, timeout=SECONDS) as store:
        site = Site(agents, store, program, access)
        first, second, third = agents
        site.flags[second] = "--join", first.agent, "--weight", "2"
        site.flags[third] = "--join", f"{first.agent},{second.agent}", "--delegate"
        for agent in agents:
            site.start(agent, previous)
        admin.start_maintenance(store, *(agent.id for agent in agents))  # Their restarts would count as flapping.
        addresses = f"agents://{','.join(agent.agent for agent in agents)}"
        with MetaStore.open(addresses, **files, timeout=SECONDS) as client, writing_records(client) as numbers:

            def restart(agent, release):
                site.start(agent, release)
                goal = len(numbers) + 3
                wait_until(lambda: len(numbers) >= goal, "writes are acknowledged", SECONDS)

            restart(first, TODAY)
            site.run(previous, f"db create old --replicas 3 --endpoints agents://{first.agent}")
            site.run(TODAY, f"db create new --replicas 3 --endpoints agents://{second.agent}")
            restart(third, TODAY)
            restart(first, previous)
            site.check_that_the_upgrade_waits()
            restart(second, TODAY)
            restart(first, TODAY)
            site.finish_the_upgrade(third, previous)
        snapshot = store.read_consistent()
        assert {f"r{number}" for number in numbers} <= {record.name for record in snapshot.records()}
        assert sorted(database.name for database in snapshot.databases()) == ["new", "old"]
        assert [node.weight for node in snapshot.nodes()] == [1, 2, 1]


def test_nodes(previous, etcd_cluster, etcd_prefix, tmp_path):
    """Each restart follows the manual. In between, nodes of both releases delete, move and catch up."""
    access = {"endpoints": etcd_cluster.endpoints[0], "cluster": etcd_prefix}
    with reference_nodes(3, tmp_path) as nodes, MetaStore.open(**access, timeout=SECONDS) as store:
        site = Site(nodes, store, ("etcdmeta.reference",), access)
        first, second, third = nodes
        for node in nodes:
            site.start(node, previous)
            node.wait_until_ready()
        store.create_database("metrics", replicas=2, shards_per_group=3)

        def ask(node, path, body=None):
            answer = ask_node(node.host, path, body, timeout=SECONDS)
            assert answer.is_success, answer
            return answer.text

        def check_points():
            expected = set(writer.log.read_text().splitlines())
            for node in nodes:
                found = ask(node, "/read?db=metrics").splitlines()
                assert expected <= set(found)
                assert len(found) == len(set(found))
                assert {line.split(",")[0] for line in found} == {"cpu"}

        def restart(node, release):
            assert admin.ok_to_stop(store, node.id, wait=True, timeout=SECONDS).ok
            admin.start_maintenance(store, node.id, duration="30m")
            node.stop()
            writer.wait_for_more(20)
            other = next(each for each in nodes if each is not node)
            ask(other, "/query?db=metrics&q=DROP+MEASUREMENT+gone", "")  # The stopped node has some of these points.
            site.start(node, release)
            node.wait_until_ready()
            admin.end_maintenance(store, node.id, wait=True, timeout=SECONDS)
            check_points()
            ask(node, "/write?db=metrics", "\n".join(f"gone,host=h{n} n=1 {time.time_ns()}" for n in range(20)))

        hosts = [node.host for node in nodes]
        with Writer(hosts, "metrics", tmp_path / "cpu.log", ages=(0, 8 * DAY), interval=0.25) as writer:
            writer.wait_for_more(30)
            restart(first, TODAY)
            shard = next(each for each in next(store.snapshot().groups()).shards if not each.owner(first.id))
            source = shard.owners[0].node_id
            site.run(previous, f"shard copy {shard.id} --from n{source} --to n{first.id}")
            site.run(TODAY, f"shard wait {shard.id} --for active")
            store.remove_owner(shard.id, source)
            restart(second, TODAY)
            restart(first, previous)
            site.check_that_the_upgrade_waits()
            restart(third, TODAY)
            restart(first, TODAY)
            site.finish_the_upgrade(third, previous)
            third.wait_until_ready()
            admin.end_maintenance(store, third.id, wait=True, timeout=SECONDS)
            writer.wait_for_more(20)
        ask(first, "/query?db=metrics&q=DROP+MEASUREMENT+gone", "")
        assert admin.verify_shards(store, timeout=SECONDS).is_complete
        check_points()
