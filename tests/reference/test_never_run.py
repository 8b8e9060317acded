"""Reference nodes run no continuous queries and forward to no subscriptions, so those cannot be created."""

import subprocess
import sys

import pytest

from etcdmeta import Job, MetaStore, admin, reference
from etcdmeta.cli import node_program
from etcdmeta.demo.nodes import reference_nodes
from etcdmeta.embedded.ports import PortLease
from etcdmeta.errors import Refused
from etcdmeta.reference.storage import Storage
from tests.agent.http_client import ask
from tests.rigs.nodes import TIMEOUT

QUERY = "CREATE CONTINUOUS QUERY {} ON d BEGIN SELECT mean(v) INTO means FROM m GROUP BY time(1h) END"
SUBSCRIPTION = "CREATE SUBSCRIPTION {} ON d.autogen DESTINATIONS ALL 'udp://localhost:9'"


@pytest.mark.long
def test_every_interface_refuses_and_health_names_the_stored_ones(etcd_cluster, etcd_prefix, tmp_path, request):
    endpoint = etcd_cluster.endpoints[0]
    options = "--endpoints", endpoint, "--cluster", etcd_prefix
    lease = PortLease("127.0.0.1", 1)
    request.addfinalizer(lease.release)

    def run(*words):
        command = [sys.executable, "-m", "etcdmeta", *words, *options]
        return subprocess.run(command, capture_output=True, text=True, timeout=TIMEOUT, check=False)

    with (
        reference_nodes(1, tmp_path) as (node,),
        MetaStore.open(endpoint, cluster=etcd_prefix) as store,
    ):
        store.init_cluster()
        store.query(f"CREATE DATABASE d; {QUERY.format('old')}; {SUBSCRIPTION.format('old')}")
        node.start(*options, "--ttl", "60s", "--metrics", str(lease.ports[0]))
        store.wait_for(lambda now: any(each.runs_no_queries for each in now.nodes()), TIMEOUT)

        for statement in (QUERY.format("new"), SUBSCRIPTION.format("new"), QUERY.format("old")):
            with pytest.raises(Refused, match="no node of this cluster"):
                store.query(statement)
            assert "no node of this cluster" in ask(lease.ports[0], q=statement).results[0]["error"]
        with MetaStore.open(f"agent://{node.agent}", cluster=etcd_prefix) as remote, pytest.raises(Refused):
            remote.query(QUERY.format("new"))
        for words in (
            ["cq", "create", "d", "new", "SELECT"],
            ["sub", "create", "d.autogen", "new", "udp://localhost:9"],
        ):
            ended = run(*words)
            assert (ended.returncode, "no node of this cluster" in ended.stderr) == (4, True)

        def list_reasons():
            return [text for text in admin.health(store, any_version=True).reasons if "no node" in text]

        assert list_reasons() == [
            "no node runs 1 continuous query: 'old' in 'd'",
            "no node forwards points to 1 subscription: 'old' in 'd'",
        ]
        assert run("export", str(tmp_path / "export.json")).returncode == 0
        store.query("DROP CONTINUOUS QUERY old ON d; DROP SUBSCRIPTION old ON d.autogen")
        assert list_reasons() == []

        imported = run("import", str(tmp_path / "export.json"), "--db", "d", "--as", "copy", "--yes")
        assert imported.returncode == 0, imported.stderr
        assert len(list_reasons()) == 2

        node.stop()
        store.wait_for(lambda now: now.is_live(1) is False, TIMEOUT)
        with pytest.raises(Refused, match="no node of this cluster"):
            store.query(QUERY.format("new"))


@pytest.mark.parametrize(
    ("options", "is_known"),
    [
        ({}, True),
        ({"storage": Storage}, True),
        ({"jobs": iter([Job("roll-up", 60, lambda run: None)])}, False),
        ({"routes": lambda node: []}, False),
        ({"check_write": lambda node, database, rows: None}, False),
    ],
)
def test_a_program_whose_own_code_gets_the_node_may_run_them(monkeypatch, options, is_known):
    monkeypatch.setattr(node_program, "run_node_program", lambda *_, **more: more)
    with pytest.raises(SystemExit) as ended:
        reference.main(**options)
    assert ended.value.code["runs_no_queries"] is is_known
    assert len(list(ended.value.code["jobs"])) == ("jobs" in options)
