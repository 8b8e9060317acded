"""``export``, ``backup`` and ``restore`` on a real etcd."""

from __future__ import annotations

import json
import stat
from pathlib import Path

import jsonschema
import pytest

from etcdmeta.backup.create import require_etcd_access
from etcdmeta.backup.document import read_document
from etcdmeta.embedded import Cluster
from etcdmeta.errors import Refused
from etcdmeta.influxdb import decode
from etcdmeta.model.epochs import ID_KINDS
from etcdmeta.records import keys
from etcdmeta.store import MetaStore
from etcdmeta.store.metastore import open_strategy
from tests.backup.sample_cluster import EXACT_JSON, fill_cluster, read_records, read_store_records, visible_lists
from tests.cli.conftest import SCHEMAS, Cli
from tests.cli.processes import run_until_killed
from tests.sizes import soak

DIALECTS = ("0.9.4", "0.9.6", "0.10", "1.x")


@pytest.fixture(scope="module")
def filled_cluster(etcd_cluster: Cluster) -> tuple[str, MetaStore]:
    """A cluster with records of every kind."""
    import secrets

    name = f"archives-{secrets.token_hex(4)}"
    store = MetaStore.open(etcd_cluster.endpoints, cluster=name, timeout=30, actor="test")
    fill_cluster(store)
    yield name, store
    store.close()


@pytest.fixture
def env(etcd_cluster: Cluster, filled_cluster: tuple[str, MetaStore]) -> dict[str, str]:
    return {"ETCDMETA_ENDPOINTS": ",".join(etcd_cluster.endpoints), "ETCDMETA_CLUSTER": filled_cluster[0]}


def test_export_as_json(cli: Cli, env: dict[str, str], filled_cluster: tuple[str, MetaStore], tmp_path: Path) -> None:
    file = tmp_path / "d.json"
    result = cli("export", str(file), "-o", "json", env=env)
    assert result.code == 0, result.err
    (item,) = result.items
    assert (item["format"], item["written"], item["losses"]) == ("json", True, [])
    assert item["bytes"] == file.stat().st_size
    assert stat.S_IMODE(file.stat().st_mode) == 0o600
    document = json.loads(file.read_bytes())
    schema = json.loads((SCHEMAS / "ClusterDocument.json").read_text())
    jsonschema.Draft202012Validator(schema).validate(document)
    metadata, _ = read_document(file.read_bytes())
    snapshot = filled_cluster[1].snapshot()
    policies = [policy for database in document["databases"] for policy in database["policies"]]
    groups = [group for policy in policies for group in policy["groups"]]
    assert any(group["deletedAt"] for group in groups), "otherwise this test proves nothing"
    assert item["counts"]["shardGroups"] == len(groups)
    assert item["counts"]["customRecords"] == 3
    assert f" {len(groups)} shard groups, " in cli("export", str(tmp_path / "again.json"), env=env).out
    names = [view.name for view in snapshot.databases()]
    assert [database.name for database in metadata.snapshot.databases()] == names
    assert document["counters"]["database"] >= str(len(names))
    # The content is the same on standard output. An existing file is overwritten only after confirmation.
    assert cli("export", "-", env=env).out.encode() == file.read_bytes()
    refused = cli("export", str(file), env=env)
    assert (refused.code, "not a terminal" in refused.err) == (2, True)
    assert cli("export", str(file), "--yes", env=env).code == 0
    one = tmp_path / "one.json"
    assert cli("export", str(one), "--db", "тест", env=env).code == 0
    chosen, _ = read_document(one.read_bytes())
    (database,) = chosen.snapshot.databases()
    assert database.name == "тест"
    assert [str(grant.privilege) for grant in database.grants()] == ["all"]
    assert ([record.text for record in chosen.snapshot.records("тест")], chosen.snapshot.records()) == (["null"], ())
    assert cli("export", str(one), "--db", "nope", "--yes", env=env).code == 3


@pytest.mark.long
@pytest.mark.parametrize("command", ["export", "backup"])
def test_an_import_keeps_custom_records(
    command: str, cli: Cli, env: dict[str, str], etcd_store: MetaStore, tmp_path: Path
) -> None:
    file = str(tmp_path / "file")
    assert cli(command, file, env=env).code == 0
    line = "import", file, "--yes", "--cluster", etcd_store.cluster_name
    assert "3 custom records, 1 of the cluster itself" in cli(*line, "--dry-run", env=env).out

    (item,) = cli(*line, "--db", "metrics", "--as", "copy", "-o", "json", env=env).items
    snapshot = etcd_store.read_consistent()
    assert (item["customRecords"], snapshot.records()) == (1, ())
    assert snapshot.record("types", "copy").value == {"load": "float"}

    assert "3 custom records" in cli(*line, env=env).out
    snapshot = etcd_store.read_consistent()
    assert (snapshot.record("limits/ü").text, snapshot.record("types", "тест").text) == (EXACT_JSON, "null")


@pytest.mark.parametrize("dialect", [name if name == "1.x" else soak(name) for name in DIALECTS])
def test_export_for_influxdb(
    dialect: str, cli: Cli, env: dict[str, str], filled_cluster: tuple[str, MetaStore], tmp_path: Path
) -> None:
    file = tmp_path / "meta.db"
    command = ("export", str(file), "--format", "influxdb", "--dialect", dialect)
    refused = cli(*command, env=env)
    assert refused.code == 4
    assert not file.exists()
    assert "owner's status leaving" in refused.err
    dry = cli(*command, "--dry-run", "-o", "json", env=env)
    assert dry.code == 4
    assert not file.exists()
    (item,) = json.loads(dry.out)["items"]
    lost = {loss["what"]: loss["count"] for loss in item["losses"]}
    always = {
        "node's label": 6, "node's state": 1, "owner's status leaving": 1, "owner's status failed": 1,
        "owner's status copying": 1, "owner that does not serve": 2, "custom record": 3,
    }  # fmt: skip
    by_dialect: dict[str, dict[str, int]] = {
        "0.9.4": {"subscription": 3, "truncation of a shard group": 2},
        "0.9.6": {"truncation of a shard group": 2},
        "0.10": {"truncation of a shard group": 2},
        "1.x": {"node": 3},
    }
    assert lost == always | by_dialect[dialect]
    result = cli(*command, "--lossy", "-o", "json", env=env)
    assert result.code == 0, result.err
    (written,) = result.items
    assert (written["sha256"], written["bytes"]) == (item["sha256"], file.stat().st_size)
    data = decode(file.read_bytes())
    snapshot = filled_cluster[1].snapshot()
    assert (data.Term, data.Index) == (1, snapshot.generation)
    assert [database.Name.decode() for database in data.Databases] == [view.name for view in snapshot.databases()]
    groups = data.Databases[0].RetentionPolicies[0].ShardGroups
    if dialect == "0.9.4":
        assert [group.ID for group in groups] == sorted(group.ID for group in groups)
    else:
        assert [group.StartTime for group in groups] == sorted(group.StartTime for group in groups)
    assert [len(group.Shards[0].Owners) for group in groups] == [2, 2, 2]
    all_owners = cli(*command, "--lossy", "--all-owners", "--yes", env=env)
    assert all_owners.code == 0
    groups = decode(file.read_bytes()).Databases[0].RetentionPolicies[0].ShardGroups
    assert [len(group.Shards[0].Owners) for group in groups] == [3, 2, 3]


def test_usage_errors(cli: Cli, env: dict[str, str], tmp_path: Path) -> None:
    file = str(tmp_path / "x")
    assert cli("export", file, "--format", "influxdb", env=env).code == 2
    assert cli("export", file, "--dialect", "1.x", env=env).code == 2
    assert cli("export", "-", "-o", "json", env=env).code == 2
    terminal = cli("export", "-", "--format", "influxdb", "--dialect", "1.x", "--lossy", env=env, terminal=True)
    assert (terminal.code, "standard output is a terminal" in terminal.err) == (2, True)
    assert cli("restore", env=env).code == 2
    assert cli("restore", file, env=env).code == 2
    assert cli("backup", file, "--verify", env=env).code == 2


def test_backup_through_agents_is_refused() -> None:
    agents = open_strategy("agent://127.0.0.1:1")
    try:
        with pytest.raises(Refused, match="agents do not provide"):
            require_etcd_access(agents)
    finally:
        agents.close()


def test_nothing_to_abort_is_reported_before_the_cache_is_loaded(
    etcd_cli: Cli, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("etcdmeta.store.local_cache.LocalCache._list", lambda *_: None)
    assert etcd_cli("restore", "--abort", "--yes").code == 3


def test_backup_and_restore(
    cli: Cli, env: dict[str, str], filled_cluster: tuple[str, MetaStore], tmp_path: Path, etcd_prefix: str
) -> None:
    file = tmp_path / "b"
    result = cli("backup", str(file), "-o", "json", env=env)
    assert result.code == 0, result.err
    (item,) = result.items
    assert stat.S_IMODE(file.stat().st_mode) == 0o600
    assert item["generation"] == filled_cluster[1].snapshot().generation
    assert cli("backup", str(file), env=env).code == 2  # no terminal to ask on
    checked = cli("backup", str(file), "--verify", "-o", "json", env={})
    assert checked.items[0]["sha256"] == item["sha256"]
    target = env | {"ETCDMETA_CLUSTER": etcd_prefix}
    assert cli("restore", str(file), "--dry-run", "-o", "json", env=target).items[0]["state"] == "planned"
    assert cli("restore", str(file), env=target).code == 2
    assert cli("restore", "--abort", "--yes", env=target).code == 3
    restored = cli("restore", str(file), "--yes", "-o", "json", env=target)
    assert restored.code == 0, restored.err
    assert restored.items[0]["generation"] == item["generation"] + 1
    assert cli("restore", str(file), "--verify", "-o", "json", env=target).items[0]["state"] == "verified"
    assert cli("restore", str(file), "--yes", env=target).code == 4
    with MetaStore.open(filled_cluster[1].strategy.endpoints, cluster=etcd_prefix, timeout=30) as store:
        assert visible_lists(store.snapshot()) == visible_lists(filled_cluster[1].snapshot())
        old, new = read_store_records(filled_cluster[1]), read_store_records(store)
        differ = {key for key in old.keys() | new.keys() if old.get(key) != new.get(key)}
        assert {key for key in differ if not key.startswith((b"state/progress/", b"ledger/"))} == {
            keys.CLUSTER, keys.GENERATION, *map(keys.id_counter, ID_KINDS)
        }  # fmt: skip
        store.drop_database("with space")
    different = cli("restore", str(file), "--verify", env=target)
    assert (different.code, "different: " in different.out) == (4, True)


@pytest.mark.long
def test_killed_restore_is_resumed(
    cli: Cli,
    env: dict[str, str],
    filled_cluster: tuple[str, MetaStore],
    tmp_path: Path,
    etcd_prefix: str,
    etcd_cluster: Cluster,
) -> None:
    """After ``kill -9`` nothing is visible, and the same command finishes the restore."""
    source = f"{etcd_prefix}-source"
    with MetaStore.open(etcd_cluster.endpoints, cluster=source, timeout=30, actor="test") as store:
        store.init_cluster()
        store.create_database("many")
        for number in range(150):
            store.create_continuous_query("many", f"q{(number * 7) % 150}", "SELECT 1")
        expected = visible_lists(store.snapshot())
    file = tmp_path / "b"
    assert cli("backup", str(file), env=env | {"ETCDMETA_CLUSTER": source}).code == 0
    target = env | {"ETCDMETA_CLUSTER": etcd_prefix}
    with MetaStore.open(etcd_cluster.endpoints, cluster=etcd_prefix, timeout=30) as watcher:
        run_until_killed("restore", str(file), "--yes", env=target, puts=50)
        assert watcher.read_consistent().cluster is None
        assert not watcher.snapshot().tables.databases
        assert cli("restore", "--abort", "--dry-run", env=target).code == 0
        again = cli("restore", str(file), "--yes", "-o", "json", env=target)
        assert again.code == 0, again.err
        assert again.items[0]["resumedFrom"] > 0
        whole = watcher.wait_for(lambda snapshot: snapshot.cluster is not None and snapshot)
        assert visible_lists(whole) == expected
    assert keys.RESTORE_MARKER not in read_records(filled_cluster[1].strategy, watcher.keyspace)


@pytest.mark.long
@pytest.mark.parametrize("command", ["backup", "export"])
def test_unwritable_path_is_a_usage_error(cli: Cli, env: dict[str, str], tmp_path: Path, command: str) -> None:
    for path in (tmp_path / "nowhere" / "file", tmp_path):
        result = cli(command, str(path), "--yes", env=env)
        assert result.code == 2, result
        assert f"cannot write {path}: " in result.err
    assert list(tmp_path.parent.glob(f".{tmp_path.name}.*")) == [], "no temporary file is left"
