"""`node weight`, `--weight` and `--shards-per-group` on a real etcd."""

from __future__ import annotations

import pytest

from tests.cli.conftest import Cli


@pytest.fixture
def cli(etcd_cli: Cli) -> Cli:
    assert "with weight 2 " in etcd_cli("node", "join", "a:8088", "--weight", "2").out
    return etcd_cli


def weight(cli: Cli) -> float:
    return float(cli("node", "show", "1", "-o", "json").items[0]["weight"])


def test_node_weight(cli: Cli) -> None:
    assert "result would be: node 1 (a:8088) has weight 4" in cli("node", "weight", "n1", "4", "--dry-run").out
    assert weight(cli) == 2
    result = cli("node", "weight", "a:8088", "0.5")
    assert (result.code, result.err, weight(cli)) == (0, "", 0.5)
    assert result.out.startswith("node 1 (a:8088) has weight 0.5 instead of 2 (generation ")
    assert "has weight 0.5 instead of 2" in cli("history", "-o", "json").out

    cli("db", "create", "d")
    cli("group", "create", "d.autogen", "--at", "now")
    assert "etcdmeta plan rebalance" in cli("node", "weight", "n1", "3").err
    again = cli("node", "weight", "n1", "3")
    assert (again.code, again.err, "nothing changed" in again.out) == (0, "", True)


@pytest.mark.long
def test_invalid_weights_change_nothing(cli: Cli) -> None:
    for text in ("0", "nan", "inf", "1e9", "1,5", "2TB", ""):
        result = cli("node", "weight", "n1", text)
        assert (result.code, result.out, "from 0.01 to 10000" in result.err) == (2, "", True), text
        assert ("node drain" in result.err) == (text == "0")
    assert cli("node", "weight", "n9", "2").code == 3
    assert cli("node", "join", "a:8088", "--weight", "3").code == 4
    assert weight(cli) == 2


def shard_counts(cli: Cli) -> list[int | None]:
    return [item["shardsPerGroup"] for item in cli("rp", "list", "-o", "json").items]


@pytest.mark.long
def test_shards_per_group(cli: Cli) -> None:
    cli("db", "create", "d", "--shards-per-group", "6")
    cli("rp", "create", "d.p", "--duration", "1d", "--replicas", "1", "--shards-per-group", "4")
    assert shard_counts(cli) == [6, 4]
    assert "shard groups of 1w with 6 shards" in cli("db", "show", "d").out
    assert "shards per group: auto" in cli("rp", "alter", "d.p", "--shards-per-group", "auto").out
    assert [line.split()[-1] for line in cli("rp", "list").out.splitlines()] == ["SHARDS/GROUP", "6", "auto"]

    for text in ("0", "-1", "1001", "2.5", "many"):
        assert cli("rp", "alter", "d.autogen", "--shards-per-group", text).code == 2, text
    assert cli("db", "create", "d", "--shards-per-group", "auto").code == 4
    for statement in (
        "CREATE DATABASE d WITH REPLICATION 1",
        "CREATE RETENTION POLICY autogen ON d DURATION INF REPLICATION 1",
        "ALTER RETENTION POLICY autogen ON d REPLICATION 2",
    ):
        assert cli("query", statement).code == 0, statement
    assert shard_counts(cli) == [6, None]


@pytest.mark.long
def test_export_to_influxdb_names_the_lost_settings(cli: Cli, tmp_path) -> None:
    cli("db", "create", "d", "--shards-per-group", "6")
    result = cli("export", str(tmp_path / "out"), "--format", "influxdb", "--dialect", "0.10")
    assert (result.code, "node's weight" in result.err, "policy's shards per group" in result.err) == (4, True, True)
