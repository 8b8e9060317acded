"""An import becomes visible completely or not at all. An interrupted one can be continued or aborted."""

from __future__ import annotations

import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress

import pytest

from etcdmeta.commands.database import CreateDatabase
from etcdmeta.commands.imports import LoadImport
from etcdmeta.consensus.local import LocalCluster, LocalStrategy
from etcdmeta.errors import ImportConflict, NodeNotFound
from etcdmeta.model.entities import ImportState
from etcdmeta.store import MetaStore, importer
from etcdmeta.store.importer import ImportRequest, abort_import, make_steps, preview_import, run_import
from etcdmeta.testing import local_store
from tests.importing.crashing_strategy import CrashingStrategy, CrashPoint, ProcessKilled, read_records
from tests.importing.sample_sources import RICH, make_metadata, make_request, request_from_file, visible_metadata
from tests.sizes import soak

RICH_REQUEST = request_from_file(RICH)


@pytest.fixture(scope="module")
def expected() -> dict[str, object]:
    """The result of an import that is not interrupted."""
    with local_store(init=False) as store:
        run_import(store, RICH_REQUEST)
        return visible_metadata(store)


def test_an_import_becomes_visible_in_one_generation() -> None:
    with local_store(init=False) as store:
        visible_counts: list[tuple[int, int, int, int]] = []

        def record_visible(_done: int, _total: int) -> None:
            snapshot = store.snapshot()
            groups = len([*snapshot.groups()])
            visible_counts.append((len(snapshot.databases()), len(snapshot.users()), len(snapshot.nodes()), groups))

        record = run_import(store, RICH_REQUEST, report=record_visible)
        assert record.records == 461
        assert set(visible_counts[:-1]) == {(0, 0, 0, 0)}
        assert visible_counts[-1][:3] == (11, 7, 5)
        assert len(visible_counts) == 6  # five steps below the databases, and one that publishes
        assert store.verify_password("admin", "x") is False  # the user exists, but the hash matches no password


def test_progress_counts_each_record_once() -> None:
    with local_store(init=False) as store:
        reports: list[tuple[int, int]] = []
        run_import(store, RICH_REQUEST, report=lambda done, total: reports.append((done, total)))
        assert reports == sorted(reports)
        assert len({total for _, total in reports}) == 1
        assert reports[-1][0] == reports[-1][1]


@pytest.mark.long
@pytest.mark.parametrize("crash_point", [soak(CrashPoint.BEFORE), soak(CrashPoint.AFTER), CrashPoint.ANSWER_LOST])
def test_an_interrupted_import_is_continued(crash_point: CrashPoint, expected: dict[str, object]) -> None:
    """Interrupts the import at each transaction in turn."""
    at = 0
    while True:
        cluster = LocalCluster()
        crashing = CrashingStrategy(cluster, at, crash_point)
        _import_until_crash(crashing)
        with local_store(LocalStrategy(cluster), init=False) as store:
            visible = visible_metadata(store)
            assert visible["databases"] == {} or visible == expected, f"at transaction {at}"
            record = run_import(store, RICH_REQUEST)
            assert record.state == ImportState.DONE
            assert visible_metadata(store) == expected
            assert not store.snapshot().unreadable
            assert len([key for key in read_records(cluster) if key.startswith(b"state/import/")]) == 1
        if crashing.count <= at:
            break
        at += 1
    assert at > 7


@pytest.mark.long
@pytest.mark.parametrize("at", [2, soak(3), soak(4), 5, soak(6), soak(7), 8])
def test_an_interrupted_import_can_be_aborted(at: int) -> None:
    cluster = LocalCluster()
    _import_until_crash(CrashingStrategy(cluster, at, CrashPoint.AFTER))
    with local_store(LocalStrategy(cluster), init=False) as store:
        active = store.snapshot().active_import()
        if active is None:
            assert at < 3 or store.snapshot().imports()  # it has not begun, or is finished
            return
        record, notices = abort_import(store, "a try")
        assert record.state == ImportState.ABORTED
        assert notices == ()
        left = {
            key for key in read_records(cluster) if not key.startswith((b"ids/", b"state/import/", b"state/cluster"))
        }
        assert left == set()
        # The ids of the source were never visible, so the next import can keep them, too.
        again = run_import(store, RICH_REQUEST)
        assert (again.id, again.first_group, again.first_shard) == (2, 0, 0)


@pytest.mark.long
def test_an_import_that_is_partly_visible_can_be_aborted() -> None:
    cluster = LocalCluster()
    many = make_request(make_metadata(databases=60, groups=1, users=0, nodes=("n1:1", "n2:1", "n3:1")))
    with local_store(LocalStrategy(cluster), init=False) as store:
        steps = preview_import(store, many).steps
    # The transactions are: one that reserves ids, one that begins the import, and all pages but the last.
    _import_until_crash(CrashingStrategy(cluster, steps - 1, CrashPoint.AFTER), many)
    with local_store(LocalStrategy(cluster), init=False) as store:
        snapshot = store.snapshot()
        active = snapshot.active_import()
        assert active is not None
        assert active.state == ImportState.PUBLISHING
        assert 0 < len(snapshot.databases()) < 60
        store.create_database("other", replicas=2)
        owners = store.create_shard_group("other", "autogen", 0).shards[0].owners
        record, notices = abort_import(store)
        assert record.state == ImportState.ABORTED
        assert record.shown
        assert any("which was already visible" in notice for notice in notices)
        after = store.snapshot()
        assert [database.name for database in after.databases()] == ["other"]
        # Two of the imported nodes remain, because they own a shard of the other database.
        assert {node.id for node in after.nodes()} == {owner.node_id for owner in owners}
        assert len(after.nodes(include_removed=True)) == 3
        # Ids that were visible are not used again.
        again = run_import(store, many)
        assert again.first_group > 0
        assert len(store.snapshot().databases()) == 61


@pytest.mark.long
def test_two_imports_exclude_each_other() -> None:
    cluster = LocalCluster()
    _import_until_crash(CrashingStrategy(cluster, 5, CrashPoint.AFTER))
    with local_store(LocalStrategy(cluster), init=False) as store:
        for attempt in (preview_import, run_import):
            with pytest.raises(ImportConflict, match="only one import can be active") as caught:
                attempt(store, make_request(make_metadata()))
            assert "--abort" in str(caught.value.remedy)
        assert run_import(store, RICH_REQUEST).state == ImportState.DONE
        run_import(store, make_request(make_metadata()))


@pytest.mark.long
def test_two_processes_can_run_the_same_import(expected: dict[str, object]) -> None:
    cluster = LocalCluster()
    barrier = threading.Barrier(2, timeout=20)

    def run(_: int) -> object:
        with local_store(LocalStrategy(cluster), init=False) as store:
            barrier.wait()
            return run_import(store, RICH_REQUEST).state

    with ThreadPoolExecutor(2) as threads:
        states = [*threads.map(run, range(2))]
    assert states == [ImportState.DONE, ImportState.DONE]
    with local_store(LocalStrategy(cluster), init=False) as store:
        assert visible_metadata(store) == expected
        assert [record.state for record in store.snapshot().imports()] == [ImportState.DONE]


@pytest.mark.parametrize("step", ["_prepare_import", "read_counters", "_find_conflicts"])
def test_another_process_finishes_the_same_import_meanwhile(step: str, monkeypatch: pytest.MonkeyPatch) -> None:
    request, original = make_request(make_metadata()), getattr(importer, step)

    def finish_import_first(*args: object, **options: object) -> object:
        monkeypatch.undo()
        run_import(store, request)
        return original(*args, **options)

    monkeypatch.setattr(importer, step, finish_import_first)
    with local_store(init=False) as store:
        record = run_import(store, request)
        assert [(each.id, each.state) for each in store.snapshot().imports()] == [(record.id, ImportState.DONE)]


@pytest.mark.long
def test_a_delayed_step_has_no_effect() -> None:
    cluster = LocalCluster()
    with local_store(LocalStrategy(cluster), init=False) as store:
        source = RICH_REQUEST
        record = run_import(store, source)
        before = read_records(cluster)
        late = make_steps(source.metadata, record)[2]
        assert isinstance(late, LoadImport)
        assert not store.execute(late).changed
        assert read_records(cluster) == before
        store.drop_database("telegraf")  # the step has its groups
        assert not store.execute(late).changed
        assert 1 not in store.snapshot().tables.groups


@pytest.mark.long
def test_a_repeated_import_has_an_effect_only_if_something_was_dropped() -> None:
    with local_store(init=False) as store:
        record = run_import(store, RICH_REQUEST)
        generation = store.snapshot().generation
        assert run_import(store, RICH_REQUEST).id == record.id
        assert store.snapshot().generation == generation
        for database in store.snapshot().databases():
            store.drop_database(database.name)
        for user in store.snapshot().users():
            store.drop_user(user.name)
        assert run_import(store, RICH_REQUEST).id == record.id + 1


@pytest.mark.long
def test_a_name_that_is_taken_meanwhile_stops_the_import() -> None:
    cluster = LocalCluster()
    _import_until_crash(CrashingStrategy(cluster, 6, CrashPoint.AFTER))
    with local_store(LocalStrategy(cluster), init=False) as store:
        store.execute(CreateDatabase(name="a.b.c"))
        with pytest.raises(ImportConflict, match=r"database 'a\.b\.c' was created by another client"):
            run_import(store, RICH_REQUEST)
        assert [d.name for d in store.snapshot().databases()] == ["a.b.c"]
        store.drop_database("a.b.c")
        assert run_import(store, RICH_REQUEST).state == ImportState.DONE


def test_all_existing_names_are_reported() -> None:
    with local_store() as store:
        store.create_database("db0")
        store.create_user("user0", "secret")
        before = store.snapshot().generation
        with pytest.raises(ImportConflict) as caught:
            run_import(store, make_request(make_metadata()))
        assert caught.value.value == ("database 'db0' already exists", "user 'user0' already exists")
        preview = preview_import(store, make_request(make_metadata()))
        assert preview.conflicts == caught.value.value
        assert store.snapshot().generation == before


@pytest.mark.long
def test_a_node_that_is_removed_meanwhile_stops_the_import() -> None:
    cluster = LocalCluster()
    with local_store(LocalStrategy(cluster)) as store:
        store.add_node("mine:1")
        store.add_node("mine:2")
        source = request_from_file(RICH, nodes={1: 1})
    _import_until_crash(CrashingStrategy(cluster, 7, CrashPoint.AFTER), source)
    with local_store(LocalStrategy(cluster)) as store:
        assert store.snapshot().active_import() is not None
        store.remove_node(1)
        with pytest.raises(ImportConflict, match="node 1, which owns imported shards, was removed"):
            run_import(store, source)
        assert not store.snapshot().databases()
        abort_import(store)


def test_a_preview_writes_nothing() -> None:
    cluster = LocalCluster()
    with local_store(LocalStrategy(cluster), init=False) as store:
        preview = preview_import(store, RICH_REQUEST)
        assert (preview.steps, preview.is_begun) == (7, False)
        assert read_records(cluster) == {}


def test_without_an_active_import_there_is_nothing_to_abort() -> None:
    with local_store() as store:
        with pytest.raises(ImportConflict, match="no import is under way"):
            abort_import(store)
        with pytest.raises(NodeNotFound):
            run_import(store, make_request(make_metadata(), nodes={1: 99}))


def _import_until_crash(crashing: CrashingStrategy, source: ImportRequest | None = None) -> None:
    with MetaStore(crashing, timeout=20) as store:
        store.wait_live()
        with suppress(ProcessKilled):
            run_import(store, source or RICH_REQUEST)
