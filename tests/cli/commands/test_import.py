"""``etcdmeta import``."""

from __future__ import annotations

import json
import os
import shutil
from pathlib import Path

import pytest

from etcdmeta.backup.document import write_document
from etcdmeta.embedded import Cluster
from etcdmeta.influxdb import decode
from etcdmeta.influxdb.sources import crc64
from etcdmeta.store import MetaStore
from etcdmeta.testing.stores import serve_agent
from tests.cli.conftest import Cli
from tests.cli.etcd_choice import mostly_in_process, on_real_etcd
from tests.cli.processes import run_until_killed
from tests.importing.sample_sources import make_metadata
from tests.influxdb.fixture_files import FIXTURES, NEGATIVE
from tests.sizes import soak

pytestmark = mostly_in_process

RICH = str(FIXTURES / "v0.9-owners" / "rich.bin")
SMALL = str(FIXTURES / "v0.9.6" / "small.bin")
SINGLE = str(FIXTURES / "v1.6" / "meta.db")
PORTABLE = FIXTURES / "v1.6" / "backup-portable"


def database_names(cli: Cli) -> list[str]:
    return cli("db", "list", "-o", "name").out.splitlines()


def test_preview_confirmation_and_import(etcd_cli: Cli) -> None:
    dry = etcd_cli("import", RICH, "--dry-run")
    assert dry.code == 0
    assert "11: telegraf, my db" in dry.out
    assert "transactions; nothing is visible before the last" in dry.out
    assert "time-unset" in dry.out
    assert "continuous queries are only stored" in dry.out
    assert "subscriptions are only stored" not in dry.out  # This version of InfluxDB has none.
    assert "subscriptions are only stored" in etcd_cli("import", str(FIXTURES / "v1.0.0" / "rich.bin"), "--dry-run").out
    assert "dry run: nothing was written" in dry.err
    assert etcd_cli("cluster", "id").code == 3  # there is no cluster yet
    unasked = etcd_cli("import", RICH)
    assert unasked.code == 2
    assert "problems, treated as listed" in unasked.err
    asked = etcd_cli("import", RICH, terminal=True, stdin="n\n")
    assert asked.code != 0
    assert etcd_cli("cluster", "id").code == 3
    done = etcd_cli("import", RICH, "--yes")
    assert done.code == 0
    generation = etcd_cli("cluster", "info", "-o", "json").json["generation"]
    assert done.out.splitlines()[-1].endswith(f"11 databases, 7 users, 387 shard groups (generation {generation})")
    assert len(database_names(etcd_cli)) == 11
    again = etcd_cli("import", RICH, "--yes")
    assert again.code == 0
    assert etcd_cli("cluster", "info", "-o", "json").json["generation"] == generation
    (listed,) = etcd_cli("import", "--list", "-o", "json").items
    assert (listed["state"], listed["databases"], listed["idsKept"]) == ("done", 11, ["node", "group", "shard"])
    assert "imported" in etcd_cli("history", "--limit", "1").out


@pytest.mark.soak
def test_problems_as_json(etcd_cli: Cli) -> None:
    (item,) = etcd_cli("import", RICH, "--dry-run", "-o", "json").items
    assert item["id"] is None
    assert item["names"][0] == "telegraf"
    dangling = [problem for problem in item["oddities"] if problem["rule"] == "dangling-default"]
    assert dangling == [
        {
            "rule": "dangling-default",
            "treatment": "repaired",
            "path": "Databases[10].DefaultRetentionPolicy",
            "what": "there is no policy 'default'",
            "done": "the database gets no default policy",
            "count": 1,
        }
    ]
    every = etcd_cli("import", RICH, "--dry-run", "--all").out
    assert every.count(": it is 0\n") == 12


@pytest.mark.long
def test_strict_refuses_a_source_with_problems(etcd_cli: Cli) -> None:
    result = etcd_cli("import", RICH, "--strict", "--yes")
    assert result.code == 4
    assert "--strict refuses a source with any problem" in result.err
    assert "without --strict they are repaired" in result.err
    dry = etcd_cli("import", RICH, "--strict", "--dry-run")
    assert dry.code == 4
    assert "this import would be refused, because --strict refuses a source with any problem" in dry.err
    assert etcd_cli("cluster", "id").code == 3


def test_refused_problem_is_reported_with_its_path(etcd_cli: Cli) -> None:
    result = etcd_cli("import", str(NEGATIVE / "odd-duplicate-shard-id.bin"), "--yes")
    assert result.code == 4
    assert "Shards[" in result.err
    assert "duplicate-shard-id" in result.err
    assert etcd_cli("cluster", "id").code == 3


@pytest.mark.parametrize(
    ("file", "words"),
    [
        (NEGATIVE / "truncated-50pct.bin", ("cannot decode InfluxDB's metadata",)),
        (NEGATIVE / "empty.bin", ("empty",)),
        (NEGATIVE / "missing-Databases.Name.bin", ("lacks the field Databases[0].Name",)),
        (Path("/nonexistent"), ("cannot read /nonexistent",)),
        (Path("/etc/hostname"), ("supported formats:",)),
    ],
)
def test_unreadable_source(etcd_cli: Cli, file: Path, words: tuple[str, ...]) -> None:
    result = etcd_cli("import", str(file), "--yes")
    assert result.code == 2
    assert all(word in result.err for word in words), result.err
    assert result.out == ""


@pytest.mark.long
def test_owner_for_shards_without_owner(etcd_cli: Cli) -> None:
    assert etcd_cli("node", "join", "--host", "one:8088").code == 0
    alone = etcd_cli("import", SINGLE, "--dry-run")
    assert "222 shards; --owner NODE assigns one" in alone.out
    assert etcd_cli("import", SINGLE, "--owner", "nobody", "--yes").code == 3
    assert etcd_cli("import", SINGLE, "--owner", "one:8088", "--yes").code == 0
    status = etcd_cli("shard", "status", "-o", "json")
    assert {owner["nodeId"] for item in status.items for owner in item["owners"]} == {"1"}
    secrets = json.loads((FIXTURES / "v1.6" / "users.json").read_text())
    verified = etcd_cli(
        "user", "verify", "admin", "--password-file", _write_password_file(secrets["admin"]["password"])
    )
    assert verified.code == 0


@pytest.mark.long
@pytest.mark.parametrize("options", [soak(()), ("--db", "telegraf", "--as", "taken")], ids=["all", "one-database"])
def test_owner_without_effect_is_a_warning(etcd_cli: Cli, options: tuple[str, ...]) -> None:
    """``--owner`` may be given as a precaution. It must neither fail nor map a node that does not exist."""
    assert etcd_cli("node", "join", "--host", "one:8088").code == 0
    dry = etcd_cli("import", RICH, "--owner", "one:8088", "--dry-run", *options)
    assert dry.code == 0, dry.err
    assert "--owner one:8088 has no effect: every shard has an owner" in dry.err
    (nodes,) = (line for line in dry.out.splitlines() if line.startswith("nodes:"))
    assert "→ n1," not in f"{nodes},"


@pytest.mark.soak
def test_shard_status_reports_missing_owners(etcd_cli: Cli) -> None:
    assert etcd_cli("import", SINGLE, "--yes").code == 0
    status = etcd_cli("shard", "status")
    assert status.code == 11
    assert "no owner" in status.out


@pytest.mark.long
def test_selected_databases_and_id_maps(etcd_cli: Cli) -> None:
    assert etcd_cli("import", SMALL, "--yes").code == 0
    conflict = etcd_cli("import", RICH, "--yes")
    assert conflict.code == 4
    assert "already exists" in conflict.err
    mapped = etcd_cli("import", RICH, "--db", "telegraf", "--as", "old telegraf", "--yes")
    assert mapped.code == 0
    assert "new ids were assigned (`etcdmeta import --map 2`" in mapped.out
    assert "THEIRS" in mapped.out
    assert "old telegraf" in database_names(etcd_cli)
    (again,) = etcd_cli("import", RICH, "--db", "telegraf", "--as", "once more", "--yes", "-o", "json").items
    assert {run["kind"] for run in again["idMap"]} >= {"group", "shard"}
    problem = etcd_cli("import", RICH, "--db", "O'Brien", "--dry-run", "-o", "json").items[0]["oddities"]
    assert [one["rule"] for one in problem] == ["dangling-default"]
    mapped = etcd_cli("import", "--map", "2", "-o", "json").items
    assert {run["kind"] for run in mapped} == {"group", "shard"}
    assert etcd_cli("import", "--map", "9").code == 3
    assert etcd_cli("import", RICH, "--db", "nope").code == 3
    assert etcd_cli("import", RICH, "--as", "x").code == 2
    assert etcd_cli("import").code == 2
    assert etcd_cli("import", "--list", "--abort").code == 2


def test_queries_of_a_renamed_database_are_changed(etcd_cli: Cli, tmp_path: Path) -> None:
    data = decode(Path(SMALL).read_bytes())
    (database,) = data.Databases
    del database.ContinuousQueries[:]
    for name, text in (
        (b"a", b"CREATE CONTINUOUS QUERY a ON mydb BEGIN SELECT x INTO y FROM mydb..m END"),
        (b"b", b"?"),
    ):
        database.ContinuousQueries.add(Name=name, Query=text)
    source = tmp_path / "source"
    source.write_bytes(data.SerializeToString())
    done = etcd_cli("import", str(source), "--db", "mydb", "--as", "new", "--yes")
    assert done.code == 0
    assert "query-not-renamed, 1 ×" in done.err
    queries = {item["name"]: item["query"] for item in etcd_cli("cq", "list", "new", "-o", "json").items}
    assert queries["a"] == 'CREATE CONTINUOUS QUERY a ON "new" BEGIN SELECT x INTO y FROM "new"..m END'
    assert queries["b"] == "?"


@pytest.mark.long
def test_expired_groups_are_reported_and_can_be_kept(etcd_cli: Cli, etcd_prefix: str, tmp_path: Path) -> None:
    """Retention would delete them soon after an import or a restore."""
    document = json.loads(write_document(make_metadata(groups=3)))
    expired, other = document["databases"][0]["policies"]
    expired |= {"duration": "25h0m0s", "durationNs": 25 * 3600 * 10**9}
    source, backup = tmp_path / "source", tmp_path / "backup"
    source.write_text(json.dumps(document))
    warning = "retention will delete 3 expired shard groups soon; --keep-expired keeps them"
    unasked = etcd_cli("import", str(source))
    assert (unasked.code, warning in unasked.err) == (2, True)
    assert etcd_cli("cluster", "id").code == 3
    assert warning in etcd_cli("import", str(source), "--yes").err
    assert etcd_cli("backup", str(backup)).code == 0
    targets = [{"ETCDMETA_CLUSTER": f"{etcd_prefix}-{number}"} for number in range(3)]
    restored = etcd_cli("restore", str(backup), "--yes", env=targets[0])
    assert (restored.code, warning in restored.err) == (0, True)
    for command, path, env in (("import", source, targets[1]), ("restore", backup, targets[2])):
        kept = etcd_cli(command, str(path), "--keep-expired", "--yes", env=env)
        assert kept.code == 0, kept.err
        assert f"db0.{expired['name']} (25h)" in kept.err
        policies = etcd_cli("rp", "list", "db0", "-o", "json", env=env).items
        assert [(policy["name"], policy["durationNs"]) for policy in policies] == [
            (expired["name"], 0),
            (other["name"], 0),
        ]


@pytest.mark.long
def test_nodes_are_mapped_to_existing_ones(etcd_cli: Cli) -> None:
    for host in ("x:1", "y:1"):
        etcd_cli("node", "join", "--host", host)
    result = etcd_cli(
        "import", RICH, "--nodes", "1=x:1", "--nodes", "node3.example.invalid:8088=n2", "--yes", "-o", "json"
    )
    assert result.code == 0
    (item,) = result.items
    assert item["nodes"]["1"] == "1"
    assert item["nodes"]["3"] == "2"
    assert etcd_cli("import", SMALL, "--nodes", "1", "--yes").code == 2
    assert etcd_cli("import", SMALL, "--nodes", "1=zzz", "--yes").code == 3


@pytest.mark.long
def test_directories_and_their_files(etcd_cli: Cli, tmp_path: Path) -> None:
    for source in (PORTABLE, next(PORTABLE.glob("*.manifest")), next(PORTABLE.glob("*.meta"))):
        result = etcd_cli("import", str(source), "--dry-run", "-o", "json")
        assert result.items[0]["sourceKind"] == "a portable backup"
    legacy = etcd_cli("import", str(FIXTURES / "v1.6" / "backup-legacy"), "--dry-run", "-o", "json").items[0]
    assert legacy["sourceKind"] == "a legacy backup"
    state = (FIXTURES / "v0.9-server-owners" / "state.bin").read_bytes()
    snapshot = tmp_path / "raft" / "snapshots" / "2-64-0"
    snapshot.mkdir(parents=True)
    (snapshot / "state.bin").write_bytes(state)
    import base64

    crc = base64.b64encode(crc64(state).to_bytes(8, "big")).decode()
    (snapshot / "meta.json").write_text(json.dumps({"Index": 64, "Size": len(state), "CRC": crc}))
    raft = etcd_cli("import", str(tmp_path / "raft"), "--dry-run", "-o", "json").items[0]
    assert raft["sourceKind"] == "a raft snapshot"
    (snapshot / "state.bin").write_bytes(state[:-1] + b"\0")
    damaged = etcd_cli("import", str(tmp_path / "raft"), "--dry-run")
    assert damaged.code == 2
    assert "CRC-64" in damaged.err
    fetched = str(FIXTURES / "v0.9-server-owners" / "fetchdata-response.bin")
    response = etcd_cli("import", fetched, "--dry-run", "-o", "json")
    assert response.items[0]["sourceKind"] == "a 0.9 fetch response"


@pytest.mark.parametrize("first_source", [SMALL, soak(RICH)], ids=["small", "rich"])
@on_real_etcd
def test_etcdmeta_files_are_imported_unchanged(
    etcd_cli: Cli, etcd_prefix: str, tmp_path: Path, first_source: str
) -> None:
    """Import an export and a backup under other cluster names: the metadata is the same, including ids."""
    assert etcd_cli("import", first_source, "--yes").code == 0
    document, backup = tmp_path / "all.json", tmp_path / "all.backup"
    assert etcd_cli("export", str(document)).code == 0
    assert etcd_cli("backup", str(backup)).code == 0
    again = []
    for number, (source, kind) in enumerate(((document, "a JSON document"), (backup, "a backup"))):
        other = {"ETCDMETA_CLUSTER": f"{etcd_prefix}-{number}"}
        assert etcd_cli("import", str(source), "--yes", env=other).code == 0
        (item,) = etcd_cli("import", str(source), "--dry-run", "-o", "json", env=other).items
        assert item["sourceKind"].startswith(kind)
        written = tmp_path / f"{number}.json"
        assert etcd_cli("export", str(written), env=other).code == 0
        again.append(json.loads(written.read_text()))
    original = json.loads(document.read_text())
    for one in again:
        for key in ("nodes", "users", "databases"):
            assert one[key] == original[key]
    damaged = tmp_path / "damaged.json"
    damaged.write_text(document.read_text().replace('"start"', '"begin"', 1))
    result = etcd_cli("import", str(damaged), env={"ETCDMETA_CLUSTER": f"{etcd_prefix}-9"})
    assert result.code == 2
    assert "databases[0].policies[0].groups[0].start: Field required" in result.err
    newer = tmp_path / "newer.json"
    newer.write_text(document.read_text().replace('"databases": [', '"colour": "red", "databases": [', 1))
    result = etcd_cli("import", str(newer), "--dry-run", env={"ETCDMETA_CLUSTER": f"{etcd_prefix}-9"})
    assert result.code == 0
    assert "unknown-key, 1 ×: left out" in result.out
    assert "colour: this version of etcdmeta does not know the key" in result.out


@pytest.mark.long
@on_real_etcd
def test_killed_import_is_resumed(etcd_cli: Cli, etcd_cluster: Cluster, etcd_prefix: str, tmp_path: Path) -> None:
    """After ``kill -9`` the same command, run again, finishes the import."""
    endpoints = ",".join(etcd_cluster.endpoints)
    env = {"ETCDMETA_ENDPOINTS": endpoints, "ETCDMETA_CLUSTER": etcd_prefix}
    source = tmp_path / "rich.bin"
    shutil.copy(RICH, source)
    run_until_killed("import", str(source), "--yes", env=env, puts=100)
    with MetaStore.open(endpoints, cluster=etcd_prefix, timeout=20) as store:
        snapshot = store.read_consistent()
        assert snapshot.active_import() is not None
        assert not snapshot.databases()
        other = etcd_cli("import", SMALL, "--yes")
        assert other.code == 4
        assert "only one import can be active" in other.err
        assert etcd_cli("import", str(source), "--yes").code == 0
        assert len(store.read_consistent().databases()) == 11


@on_real_etcd
def test_abort(etcd_cli: Cli, etcd_cluster: Cluster, etcd_prefix: str) -> None:
    assert etcd_cli("cluster", "init").code == 0
    none = etcd_cli("import", "--abort", "--yes")
    assert none.code == 4
    assert "no import is under way" in none.err
    with MetaStore.open(",".join(etcd_cluster.endpoints), cluster=etcd_prefix, timeout=20) as store:
        _begin_import(store)
    assert "would go on" not in etcd_cli("import", "--list").out
    asked = etcd_cli("import", "--abort")
    assert asked.code == 2
    assert "removes import 1 of" in asked.err
    assert "removes import 1 of" in etcd_cli("import", "--abort", "--dry-run").out
    assert etcd_cli("import", "--abort", "--yes", "--reason", "a try").code == 0
    assert etcd_cli("import", "--list", "-o", "json").items[0]["state"] == "aborted"


@pytest.mark.long
def test_watchers_see_hidden_records_of_an_unfinished_import(
    etcd_cli: Cli, etcd_cluster: Cluster, etcd_prefix: str
) -> None:
    endpoints = ",".join(etcd_cluster.endpoints)
    with MetaStore.open(endpoints, cluster=etcd_prefix, timeout=20) as store:
        changes = store.changes(timeout=20)
        assert etcd_cli("import", RICH, "--yes").code == 0
        seen, hidden = set(), set()
        for change in changes:
            (hidden if change.is_hidden else seen).add(change.kind)
            if change.kind == "import" and change.after.state == "done":
                break
    assert hidden == {"policy", "query", "grant", "group"}
    assert {"import", "database", "user", "node"} < seen
    assert not seen & hidden


@pytest.mark.long
def test_import_through_agents_is_refused(etcd_cli: Cli, etcd_cluster: Cluster, etcd_prefix: str) -> None:
    with MetaStore.open(",".join(etcd_cluster.endpoints), cluster=etcd_prefix, timeout=20) as store:
        store.init_cluster()
        with serve_agent(store) as agent:
            result = etcd_cli("import", RICH, "--yes", "--endpoints", f"agent://{agent.address}")
    assert result.code == 2
    assert "connect to etcd itself with --endpoints" in result.err


def _begin_import(store: MetaStore) -> None:
    from etcdmeta.commands.imports import BeginImport
    from etcdmeta.model.entities import Import

    store.execute(BeginImport(record=Import(id=1, state="loading", source="a try", digest=b"\0" * 32)))


def _write_password_file(password: str) -> str:
    import tempfile

    with tempfile.NamedTemporaryFile("w", delete=False) as file:
        file.write(password)
    os.chmod(file.name, 0o600)
    return file.name


def test_password_in_source_url_is_never_printed(etcd_cli: Cli) -> None:
    for source in ("http://me:s3cret@localhost:8086", "influxdb://me:s3cret@localhost:8088"):
        result = etcd_cli("import", source, "--dry-run")
        assert result.code == 2
        assert "s3cret" not in result.err + result.out
    assert "influxdb://HOST:8088" in etcd_cli("import", "http://localhost:8086", "--dry-run").err
