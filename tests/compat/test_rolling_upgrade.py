"""Agents and nodes of the real previous release are replaced by today's, one by one, while clients write."""

import os
import re
import shlex
import subprocess
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from functools import partial
from itertools import count
from pathlib import Path
from typing import NamedTuple

import pytest

from etcdmeta import MetaStore, admin, new_operation_id
from etcdmeta.commands.custom_record import SetRecord
from etcdmeta.commands.replication import MarkMissedWrites
from etcdmeta.demo.nodes import ReferenceNode, reference_nodes
from etcdmeta.demo.writer import Writer, ask_node
from etcdmeta.errors import OutcomeUnknown, Unavailable
from etcdmeta.model.doubts import find_doubt, find_report
from etcdmeta.model.durations import DAY
from etcdmeta.store.token_file import read_token
from etcdmeta.testing.stores import make_certificates
from etcdmeta.version import PREVIOUS_RELEASE, __version__
from tests.benchmarks.processes import pid_of
from tests.docs.pages import ROOT, read_blocks
from tests.doubt.images import first_answer, take_image
from tests.reference import guide
from tests.store.worlds import wait_until

pytestmark = [pytest.mark.long, pytest.mark.xdist_group("previous release")]

PREVIOUS_COMMIT = "f5efad2d"
SECONDS = 120
ASKS_FOR_UPGRADE = "the upgrade is not finished"
HAS_DOUBTS = "has copies in doubt"
PATIENT_NODE = str(Path(__file__).with_name("patient_node.py"))


class Release(NamedTuple):
    version: str
    python: str
    source: Path


TODAY = Release(__version__, sys.executable, ROOT)


@pytest.fixture(scope="module")
def previous(tmp_path_factory):
    """It is installed as its README says, with the libraries that it has locked."""
    folder = tmp_path_factory.mktemp("previous")
    archive = ["git", "archive", PREVIOUS_COMMIT, ":!tests"]
    found = subprocess.run(archive, cwd=ROOT, capture_output=True, check=False)
    if found.returncode:
        (pytest.fail if os.environ.get("CI") == "true" else pytest.skip)("needs the history: git fetch --unshallow")
    subprocess.run(["tar", "-x"], cwd=folder, input=found.stdout, check=True)
    environ = {name: value for name, value in os.environ.items() if name not in ("SSL_CERT_FILE", "XDG_CACHE_HOME")}
    subprocess.run([folder / "scripts/venv", "--no-dev"], env=environ | {"PYTHON": sys.executable}, check=True)
    return Release(PREVIOUS_RELEASE, str(folder / ".venv/bin/python"), folder)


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
        node.launch([release.python, *self._program, *place, *self.flags[node]], node.folder.parent, **settings)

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
    program = "-m", "etcdmeta", "agent", "run", f"--tls-cert={tls.cert}", f"--tls-key={tls.key}"
    program += f"--tls-client-ca={tls.ca}", "--allow-join=etcdmeta-test", "--allow-execute=etcdmeta-test"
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


def list_marks(store):
    """The marks in the ledger, each as the id of the marked node and a summary."""
    entries = store.history(commands=[MarkMissedWrites.NAME], limit=None)
    return [(entry.result["node_id"], entry.summary) for entry in entries if entry.changed]


def test_nodes(previous, etcd_cluster_factory, tmp_path):
    """On loopback without TLS, beside an etcd with a password, so the nodes get tokens. Only a stopped one is marked.

    Each restart follows the manual. In between, nodes of both releases delete, move and catch up. An upgraded node
    is never in doubt at first. After a crash, it pulls from the previous release, or is rolled back.
    """
    etcd = etcd_cluster_factory(1, extra_args=["--bcrypt-cost=4"])
    etcd.enable_auth("correct-horse")
    access = {"endpoints": etcd.endpoints[0], "user": "root", "password": "correct-horse"}
    with reference_nodes(3, tmp_path) as nodes, MetaStore.open(**access, timeout=SECONDS) as store:
        site = Site(nodes, store, (PATIENT_NODE,), access)
        first, second, third = nodes
        for node in nodes:
            site.start(node, previous)
            node.wait_until_ready()
        store.create_database("metrics", replicas=2, shards_per_group=3)
        writer = Writer(
            [node.host for node in nodes], "metrics", tmp_path / "cpu.log", ages=(0, 8 * DAY), interval=0.25
        )
        as_stranger = writer.ask = partial(ask_node, timeout=SECONDS)
        marks_of_stopped_nodes = []

        def ask(node, path, body=None):
            answer = writer.ask(node.host, path, body)
            assert answer.is_success, answer
            return answer.text

        def probe_between_nodes():
            """400 is for the missing ticket, so that request was admitted."""
            return [as_stranger(node.host, "/shard/read").status for node in nodes]

        def check_points():
            expected = set(writer.log.read_text().splitlines())
            for node in nodes:
                found = ask(node, "/read?db=metrics").splitlines()
                assert expected <= set(found)
                assert len(found) == len(set(found))
                assert {line.split(",")[0] for line in found} == {"cpu"}

        def write_from_each_to_each():
            """These series are in all shards of a group."""
            for node in nodes:
                ask(node, "/write?db=metrics", "\n".join(f"gone,host=h{n} n=1 {time.time_ns()}" for n in range(20)))
            assert list_marks(store) == marks_of_stopped_nodes

        @contextmanager
        def stopping(node):
            """The block stops the node, and starts it again."""
            assert list_marks(store) == marks_of_stopped_nodes
            yield
            node.wait_until_ready()
            writer.wait_for_more(1)  # A write that began while the node was down has ended.
            marks = list_marks(store)[len(marks_of_stopped_nodes) :]
            assert {node_id for node_id, _ in marks} <= {node.id}, marks
            marks_of_stopped_nodes.extend(marks)
            admin.end_maintenance(store, node.id, wait=True, timeout=SECONDS)

        def miss_writes(node):
            writer.wait_for_more(20)
            other = next(each for each in nodes if each is not node)
            ask(other, "/query?db=metrics&q=DROP+MEASUREMENT+gone", "")  # The stopped node has some of these points.

        def kill(node):
            """The next start would wait a minute for the end of the lease."""
            node.kill()
            etcd.etcdctl("lease", "revoke", re.findall(r"is live as \S+ lease (\w+)", node.output())[-1])

        def return_from_an_image(node):
            """Nothing else writes this database, so the node is not marked there."""
            store.create_database("quiet", replicas=3, shards_per_group=1)
            ask(node, "/write?db=quiet", "air n=1i 1")
            put_back = take_image(pid_of(node), node.folder)
            ask(node, "/write?db=quiet", "air n=2i 2")
            admin.start_maintenance(store, node.id, duration="30m")
            with stopping(node):
                kill(node)
                put_back()
                site.start(node, TODAY)
                node.wait_until_ready()
                read = partial(as_stranger, node.host, "/read?db=quiet")
                assert first_answer(lambda: answer.text if (answer := read()).is_success else None).count("air") == 2
            (shard,) = store.snapshot().policy("quiet", "").group_at(1).shards
            wait_until(lambda: f"has pulled shard {shard.id} from" in node.output(), "the node has pulled", SECONDS)
            assert HAS_DOUBTS in node.output()
            store.wait_for(lambda snapshot: not find_report(snapshot, node.id).has_doubts, SECONDS)
            assert f"n{node.id}" in site.run(previous, "node list")

        def restart(node, release, end=ReferenceNode.stop):
            assert admin.ok_to_stop(store, node.id, wait=True, timeout=SECONDS).ok
            admin.start_maintenance(store, node.id, duration="30m")
            with stopping(node):
                end(node)
                miss_writes(node)
                site.start(node, release)
            assert HAS_DOUBTS not in node.output()
            check_points()
            write_from_each_to_each()
            assert probe_between_nodes() == [400, 400, 400]

        with writer:
            writer.wait_for_more(30)
            restart(first, TODAY)
            return_from_an_image(first)
            shards = (each for group in store.snapshot().groups() for each in group.shards)
            shard = next(each for each in shards if not each.owner(first.id))
            source = shard.owners[0].node_id
            site.run(previous, f"shard copy {shard.id} --from n{source} --to n{first.id}")
            site.run(TODAY, f"shard wait {shard.id} --for active")
            store.remove_owner(shard.id, source)
            restart(second, TODAY)
            restart(first, previous, end=kill)  # Its gate's file has no proof of a stop.
            site.check_that_the_upgrade_waits()
            restart(third, TODAY)
            restart(first, TODAY)
            writer.ask = partial(as_stranger, token=read_token(first.folder / "agent" / "token"))  # An upgrade step.
            writer.wait_for_more(1)
            with stopping(third):
                site.finish_the_upgrade(third, previous)
            wait_until(lambda: probe_between_nodes() == [403, 403, 403], "the nodes ask for a token", SECONDS)
            assert [as_stranger(node.host, "/write?db=metrics", "stray n=1").status for node in nodes] == [403] * 3
            write_from_each_to_each()
            writer.wait_for_more(20)
        ask(first, "/query?db=metrics&q=DROP+MEASUREMENT+gone", "")
        assert admin.verify_shards(store, timeout=SECONDS).is_complete
        check_points()
        assert list_marks(store) == marks_of_stopped_nodes != []


def test_losses(previous, etcd_cluster_factory, tmp_path):
    """In each database, one owner is forced to serve without the second point, which only the other node has."""
    access = {"endpoints": etcd_cluster_factory(1).endpoints[0]}
    with reference_nodes(2, tmp_path) as nodes, MetaStore.open(**access, timeout=SECONDS) as store:
        site = Site(nodes, store, (PATIENT_NODE,), access)
        old, new = nodes
        for node, release in ((old, previous), (new, TODAY)):
            site.start(node, release)
            node.wait_until_ready()
        store.wait_for(lambda snapshot: find_report(snapshot, new.id), SECONDS)

        def write(node, database, line):
            assert ask_node(node.host, f"/read?db={database}", timeout=SECONDS).is_success  # for a current map
            assert ask_node(node.host, f"/write?db={database}", line, timeout=SECONDS).is_success

        def lose_a_point(database, owner, holder, *, is_removed):
            store.create_database(database, replicas=2, shards_per_group=1)
            write(owner, database, "air n=1i 1")
            (shard,) = store.read_consistent().policy(database, "").group_at(1).shards
            forced = {"force": True, "reason": "a test"}
            store.set_owner_status(shard.id, owner.id, "failed", **forced)
            write(holder, database, "air n=2i 2")
            store.set_owner_status(shard.id, holder.id, "failed", **forced)
            store.set_owner_status(shard.id, owner.id, "active", **forced)
            if is_removed:
                store.remove_owner(shard.id, holder.id, **forced)
            return shard.id

        def count_points(node, database):
            return ask_node(node.host, f"/read?db={database}", timeout=SECONDS).text.count("air n=")

        def count_everywhere():
            return {count_points(node, name) for node in nodes for name in ("old_owner", "old_holder", "old_failed")}

        def find_lists(snapshot, shard_id):
            shard = snapshot.shard(shard_id)
            return shard.former_owners, {owner.node_id: owner.holders for owner in shard.owners if owner.holders}

        at_old = lose_a_point("old_owner", old, new, is_removed=True)
        at_new = lose_a_point("old_holder", new, old, is_removed=True)
        with_failed = lose_a_point("old_failed", new, old, is_removed=False)
        wait_until(lambda: count_everywhere() == {2}, "the holders have pushed their rows", SECONDS, max_pause=1)

        site.run(previous, f"shard set-status {at_new} n{new.id} leaving")
        site.run(previous, f"shard set-status {at_new} n{new.id} active")
        assert find_lists(store.read_consistent(), at_new) == ((old.id,), {new.id: (old.id,)})
        status = site.run(previous, "shard status --all", 10)
        assert "3 shards: 3 degraded" in status
        assert f"n{old.id}: failed (a test)" in status
        printed = status + site.run(previous, "cluster files") + site.run(previous, "health --lenient")
        assert not re.search(r"warning: (?!not counted|etcd \d)", printed), printed  # those of the shards, and of etcd
        assert not re.search("level=error|decode", old.output()), old.output()

        site.run(previous, f"shard copy {with_failed} --from n{new.id} --to n{old.id}")
        store.wait_for(lambda snapshot: find_lists(snapshot, with_failed) == ((), {}), SECONDS)

        site.start(old, TODAY)
        old.wait_until_ready()

        def has_no_doubts(snapshot):
            shards = map(snapshot.shard, (at_old, at_new, with_failed))
            return not any(find_doubt(snapshot, shard, owner) for shard in shards for owner in shard.owners)

        store.wait_for(has_no_doubts, SECONDS)
        wait_until(lambda: count_everywhere() == {2}, "both nodes answer with all points", SECONDS, max_pause=1)


class RestoredSite(Site):
    """Each database has one shard with one owner."""

    def __init__(self, nodes, store, etcd):
        super().__init__(nodes, store, (PATIENT_NODE,), {"endpoints": etcd.endpoints[0]})
        self._etcd = etcd

    def start(self, node, release):
        super().start(node, release)
        node.wait_until_ready()

    def find_shard(self, database):
        (shard,) = self.store.read_consistent().policy(database, "").group_at(1).shards
        return shard

    def write(self, node, database, number):
        ask_node(node.host, f"/read?db={database}", timeout=SECONDS)  # for a current map
        assert ask_node(node.host, f"/write?db={database}", f"air n={number}i {number}", timeout=SECONDS).is_success

    def create(self, database, owner):
        """It has the first point."""
        self.store.create_database(database, replicas=1, shards_per_group=1)
        self.store.create_shard_group(database, "", 1)
        self.move(database, owner)
        self.write(owner, database, 1)

    def move(self, database, target):
        shard = self.find_shard(database)
        if (source := shard.owners[0].node_id) != target.id:
            self.store.begin_copy(shard.id, source, target.id)
            self.store.wait_for(lambda snapshot: snapshot.shard(shard.id).owner(target.id).serves, SECONDS)
            self.store.remove_owner(shard.id, source)

    def restore(self, release):
        """All nodes stop before."""
        for node in self.nodes:
            node.stop()
        self._etcd.etcdctl("del", "--prefix", "/etcdmeta/")
        self.run(release, "restore backup --yes")
        self.store.wait_for(lambda snapshot: snapshot.is_held, SECONDS)

    def count(self, node, database):
        """The points of a read. None if it fails."""
        answer = ask_node(node.host, f"/read?db={database}", timeout=SECONDS)
        return answer.text.count("air n=") if answer.is_success else None


def test_restore(previous, etcd_cluster_factory, tmp_path):
    """After the backup, two shards have changed places, and each has got a second point."""
    etcd = etcd_cluster_factory(1)
    with reference_nodes(2, tmp_path) as nodes, MetaStore.open(etcd.endpoints, timeout=SECONDS) as store:
        site = RestoredSite(nodes, store, etcd)
        old, new = nodes
        site.start(old, previous)
        site.start(new, TODAY)
        for database, owner in (("quiet", new), ("old_holder", new), ("old_owner", old)):
            site.create(database, owner)
        admin.backup(store, tmp_path / "backup")
        for database, target in (("old_holder", old), ("old_owner", new)):
            site.move(database, target)
            site.write(target, database, 2)
        site.restore(TODAY)

        site.start(new, TODAY)
        assert first_answer(partial(site.count, new, "quiet")) == 1
        site.start(old, previous)
        assert first_answer(partial(site.count, new, "old_holder")) == 2
        assert site.count(new, "old_owner") is None
        site.start(old, TODAY)
        assert first_answer(partial(site.count, new, "old_owner")) == 2


def install_as_in_the_guide(machine, release):
    """With the commands of that release's production.md."""
    blocks = [block.text for block in read_blocks(release.source / "etcdmeta" / "docs" / "production.md")]
    for words in ("/CN=$name", "install -d -m 755 /etc/etcdmeta", "agent.toml <<", "node.conf"):
        [block] = [text for text in blocks if words in text]
        machine.run(block.replace("/opt/etcdmeta/current/bin/python -m etcdmeta.reference", "$RELEASE"))


def test_nodes_with_tls_and_passwords(previous, etcd_cluster_factory, tmp_path):
    """The cluster of the previous release's guide gets no mark at all. Nobody writes while a node is down."""
    with guide.install_site(tmp_path, etcd_cluster_factory, 2) as site, site.open_store() as store:
        machines = site.machines
        as_sensor = partial(guide.ask, site.client(), user="sensor")
        without_rule = site.issue("reader.example")
        writer = Writer([], "weather", tmp_path / "air.log")
        writer.ask = as_sensor

        def start(machine, release, options=""):
            file = machine.etc / "agent.env"
            variables = dict(line.split("=", 1) for line in file.read_text().splitlines())
            variables |= {"RELEASE": shlex.join([release.python, PATIENT_NODE]), "ETCDMETA_AGENT_OPTIONS": options}
            file.write_text("".join(f"{name}={value}\n" for name, value in variables.items()))
            machine.start()

        def check_clients():
            """Both nodes own every shard, so each write reaches the other one."""
            for machine in machines:
                writer.hosts = [machine.page]
                assert writer.write(), writer.last_error
            assert list_marks(store) == []
            groups = store.read_consistent().groups()
            assert {len(shard.serving_owners()) for group in groups for shard in group.shards} == {2}
            expected = sorted(writer.log.read_text().splitlines())
            for machine in machines:
                answer = guide.ask(without_rule, machine.node.host, "/read?db=weather")
                assert (answer.status, sorted(answer.text.splitlines())) == (200, expected)
                assert guide.ask(without_rule, machine.node.host, "/write?db=weather", "air n=1").status == 403
                assert guide.ask(site.client(), machine.page, "/write?db=weather", "air n=1").status == 401

        for machine in machines:
            install_as_in_the_guide(machine, previous)
            machine.configure({"allow-read": "*"})  # An upgrade step.
            start(machine, previous, "--http-auth")
        for machine in machines:
            machine.node.wait_until_ready()
        store.create_user("admin", guide.PASSWORDS["admin"], admin=True)
        store.wait_for(lambda snapshot: all(snapshot.is_live(machine.node.id) for machine in machines), SECONDS)
        store.create_database("weather", replicas=2)
        store.create_user("sensor", guide.PASSWORDS["sensor"])
        store.grant("sensor", "weather", "write")
        for machine in machines:
            write_nothing = partial(as_sensor, machine.page, "/write?db=weather", "")
            wait_until(lambda ask=write_nothing: ask().is_success, "the node knows the grant", SECONDS)
        check_clients()

        for machine in machines:
            assert admin.ok_to_stop(store, machine.node.id, wait=True, timeout=SECONDS).ok
            admin.start_maintenance(store, machine.node.id, duration="30m")
            machine.node.stop()
            start(machine, TODAY)  # Without --http-auth, which is the other step.
            machine.node.wait_until_ready()
            admin.end_maintenance(store, machine.node.id, wait=True, timeout=SECONDS)
            assert store.latest().liveness(machine.node.id).version == TODAY.version
            check_clients()

        writer.hosts = [machine.page for machine in machines]
        with writer:
            writer.wait_for_more(20)
            site.operate("etcdmeta cluster upgrade --yes")
            writer.wait_for_more(50)
        assert writer.unacknowledged == 0, writer.last_error
        check_clients()
