"""One of three members has lost its volume, and runs as an empty etcd of its own (F21).

tests/consensus/test_one_etcd.py has the cases in which strays come and go.
"""

import io
import json
from contextlib import ExitStack, closing
from types import SimpleNamespace

import pytest

from etcdmeta import MetaStore
from etcdmeta.agent import Agent, AgentConfig
from etcdmeta.cli.main import run
from etcdmeta.cli.runtime.session import CliSession
from etcdmeta.embedded import Cluster
from etcdmeta.embedded.member import MemberProcess, run_etcdctl
from etcdmeta.embedded.reaper import Reaper
from etcdmeta.testing.stores import make_certificates
from tests.cli.conftest import CliResult
from tests.store.worlds import TIMEOUT, new_deadline, wait_until

pytestmark = [pytest.mark.long, pytest.mark.xdist_group("stray-member")]

PASSWORD = "correct-horse"
POSITIONS = {"first": (0, 1, 2), "middle": (1, 0, 2), "last": (1, 2, 0)}
FLAGS = ["--bcrypt-cost=4"]


class Site(ExitStack):
    """The stray replaces member 0. ``login``: the arguments of stores and agents."""

    def __init__(self, binaries, directory, is_secure=False):
        super().__init__()
        self.directory, self.login = directory, {}
        tls = make_certificates(directory) if is_secure else None
        self.etcd = self.enter_context(Cluster(3, unsafe_no_fsync=True, tls=tls, binaries=binaries, extra_args=FLAGS))
        self.stray = self.etcd.endpoints[0]
        if tls:
            self.etcd.etcdctl("role", "add", "writer")
            self.etcd.etcdctl("role", "grant-permission", "writer", "--prefix=true", "readwrite", "/etcdmeta/")
            self.etcd.etcdctl("user", "add", "ann", "--interactive=false", stdin=f"{PASSWORD}\n")
            self.etcd.etcdctl("user", "grant-role", "ann", "writer")
            self.etcd.enable_auth(PASSWORD)
            files = {"cacert": str(tls.ca), "cert": str(tls.cert), "key": str(tls.key)}
            self.login = {"user": "ann", "password": PASSWORD, **files}

    def start_stray(self, *, alone=False):
        for member in self.etcd.members if alone else ():
            member.kill()
        self.etcd.members[0].stop()  # It hands over its leadership, which spares an election.
        address, directory, tls = self.etcd.members[0].address, self.directory / "stray", self.etcd.tls
        command = [
            str(self.etcd.binaries.etcd),
            f"--name={address.name}",
            f"--data-dir={directory / 'data'}",
            f"--listen-client-urls={address.client_url}",
            f"--advertise-client-urls={address.client_url}",
            f"--listen-peer-urls={address.peer_url}",
            f"--initial-advertise-peer-urls={address.peer_url}",
            f"--initial-cluster={address.name}={address.peer_url}",
            *FLAGS,
            *(tls.server_arguments() if tls else ()),
        ]
        self.process = MemberProcess(address, directory, command, tls, self.enter_context(closing(Reaper())))
        self.callback(self.process.kill)
        self.process.start()
        self.process.wait_until_serving(new_deadline())
        if not alone:
            self.etcd.wait_until_serving(1, 2)

    def on_stray(self, *words, stdin="", credentials=None):
        etcdctl, tls = self.etcd.binaries.etcdctl, self.etcd.tls
        options = {"tls": tls, "credentials": credentials, "stdin": stdin, "timeout": TIMEOUT}
        return run_etcdctl(etcdctl, words, endpoints=[self.stray], **options)

    def endpoints(self, order=(0, 1, 2)):
        return tuple(self.etcd.endpoints[index] for index in order)

    def open(self, order=(0, 1, 2), **options):
        return MetaStore.open(self.endpoints(order), timeout=TIMEOUT, **self.login, **options)

    def node(self, name, order=(0, 1, 2)):
        place = {"data_dir": self.directory / name, "host": f"{name}:1", "listen": "127.0.0.1:0"}
        return Agent(AgentConfig(endpoints=self.endpoints(order), timeout=TIMEOUT, ttl=60, **place, **self.login))

    def cli(self, order, *words):
        environ = {f"ETCDMETA_{name.upper()}": value for name, value in self.login.items()}
        environ |= {"HOME": str(self.directory), "ETCDMETA_TIMEOUT": f"{TIMEOUT}s"}
        session = CliSession(environ, io.StringIO(), io.StringIO(), io.StringIO())
        code = run(session, [*words, "--endpoints", ",".join(self.endpoints(order))])
        return CliResult(code, session.stdout.getvalue(), session.stderr.getvalue())


@pytest.fixture(scope="module", autouse=True)
def _patient_surveys():
    """A busy machine must not make the members seem silent."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("etcdmeta.consensus.etcd.guard.SMALL_CALL_TIMEOUT", TIMEOUT)
        patch.setattr("etcdmeta.consensus.etcd.guard.GRACE_SECONDS", TIMEOUT)
        yield


@pytest.fixture(scope="module", params=["plain", "secure"])
def site(request, etcd_binaries, tmp_path_factory):
    with Site(etcd_binaries, tmp_path_factory.mktemp("stray"), is_secure=request.param == "secure") as site:
        with site.open() as store:
            store.init_cluster()
            site.cluster_id = store.snapshot().cluster.cluster_id
        site.start_stray()
        yield site


@pytest.mark.parametrize("position", POSITIONS)
def test_all_use_the_etcd_with_the_cluster_wherever_the_follower_starts(site, position, monkeypatch):
    order = POSITIONS[position]
    for start in range(3):
        monkeypatch.setattr(
            "etcdmeta.store.local_cache.random", SimpleNamespace(random=lambda at=start: (at + 0.5) / 3)
        )
        name = f"{position}{start}"
        assert site.cli(order, "db", "create", name).code == 0
        assert name in site.cli(order, "db", "list").out
        with site.node(name, order) as node:
            snapshot = node.store.read_consistent()
            assert (snapshot.cluster.cluster_id, snapshot.database(name).name) == (site.cluster_id, name)
    assert site.on_stray("get", "", "--from-key") == ""


@pytest.mark.parametrize("position", POSITIONS)
def test_health_and_config_test_name_the_stray(site, position):
    def strays(items):
        return [
            each["endpoint"].removeprefix("https://") for each in items if "another etcd" in (each["problem"] or "")
        ]

    tested = site.cli(POSITIONS[position], "config", "test", "-o", "json")
    assert (tested.code, strays(tested.items)) == (5, [site.stray])
    health = site.cli(POSITIONS[position], "health", "-o", "json")
    assert (health.code in (10, 11), strays(health.items)) == (True, [site.stray])
    assert "member-out-of-step" in json.dumps(health.json["summary"]["troubles"])
    assert "endpoint-down" not in health.out


def test_a_name_that_no_etcd_has_is_not_advised_to_be_initialised(site):
    def find_tie():
        reports.append(site.cli((0, 1, 2), "health", "--cluster", "absent", "--timeout", f"{0.3 * 2 ** len(reports)}s"))
        return "2 different etcds" in reports[-1].out

    reports = []
    wait_until(find_tie, "the timeout is long enough for all endpoints")
    assert (reports[-1].code, "cluster init" in reports[-1].out + reports[-1].err) == (11, False)


def test_nodes_with_one_endpoint_stay_with_their_etcd_when_it_becomes_a_stray(etcd_binaries, tmp_path):
    def has_saved_members(name):
        file = tmp_path / name / "members.json"
        return file.exists() and len(json.loads(file.read_text())["members"]) == 3

    with Site(etcd_binaries, tmp_path) as site, site.node("running", [0]) as running:
        with site.node("stopped", [0]):
            wait_until(lambda: has_saved_members("running") and has_saved_members("stopped"), "they know all members")
        site.start_stray()
        site.cli([0], "cluster", "init")  # as a node of an older release may do
        with site.node("stopped", [0]) as restarted:
            wait_until(lambda: restarted.store.freshness().problem is None, "it has found its etcd")
            restarted.store.create_database("after")
            assert running.store.read_consistent().database("after")
        assert running.store.counters()["restores"] == running.store.counters()["destroyed"] == 0
        assert has_saved_members("running")


def test_a_stray_that_refuses_the_user_is_left_out(etcd_binaries, tmp_path):
    with Site(etcd_binaries, tmp_path, is_secure=True) as site, site.open() as running:
        running.init_cluster()
        site.start_stray()
        site.on_stray("user", "add", "root", "--interactive=false", stdin=f"{PASSWORD}\n")
        site.on_stray("user", "grant-role", "root", "root")
        site.on_stray("auth", "enable")
        for position, order in POSITIONS.items():
            with site.open(order) as store:
                store.create_database(position)
            running.drop_database(position)


def test_a_recovery_into_the_only_etcd_that_answers_needs_its_endpoint(etcd_binaries, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    with Site(etcd_binaries, tmp_path) as site, site.node("node") as node:
        node.store.create_database("kept")
        site.start_stray(alone=True)
        wait_until(lambda: "does not have the cluster" in str(node.store.freshness().problem), "the node refuses")
        refused = site.cli((0, 1, 2), "cluster", "recover", "--yes", "--agent", node.address, "--timeout", "2s")
        assert (refused.code, site.on_stray("get", "", "--from-key")) == (5, "")

        recovered = site.cli([0], "cluster", "recover", "--yes", "--agent", node.address)
        assert recovered.code == 0, recovered.err
        wait_until(lambda: node.store.freshness().problem is None, "the node follows")
        node.store.create_database("new")
        assert {"kept", "new"} <= set(site.cli((0, 1, 2), "db", "list").out.split())
