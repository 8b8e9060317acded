"""Old names do what they did, and warn."""

from __future__ import annotations

import asyncio
import dataclasses
import inspect
import io
import os
import pkgutil
import signal
import subprocess
import sys
from importlib import import_module
from typing import Generic, TypeVar
from unittest.mock import AsyncMock

import pytest

from etcdmeta import HistoryEntry, MetaStore, admin, embedded
from etcdmeta._compat.tables import FIELDS, MEMBERS, MODULES, NAMES
from etcdmeta.agent.disk_monitor import DiskMonitor, WatchedDisk
from etcdmeta.api.offered import find_members
from etcdmeta.backup.file import encode_backup
from etcdmeta.cache.config import FollowerConfig
from etcdmeta.commands.database import CreateDatabase
from etcdmeta.copies.copying import CopyJob
from etcdmeta.model.durations import HOUR
from etcdmeta.node import DatabaseNode
from etcdmeta.records.pb.backup_pb2 import BackupHeader
from tests.influxdb.fixture_files import FIXTURES

pytestmark = pytest.mark.filterwarnings("ignore::DeprecationWarning")


@pytest.fixture
def store(etcd_cluster, etcd_prefix):
    with MetaStore.open(etcd_cluster.endpoints, cluster=etcd_prefix) as opened:
        opened.add_node("db-1:8088")
        yield opened


def test_a_subclass_of_the_node_may_have_any_other_base():
    class Plugin(metaclass=type("Registering", (type,), {})):
        pass

    class MyNode(Generic[TypeVar("T")], DatabaseNode, Plugin):
        pass

    assert issubclass(MyNode, DatabaseNode)


def test_every_successor_exists():
    for old, new in MODULES.items():
        name = next(name for name in dir(import_module(f"etcdmeta.{new}")) if not name.startswith("_"))
        assert pkgutil.resolve_name(f"etcdmeta.{old}:{name}") is pkgutil.resolve_name(f"etcdmeta.{new}:{name}")
    for old in NAMES:
        with pytest.warns(DeprecationWarning, match="use etcdmeta"):
            pkgutil.resolve_name(f"etcdmeta.{old}")
    for path, members in (*MEMBERS.items(), *FIELDS.items()):
        cls = pkgutil.resolve_name(f"etcdmeta.{path}")
        assert {new for new in members.values() if isinstance(new, str)} <= find_members(cls).keys(), path


@pytest.mark.long
def test_a_program_is_warned_at_its_own_lines_and_shims_are_loaded_on_use():
    script = """if 1:
        import sys, etcdmeta
        from etcdmeta.commands.planning import rebalance
        from etcdmeta.replica.config import FollowerConfig
        FollowerConfig(backoff_cap=1)
        with etcdmeta.MetaStore.open("local://") as store:
            assert not {"etcdmeta._compat.members", "etcdmeta._compat.importing"} & set(sys.modules)
            store.wait_usable()"""
    done = subprocess.run([sys.executable, "-c", script], capture_output=True, text=True, timeout=60, check=True)
    assert [line.replace(" DeprecationWarning:", "") for line in done.stderr.splitlines() if "Warning" in line] == [
        "<string>:3: etcdmeta.commands.planning.rebalance is deprecated; use etcdmeta.placement.plan_rebalance",
        "<string>:4: etcdmeta.replica.config.FollowerConfig is deprecated; use etcdmeta.cache.config.FollowerConfig",
        "<string>:5: FollowerConfig(backoff_cap=) is deprecated; use backoff_max=",
        "<string>:8: MetaStore.wait_usable is deprecated; use wait_live",
    ]


@pytest.mark.parametrize("module", ["etcdmeta.store", "etcdmeta.commands.owner", "etcdmeta.replica"])
def test_unknown_names_stay_unknown(module):
    with pytest.raises(ImportError):
        exec(f"from {module} import nothing")


@pytest.mark.parametrize(
    ("module", "names"),
    [
        ("etcdmeta.store.importing", {"Intake", "preview_import", "run_import"}),
        ("etcdmeta.testing.certificates", {"make_certificates"}),
    ],
)
def test_a_module_that_is_gone_lists_its_names(module, names):
    assert names <= dict(inspect.getmembers(import_module(module), callable)).keys()


@pytest.mark.long
def test_a_module_that_has_moved_is_still_an_attribute_of_its_package():
    script = "import etcdmeta.node as node; assert node.rows.Row is node.Row; node.deletion.results.DeletionResult"
    subprocess.run([sys.executable, "-c", script], timeout=60, check=True)


@pytest.mark.parametrize("keyword", ["report", "_report"])
def test_a_copy_job_takes_its_callback_under_the_name_of_each_release(keyword):
    callback = AsyncMock()
    job = CopyJob(shard=None, group=None, source=None, attempt=1, **{keyword: callback})
    asyncio.run(job.report(3, 4))
    callback.assert_awaited_once_with(3, 4)


def test_a_command_that_overrides_old_members(store):
    class CreateLoudly(CreateDatabase):
        SECRET = frozenset({"name"})

        def plan(self, context):
            prepared = super().plan(context)
            return dataclasses.replace(prepared, summary=prepared.summary.upper())

    assert "METRICS" in store.execute(CreateLoudly(name="metrics")).summary
    assert "name" not in CreateLoudly(name="metrics").public()


def test_old_fields():
    config = dataclasses.replace(FollowerConfig(held_events=5), backoff_cap=2)
    assert (config.max_held_events, config.backoff_max, config.backoff_cap) == (5, 2, 2)
    texts = dict.fromkeys(("operation_id", "actor", "command", "summary"), "")
    entry = HistoryEntry(**texts, generation=1, revision=2, time=3, touched=(), touched_count=0, void=False, shard_id=7)
    assert (entry.shard_id, entry.node_id, entry.generation) == (7, 0, 1)
    with pytest.raises(TypeError, match="revision"):
        HistoryEntry(**texts)


def test_old_methods_of_store_and_snapshot(store):
    from etcdmeta.commands.planning import rebalance, repair

    published = []
    store.tap(published.append)
    store.create_database("metrics", group_duration="1h")
    first, second = (store.create_shard_group("metrics", "autogen", hour * HOUR) for hour in (1, 5))
    store.add_node("db-2:8088")
    snapshot = store.snapshot()
    policy = snapshot.policy("metrics", "autogen")
    assert published
    assert [policy.group_at_or_before(hour * HOUR) for hour in (0, 4, 5)] == [None, first, second]
    assert (first.overlaps(0, HOUR), first.overlaps(2 * HOUR, 3 * HOUR)) == (True, False)
    assert first.with_shard(first.shards[0].model_copy(update={"owners": ()})).shards[0].owners == ()
    assert snapshot.database("metrics").policy_name_revision("autogen") == policy.create_revision
    assert repair(snapshot, now=0).moves == ()
    store.execute(store.proposal(rebalance(snapshot), reason="why"))
    assert (store.snapshot().plan(1).reason, store.snapshot().plan(1).removes_subjects) == ("why", False)


def test_old_import_with_an_owner(store):
    from etcdmeta.influxdb import arrive, detect, hand_on
    from etcdmeta.store.importing import Intake, preview_import, run_import

    data = detect((FIXTURES / "v1.6" / "meta.db").read_bytes()).decode()
    intake = Intake("meta.db", bytes(32), lambda now: hand_on(arrive(data, now=now, owner=99)), {99: 1})
    reports = []
    record = run_import(store, intake, now=1, report=reports.append)
    assert 0 < reports[-1].done == reports[-1].total < reports[-1].bytes
    assert preview_import(store, intake, now=1).stands
    snapshot = store.snapshot()
    assert (snapshot.find_import(record.id), snapshot.find_import(99)) == (record, None)
    assert [record.holds_database(snapshot.databases()[-1].id + more) for more in (0, 1)] == [True, False]
    assert any(snapshot.shards_of(1))


def test_old_functions_copy_a_cluster_through_a_backup_and_a_document(store, tmp_path):
    from etcdmeta import archive
    from etcdmeta.store.importing import Intake, run_import

    store.create_database("metrics")
    admin.backup(store, tmp_path / "backup")
    document = b"".join(archive.write_document(store.read_consistent(), hashes={}, counters={}))
    for incoming in (archive.read_backup((tmp_path / "backup").read_bytes()), archive.read_document(document)):
        assert [node.host for node in incoming.nodes] == ["db-1:8088"]
        with MetaStore.open("local://") as other:
            run_import(other, Intake("file", bytes(32), lambda _, incoming=incoming: incoming), now=1)
            assert [database.name for database in other.snapshot().databases()] == ["metrics"]
    with pytest.raises(archive.DocumentInvalid) as refused:
        archive.read_document(document.replace(b'"nodes"', b'"later": 1, "nodes"'))
    assert refused.value.path == "later"


def test_old_errors_tell_a_newer_backup_from_a_damaged_one():
    from etcdmeta import archive

    newer = encode_backup(BackupHeader(oldest_reader=2), [])
    for read in (archive.read_backup, lambda content: archive.BackupReader(io.BytesIO(content).read)):
        with pytest.raises(archive.ArchiveTooNew):
            read(newer)
        with pytest.raises(archive.ArchiveDamaged) as damaged:
            read(newer[:20])
        assert (type(damaged.value), damaged.value.offset) == (archive.ArchiveDamaged, 16)


def test_old_results_and_errors_of_files_keep_their_form():
    from etcdmeta import influxdb

    content = (FIXTURES / "v0.9.6" / "small.bin").read_bytes()
    source = influxdb.detect(content)
    assert (source.index, source.max_node_id) == (None, None)
    what, number, first = influxdb.what_is_lost(source.decode(), influxdb.Dialect.V1)[0]
    assert (what, number, first) == ("node", len(source.decode().nodes), "Nodes[0]")
    with pytest.raises(influxdb.InfluxDataInvalid) as damaged:
        influxdb.decode(content[:100])
    assert not isinstance(damaged.value, influxdb.InfluxDataTooLarge)

    exec("from etcdmeta.archive import *", names := {})
    with pytest.raises(names["DocumentInvalid"]) as invalid:
        names["read_document"](b'{"apiVersion": "etcdmeta/v1", "kind": 1}')
    assert invalid.value.path == "kind"


def test_old_ways_to_run_etcd(tmp_path, etcd_binaries):
    from etcdmeta.testing.certificates import make_certificates

    files = make_certificates(tmp_path)
    tls = embedded.Tls(files.ca, files.cert, files.key, require_client_cert=False)
    binaries = embedded.find_binaries(etcd_binaries.etcd.parent)
    with embedded.Cluster(1, data_dir=tmp_path / "etcd", snapshot_count=77, tls=tls, binaries=binaries) as cluster:
        (member,), endpoints = cluster.members, cluster.endpoints
        first = member.pid
        cluster.restart_all()
        (pid,) = cluster.detach()
    try:
        assert pid != first
        assert '"snapshot-count":77' in member.log.read_text()
        with MetaStore.open(endpoints, cacert=str(files.ca)) as store:
            assert store.add_node("db-1:8088").id == 1
    finally:
        os.kill(pid, signal.SIGKILL)


def test_a_disk_monitor_runs_without_an_agent(store, tmp_path):
    monitor = DiskMonitor(WatchedDisk(tmp_path, has_all_shards=False), 1, store.latest, lambda: None)
    monitor.start()
    monitor.wait_for_first_look(60)
    monitor.close()
    assert monitor.usage().total_bytes > 0
