"""Exit codes and messages if etcd cannot be used: authentication, no quorum, invalid endpoints."""

from __future__ import annotations

import time
from collections.abc import Iterator
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from threading import Thread

import pytest

from etcdmeta import MetaStore, errors
from etcdmeta.agent import Agent, AgentConfig
from etcdmeta.embedded import Cluster, TlsFiles
from etcdmeta.embedded.ports import PortLease
from etcdmeta.model.entities import ClusterRecord
from etcdmeta.records import keys
from etcdmeta.records.codec import encode_record
from etcdmeta.records.transaction import Put, Transaction
from etcdmeta.store.metastore import open_strategy
from etcdmeta.testing.plugin import ClusterFactory
from tests.agent.certs import Authority, write
from tests.cli.conftest import Cli
from tests.store.worlds import wait_until


def test_authentication(cli: Cli, etcd_cluster_factory: ClusterFactory, tmp_path: Path) -> None:
    etcd = etcd_cluster_factory(1)
    for line in cli("cluster", "init", "--print-roles").lines:
        if line.startswith("etcdctl"):
            etcd.etcdctl(*line.split()[1:])
    for user, role in (("writer", "etcdmeta-default-writer"), ("reader", "etcdmeta-default-reader")):
        etcd.etcdctl("user", "add", user, "--interactive=false", stdin="geheim\n")
        etcd.etcdctl("user", "grant-role", user, role)
    etcd.enable_auth("root-geheim")
    at = ("--endpoints", etcd.endpoints[0])

    anonymous = cli("cluster", "init", *at)
    assert anonymous.code == 6
    wrong_password = cli("cluster", "init", *at, env={"ETCDMETA_USER": "writer", "ETCDMETA_PASSWORD": "falsch"})
    assert wrong_password.code == 6
    assert "user writer (ETCDMETA_USER)" in wrong_password.err
    assert "falsch" not in wrong_password.err
    assert cli("cluster", "init", *at, env={"ETCDCTL_USER": "writer:geheim"}).code == 0
    reader = {"ETCDCTL_USER": "reader:geheim"}
    assert cli("cluster", "id", *at, env=reader).code == 0
    assert cli("db", "create", "x", *at, env=reader).code == 6
    assert cli("user", "list", *at, env=reader).code == 0
    for user in (reader, {"ETCDCTL_USER": "writer:geheim"}):
        health = cli("health", *at, "-o", "json", env=user)
        assert (health.code, health.items[0]["problem"]) == (0, None), "also if etcd shows its status only to root"
        assert cli("check", "--any-version", *at, env=user).code == 0
        assert health.items[0]["version"]
        assert "leader and size" not in health.out
        assert cli("history", *at, env=user).code == 0
    assert cli("cluster", "id", *at, "--user", "writer").code == 2, "no password, and no terminal to ask on"
    login = {"ETCDMETA_USER": "writer", "ETCDMETA_PASSWORD": "geheim"}
    for command in ("node join a:8088", "db create metrics", "node label n1 zone=a", f"backup {tmp_path}/backup"):
        result = cli(*command.split(), *at, env=login)
        assert result.code == 0, (command, result.err)
    for command in ("cluster info", "node list", "node show n1", "db list", "shard status", "plan list"):
        result = cli(*command.split(), *at, env=reader)
        assert result.code == 0, (command, result.err)


@pytest.mark.long
def test_no_quorum(cli: Cli, etcd_cluster_factory: ClusterFactory) -> None:
    etcd = etcd_cluster_factory(3)
    at = ("--endpoints", ",".join(etcd.endpoints), "--timeout", "1m")  # enough for several elections
    assert cli("cluster", "init", *at).code == 0
    etcd.kill(0)
    assert cli("db", "create", "one-less", *at).code == 0
    etcd.kill(1)
    result = cli("db", "create", "two-less", *at, "--timeout", "1s")
    assert result.code == 5
    assert "tried:" in result.err
    result = cli("health", *at, "--timeout", "4s", "-o", "json")
    assert result.code in (11, 12)  # the remaining member may still believe that there is a leader
    assert result.json["summary"]["answering"] == 1
    wait_until(lambda: "etcd has no majority" in cli("db", "list", *at, "--timeout", "1s").messages, "it is named")
    etcd.kill(2)
    result = cli("health", *at, "--timeout", "300ms", "-o", "json")
    assert (result.code, result.json["summary"]["verdict"]) == (11, "unavailable")


def check_advice(cli, arguments, *texts):
    """Repeats each command, because a busy machine may not connect within the short timeout."""
    for command in (("db", "list"), ("health",)):
        for timeout in ("200ms", "2s", "20s"):
            result = cli(*command, *arguments, "--timeout", timeout)
            screen = " ".join((result.out + result.err).split())
            if all(text in screen for text in texts):
                break
        else:
            pytest.fail(screen)
        assert not [word for word in ("TSI_", "majority", "More than half") if word in screen], screen


@pytest.mark.long
def test_expired_certificates(cli, etcd_binaries, etcd_cluster, etcd_prefix, tmp_path):
    authority = Authority()
    good = write(tmp_path / "good", authority.server(), authority.pem)
    old = write(tmp_path / "old", authority.server(expired=True), authority.pem)

    def using(files, endpoint):
        return "--endpoints", endpoint, f"--cacert={files.client_ca}", f"--cert={files.cert}", f"--key={files.key}"

    tls = TlsFiles(good.client_ca, good.cert, good.key)
    with Cluster(1, unsafe_no_fsync=True, binaries=etcd_binaries, tls=tls) as etcd:
        check_advice(cli, using(old, etcd.endpoints[0]), f"{old.cert} expired at 20", f"enew {old.cert}")
    for server, client, text in ((good, old, f"enew {old.cert}"), (old, good, "enew the certificate of that agent")):
        with Agent(
            AgentConfig(endpoints=tuple(etcd_cluster.endpoints), cluster=etcd_prefix, listen="127.0.0.1:0", tls=server)
        ) as agent:
            check_advice(cli, using(client, f"agents://{agent.address}"), "expired", text)


@pytest.mark.long
def test_first_start_without_an_etcd(cli, monkeypatch, request):
    lease = PortLease("127.0.0.1", 1)
    request.addfinalizer(lease.release)
    endpoint = f"127.0.0.1:{lease.ports[0]}"
    assert "there? an agent answers without etcd" in cli("shard", "status", "--endpoints", endpoint).messages
    monkeypatch.setattr("etcdmeta.consensus.channels._FIRST_START_ENDPOINTS", (endpoint,))
    check_advice(cli, ("--endpoints", endpoint), "etcd run --port 2379`")


def test_an_agent_that_is_down_is_not_called_etcd(cli, request):
    lease = PortLease("127.0.0.1", 1)
    request.addfinalizer(lease.release)
    result = cli("db", "list", "--endpoints", f"agent://127.0.0.1:{lease.ports[0]}", "--timeout", "200ms")
    assert "cannot reach an agent" in result.err


@pytest.mark.parametrize(("scheme", "count"), [("", 1), ("", 2), ("agent://", 1)])
def test_an_address_is_named_once(request, scheme, count):
    lease = PortLease("127.0.0.1", count)
    request.addfinalizer(lease.release)
    addresses = [f"127.0.0.1:{port}" for port in lease.ports]
    with pytest.raises(errors.Unavailable, match="cannot reach") as raised:
        MetaStore.open(scheme + ",".join(addresses), timeout=0.3)
    assert max(map(raised.value.message.count, addresses)) == 1


class _WebRequestHandler(BaseHTTPRequestHandler):
    def log_message(self, *_: object) -> None:
        """Do not log requests."""


@pytest.fixture
def web_server() -> Iterator[str]:
    with ThreadingHTTPServer(("127.0.0.1", 0), _WebRequestHandler) as server:
        thread = Thread(target=server.serve_forever)
        thread.start()
        yield f"127.0.0.1:{server.server_port}"
        server.shutdown()
        thread.join()


def test_endpoint_is_not_etcd(cli: Cli, web_server: str) -> None:
    result = cli("db", "list", "--endpoints", web_server, "--timeout", "1s")
    assert result.code == 5
    assert web_server in result.err


@pytest.mark.parametrize("endpoint", ["", "host:port", "http://", "a:1:2", "127.0.0.1:99999"])
def test_invalid_endpoint(cli: Cli, endpoint: str) -> None:
    assert cli("db", "list", "--endpoints", f"{endpoint},").code == 2


def test_schema_of_a_newer_version(etcd_cli: Cli, etcd_cluster: Cluster, etcd_prefix: str) -> None:
    keyspace = keys.Keyspace(etcd_prefix)
    record = ClusterRecord(cluster_id=1, epoch=1, oldest_reader=99, oldest_writer=99)
    strategy = open_strategy(etcd_cluster.endpoints)
    try:
        writes = (
            Put(keyspace.absolute(keys.CLUSTER), encode_record(record)),
            Put(keyspace.absolute(keys.GENERATION), b"nonce"),
        )
        assert strategy.transact(Transaction((), writes), deadline=time.monotonic() + 10).succeeded
    finally:
        strategy.close()
    for arguments in (("db", "list"), ("db", "create", "x"), ("cluster", "init")):
        result = etcd_cli(*arguments)
        assert (result.code, result.out) == (7, ""), arguments


@pytest.mark.long
def test_record_is_too_large(etcd_cli: Cli) -> None:
    etcd_cli("cluster", "init")
    etcd_cli("db", "create", "metrics")
    result = etcd_cli("cq", "create", "metrics", "q", "SELECT " + "x" * 2_000_000)
    assert result.code in (2, 4)
    assert etcd_cli("cq", "list", "-o", "name").out == ""
