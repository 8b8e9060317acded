"""`--shard-size` on a real etcd."""

import json

import pytest

from tests.report.reported_sizes import report_sizes

pytestmark = pytest.mark.long


@pytest.fixture
def cli(etcd_cli):
    etcd_cli("node", "join", "a:8088")
    assert "shard size 1.0 GiB" in etcd_cli("db", "create", "d", "--shard-size", "1GiB").out
    return etcd_cli


def list_sizes(cli):
    return [item["shardSizeBytes"] for item in cli("rp", "list", "-o", "json").items]


def test_the_size_is_set_shown_and_turned_off(cli):
    created = cli("rp", "create", "d.p", "--duration", "30d", "--replicas", "1", "--shard-size", "512mib")
    assert "720 shards in 30d" in " ".join(created.err.split())
    assert list_sizes(cli) == [2**30, 2**29]
    assert "shard groups of up to 1w, shard size 1.0 GiB" in cli("db", "show", "d").out
    assert "shard size: off" in cli("rp", "alter", "d.p", "--shard-size", "off").out
    assert [line.split()[-1] for line in cli("rp", "list").out.splitlines()] == ["SIZE", "GiB", "off"]

    assert "8,760 shards a year" in cli("rp", "alter", "d.autogen", "--shard-size", "1KiB", "--dry-run").out
    for text in ("0", "-1", "1,5GiB", "1XB", "", "9999999999TiB"):
        result = cli("rp", "alter", "d.autogen", "--shard-size", text)
        assert (result.code, "off" in result.err) == (2, True), text
    assert cli("db", "create", "d", "--shard-size", "off").code == 4
    for statement in (
        "CREATE DATABASE d WITH REPLICATION 1",
        "CREATE RETENTION POLICY autogen ON d DURATION INF REPLICATION 1",
        "ALTER RETENTION POLICY autogen ON d SHARD DURATION 1d",
    ):
        assert cli("query", statement).code == 0, statement
    assert list_sizes(cli) == [2**30, None]


def test_a_backfill_of_huge_shards_degrades_the_cluster_until_the_printed_command_is_run(cli, etcd_store):
    def judge():
        return [cli(*line.split()).code for line in ("health --any-version", "shard status", "check --any-version")]

    cli("group", "create", "d.autogen", "--at", "now")
    cli("group", "create", "d.autogen", "--at", "2020-01-01T00:00:00Z")
    assert judge() == [0, 0, 0], "the first report may still come"
    report_sizes(
        etcd_store, 1, {etcd_store.read_consistent().policy("d").group_at(1577836800 * 10**9).shards[0].id: 7 * 2**30}
    )
    assert judge() == [10, 10, 1]
    words = cli("check", "--any-version").out
    assert "d.autogen has 1 shard (2) of up to 7.0 GiB, over 2 times its shard size of 1.0 GiB" in words
    assert cli(*words.split("`")[1].split()[1:]).code == 0
    assert judge() == [0, 0, 0]


def test_exports_keep_the_size_or_say_that_they_lose_it(cli, tmp_path):
    cli("export", str(tmp_path / "document"))
    (database,) = json.loads((tmp_path / "document").read_text())["databases"]
    assert database["policies"][0]["shardSizeBytes"] == 2**30
    cli("db", "drop", "d", "--yes")
    assert cli("import", str(tmp_path / "document"), "--yes").code == 0
    assert list_sizes(cli) == [2**30]

    result = cli("export", str(tmp_path / "out"), "--format", "influxdb", "--dialect", "0.10")
    assert (result.code, "policy's shard size" in result.err) == (4, True)
