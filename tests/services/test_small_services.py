"""The services ``downtime``, ``ledger``, ``precreation`` and ``stuck``."""

from __future__ import annotations

from dataclasses import replace

import pytest

from etcdmeta.commands.group_maintenance import PrecreateShardGroups
from etcdmeta.commands.node import RecordDowntime
from etcdmeta.commands.shard import BeginCopy
from etcdmeta.copies.copy_progress import ProgressReporter
from etcdmeta.copies.copy_requests import find_requested_copy
from etcdmeta.model.durations import DAY
from etcdmeta.records import keys
from etcdmeta.records.transaction import Delete, Put
from etcdmeta.services.downtime import DowntimeService
from etcdmeta.services.ledger import LedgerService
from etcdmeta.services.precreation import PrecreationService
from etcdmeta.services.runner import ServiceRunner
from etcdmeta.services.stuck import StuckCopyService, find_stuck_copies
from etcdmeta.store import ledger_pruning
from tests.services.support import NOW, TIMEOUT, PassContexts, WrongClock, create_groups, delete_liveness, report_live
from tests.store.worlds import HOUR, World, wait_until


def test_downtime(local: World, new_context: PassContexts) -> None:
    clock = WrongClock()
    store = local.open(clock=clock)
    store.add_node("n1:1")
    service, context = DowntimeService(), new_context(store, "downtime")
    assert service.run(context) == ""  # a node without an agent is not down
    report_live(local, store, 1)
    delete_liveness(local, store, 1)
    assert service.run(context) == "node 1 (n1:1) went down"
    clock.by = 1
    assert (service.run(context), store.snapshot().node(1).down_since) == ("", NOW)
    report_live(local, store, 1)
    assert (service.run(context), store.snapshot().node(1).down_since) == ("node 1 (n1:1) came back", 0)


@pytest.mark.long
def test_the_downtimes_of_many_nodes_share_commits(local: World, new_context: PassContexts) -> None:
    store = local.open(clock=WrongClock())
    for node_id in range(1, 31):
        store.add_node(f"n{node_id}:1")
        report_live(local, store, node_id)
        delete_liveness(local, store, node_id)
    before = store.snapshot().generation
    DowntimeService().run(new_context(store, "downtime"))
    assert {node.down_since for node in store.snapshot().nodes()} == {NOW}
    assert store.snapshot().generation == before + 2


@pytest.mark.parametrize("has_led_meanwhile", [True, False])
def test_downtime_reports_a_node_that_has_recorded_its_own_return(
    local: World, new_context: PassContexts, has_led_meanwhile: bool
) -> None:
    store = local.open(clock=WrongClock())
    store.add_node("n1:1")
    report_live(local, store, 1)
    delete_liveness(local, store, 1)
    service, context = DowntimeService(), new_context(store, "downtime")
    assert service.run(context) == "node 1 (n1:1) went down"
    report_live(local, store, 1)
    store.execute(RecordDowntime(node_id=1))
    if not has_led_meanwhile:
        new_context.release()
        context = new_context(store, "downtime")
    assert service.run(context) == ("node 1 (n1:1) came back" if has_led_meanwhile else "")
    assert service.run(context) == ""


def test_precreation(local: World, new_context: PassContexts) -> None:
    store = local.open(clock=WrongClock())
    create_groups(store, 1, keep="1d")
    context = new_context(store, "precreation")
    assert PrecreationService(period=HOUR).run(context) == "created 1 shard group in advance"
    assert PrecreationService(period=HOUR).run(context) == ""


def test_precreation_for_many_policies_is_not_prepared_again_for_each(local, new_context, monkeypatch):
    store = local.open(clock=WrongClock())
    store.add_node("n1:1")
    for number in range(20):
        store.create_database(f"d{number}", group_duration="1h")
        store.create_shard_group(f"d{number}", "autogen", NOW)
    prepared, prepare = [], PrecreateShardGroups.prepare
    monkeypatch.setattr(PrecreateShardGroups, "prepare", lambda *given: prepared.append(given) or prepare(*given))
    context = new_context(store, "precreation")
    assert PrecreationService(period=HOUR).run(context) == "created 20 shard groups in advance"
    assert len(prepared) <= 4


def test_ledger_without_old_entries(local: World, new_context: PassContexts) -> None:
    store = local.open(clock=WrongClock())
    store.init_cluster()
    assert LedgerService().run(new_context(store, "ledger")) == ""


def test_the_ledger_is_read_again_when_it_has_grown_by_a_fifth_or_after_half_a_day(
    local: World, new_context: PassContexts, monkeypatch: pytest.MonkeyPatch
) -> None:
    store, service, passes = local.open(clock=WrongClock()), LedgerService(), []
    store.init_cluster()
    context = new_context(store, "ledger")
    prune = type(store).prune_ledger
    monkeypatch.setattr(type(store), "prune_ledger", lambda *given, **options: note(prune(*given, **options)))

    def note(result):
        passes.append(result.kept)
        return result

    for number in range(36):
        store.create_database(f"d{number}")
        if number >= 23:
            service.run(context)
    assert passes == [25, 30, 36]
    service.run(replace(context, clock=WrongClock(13 * HOUR)))
    assert passes == [25, 30, 36, 37]


def test_ledger_with_unreadable_entries(
    local: World, new_context: PassContexts, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The other entries are processed. The time of the newest commit is that of the newest readable entry."""
    monkeypatch.setattr(ledger_pruning, "MIN_KEPT_ENTRIES", 2)
    old = local.open(clock=WrongClock(-31 * DAY))
    old.init_cluster()
    old.create_database("metrics")
    local.commit(Put(b"ledger/strange", b"\xff"))
    store = local.open(clock=WrongClock())
    for number in range(2):
        store.create_continuous_query("metrics", f"q{number}", "select 1")
    key = local.keyspace.absolute(b"ledger/strange").decode()
    context = new_context(store, "ledger")
    local.commit(Put(b"ledger/newest", b"\xff"))  # it has no readable time
    assert LedgerService().run(context) == "deleted 2 old operations"
    assert [note.things for note in context.notes] == [1]
    assert context.notes[0].text.startswith(f"the ledger entry {key} is unreadable")
    assert f"`etcdctl del {key}`" in context.notes[0].text
    local.commit(Put(b"ledger/another", b"\xff"))
    runner = ServiceRunner(store, [LedgerService()])
    new_context.release()
    runner.start()
    try:
        wait_until(lambda: runner.status()[0].passes, "a pass was made")
        (status,) = runner.status()
    finally:
        runner.stop()
    assert (status.failures, status.last_error) == (0, None)
    assert [note.things for note in status.notes] == [2]
    assert status.notes[0].text.startswith(f"2 ledger entries, such as {key}, are unreadable")


@pytest.mark.parametrize("key", [b"ledger/strange", b"ledger/\xff\\n\n"])
def test_note_ends_when_the_ledger_entry_is_deleted(
    local: World, new_context: PassContexts, monkeypatch: pytest.MonkeyPatch, key: bytes
) -> None:
    monkeypatch.setattr(ledger_pruning, "MIN_KEPT_ENTRIES", 1)
    store = local.open(clock=WrongClock())
    store.init_cluster()
    local.commit(Put(key, b"\xff"))
    for name in "ab":
        store.create_database(name)
    context = new_context(store, "ledger")
    LedgerService().run(context)
    (note,) = context.notes
    assert not note.is_outdated()
    local.commit(Delete(local.keyspace.absolute(key)))
    assert note.is_outdated()


def test_stuck_copy(local: World, new_context: PassContexts, caplog: pytest.LogCaptureFixture) -> None:
    store = local.open(clock=WrongClock())
    create_groups(store, 1, keep="1d")
    store.add_node("n2:1")
    store.execute(BeginCopy(shard_id=1, source=1, target=2))
    assert not list(find_stuck_copies(store.snapshot(), NOW))
    (stuck,) = find_stuck_copies(store.snapshot(), NOW + HOUR)
    assert (stuck.shard_id, stuck.node_id, stuck.attempt) == (1, 2, 1)
    service, context = StuckCopyService(timeout=0), new_context(store, "stuck")
    for _ in range(2):
        assert service.run(context) == ""
    assert caplog.text.count("the copy of shard 1 to node 2 has made no progress since") == 1
    assert [note.things for note in context.notes] == [1, 1]
    assert "`etcdmeta shard explain 1`" in context.notes[0].text
    local.commit(Delete(local.keyspace.absolute(keys.progress(1, 1, 1, 2))))
    store.wait_for(lambda snapshot: not snapshot.tables.progress, TIMEOUT)
    # A copy without a progress record is also found.
    assert [copy.shard_id for copy in find_stuck_copies(store.snapshot(), NOW + HOUR)] == [1]
    assert not context.notes[0].is_outdated()
    store.cancel_copy(1, 2)
    assert context.notes[0].is_outdated()


def test_a_copy_that_repeats_its_report_is_stuck(local: World) -> None:
    store, clock = local.open(clock=WrongClock()), WrongClock()
    create_groups(store, 1, keep="1d")
    store.add_node("n2:1")
    store.begin_copy(1, 1, 2)
    reporter = ProgressReporter(store, find_requested_copy(store.snapshot(), 2, 1), 2, clock, lambda: 0.0)

    def is_stuck_after(done: int, total: int) -> bool:
        clock.by += HOUR
        reporter.write(done, total)
        store.wait_for(lambda snapshot: snapshot.progress(1, 2).bytes_total == total, TIMEOUT)
        return any(find_stuck_copies(store.snapshot(), clock.now()))

    assert [is_stuck_after(1, 10), is_stuck_after(1, 11), is_stuck_after(2, 12)] == [False, True, False]
