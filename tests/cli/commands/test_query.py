"""``etcdmeta query``."""

from __future__ import annotations

import pytest

from tests.cli.conftest import Cli
from tests.cli.etcd_choice import mostly_in_process, on_real_etcd

pytestmark = mostly_in_process


@pytest.fixture
def query(etcd_cli: Cli) -> Cli:
    etcd_cli("node", "join", "one:8088")
    assert "created database 'd'" in etcd_cli("query", "CREATE DATABASE d").out
    etcd_cli("group", "create", "d.autogen", "--at", "2020-01-01")
    return lambda *arguments, **more: etcd_cli("query", *arguments, **more)


@on_real_etcd
def test_formats(query: Cli) -> None:
    assert query("SHOW DATABASES; SHOW USERS").lines == ["name: databases", "name", "d", "", "user  admin"]
    assert query("SHOW DATABASES", "-o", "csv").lines == ["name,tags,name", "databases,,d"]
    assert query("SHOW RETENTION POLICIES", "--db", "d", "-o", "name").lines == ["autogen"]
    (item,) = query("show databases", "-o", "json").items
    assert (item["statement"], item["series"][0]["values"]) == ("SHOW DATABASES", [["d"]])


def test_tokens_of_subscriptions_are_neither_arguments_nor_shown(query: Cli, etcd_cli: Cli) -> None:
    url = "http://kapacitor:s3cret@h:9092"
    create = f"CREATE SUBSCRIPTION s ON d.autogen DESTINATIONS ANY '{url}'"
    runs = [query(create), etcd_cli("sub", "create", "d.autogen", "s", url)]
    runs += [query("-", "-o", "json", *flags, stdin=create) for flags in (["--dry-run"], [])]
    runs += [query("SHOW SUBSCRIPTIONS"), etcd_cli("history", "-o", "json"), etcd_cli("sub", "list", "-o", "json")]
    assert [run.code for run in runs] == [2, 2, 0, 0, 0, 0, 0]
    assert runs[-1].items[0]["destinations"] == ["http://…@h:9092"]
    assert not any("s3cret" in run.out + run.err for run in runs)


@pytest.mark.long
def test_passwords_in_the_query_of_a_destination_are_not_shown(query: Cli, etcd_cli: Cli) -> None:
    url = "http://h:9092/in?u=me&p=s3cret&rp=week&api_Token=s3cret&%70=s3cret&a%5Bb%5D.key=s3cret&a=1;p=s3;s3cret"
    create = f"CREATE SUBSCRIPTION s ON d.autogen DESTINATIONS ALL '{url}'"
    runs = [query("-", "-o", "json", *flags, stdin=create) for flags in (["--dry-run"], [])]
    runs += [query("SHOW SUBSCRIPTIONS"), etcd_cli("history", "-o", "json"), etcd_cli("sub", "list", "-o", "json")]
    assert [run.code for run in runs] == [0] * 5
    assert runs[-1].items[0]["destinations"] == [
        "http://h:9092/in?u=me&p=…&rp=week&api_Token=…&%70=…&a%5Bb%5D.key=…&a=1;p=…"
    ]
    assert not any("s3cret" in run.out + run.err for run in runs)
    assert url in etcd_cli("export", "-", "--format", "json").out


@pytest.mark.long
@pytest.mark.parametrize("url", ["http://h:9092?p=s3cret", "http://me:s3cret@h:9092"])
def test_errors_hide_the_secret_of_a_url_in_the_wrong_place(query: Cli, etcd_cli: Cli, url: str) -> None:
    for arguments, code in (([url], 3), (["s", url], 2), ([url, "--log-format", "json"], 3)):
        run = etcd_cli("sub", "drop", "d.autogen", *arguments)
        assert (run.code, "h:9092" in run.err, "s3cret" in run.err) == (code, True, False)


def test_deleting_needs_confirmation(query: Cli) -> None:
    for statement, extent in {
        "DROP DATABASE d": "1 shard group",
        "DROP RETENTION POLICY autogen ON d": "1 shard group",
        "ALTER RETENTION POLICY autogen ON d DURATION 2w": "1 shard group",
        "DROP SHARD 1": "1 node",
    }.items():
        refused = query(f"CREATE DATABASE e; {statement}")
        assert (refused.code, extent in refused.err) == (2, True)
    assert "would be: dropped" in query("DROP DATABASE no; DROP DATABASE d", "--dry-run").out
    assert query("SHOW DATABASES", "-o", "name").lines == ["d"]
    assert "dropped" in query("DROP DATABASE d", "--yes").out


@pytest.mark.long
def test_exit_codes(query: Cli) -> None:
    codes = {"": 2, "SHOW": 2, "SHOW SERIES": 2, "SHOW GRANTS FOR u": 3, "CREATE DATABASE e; SHOW GRANTS FOR u": 8}
    assert {text: query(text).code for text in codes} == codes


def test_passwords_come_from_stdin(query: Cli) -> None:
    text = "CREATE USER u WITH PASSWORD 'hunter2'"
    refused, created = query(text), query("-", "-o", "json", stdin=text)
    assert (refused.code, created.items[0]["changed"]) == (2, True)
    assert "hunter2" not in refused.err + created.out
