"""`node leave`: a node leaves the cluster, authorised by the secret in its data directory."""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING

import pytest

from etcdmeta.agent import AgentConfig
from etcdmeta.agent.datadir import DataDirectory
from etcdmeta.agent.membership import NodeMembership
from etcdmeta.store import MetaStore
from etcdmeta.testing.stores import serve_agent
from tests.sizes import soak

if TYPE_CHECKING:
    from tests.cli.conftest import Cli


@pytest.fixture
def data_dir(etcd_store: MetaStore, tmp_path: Path) -> Path:
    path = tmp_path / "node"
    with DataDirectory(path) as directory:
        config = AgentConfig(data_dir=path, host="db-1:8088", endpoints=("e:1",), cluster=etcd_store.cluster_name)
        NodeMembership(config, directory).join(etcd_store, timeout=30)
    return path


@pytest.mark.parametrize("through", [soak("etcd"), "agent"])
def test_leave_through_etcd_and_through_an_agent(cli: Cli, etcd_store: MetaStore, data_dir: Path, through: str) -> None:
    with serve_agent(etcd_store) as serving:
        etcd = ",".join(etcd_store.strategy.endpoints)
        endpoints = etcd if through == "etcd" else f"agent://{serving.address}"
        where = ("--endpoints", endpoints, "--cluster", etcd_store.cluster_name)
        leave = ("node", "leave", "--data-dir", str(data_dir), *where)
        assert cli(*leave).code == 2, "it needs confirmation"
        assert cli(*leave, "--dry-run").code == 0
        assert [node.host for node in etcd_store.read_consistent().nodes()] == ["db-1:8088"]
        with DataDirectory(data_dir):
            running = cli(*leave, "--yes")
        assert running.code == 4
        assert "another agent uses the data directory" in running.err
        result = cli(*leave, "--yes")
        assert result.code == 0, result.err
        assert "node 1 (db-1:8088) has left (generation" in result.out
        assert etcd_store.read_consistent().nodes() == ()
        assert cli(*leave, "--yes").code == 0, "the same command again is not an error"


@pytest.mark.long
def test_after_a_restore_it_warns_of_kept_files(cli: Cli, etcd_store: MetaStore, data_dir: Path) -> None:
    where = ("--endpoints", ",".join(etcd_store.strategy.endpoints), "--cluster", etcd_store.cluster_name)
    leave = ("node", "leave", "--data-dir", str(data_dir), "--dry-run", *where)
    said = cli(*leave).messages
    assert "warning" not in said
    assert "all files of node 1 stay on its machine (db-1:8088)" in said
    etcd_store.accept_restore()
    assert "node 1 has not reported its files" in cli(*leave).messages


def test_a_directory_without_an_identity(cli: Cli, tmp_path: Path) -> None:
    result = cli("node", "leave", "--data-dir", str(tmp_path), "--yes")
    assert result.code == 2
    assert "does not contain a node that has joined" in result.err


@pytest.mark.long
def test_a_node_that_owns_shards_is_refused_before_the_confirmation(
    cli: Cli, etcd_store: MetaStore, data_dir: Path
) -> None:
    """A dry run is refused as well."""
    etcd_store.create_database("metrics")
    etcd_store.create_shard_group("metrics", "autogen", 0)
    where = ("--endpoints", ",".join(etcd_store.strategy.endpoints), "--cluster", etcd_store.cluster_name)
    for more in (("--dry-run",), (), ("--yes",)):
        result = cli("node", "leave", "--data-dir", str(data_dir), *where, *more)
        assert result.code == 4, result
        assert "owns 1 of the live shards" in result.err
        assert " node drain 1`" in result.err
    assert etcd_store.read_consistent().node(1).state == "joined"


@pytest.mark.long
@pytest.mark.parametrize("verb", ["leave", "remove"])
def test_a_dry_run_describes_both_steps(cli: Cli, etcd_store: MetaStore, data_dir: Path, verb: str) -> None:
    where = ("--endpoints", ",".join(etcd_store.strategy.endpoints), "--cluster", etcd_store.cluster_name)
    node = ("--data-dir", str(data_dir)) if verb == "leave" else ("1",)
    result = cli("node", verb, *node, *where, "--dry-run")
    assert result.code == 0, result
    assert "then node 1 is removed, and another node can use the address db-1:8088" in result.err
