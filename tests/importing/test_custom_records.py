"""An import writes each custom record once, and never replaces or deletes that of another client."""

import json
from contextlib import suppress

import pytest

from etcdmeta.cache.metadata import list_custom_records
from etcdmeta.commands import imported_records
from etcdmeta.errors import ImportConflict
from etcdmeta.model.custom_records import CLUSTER_SCOPE, CustomRecord
from etcdmeta.model.entities import Database
from etcdmeta.store.importer import abort_import, preview_import, run_import
from tests.importing.crashing_strategy import ProcessKilled
from tests.importing.sample_sources import make_metadata, make_request


def request_with(of_cluster, of_database=0, text="1"):
    """The records are named 000, 001 … The database has nothing else below it, and exists only if it has records."""
    entities = [Database(id=1, name="d")] if of_database else []
    for scope, count in ((CLUSTER_SCOPE, of_cluster), (1, of_database)):
        entities += [CustomRecord(database_id=scope, name=f"{n:03}", text=text, version=1) for n in range(count)]
    return make_request(make_metadata(databases=0, users=0, nodes=(), more=tuple(entities)))


def import_part(store, request, records):
    """Stops after the step that reaches this number of records."""

    def stop(done, _total):
        if done >= records:
            raise ProcessKilled

    with suppress(ProcessKilled):
        run_import(store, request, report=stop)
    assert store.snapshot().active_import()


def test_records_appear_together_with_the_databases(meta_store):
    snapshots = []
    run_import(meta_store, request_with(2, 2), report=lambda *_: snapshots.append(meta_store.snapshot()))
    assert [len(list_custom_records(snapshot)) for snapshot in snapshots] == [0, 4]


def test_large_records_are_divided_among_transactions(meta_store):
    run_import(meta_store, request_with(20, 20, json.dumps("x" * 65_000)))
    assert len(list_custom_records(meta_store.snapshot())) == 40


def test_a_continued_import_leaves_what_programs_have_done_to_its_records(meta_store):
    request = request_with(200)
    import_part(meta_store, request, 1)
    meta_store.delete_record("000")
    meta_store.set_record("001", 2)
    assert run_import(meta_store, request).state == "done"
    assert [record.value for record in meta_store.snapshot().records()] == [2] + [1] * 198


def test_an_abort_removes_only_the_records_that_the_import_has_created(meta_store):
    meta_store.set_record("before", 1)
    import_part(meta_store, request_with(200, 2), 150)
    meta_store.set_record("000", "changed")
    meta_store.delete_record("001")
    for name in ("001", "199"):
        meta_store.set_record(name, 1)
    record, notices = abort_import(meta_store)
    assert (record.state, len(notices)) == ("aborted", 1)
    assert [custom.name for custom in meta_store.snapshot().records()] == ["001", "199", "before"]
    assert meta_store.snapshot().tables.custom_usage.records == 3


def test_a_name_that_is_taken_stops_the_import(meta_store):
    request = request_with(100)
    meta_store.set_record("099", "mine")
    assert preview_import(meta_store, request).conflicts == ("custom record '099' already exists",)
    meta_store.delete_record("099")
    with pytest.raises(ImportConflict, match="custom record '099' was created by another client"):
        run_import(meta_store, request, report=lambda *_: meta_store.set_record("099", "mine"))
    assert preview_import(meta_store, request).conflicts == ("custom record '099' already exists",)
    assert meta_store.snapshot().record("099").value == "mine"
    meta_store.delete_record("099")
    assert run_import(meta_store, request).state == "done"


def test_a_repeated_import_brings_a_deleted_record_back_with_a_new_version(meta_store):
    request = request_with(1)
    first = run_import(meta_store, request)
    changed = meta_store.set_record("000", 2)
    assert run_import(meta_store, request).id == first.id
    meta_store.delete_record("000")
    run_import(meta_store, request)
    assert meta_store.snapshot().record("000").version > changed.version


@pytest.mark.long
@pytest.mark.parametrize(("limit", "value"), [("MAX_RECORDS", 100), ("MAX_TOTAL_BYTES", 500)])
def test_only_a_cluster_without_records_takes_a_source_above_a_limit(meta_store, monkeypatch, limit, value):
    monkeypatch.setattr(imported_records, limit, value)
    request = request_with(100, 1)
    assert preview_import(meta_store, request_with(100, 101)).conflicts
    import_part(meta_store, request, 2)
    meta_store.set_record("mine", 1)
    with pytest.raises(ImportConflict, match=f"the limit is {value}"):
        run_import(meta_store, request)
    meta_store.delete_record("mine")
    assert run_import(meta_store, request).state == "done"
