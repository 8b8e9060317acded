"""Files of real InfluxDB versions are imported, compared field by field, exported, and imported again."""

from __future__ import annotations

import json
from pathlib import Path
from typing import TYPE_CHECKING, Any

import pytest

from etcdmeta.backup.create import read_metadata as read_cluster
from etcdmeta.errors import ImportConflict
from etcdmeta.influxdb import Data, Dialect, Rule, SourceUnreadable, detect_source, export_data, read_metadata
from etcdmeta.store.importer import ImportRequest, run_import
from etcdmeta.testing import local_store
from tests.importing.crashing_strategy import read_records
from tests.importing.sample_sources import request_from_file, visible_metadata
from tests.influxdb.fixture_files import DIALECTS, MESSAGE_FILES, NEGATIVE, fixture_name, to_raw_json
from tests.sizes import soak

if TYPE_CHECKING:
    from etcdmeta.store import MetaStore


def make_case(path: Path, expected_file: Path) -> object:
    """CI takes the small files of each version, and the large ones of the oldest and the newest."""
    is_variant = path.stem in ("large", "rich") and path.parent.name not in ("v0.9-ownerids", "v1.6-go")
    return (soak if is_variant else pytest.param)(path, expected_file, id=fixture_name(path))


@pytest.mark.long
@pytest.mark.parametrize(("path", "expected_file"), [make_case(*files) for files in MESSAGE_FILES])
def test_import_export_and_import_give_the_same_metadata(path: Path, expected_file: Path) -> None:
    dialect = DIALECTS[path.parent.name]
    with local_store(init=False) as store:
        record = run_import(store, request_from_file(path))
        assert record.first_group == record.first_shard == 0  # ids are kept
        data = _export(store, dialect)
        visible = visible_metadata(store)
    expected = apply_repairs(json.loads(expected_file.read_text()))
    if expected["ClusterID"]:
        assert data.ClusterID == expected["ClusterID"]
    own = {"Term": 0, "Index": 0, "ClusterID": 0}
    assert sort_lists(to_raw_json(data)) | own == sort_lists(expected) | own
    with local_store(init=False) as store:
        metadata, _ = read_metadata(data.SerializeToString(), now=1)
        run_import(store, ImportRequest("again", b"2" * 32, metadata))
        assert visible_metadata(store) == visible
        again = _export(store, dialect)
        again.Index, again.ClusterID = data.Index, data.ClusterID
        assert again == data


@pytest.mark.long
@pytest.mark.parametrize("path", sorted(NEGATIVE.glob("*.bin")), ids=lambda path: path.stem)
def test_damaged_files_write_nothing_or_report_their_problems(path: Path) -> None:
    """A damaged file is imported like any other. After an error, etcd must be empty."""
    with local_store(init=False) as store:
        cluster = store.strategy.cluster  # type: ignore[attr-defined]
        try:
            metadata, problems = read_metadata(detect_source(path.read_bytes()).data, now=1)
        except SourceUnreadable:  # `tests/influxdb` tests the errors
            assert read_records(cluster) == {}
            return
        if problems.has_refused:
            assert any(problem.path for problem in problems)
            return  # the command line refuses it, see tests/cli/commands/test_import.py
        try:
            run_import(store, ImportRequest(path.name, b"1" * 32, metadata))
        except ImportConflict:
            assert read_records(cluster) == {}
        else:
            assert not store.snapshot().unreadable


def _export(store: MetaStore, dialect: Dialect) -> Data:
    data, losses = export_data(read_cluster(store), dialect)
    assert {loss.kind for loss in losses} <= {"node's state"}
    return data


def apply_repairs(raw: dict[str, Any]) -> dict[str, Any]:
    """Applies the repairs of an import to the expected fields.

    OwnerIDs replace Owners (``both-kinds-of-owners``). A default policy that does not exist is removed
    (``dangling-default``), as are privileges on databases that do not exist (``privilege-on-nothing``) and meta nodes
    (``meta-node-only``). MaxNodeID is at least the highest id in use (``counter-too-low``).
    """
    assert {Rule.DANGLING_DEFAULT, Rule.PRIVILEGE_ON_NOTHING, Rule.META_NODE_ONLY, Rule.COUNTER_TOO_LOW} < set(Rule)
    raw.pop("MetaNodes", None)
    used = {node["ID"] for node in (*raw.get("Nodes", ()), *raw.get("DataNodes", ()))}
    for database in raw.get("Databases", ()):
        policies = database.get("RetentionPolicies", ())
        if database["DefaultRetentionPolicy"] not in {policy["Name"] for policy in policies}:
            database["DefaultRetentionPolicy"] = ""
        for policy in policies:
            for group in policy.get("ShardGroups", ()):
                for shard in group.get("Shards", ()):
                    if shard.get("OwnerIDs"):
                        shard["Owners"] = [{"NodeID": node} for node in shard.pop("OwnerIDs")]
                    used |= {owner["NodeID"] for owner in shard.get("Owners", ())}
    names = {database["Name"] for database in raw.get("Databases", ())}
    for user in raw.get("Users", ()):
        kept = [given for given in user.pop("Privileges", ()) if given["Database"] in names]
        if kept:
            user["Privileges"] = kept
    raw["MaxNodeID"] = max(raw["MaxNodeID"], *used, 0) if used else raw["MaxNodeID"]
    return raw


def sort_lists(raw: dict[str, Any]) -> dict[str, Any]:
    """Sorts privileges, which have no order in InfluxDB, and shard groups."""
    for user in raw.get("Users", ()):
        user.get("Privileges", []).sort(key=lambda given: given["Database"])
    for database in raw.get("Databases", ()):
        for policy in database.get("RetentionPolicies", ()):
            policy.get("ShardGroups", []).sort(key=lambda group: group["ID"])
    return raw
