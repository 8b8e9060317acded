"""``cluster upgrade`` on a real etcd, with agents of this version and of a newer one.

The newer programs are this version, in which ``SCHEMA_VERSION`` is 2.
"""

from __future__ import annotations

import subprocess
import sys
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import pytest

from etcdmeta import MetaStore, errors
from etcdmeta.commands.cluster import UpgradeSchema
from etcdmeta.embedded import Cluster
from etcdmeta.model.entities import Liveness
from etcdmeta.records import keys
from etcdmeta.records.codec import encode_record
from etcdmeta.records.transaction import Put, Transaction
from tests.agent.processes import AgentProcess
from tests.cli.conftest import Cli, CliResult

TIMEOUT = 60.0


@pytest.fixture
def newer(tmp_path: Path) -> dict[str, str]:
    """The environment in which etcdmeta is a newer version."""
    code = "from etcdmeta.records import codec\ncodec.SCHEMA_VERSION = 2\n"
    (tmp_path / "sitecustomize.py").write_text(code)
    return {"PYTHONPATH": str(tmp_path)}


@pytest.fixture
def start_agent(tmp_path: Path, etcd_cluster: Cluster, etcd_store: MetaStore) -> Iterator[Callable[..., AgentProcess]]:
    with ExitStack() as running:

        def start(name: str, env: dict[str, str] | None = None) -> AgentProcess:
            options = {
                "--data-dir": str(tmp_path / name),
                "--host": f"{name}:8088",
                "--listen": "127.0.0.1:0",
                "--endpoints": ",".join(etcd_cluster.endpoints),
                "--cluster": etcd_store.cluster_name,
            }
            words = [word for option in options.items() for word in option]
            return running.enter_context(AgentProcess(tmp_path, *words, env=env))

        yield start


@pytest.mark.long
def test_rolling_upgrade(
    etcd_cli: Cli, etcd_cluster: Cluster, etcd_store: MetaStore, start_agent: Any, newer: dict[str, str]
) -> None:
    def run_newer(*arguments: str) -> CliResult:
        with pytest.MonkeyPatch.context() as patch:
            for module in ("cli.commands.cluster", "cache.continuity", "store.commit_requests"):
                patch.setattr(f"etcdmeta.{module}.SCHEMA_VERSION", 2)
            return etcd_cli(*arguments)

    def run_newer_process(*arguments: str) -> subprocess.CompletedProcess[str]:
        connection = ("--endpoints", ",".join(etcd_cluster.endpoints), "--cluster", etcd_store.cluster_name)
        return subprocess.run(
            [sys.executable, "-m", "etcdmeta", *connection, *arguments],
            env=newer,
            capture_output=True,
            text=True,
            timeout=TIMEOUT,
            check=False,
        )

    old = start_agent("db-1")
    old.wait_for_log("ready")
    start_agent("db-2", newer).wait_for_log("ready")
    etcd_store.add_node("db-3:8088")
    result = etcd_cli("cluster", "upgrade", "--yes")
    assert result.code == 0
    assert "the cluster already requires schema version 1; nothing changed" in result.lines[-1]

    refused = run_newer("cluster", "upgrade", "--yes")
    assert refused.code == 4
    shown = {words[1]: words[3] for words in map(str.split, refused.lines[1:])}
    assert shown == {"db-1:8088": "1", "db-2:8088": "2", "db-3:8088": "?"}
    assert "n1 (db-1:8088, etcdmeta " in refused.err
    assert "db-2" not in refused.err

    assert old.end() == 0
    start_agent("db-1", newer).wait_for_log("ready")
    result = etcd_cli("node", "list", "-o", "json")
    assert [item["schemaVersion"] for item in result.items] == [2, 2, None]
    assert "dry run: nothing was written" in run_newer("cluster", "upgrade", "--dry-run").err
    assert "add --yes" in run_newer("cluster", "upgrade").err
    etcd_store.create_database("metrics")  # older programs still write

    done = run_newer_process("cluster", "upgrade", "--yes")  # The store in this process must stay old meanwhile.
    assert "the cluster now requires schema version 2 (generation " in done.stdout, done.stderr

    with pytest.raises(errors.SchemaTooNew):
        etcd_store.create_database("logs")
    assert etcd_store.snapshot().find_database("metrics") is not None, "the last snapshot is kept"
    assert start_agent("db-4").wait() == 7
    result = etcd_cli("db", "list")
    assert result.code == 7
    assert "upgrade etcdmeta on this machine" in result.err

    again = run_newer("cluster", "upgrade", "--yes")
    assert "the cluster already requires schema version 2; nothing changed" in again.out
    assert run_newer("db", "list", "-o", "name").out == "metrics\n"


def test_agent_that_joins_meanwhile(etcd_store: MetaStore, monkeypatch: pytest.MonkeyPatch) -> None:
    """A compare finds the new agent, so the upgrade is prepared again, and refused."""
    node, transact = etcd_store.add_node("db-1:8088"), etcd_store.strategy.transact
    live_key = etcd_store.keyspace.absolute(keys.liveness(node.id))

    def transact_late(transaction: Transaction, **options: Any) -> Any:
        monkeypatch.undo()
        record = Liveness(node_id=node.id, instance=1, since=1, version="0.1")
        transact(Transaction((), (Put(live_key, encode_record(record)),)), **options)
        return transact(transaction, **options)

    monkeypatch.setattr(etcd_store.strategy, "transact", transact_late)
    with pytest.raises(errors.OldAgentsRunning, match=r"n1 \(db-1:8088, etcdmeta 0\.1\)"):
        etcd_store.execute(UpgradeSchema(version=2))
    cluster = etcd_store.snapshot().cluster
    assert cluster is not None
    assert (cluster.oldest_reader, cluster.oldest_writer) == (1, 1)
