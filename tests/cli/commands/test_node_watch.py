"""``node list --watch`` on a real etcd. What it does without etcd is in tests/cli/test_cut_off.py."""

from __future__ import annotations

import json

import pytest

from etcdmeta.cli.runtime.session import CliSession
from etcdmeta.embedded import Cluster
from tests.cli.conftest import Cli, idle_steps, validate
from tests.cli.processes import Process


def test_changes_as_json(etcd_cli: Cli) -> None:
    def change(session: CliSession) -> None:
        session.store().create_database("unrelated")
        for line in ("node join b:8088", "node label 1 zone=a", "node remove 2 --yes"):
            assert etcd_cli(*line.split()).code == 0

    etcd_cli("node", "join", "a:8088")
    with idle_steps(change):
        result = etcd_cli("node", "list", "--watch", "-o", "json", "--timeout", "30m")
    documents = [json.loads(line) for line in result.lines]
    for document in documents:
        validate(document)
    items = [item for document in documents for item in document["items"]]
    # A node is joining only for some seconds, which a busy machine may need, so there can be more changes.
    actions = [(item["action"], item["node"]["id"]) for item in items if item["action"] != "changed"]
    assert (result.code, actions) == (0, [("present", "1"), ("appeared", "2"), ("disappeared", "2")])
    assert any(item["action"] == "changed" and item["node"]["labels"] == {"zone": "a"} for item in items)


@pytest.mark.long
def test_on_a_terminal(etcd_cli: Cli, etcd_cluster: Cluster, etcd_prefix: str) -> None:
    etcd_cli("node", "join", "a:8088")
    env = {"ETCDMETA_ENDPOINTS": ",".join(etcd_cluster.endpoints) + ",", "ETCDMETA_CLUSTER": etcd_prefix}
    with Process("node", "list", "-w", env=env, terminal=(80, 24)) as watching:
        watching.read_until(r"\x1b\[\?1049h.*a:8088")
        etcd_cli("node", "join", "b:8088")
        watching.read_until("b:8088")
        assert watching.end() == 130
    assert "b:8088" in watching.out.partition("\x1b[?1049l")[2], "the last screen stays visible"


def test_usage_errors(etcd_cli: Cli) -> None:
    assert etcd_cli("node", "list", "--watch", "-o", "csv").code == 2
    assert etcd_cli("node", "list", "--watch", "--at-generation", "1").code == 2
