"""A large cluster prunes the nodes' routine reports early. Everything that relies on the ledger still works."""

import json
import time
from unittest import mock

import pytest

from etcdmeta import errors, new_operation_id
from etcdmeta.backup.create import write_backup
from etcdmeta.backup.sources import read_source
from etcdmeta.commands.damage import CountWithoutPush, RaiseStartCount
from etcdmeta.commands.database import CreateDatabase
from etcdmeta.commands.drops import ConfirmDrops
from etcdmeta.commands.sizes import ReportSizes
from etcdmeta.commands.verification import AnswerVerification, ReportFinding, ReportVerified, RequestVerification
from etcdmeta.model.entities import Liveness
from etcdmeta.page import documents
from etcdmeta.records import keys
from etcdmeta.records.codec import encode_record
from etcdmeta.records.transaction import Delete, Put
from etcdmeta.store import ledger_pruning
from etcdmeta.store.cache_file import save_snapshot
from etcdmeta.store.ledger import encode_void
from etcdmeta.store.operations import Operation, make_operation_id
from tests.sizes import soak
from tests.store.worlds import DAY, etcd_world

KEPT = 5


@pytest.fixture
def world(etcd_cluster, etcd_prefix, monkeypatch):
    monkeypatch.setattr(ledger_pruning, "MIN_KEPT_ENTRIES", KEPT)
    monkeypatch.setattr(ledger_pruning, "_ENTRIES_PER_PAGE", 4)
    world = etcd_world(etcd_cluster, etcd_prefix)
    yield world
    world.close()


@pytest.fixture
def store(world):
    store = world.open()
    store.init_cluster()
    store.add_node("a:1")
    set_live(world, store, 21)
    return store


def set_live(world, store, count):
    records = [Liveness(node_id=i, instance=1, since=1, host=f"n{i}:1") for i in range(1, count + 1)]
    gone = [Delete(world.keyspace.absolute(keys.liveness(i))) for i in range(count + 1, 22)]
    world.commit(*(Put(keys.liveness(each.node_id), encode_record(each)) for each in records), *gone)
    store.wait_for(lambda now: len(now.tables.liveness) == count)


def raise_counts(store, times=KEPT, **options):
    for _ in range(times):
        record = store.latest().verification(1)
        outcome = store.execute(RaiseStartCount(node_id=1, count=record.running_count + 1 if record else 1), **options)
    return outcome


def list_commands(world):
    return [entry.command for entry in sorted(world.ledger(), key=lambda entry: entry.revision)]


def test_only_a_large_cluster_prunes_reports_early(world, store):
    raise_counts(store, 12)
    set_live(world, store, 20)
    assert store.prune_ledger().forgotten == 0
    set_live(world, store, 21)
    assert store.prune_ledger().forgotten == 12 - KEPT
    assert list_commands(world) == ["init cluster", "add node", *["raise start count"] * KEPT, "raise ledger floor"]


def test_other_operation_ids_stay_valid_below_the_floor(store):
    known, unknown = (make_operation_id(time.time_ns() - 20 * DAY) for _ in range(2))
    first = store.execute(CreateDatabase(name="a"), operation_id=known)
    store.drop_database("a")
    raise_counts(store, 2 * KEPT)
    store.prune_ledger()
    assert store.latest().cluster.ledger_floor > first.revision
    assert store.execute(CreateDatabase(name="a"), operation_id=known) == first == store.outcome(known)
    assert store.execute(CreateDatabase(name="b"), operation_id=unknown).changed
    assert [database.name for database in store.latest().databases()] == ["b"]


def test_a_pruned_report_that_is_repeated_loses_nothing(store):
    ids = {"node_id": 1, "epoch": store.latest().position.epoch}
    raise_counts(store, 1)
    store.execute(RequestVerification(node_id=1, shard_ids=(7, 8)))
    stale = [
        RaiseStartCount(node_id=1, count=2),
        CountWithoutPush(node_id=1, count=1),
        ConfirmDrops(node_id=1, drop_ids=(1,)),
        AnswerVerification(**ids, request=1, done=1, compared_rows=5),
        ReportVerified(**ids, revision=1, at=1, spans=((7, 8, 1),), solved=(7,)),
        ReportVerified(**ids, revision=2, at=2, spans=((7, 8, 2),), solved=(7,)),
        ReportSizes(**ids, pages=(0,), shards=(7,), sizes=(1,)),
    ]
    assert {command.NAME for command in stale} == ledger_pruning.ROUTINE_COMMANDS
    operation_ids = [store.execute(command).operation_id for command in stale]
    store.execute(AnswerVerification(**ids, request=1, done=1, compared_rows=9))
    store.execute(ReportFinding(**ids, shard_id=7, at=3, problem="no answer"))
    store.execute(CountWithoutPush(node_id=1, count=2))
    raise_counts(store)
    store.prune_ledger()
    before = store.latest().verification(1)
    for command, operation_id in zip(stale, operation_ids, strict=True):
        with pytest.raises(errors.OutcomeUnknown):
            store.outcome(operation_id)
        store.execute(command, operation_id=operation_id)
    assert store.latest().verification(1) == before
    assert store.latest().node_starts(1).count == 2


def test_an_operation_with_a_void_attempt_keeps_its_outcome(world, store):
    operation_id = new_operation_id()
    void = encode_void(Operation(operation_id, RaiseStartCount(node_id=1, count=1), "node", time.time_ns()))
    world.commit(Put(keys.ledger(operation_id), void))
    first = raise_counts(store, 1, operation_id=operation_id)
    raise_counts(store, KEPT + 1)
    assert store.prune_ledger().forgotten == 1
    assert store.outcome(operation_id) == first
    assert [entry.void for entry in store.history(operation_id=operation_id)] == [True, False]


def test_a_batch_with_a_report_is_not_executed_twice(world, store):
    commands = [RaiseStartCount(node_id=1, count=1), CreateDatabase(name="a")]
    operation_ids = [new_operation_id() for _ in commands]
    batch = [
        Operation(i, each, "test", time.time_ns(), external=True)
        for i, each in zip(operation_ids, commands, strict=True)
    ]
    first = store.internal.submit(batch)
    store.drop_database("a")
    raise_counts(store, KEPT + 1)
    assert store.prune_ledger().forgotten == 1
    assert store.internal.submit(batch) == first
    world.commit(Delete(world.keyspace.absolute(keys.ledger(operation_ids[0]))))
    for _ in range(2):
        with pytest.raises(errors.OutcomeUnknown):
            store.internal.submit(batch)
    assert store.latest().find_database("a") is None


def test_the_last_commit_stays_although_its_clock_is_behind(store):
    raise_counts(store, 2 * KEPT)
    last = raise_counts(store, 1, operation_id=make_operation_id(time.time_ns() - 20 * DAY))
    assert store.prune_ledger().forgotten == KEPT + 1
    assert store.outcome(last.operation_id) == last


@pytest.mark.long
def test_an_interrupted_pass_has_deleted_entries_below_the_floor(world, store, monkeypatch):
    monkeypatch.setattr(ledger_pruning, "_DELETES_PER_FLOOR", 3)
    revisions = {raise_counts(store, 1).revision for _ in range(30)}
    read, pages = store.strategy.read, []

    def read_four_pages(key, **options):
        if options.get("range_end") and b"/ledger/" in key:
            if len(pages) == 4:
                raise errors.Unavailable("out of time")
            pages.append(options["limit"])
        return read(key, **options)

    with pytest.MonkeyPatch.context() as slow:
        slow.setattr(store.strategy, "read", read_four_pages)
        with pytest.raises(errors.Unavailable):
            store.prune_ledger()
    deleted = revisions - {entry.revision for entry in world.ledger()}
    assert (pages, len(deleted)) == ([4] * 4, 9)
    assert max(deleted) < store.latest().cluster.ledger_floor


@pytest.mark.long
def test_a_cache_whose_last_commit_was_pruned_is_neither_a_restore_nor_a_fork(world, store, tmp_path):
    raise_counts(store, 1)
    set_live(world, store, 22)  # the cache's revision is then as high as the floor will be
    save_snapshot(tmp_path / "cache", store.cluster_name, store.snapshot(), age=0)
    old = read_source(tmp_path / "cache", store.cluster_name)
    raise_counts(store)
    assert store.prune_ledger().forgotten == 1
    write_backup(store, tmp_path / "backup", now=time.time_ns())
    assert read_source(tmp_path / "backup", store.cluster_name).state.contains(old.state)
    world.compact(world.revision())
    returned = world.open(cache_file=tmp_path / "cache")
    returned.create_database("a")
    assert returned.latest().restores == 0


@pytest.mark.long
@pytest.mark.parametrize("commits", [soak(1), 12])
def test_the_page_reads_only_the_newest_entries(world, store, commits):
    def read_items():
        return json.loads(documents.read_history(store)["history"].body)["items"]

    raise_counts(store, commits)
    store.execute(CreateDatabase(name="a"), operation_id=make_operation_id(time.time_ns() - 20 * DAY))
    store.execute(ReportSizes(node_id=1, epoch=store.latest().position.epoch, pages=(0,), shards=(1,), sizes=(1,)))
    with mock.patch.object(store.strategy, "list", wraps=store.strategy.list) as listed:
        items = read_items()
    whole = tuple(map(world.keyspace.absolute, keys.LEDGER_RANGE))
    assert any(call.args == whole for call in listed.call_args_list) == (commits < documents.MAX_LISTED)
    set_live(world, store, 20)
    assert items == read_items()
