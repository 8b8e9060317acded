"""After `etcdctl user passwd`, a process reads its password file again."""

import os
import sys
from contextlib import closing
from itertools import count
from time import monotonic

import pytest

from etcdmeta import MetaStore, errors
from etcdmeta.agent import Agent, AgentConfig
from etcdmeta.consensus.etcd import password as password_module
from etcdmeta.demo.nodes import reference_nodes
from etcdmeta.embedded import Cluster
from etcdmeta.records import keys
from etcdmeta.store.metastore import open_strategy
from tests.agent.certs import replace
from tests.consensus.test_etcd_access import count_sign_ins
from tests.docs.pages import CommandLine
from tests.rigs.waiting import TIMEOUT, wait_until

pytestmark = [pytest.mark.long, pytest.mark.xdist_group("changed-password")]

OLD, NEW, ROOT = "old-secret", "new-secret", "root-secret"
NUMBERS = count()


@pytest.fixture(scope="module")
def etcd(etcd_binaries):
    with Cluster(1, unsafe_no_fsync=True, binaries=etcd_binaries, extra_args=["--bcrypt-cost=4"]) as cluster:
        cluster.enable_auth(ROOT)
        yield cluster


class User:
    """One of etcd's, with its password file, and a cluster of the same name."""

    def __init__(self, etcd, file):
        self.etcd, self.file, self.name = etcd, file, f"user-{next(NUMBERS)}"
        etcd.etcdctl("user", "add", self.name, "--interactive=false", stdin=f"{OLD}\n")
        etcd.etcdctl("user", "grant-role", self.name, "root")
        self.write(OLD)

    def write(self, password):
        replace(self.file, f"{password}\n".encode())

    def change(self, password=NEW):
        self.etcd.etcdctl("user", "passwd", self.name, "--interactive=false", stdin=f"{password}\n")

    def connect(self, **password):
        return closing(open_strategy(self.etcd.endpoints, user=self.name, **(password or {"password_file": self.file})))


@pytest.fixture
def user(etcd, tmp_path):
    return User(etcd, tmp_path / "password")


@pytest.fixture
def operator(etcd, user):
    with MetaStore.open(etcd.endpoints, cluster=user.name, user="root", password=ROOT, timeout=TIMEOUT) as store:
        store.init_cluster()
        yield store


def end_lease(operator, node_id):
    """etcd 3.4 renews leases without a sign-in, so a refused node stays live until it needs a new one."""
    deadline = monotonic() + TIMEOUT
    for kv in operator.strategy.read(operator.keyspace.absolute(keys.liveness(node_id)), deadline=deadline).kvs:
        operator.strategy.revoke_lease(kv.lease, deadline=deadline)


def read(strategy):
    strategy.read(b"x", deadline=monotonic() + TIMEOUT)


def grant_lease(strategy):
    strategy.keep_alive(strategy.grant_lease(60, deadline=monotonic() + TIMEOUT), deadline=monotonic() + TIMEOUT)


def watch(strategy):
    stream = strategy.watch(b"x", b"y", from_revision=0, endpoint=strategy.endpoints[0])
    with closing(iter(stream)) as responses:
        assert next(responses).created


def find_refusal(call, strategy):
    refusal = ""
    try:
        call(strategy)
    except errors.Unauthenticated as error:
        refusal = str(error)
    assert "-secret" not in refusal
    return refusal


@pytest.mark.parametrize("call", [read, grant_lease, watch])
def test_no_call_fails_if_the_file_changes_first(user, call):
    with user.connect() as strategy:
        call(strategy)
        user.write(NEW)
        user.change(OLD)  # This ends the token.
        call(strategy)
        user.change()
        call(strategy)


@pytest.mark.parametrize("call", [read, grant_lease, watch])
def test_calls_work_as_soon_as_the_file_follows(user, call):
    with user.connect() as strategy:
        call(strategy)
        user.change()
        refusal = find_refusal(call, strategy)
        assert f"refused the password of user '{user.name}'" in refusal
        assert f"current password to {user.file}" in refusal
        user.write(NEW)
        call(strategy)


@pytest.mark.parametrize(
    ("damage", "words"),
    [
        (lambda file: file.unlink(), "No such file"),
        (lambda file: file.write_text(""), "is empty"),
        (lambda file: file.chmod(0o644), "chmod 600"),
    ],
)
def test_an_unusable_file_does_no_harm(user, damage, words):
    with user.connect() as strategy:
        damage(user.file)
        read(strategy)
        user.change()
        assert words in find_refusal(read, strategy)
        user.write(NEW)
        read(strategy)


@pytest.mark.parametrize("has_file", [True, False])
def test_a_refused_password_is_sent_again_only_after_a_pause(user, monkeypatch, has_file):
    now = [0.0]
    monkeypatch.setattr(password_module, "monotonic", lambda: now[0])
    with user.connect(**({} if has_file else {"password": OLD})) as strategy:
        user.change()
        before = count_sign_ins(user.etcd)
        for call in (read, grant_lease, watch) * 5:
            assert ("without a restart" in find_refusal(call, strategy)) != has_file
        assert count_sign_ins(user.etcd) == before + 1
        user.change(OLD)
        now[0] += 1
        read(strategy)


def test_a_pipe_is_read_once(user):
    output, feed = os.pipe()
    os.write(feed, f"{OLD}\n".encode())
    os.close(feed)
    with open(output), user.connect(password_file=f"/dev/fd/{output}") as strategy:
        read(strategy)
        user.change()
        assert "without a restart" in find_refusal(read, strategy)


def test_a_password_has_one_source(user):
    with pytest.raises(errors.ConfigurationInvalid, match="both a password and a password file"):
        user.connect(password=OLD, password_file=user.file)


def test_a_store_follows_again(user, operator, monkeypatch):
    monkeypatch.chdir(user.file.parent)
    options = {"cluster": user.name, "user": user.name, "password_file": user.file.name, "timeout": TIMEOUT}
    with MetaStore.open(user.etcd.endpoints, **options) as store:
        monkeypatch.chdir("/")
        user.change()
        user.etcd.restart(0)  # An open watch outlives its token.
        wait_until(lambda: isinstance(store.freshness().problem, errors.Unauthenticated))
        operator.create_database("meanwhile")
        user.write(NEW)
        store.wait_for(lambda snapshot: snapshot.find_database("meanwhile"))
        store.create_database("afterwards")


@pytest.mark.parametrize("has_other_user", [False, True])
def test_the_screens_name_the_cause(user, operator, tmp_path, has_other_user):
    """With another user, the second agent stays live, and the first one gets current data from it."""

    def make_agent(name, ttl=2, **login):
        options = {"endpoints": user.etcd.endpoints, "cluster": user.name, "timeout": TIMEOUT, "insecure": True}
        return Agent(AgentConfig(tmp_path / name, f"{name}:1", "127.0.0.1:0", ttl=ttl, services=(), **options, **login))

    def show(command):
        return " ".join(shell.run(f"etcdmeta {command}").split())

    location = {"ETCDMETA_ENDPOINTS": user.etcd.endpoints[0], "ETCDMETA_CLUSTER": user.name, "HOME": str(tmp_path)}
    shell = CommandLine({"ETCDCTL_USER": f"root:{ROOT}", **location})
    login = {"user": user.name, "password": OLD}
    other_login = {"user": "root", "password": ROOT, "ttl": TIMEOUT} if has_other_user else login
    with make_agent("a", **login) as agent, make_agent("b", **other_login):
        operator.create_database("metrics")
        show("group create metrics.autogen --at now")
        user.change()
        for node_id in (1,) if has_other_user else (1, 2):
            end_lease(operator, node_id)
        wait_until(lambda: not operator.snapshot().is_live(1) and operator.snapshot().is_live(2) == has_other_user)
        wait_until(lambda: "refused the password" in show(f"agent status {agent.address} -o wide"))
        wait_until(lambda: "refused the password" in (agent.health.details()["livenessProblem"] or ""))
        for command in ("shard status", "node show 1"):
            assert "start its agent there, or read its log if it runs" in show(command)
        assert ("after a change of their password" in show("shard status")) != has_other_user


@pytest.mark.parametrize("program", ["agent", "reference node", "watch"])
def test_a_program_recovers(user, operator, tmp_path, program):
    with reference_nodes(1, tmp_path / "nodes") as (node,):
        place = ["--data-dir", str(node.folder), "--host", node.host, "--listen", node.agent, "--ttl", "2s"]
        command = {
            "agent": ["etcdmeta", "agent", "run", *place],
            "reference node": ["etcdmeta.reference", *place],
            "watch": ["etcdmeta", "watch"],
        }[program]
        node.launch(
            [sys.executable, "-m", *command, "--endpoints", user.etcd.endpoints[0], "--cluster", user.name],
            ETCDMETA_USER=user.name,
            ETCDMETA_PASSWORD_FILE=str(user.file),
            HOME=str(tmp_path),
        )

        def works():
            if program == "watch":
                operator.create_database(f"db{next(NUMBERS)}")
                return "database" in node.output()[seen:]
            return operator.snapshot().is_live(1)

        seen = 0
        wait_until(lambda: "ready" in node.output() or "watching" in node.output(), node.output)
        wait_until(works, node.output)
        user.change()
        if program == "watch":
            user.etcd.restart(0)
        else:
            end_lease(operator, 1)
            wait_until(lambda: not works())
        wait_until(lambda: f"refused the password of user '{user.name}'" in node.output(), node.output)
        seen = len(node.output())
        user.write(NEW)
        wait_until(works, node.output)
        assert "-secret" not in node.output()
