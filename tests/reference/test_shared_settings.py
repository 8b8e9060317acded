"""A node whose flags suffice starts, whatever the variables and the configuration file say."""

import io
import socket
from typing import NamedTuple

import pytest

from etcdmeta.agent import AgentConfig
from etcdmeta.agent.datadir import NodeIdentity, save_identity
from etcdmeta.agent.sources import MetadataSources, connect_etcd, save_sources
from etcdmeta.cli import node_program
from etcdmeta.cli.main import run
from etcdmeta.cli.runtime.session import CliSession
from etcdmeta.errors import WrongCluster
from etcdmeta.records.keys import Keyspace
from etcdmeta.reference.front import make_routes
from etcdmeta.reference.storage import Storage
from tests.sizes import soak

REQUIRED = "--data-dir db --host 127.0.0.1:8088"
FOLLOWED = {"ETCDMETA_NO_SYNC": "true"}


class Start(NamedTuple):
    code: int
    config: AgentConfig | None
    log: str


@pytest.fixture
def start(monkeypatch, tmp_path):
    """Runs the command line in this process, but starts no node."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(node_program, "DatabaseNode", lambda config, _storage, **_: config)

    def call(variables=(), file="", flags=REQUIRED, *, stdin="", run_node=lambda _: None):
        (tmp_path / "config.toml").write_bytes(file if isinstance(file, bytes) else file.encode())
        log, started = io.StringIO(), [None]
        session = CliSession({"ETCDMETA_CONFIG": "config.toml", **dict(variables)}, io.StringIO(stdin), log, log)
        monkeypatch.setattr(
            node_program, "_run_node", lambda _, config, url: run_node(config) or started.append(config)
        )
        monkeypatch.setattr(node_program, "main", lambda program: run(session, flags.split(), program))
        return Start(node_program.run_node_program(Storage, make_routes), started[-1], log.getvalue())

    return call


def connect(config):
    """The first thing that a real node does with its cluster and its endpoints is to check them."""
    Keyspace(config.cluster)
    connect_etcd(config, config.endpoints).close()


@pytest.fixture
def member(tmp_path):
    """The agent's directory of a node of the default cluster."""
    (directory := tmp_path / "db" / "agent").mkdir(parents=True)
    save_identity(directory / "node.json", NodeIdentity(node_id=1, cluster_id=7, cluster="default"))
    return directory


@pytest.mark.long
@pytest.mark.usefixtures("member")
@pytest.mark.parametrize(
    ("variables", "file", "named"),
    [
        soak({"ETCDMETA_CLUSTER": "prod"}, "", "cluster (ETCDMETA_CLUSTER)"),
        soak({"ETCDMETA_CLUSTER": "prod"}, 'cluster = "test"', "cluster (ETCDMETA_CLUSTER)"),
        soak({}, 'cluster = "a/b"', "cluster (config.toml)"),
        soak({"ETCDCTL_USER": "root"}, "", "user (ETCDCTL_USER)"),
        ({"ETCDCTL_USER": "root:geheim"}, 'password-file = "gone"', "user (ETCDCTL_USER), password-file"),
        soak({"ETCDCTL_CACERT": "gone"}, "", "cacert (ETCDCTL_CACERT)"),
        soak({"ETCDCTL_CERT": "alone"}, "", "cert (ETCDCTL_CERT)"),
        ({"ETCDCTL_ENDPOINTS": "ftp://root:geheim@a:1"}, "", "endpoints (ETCDCTL_ENDPOINTS)"),
        soak({"ETCDMETA_ENDPOINTS": "agents://a:1"}, "", "endpoints (ETCDMETA_ENDPOINTS)"),
        soak({"ETCDMETA_OUTPUT": "xml"}, "", "output (ETCDMETA_OUTPUT)"),
        soak({"ETCDMETA_LOG_FORMAT": "xml"}, "", "log-format (ETCDMETA_LOG_FORMAT)"),
        soak({"ETCDMETA_TIMEOUT": "30"}, "", "timeout (ETCDMETA_TIMEOUT)"),
        soak({"ETCDMETA_CONTEXT": "gone"}, "", "context 'gone'"),
        ({"ETCDMETA_CONFIG": "gone"}, "", "cannot read gone"),
        soak({"ETCDMETA_CONFIG": "db"}, "", "cannot read db"),
        soak({}, "[agent\n# tls-cert = 'a'", "not valid TOML"),
        ({}, 'password = "geheim"', "contains a password"),
        ({}, '[agent]\nlisten = "0.0.0.0:0"\nadvertise = "a:1"', "listen (config.toml, table agent), advertise"),
        soak({}, '[agent]\nttl = "soon"', "ttl (config.toml, table agent)"),
        soak({}, '[agent]\ndata-url = "http://a:1"', "data-url (config.toml, table agent)"),
    ],
)
def test_only_the_setting_that_cannot_be_followed_is_left_out(start, variables, file, named):
    code, config, log = start(FOLLOWED | variables, file)
    assert (code, config) == (0, start(FOLLOWED).config), log
    assert not config.sync
    (warning,) = log.splitlines()
    assert ("WARNING" in warning.upper(), named in warning, "geheim" in warning) == (True, True, False), warning


def test_the_ports_of_a_running_agent_are_left_to_it(start):
    with socket.create_server(("127.0.0.1", 0)) as taken:
        address = f"127.0.0.1:{taken.getsockname()[1]}"
        file = f'[agent]\nlisten = "{address}"\nadvertise = "a:1"\nmetrics = "{address}"\nlabel = "zone=a"'
        _, config, log = start(file=file)
    assert (config.listen, config.advertise, config.metrics_listen) == ("127.0.0.1:0", None, None)
    assert (config.labels, log.count("in use")) == ({"zone": "a"}, 2)


def test_a_new_node_follows_the_settings_and_a_flag_wins(start):
    variables = {"ETCDMETA_CLUSTER": "prod", "ETCDMETA_USER": "ann", "ETCDMETA_PASSWORD_FILE": "-"}
    _, config, log = start(variables, stdin="geheim\n")
    assert (config.cluster, config.user, config.password, log) == ("prod", "ann", "geheim", "")
    assert start({"ETCDMETA_CLUSTER": "prod"}, flags=f"{REQUIRED} --cluster test").config.cluster == "test"


@pytest.mark.parametrize(
    ("file", "flags", "text"),
    [
        ("", f"{REQUIRED} --user root", "no password"),
        ("", f"{REQUIRED} --ttl soon", "soon"),
        ("[agent", f"{REQUIRED} --config config.toml", "not valid TOML"),
        ('[agent]\ndata-dir = "db"\nhost = "a:1"\nttl = "soon"', "", "soon"),
        ('[agent]\ntls-cert = "alone"', REQUIRED, "--tls-key"),
        ('[agent]\nallow-read = "a"', REQUIRED, "TLS"),
        ('[agent\ntls-cert = "a"', REQUIRED, "not valid TOML"),
        ('[agent\ntls-cert = "a"'.encode("utf-16"), REQUIRED, "not valid TOML"),
    ],
)
def test_flags_a_named_file_and_the_protection_of_the_ports_are_binding(start, file, flags, text):
    code, config, log = start(file=file, flags=flags)
    assert (code, config, text in log, "starting without" in log) == (2, None, True, False), log


@pytest.mark.parametrize(
    ("variables", "file", "text"),
    [
        ({}, 'cluster = "prod"\ntimout = "5s"', "timout"),
        ({}, 'endpoints = "etcd-1:2379"\n[agent', "not valid TOML"),
        ({"ETCDMETA_CONFIG": "gone"}, "", "cannot read gone"),
        ({"ETCDMETA_CLUSTER": "prod/eu"}, "", "prod/eu"),
        ({"ETCDCTL_ENDPOINTS": "ftp://a:1"}, "", "ftp"),
    ],
)
def test_a_mistake_does_not_make_a_new_node_join_another_cluster(start, variables, file, text):
    code, config, log = start(variables, file, run_node=connect)
    assert (code, config, text in log, "starting without" in log) == (2, None, True, False), log


@pytest.mark.long
def test_a_new_node_leaves_out_a_broken_file_that_names_no_cluster(start):
    code, config, log = start(file='timout = "5s"')
    assert (code, config.cluster, "starting without" in log) == (0, "default", True), log


@pytest.mark.usefixtures("member")
def test_a_file_that_cannot_be_read_may_protect_a_port_that_others_reach(start):
    code, config, log = start({"ETCDMETA_CONFIG": "gone"}, flags="--data-dir db --host db-1:8088")
    assert (code, config, "cannot read gone" in log) == (2, None, True), log


@pytest.mark.usefixtures("member")
def test_no_password_is_sent_without_the_certificates(start):
    code, config, log = start({"ETCDCTL_CACERT": "gone", "ETCDCTL_USER": "root:geheim"})
    assert (code, config.user, config.password, "without TLS" in log) == (0, None, None, True), log

    variables = {"ETCDCTL_CACERT": "gone", "ETCDMETA_PASSWORD": "geheim"}
    _, config, log = start(variables, flags=f"{REQUIRED} --user root")
    assert (config.cacert, "starting without" in log) == ("gone", False), log


@pytest.mark.parametrize(("last", "expected"), [("localhost:2379", ("localhost:2379",)), ("third:1", None)])
def test_a_node_of_the_default_etcd_returns_to_it(start, member, last, expected):
    def run_node(config):
        if config.endpoints != (last,):
            raise WrongCluster("this etcd has another cluster")

    save_sources(member / "sources.json", MetadataSources((last,), ()))
    _, config, log = start({"ETCDCTL_ENDPOINTS": "other:1"}, run_node=run_node)
    assert (config and config.endpoints) == expected
    assert ("without the setting endpoints (ETCDCTL_ENDPOINTS)" in log) == bool(expected)
