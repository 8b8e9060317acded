"""The commands for clusters, databases, policies, groups, queries, subscriptions and users."""

from __future__ import annotations

import io
import subprocess
import sys
import time
from contextlib import closing
from pathlib import Path

import pytest

from etcdmeta.cli.runtime.execute import execute
from etcdmeta.cli.runtime.exit_codes import PartlyDone
from etcdmeta.cli.runtime.session import CliSession
from etcdmeta.commands.cluster import InitCluster
from etcdmeta.commands.database import CreateDatabase, DropDatabase
from etcdmeta.embedded import Cluster
from etcdmeta.errors import DatabaseNotFound
from etcdmeta.model.times import parse_time
from etcdmeta.report.databases import make_database_listing
from etcdmeta.store import MetaStore
from tests.cli.conftest import FORMATS, Cli
from tests.cli.etcd_choice import mostly_in_process, on_real_etcd
from tests.sizes import soak

pytestmark = mostly_in_process

NOW = "2026-11-23T12:00:00Z"


@pytest.fixture
def metrics(etcd_cli: Cli, etcd_store: MetaStore) -> Cli:
    """A cluster with two nodes, and a database with two copies."""
    for host in ("a:8088", "b:8088"):
        etcd_store.add_node(host)
    etcd_store.create_database("metrics", duration="30d", replicas=2)
    return etcd_cli


def generation(cli: Cli) -> int:
    number = cli("cluster", "info", "-o", "json").json["generation"]
    assert isinstance(number, int)
    return number


def test_error_without_a_cluster(etcd_cli: Cli) -> None:
    for arguments in (("db", "list"), ("cluster", "id"), ("node", "list")):
        result = etcd_cli(*arguments)
        assert (result.code, result.out) == (3, "")
        assert "etcdmeta cluster init" in result.err


@on_real_etcd
def test_cluster_init(etcd_cli: Cli, etcd_prefix: str) -> None:
    first = etcd_cli("cluster", "init")
    again = etcd_cli("cluster", "init")
    assert (first.code, again.code) == (0, 0)
    assert "nothing changed" in again.out
    cluster = etcd_cli("cluster", "info", "-o", "json")
    assert cluster.items[0]["name"] == etcd_prefix
    assert etcd_cli("cluster", "id").out.strip() == cluster.json["clusterId"]
    assert etcd_cli("cluster", "revision").out.strip() == str(cluster.json["revision"])


def test_print_roles_needs_no_etcd(cli: Cli) -> None:
    result = cli("cluster", "init", "--print-roles", "--cluster", "prod", "--endpoints", "127.0.0.1:1")
    assert result.code == 0
    assert "etcdctl role grant-permission etcdmeta-prod-reader read --prefix=true /etcdmeta/prod/state/" in result.lines
    assert not any("secret" in line for line in result.lines)


@on_real_etcd
def test_printed_roles_can_be_created(cli: Cli, etcd_cluster: Cluster, etcd_prefix: str) -> None:
    for line in cli("cluster", "init", "--print-roles", "--cluster", etcd_prefix).lines:
        if line.startswith("etcdctl"):
            etcd_cluster.etcdctl(*line.split()[1:])
    assert f"/etcdmeta/{etcd_prefix}/" in etcd_cluster.etcdctl("role", "get", f"etcdmeta-{etcd_prefix}-writer")


@on_real_etcd
def test_nodes(etcd_cli: Cli) -> None:
    joined = etcd_cli("node", "join", "--host", "a:8088", "--label", "zone=x", "-o", "json")
    assert joined.code == 0
    assert joined.items[0] | {"owners": 0} == joined.items[0]
    assert (joined.items[0]["id"], joined.items[0]["labels"]) == ("1", {"zone": "x"})
    assert "already registered as node 1; nothing changed" in etcd_cli("node", "join", "--host", "a:8088").out
    assert etcd_cli("node", "join", "--host", "a:8088", "--label", "zone=y").code == 4
    assert etcd_cli("node", "join", "--host", "no port").code == 2
    assert etcd_cli("node", "join", "--host", "b:8088").code == 0
    assert etcd_cli("node", "list", "-o", "name").lines == ["1", "2"]
    assert [item["host"] for item in etcd_cli("node", "show", "b:8088", "n1", "-o", "json").items] == [
        "b:8088",
        "a:8088",
    ]
    assert etcd_cli("node", "show", "c:8088").code == 3
    assert etcd_cli("node", "list", "--exit-code").code == 0, (
        "no node reports its liveness, so none is known to be down"
    )


@on_real_etcd
def test_node_remove(metrics: Cli) -> None:
    assert metrics("group", "create", "metrics", "--at", NOW).code == 0
    before = generation(metrics)
    forced = ("node", "remove", "a:8088", "--force", "--reason", "disk lost")
    assert metrics(*forced).code == 2, "no terminal to ask on"
    assert metrics("node", "remove", "a:8088", "--yes", "--force").code == 2, "no reason"
    refused = metrics("node", "remove", "a:8088", "--yes")
    assert refused.code == 4
    assert generation(metrics) == before
    assert "no other node can take over" in refused.err
    assert metrics(*forced, "--yes").code == 0
    assert metrics("node", "list", "-o", "name").lines == ["2"]
    assert "nothing changed" in metrics("node", "remove", "1", "--yes").out
    assert [item["state"] for item in metrics("node", "list", "--all", "-o", "json").items] == ["removed", "joined"]


@on_real_etcd
def test_databases(etcd_cli: Cli) -> None:
    etcd_cli("cluster", "init")
    created = etcd_cli("db", "create", "metrics", "--duration", "30d", "-o", "json")
    operation = created.json["summary"]["operations"][0]
    assert (operation["changed"], operation["generation"]) == (True, 2)
    assert created.items[0]["policies"] == ["autogen"]
    same = etcd_cli("db", "create", "metrics", "--duration", "30d")
    assert (same.code, "nothing changed" in same.out) == (0, True)
    assert etcd_cli("db", "create", "metrics", "--duration", "7d").code == 4
    assert etcd_cli("db", "list", "-o", "name").lines == ["metrics"]
    assert etcd_cli("db", "show", "nope").code == 3
    assert "keeps 30d" in etcd_cli("db", "show", "metrics").out
    assert etcd_cli("db", "list").lines[0].split() == [
        "NAME",
        "DEFAULT",
        "POLICY",
        "POLICIES",
        "GROUPS",
        "QUERIES",
        "USERS",
    ]


@pytest.mark.parametrize("name", ["", "\udcff", *map(soak, ["a/b", "..", "x" * 256, "a\0b", "a\nb", "\u200fעברית"])])
def test_invalid_database_names(etcd_cli: Cli, name: str) -> None:
    etcd_cli("cluster", "init")
    before = generation(etcd_cli)
    assert etcd_cli("db", "create", name).code == 2
    assert generation(etcd_cli) == before


@pytest.mark.parametrize("name", ["-dash", *map(soak, ["a.b", 'quo"te', "x" * 255, "עברית", "😀", "a b", "%2F="])])
def test_unusual_database_names(etcd_cli: Cli, name: str) -> None:
    etcd_cli("cluster", "init")
    assert etcd_cli("db", "create", "--", name).code == 0
    assert [item["name"] for item in etcd_cli("db", "list", "-o", "json").items] == [name]
    path = etcd_cli("rp", "list", "-o", "name").lines[0]
    assert etcd_cli("rp", "alter", "--replicas", "2", "--", path).code == 0, (
        "the printed name is accepted as an argument"
    )
    assert etcd_cli("db", "drop", "--yes", "--", name).code == 0


def test_drop_database_asks_for_confirmation(metrics: Cli) -> None:
    metrics("group", "create", "metrics", "--at", NOW)
    metrics("cq", "create", "metrics", "q", "SELECT 1")
    before = generation(metrics)
    without_terminal = metrics("db", "drop", "metrics")
    assert without_terminal.code == 2
    assert "1 policy, 1 shard group, 1 query" in without_terminal.err
    assert "--yes" in without_terminal.err
    no = metrics("db", "drop", "metrics", terminal=True, stdin="n\n")
    assert (no.code, no.out) == (130, "")
    assert "nothing was changed" in no.err
    assert generation(metrics) == before
    yes = metrics("db", "drop", "metrics", terminal=True, stdin="y\n")
    assert yes.code == 0
    assert metrics("db", "drop", "metrics", "--yes").code == 3


@on_real_etcd
def test_policies(metrics: Cli) -> None:
    assert metrics("rp", "create", "metrics.week", "--duration", "7d", "--replicas", "1", "--default").code == 0
    assert (
        "nothing changed"
        in metrics("rp", "create", "metrics.week", "--duration", "7d", "--replicas", "1", "--default").out
    )
    assert metrics("rp", "create", "metrics.week", "--duration", "8d", "--replicas", "1").code == 4
    assert metrics("rp", "create", "metrics", "--duration", "8d", "--replicas", "1").code == 2
    assert metrics("rp", "create", "nope.week", "--duration", "8d", "--replicas", "1").code == 3
    assert metrics("rp", "alter", "metrics.week").code == 2
    [altered] = metrics("rp", "alter", "metrics.week", "--name", "w.2", "--duration", "2w", "-o", "json").items
    assert (altered["name"], altered["duration"], altered["durationNs"]) == ("w.2", "336h0m0s", 1_209_600_000_000_000)
    assert metrics("rp", "set-default", "metrics.autogen").code == 0
    assert metrics("rp", "list", "metrics", "-o", "name").lines == ["metrics.autogen", 'metrics."w.2"']
    assert metrics("rp", "drop", 'metrics."w.2"', "--yes").code == 0
    assert metrics("rp", "list", "-o", "csv").lines[1].startswith("1,metrics,autogen,true,720h0m0s,")
    assert metrics("rp", "list", "nope").code == 3


@on_real_etcd
def test_groups(metrics: Cli) -> None:
    [created] = metrics("group", "create", "metrics.autogen", "--at", NOW, "-o", "json").items
    assert (created["start"], created["end"]) == ("2026-11-23T00:00:00Z", "2026-11-24T00:00:00Z")
    assert {owner["host"] for owner in created["shards"][0]["owners"]} == {"a:8088", "b:8088"}
    assert "nothing changed" in metrics("group", "create", "metrics", "--at", "1795435200000000000").out
    assert metrics("group", "create", "metrics", "--at", "1600-01-01").code == 2
    assert metrics("group", "list", "metrics.autogen", "-o", "name").lines == [created["id"]]
    assert metrics("group", "show", created["id"]).out.startswith("Group:")
    assert metrics("group", "show", "99").code == 3
    assert metrics("group", "show", "x").code == 2
    assert "--force" in metrics("group", "truncate", "metrics", "--at", NOW).err, "refused before the question"
    assert metrics("group", "truncate", "metrics", "--at", NOW, "--force").code == 2, "no terminal to ask on"
    assert metrics("group", "truncate", "metrics", "--at", NOW, "--force", "--yes").code == 0
    assert metrics("group", "list", "-o", "json").items[0]["truncatedAt"] == "2026-11-23T12:00:00Z"
    assert metrics("group", "truncate", "metrics", "--at", NOW, "--yes").out.count("nothing changed") == 1
    assert metrics("group", "delete", created["id"], "--yes").code == 0
    assert metrics("group", "list").lines[1:] == []
    assert metrics("group", "list", "--all", "-o", "json").items[0]["deletedAt"] is not None


def test_delete_groups_checks_all_ids_first(metrics: Cli) -> None:
    metrics("group", "create", "metrics", "--at", NOW)
    metrics("rp", "create", "metrics.b", "--duration", "INF", "--replicas", "1")
    metrics("group", "create", "metrics.b", "--at", NOW)
    before = generation(metrics)
    assert metrics("group", "delete", "1", "99", "--yes").code == 3, "checked before anything is deleted"
    assert generation(metrics) == before
    assert metrics("group", "delete", "1", "2", "--yes").out.count("marked") == 2


def test_the_deletion_of_a_successor_names_the_truncated_group(metrics: Cli) -> None:
    metrics("group", "create", "metrics", "--at", "2027-01-05")
    metrics("group", "truncate", "--at", "2027-01-05T06:00:00Z", "--force", "--yes")
    metrics("group", "create", "metrics", "--at", "2027-01-05T12:00:00Z")
    for ids, is_named in ((["2"], True), (["1", "2"], False)):
        asked = metrics("group", "delete", *ids, stdin="n\n", terminal=True).messages
        assert ("the truncated shard group 1" in asked) == is_named


def test_partly_done_names_finished_commands(environ: dict[str, str]) -> None:
    session = CliSession(environ | {"ETCDMETA_ENDPOINTS": "local://"}, io.StringIO(), io.StringIO(), io.StringIO())
    commands = [
        InitCluster(cluster_id=1, epoch=1),
        CreateDatabase(name="a"),
        DropDatabase(name="nope"),
        CreateDatabase(name="b"),
    ]
    with closing(session):
        with pytest.raises(PartlyDone, match="2 operations") as caught:
            execute(session, *commands, show=lambda snap: make_database_listing(snap.databases()))
        assert isinstance(caught.value.cause, DatabaseNotFound)
        assert [view.name for view in session.store().snapshot().databases()] == ["a"]
    assert isinstance(session.stdout, io.StringIO)
    assert "created database 'a'" in session.stdout.getvalue()


@on_real_etcd
def test_precreate(metrics: Cli, monkeypatch: pytest.MonkeyPatch) -> None:
    noon = parse_time(NOW, now=0)
    monkeypatch.setattr(time, "time_ns", lambda: noon)  # the number of groups depends on the time of day
    metrics("group", "create", "metrics", "--at", "now")
    result = metrics("group", "precreate", "--ahead", "3d", "-o", "json")
    assert result.code == 0
    assert len(result.items) == len(result.json["summary"]["operations"]) == 3
    assert "nothing changed" in metrics("group", "precreate", "metrics", "--ahead", "1d").out


@pytest.mark.long
def test_continuous_queries_are_said_to_be_only_stored(metrics: Cli) -> None:
    statement = "CREATE CONTINUOUS QUERY r ON metrics BEGIN SELECT v INTO t FROM m END"
    for command in (("cq", "create", "metrics", "q", "SELECT 1"), ("query", statement)):
        created = metrics(*command)
        assert (created.code, created.err.count("only stored")) == (0, 1)
        (warning,) = metrics(*command, "-o", "json").json["warnings"]
        assert "the database's job, and the reference node does not" in warning


def test_subscriptions_are_said_to_be_only_stored(metrics: Cli) -> None:
    statement = "CREATE SUBSCRIPTION t ON metrics.autogen DESTINATIONS ALL 'udp://h:2'"
    for command in (("sub", "create", "metrics.autogen", "s", "udp://h:2"), ("query", statement)):
        created = metrics(*command)
        assert (created.code, created.err.count("subscriptions are only stored")) == (0, 1)


@pytest.mark.long
@pytest.mark.parametrize(("noun", "place"), [("cq", "metrics"), ("sub", "metrics.autogen")])
def test_lists_say_what_is_only_stored(metrics: Cli, noun: str, place: str) -> None:
    assert "only stored" not in metrics(noun, "list").err
    metrics(noun, "create", place, "x", "udp://h:2")
    assert metrics(noun, "list").err.count("only stored") == 1
    (warning,) = metrics(noun, "list", "-o", "json").json["warnings"]
    assert "only stored" in warning


@on_real_etcd
def test_queries_and_subscriptions(metrics: Cli) -> None:
    assert metrics("cq", "create", "metrics", "q", "SELECT a\nFROM b").code == 0
    assert "nothing changed" in metrics("cq", "create", "metrics", "q", "select A\nfrom B").out
    assert metrics("cq", "create", "metrics", "q", "SELECT c").code == 4
    assert metrics("cq", "list").lines[1] == "metrics   q     SELECT a\\nFROM b"
    assert metrics("cq", "drop", "metrics", "nope", "--yes").code == 3
    assert metrics("cq", "drop", "metrics", "q", "--yes", "-o", "json").items[0]["query"] == "SELECT a\nFROM b"
    subscribe = ("sub", "create", "metrics.autogen", "s", "http://h:1", "udp://h:2")
    assert metrics(*subscribe, "--mode", "any").code == 0
    assert "nothing changed" in metrics(*subscribe, "--mode", "ANY").out
    assert metrics(*subscribe, "--mode", "ALL").code == 4
    assert metrics("sub", "create", "metrics.autogen", "t", "gopher://h:1").code == 2
    assert metrics("sub", "list", "metrics", "-o", "json").items[0]["destinations"] == ["http://h:1", "udp://h:2"]
    assert metrics("sub", "drop", "metrics.autogen", "s", "--yes").code == 0


@on_real_etcd
def test_users(metrics: Cli, tmp_path: Path) -> None:
    secret = tmp_path / "secret"
    secret.write_text("geheim\n")
    secret.chmod(0o600)
    created = metrics("user", "create", "bob", "--password-file", str(secret), "-o", "json")
    assert created.code == 0
    assert "geheim" not in created.out + created.err
    again = metrics("user", "create", "bob", "--password-file", str(secret), "-o", "json")
    assert (again.code, again.json["warnings"]) == (0, ["its password was not changed"])
    assert metrics("user", "create", "bob", env={"ETCDMETA_USER_PASSWORD": "another"}).code == 4
    assert metrics("user", "create", "eve").code == 2, "no password"
    assert metrics("user", "verify", "bob", "--password-file", "-", stdin="geheim\n").code == 0
    assert metrics("user", "verify", "bob", env={"ETCDMETA_USER_PASSWORD": "wrong"}).code == 4
    assert metrics("user", "grant", "bob", "metrics", "READ").code == 0
    assert metrics("user", "grant", "bob", "metrics", "everything").code == 2
    assert metrics("user", "grant", "bob", "nope", "read").code == 3
    assert metrics("user", "grants", "bob", "-o", "csv").lines == ["user,database,privilege", "bob,metrics,read"]
    assert "1 user would lose privileges" in metrics("db", "drop", "metrics").err
    assert metrics("user", "revoke", "bob", "metrics", "--yes").code == 0
    assert metrics("user", "grants", "-o", "csv").lines[1:] == ["bob,metrics,none"], (
        "InfluxDB keeps revoked privileges like this"
    )
    assert "would lose privileges" not in metrics("db", "drop", "metrics").err
    passwd = metrics("user", "passwd", "bob", env={"ETCDMETA_USER_PASSWORD": "other"})
    assert passwd.code == 0
    assert metrics("user", "verify", "bob", env={"ETCDMETA_USER_PASSWORD": "other"}).code == 0
    assert metrics("user", "drop", "bob", "--yes").code == 0
    assert metrics("user", "drop", "bob", "--yes").code == 3


CHANGES = [
    ("cluster", "init"),
    ("node", "join", "--host", "c:8088"),
    ("node", "remove", "b:8088", "--force", "--reason", "disk lost"),
    ("db", "create", "other"),
    ("db", "drop", "metrics"),
    ("rp", "create", "metrics.b", "--duration", "7d", "--replicas", "1"),
    ("rp", "alter", "metrics.autogen", "--replicas", "1"),
    ("rp", "set-default", "metrics.autogen"),
    ("rp", "drop", "metrics.autogen"),
    ("group", "create", "metrics", "--at", "2027-01-01"),
    ("group", "delete", "1"),
    ("group", "delete", "--expired"),
    ("group", "precreate", "--ahead", "30d"),
    ("group", "truncate", "--at", NOW, "--force"),
    ("cq", "create", "metrics", "r", "SELECT 1"),
    ("cq", "drop", "metrics", "q"),
    ("sub", "create", "metrics.autogen", "t", "http://h:1"),
    ("sub", "drop", "metrics.autogen", "s"),
    ("user", "create", "eve"),
    ("user", "passwd", "bob"),
    ("user", "grant", "bob", "metrics", "read"),
    ("user", "revoke", "bob", "metrics"),
    ("user", "drop", "bob"),
]


def test_dry_run_writes_nothing(metrics: Cli) -> None:
    password = {"ETCDMETA_USER_PASSWORD": "geheim"}
    metrics("group", "create", "metrics", "--at", NOW)
    metrics("cq", "create", "metrics", "q", "SELECT 1")
    metrics("sub", "create", "metrics.autogen", "s", "http://h:1")
    metrics("user", "create", "bob", env=password)
    before = generation(metrics)
    for change in CHANGES:
        result = metrics(*change, "--dry-run", "-o", "json", env=password)
        assert result.code == 0, (change, result.err)
        assert result.json["kind"] == "PlanList"
        [plan] = result.items
        assert plan["changed"] == bool(plan["written"]), change
        assert "geheim" not in result.out
    for change in (("db", "drop", "metrics"), ("user", "create", "eve"), ("user", "passwd", "bob")):
        text = metrics(*change, "--dry-run", env=password)
        assert "dry run: nothing was written" in text.err
        assert "geheim" not in text.out
    assert generation(metrics) == before


@pytest.mark.long
@pytest.mark.parametrize("forms", FORMATS)
def test_every_list_in_every_format(metrics: Cli, forms: tuple[str, ...]) -> None:
    for noun in ("node", "db", "rp", "group", "cq", "sub", "user"):
        for form in forms:
            result = metrics(noun, "list", "-o", form)
            assert result.code == 0, (noun, form)
            assert "\x1b" not in result.out
            if form == "json":
                assert result.json["ageSeconds"] >= 0


@on_real_etcd
def test_quiet_and_verbose(metrics: Cli) -> None:
    quiet = metrics("record", "set", "limits", "1", "-q")
    assert (quiet.code, quiet.out, quiet.err) == (0, "", "")
    verbose = metrics("db", "list", "-v").err
    assert "trying endpoints" in verbose
    assert "(ETCDMETA_ENDPOINTS)" in verbose


@on_real_etcd
def test_config_test_and_version(metrics: Cli, etcd_cluster: Cluster) -> None:
    result = metrics("config", "test", "-o", "json")
    assert result.code == 0
    assert [item["endpoint"] for item in result.items] == list(etcd_cluster.endpoints)
    assert all(item["version"] == etcd_cluster.binaries.version_text for item in result.items)
    assert f"etcd {etcd_cluster.endpoints[0]}" in metrics("version", "--etcd").out


def test_unreachable_etcd(cli: Cli) -> None:
    result = cli("db", "list", "--endpoints", "127.0.0.1:1", "--timeout", "300ms")
    assert (result.code, result.out) == (5, "")
    assert "127.0.0.1:1 (flag --endpoints)" in result.err


def test_cluster_name_with_slash_is_refused(cli: Cli, etcd_cluster: Cluster) -> None:
    result = cli("db", "list", "--cluster", "a/b", "--endpoints", etcd_cluster.endpoints[0])
    assert result.code == 2


@on_real_etcd
def test_etcd_run_removes_its_data(tmp_path: Path) -> None:
    command = [sys.executable, "-c", "import sys; from etcdmeta.cli.main import main; sys.exit(main(['etcd', 'run']))"]
    with subprocess.Popen(
        command,
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        text=True,
        env={"HOME": str(tmp_path), "TMPDIR": str(tmp_path), "PATH": "/usr/bin:/bin"},
    ) as process:
        assert process.stdout is not None
        assert process.stderr is not None
        export = process.stdout.readline()
        assert export.startswith("export ETCDMETA_ENDPOINTS=127.0.0.1:")
        assert "NOT FOR PRODUCTION" in process.stderr.readline()
        process.terminate()
        assert process.wait(60) == 0
    assert list(tmp_path.iterdir()) == []
