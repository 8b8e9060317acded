"""Selections and queries in `ParquetStorage`, also while the shard's files change."""

import itertools
import os
import pkgutil
from concurrent.futures import CancelledError
from dataclasses import replace
from pathlib import Path

import pyarrow as pa
import pytest

from etcdmeta.errors import ShardDamaged
from etcdmeta.model.times import MAX_TIME, MIN_TIME
from etcdmeta.node import RowKey
from etcdmeta.node.data.batches import from_rows, last_key, to_checked_rows
from etcdmeta.node.data.queries import ShardQuery
from etcdmeta.node.data.rows import FIRST_KEY, key_before
from etcdmeta.node.data.selection import EVERYTHING, Selection
from etcdmeta.reference.aggregates import Aggregation
from etcdmeta.reference.parquet import ParquetStorage, scanning
from tests.damage.faults import inflict
from tests.reference.test_parquet import (
    SHARD,
    SPARE_JOURNAL_BYTES,
    data_files,
    make_storage,
    no_fsync,  # noqa: F401 - a fixture
    read,
    row,
    write,
)
from tests.reference.test_parquet_faults import (
    FILE_FAULTS,
    ROWS,
    assert_no_garbage,
    before_file_operations,
    crash_images,
    list_path,
    put_back_listing,
    read_listing,
)

COLUMNS = ["time", "series", "field", "value"]
CPU = Selection("cpu")


@pytest.fixture
def storage(tmp_path):
    """Has a file for each of `ROWS`. The next write compacts them."""
    storage = make_storage(tmp_path / "shards")
    for each in ROWS:
        write(storage, [each])
    return storage


def select(storage, selection, after=FIRST_KEY, end=MAX_TIME, limit=100):
    found = []
    while page := storage.scan_selected(SHARD, after, end, limit, selection):
        if isinstance(page, RowKey):
            assert page > after
            after = page
        else:
            assert len(page) <= limit
            found += to_checked_rows(page)
            after = last_key(page)
    return found


def make_query(selection=EVERYTHING, start=MIN_TIME, end=MAX_TIME, rows=()):
    request = Aggregation(by="host", functions=("count",)).encode()
    reader = pa.RecordBatchReader.from_stream(from_rows(rows))
    return ShardQuery(request=request, start=start, end=end, selection=selection, rows=reader, shard_id=SHARD)


def count(storage, query=None):
    return sum(storage.answer_query(query or make_query())["count"].to_pylist())


def assert_same_values(batches, rows):
    found = [tuple(each.values()) for batch in batches for each in batch.to_pylist()]
    assert sorted(found) == [(*each.key, each.value) for each in rows]


def test_a_long_search_returns_keys_and_continues_behind_them(storage, monkeypatch):
    monkeypatch.setattr(scanning, "_SEARCH_SECONDS", 0)
    assert storage.scan_selected(SHARD, key_before(3), MAX_TIME, 9, Selection("mem")) == key_before(4)
    write(storage, [row(3, "mem")])
    assert select(storage, Selection("mem"), key_before(3)) == [row(3, "mem")]


@pytest.mark.long
@pytest.mark.parametrize("fault", FILE_FAULTS)
def test_they_notice_damage_in_what_they_read_even_after_an_answer(storage, fault, rng):
    assert count(storage, make_query(CPU)) == len(select(storage, CPU)) == 8
    path = data_files(storage)[3]
    inflict(fault, path, rng)
    # Any selection reads the whole of a file that has no index.
    for reader, selection in ((storage, CPU), (ParquetStorage(storage.folder), Selection("mem"))):
        with pytest.raises(ShardDamaged, match=path.name):
            count(reader, make_query(selection))
        with pytest.raises(ShardDamaged, match=path.name):
            select(reader, selection)
    assert count(storage, make_query(end=3)) == 3


def test_a_query_notices_an_older_list(storage):
    older = read_listing(storage)
    with storage.open_rows(make_query(), COLUMNS):
        write(storage, [row(8)])
    put_back_listing(older)
    with pytest.raises(ShardDamaged, match="is older than"):
        count(storage)


@pytest.mark.long
def test_an_open_query_keeps_only_its_own_files_and_no_descriptor(storage):
    folder = storage.shard_path(SHARD)
    with storage.open_rows(make_query(), COLUMNS) as batches:
        first = next(batches)
        assert folder not in {Path(os.path.realpath(link)).parent for link in Path("/proc/self/fd").iterdir()}
        for version in range(2, 20):
            write(storage, [row(7, version=version, value="2i")])
        storage.check_files(SHARD)
        assert len(list(folder.glob("*.old"))) == len(ROWS)
        assert_same_values([first, *batches], ROWS)
    storage.check_files(SHARD)
    assert_no_garbage(storage)


@pytest.mark.long
@pytest.mark.parametrize("is_folded", [False, True], ids=["append", "fold"])
def test_a_query_can_run_at_each_step_of_a_compaction(storage, monkeypatch, is_folded):
    counts, listed = set(), list_path(storage).read_bytes()
    if is_folded:
        monkeypatch.setattr(SPARE_JOURNAL_BYTES, 0)
    with before_file_operations(lambda: counts.add(count(storage))):
        write(storage, [row(8)])
    assert counts == {8, 9}
    assert (list_path(storage).read_bytes() != listed) == is_folded


OPENING_STEPS = {
    "the folder": ("os.listdir", 1),
    "the journal": ("pathlib.Path.read_bytes", 1),
    "the list": ("pathlib.Path.read_bytes", 2),
    "the end of the list": ("os.pread", 1),
    "the end of the journal": ("os.pread", 2),
}
"""For each thing that a query reads first, the function and the number of its call."""


@pytest.mark.long
@pytest.mark.parametrize("is_folded", [False, True], ids=["append", "fold"])
@pytest.mark.parametrize(("step", "call"), OPENING_STEPS.values(), ids=OPENING_STEPS)
def test_a_compaction_can_follow_each_step_that_opens_a_query(storage, monkeypatch, step, call, is_folded):
    """Only a storage that does not know the list yet looks at the whole folder."""
    original, calls, listed = pkgutil.resolve_name(step), itertools.count(1), list_path(storage).read_bytes()
    if is_folded:
        monkeypatch.setattr(SPARE_JOURNAL_BYTES, 0)

    def run_and_compact(*arguments):
        result = original(*arguments)
        if next(calls) == call:
            patched.undo()
            write(storage, ROWS[:1])
        return result

    with pytest.MonkeyPatch.context() as patched:
        patched.setattr(step, run_and_compact)
        assert count(storage if step == "os.pread" else ParquetStorage(storage.folder)) == 8
    assert len(data_files(storage)) == 2
    assert (list_path(storage).read_bytes() != listed) == is_folded


@pytest.mark.long
def test_a_crash_under_a_query_leaves_no_garbage(storage):
    with storage.open_rows(make_query(), COLUMNS):
        images = crash_images(storage.folder, lambda: write(storage, [row(8)]))
    for restarted in map(ParquetStorage, images):
        write(restarted, [row(8)])
        assert read(restarted) == [*ROWS, row(8)]
        assert_no_garbage(restarted)


def test_a_drop_does_not_wait_for_a_query_and_fails_it(storage):
    with storage.open_rows(make_query(), COLUMNS) as batches:
        storage.drop(SHARD)
        with pytest.raises(ShardDamaged):
            next(batches)
    assert storage.shards() == []


@pytest.mark.parametrize("overwritten", [[], ROWS], ids=["separate files", "overlapping files"])
def test_a_query_that_has_ended_stops_although_it_finds_no_rows(storage, overwritten):
    write(storage, overwritten)
    query = make_query(Selection("mem"))
    query.ended.set()
    with pytest.raises(CancelledError):
        storage.answer_query(query)


@pytest.mark.long
def test_a_query_keeps_few_overlapping_files_in_memory(tmp_path):
    storage = make_storage(tmp_path, 100_000)
    for number in range(20):
        write(storage, [row(0, f"cpu,host={number}", value="x" * 64_000)])
    before = pa.total_allocated_bytes()
    with storage.open_rows(make_query(CPU), COLUMNS) as batches:
        assert max(pa.total_allocated_bytes() - before for _ in batches) < 800_000


def test_a_query_without_a_shard_is_about_its_own_rows(storage):
    assert count(storage, replace(make_query(rows=ROWS[:2]), shard_id=None)) == 2


def test_they_do_not_bypass_the_scan_of_a_subclass(storage):
    class Hiding(ParquetStorage):
        def scan(self, shard_id, after, end, limit):
            return super().scan(shard_id, after, min(end, 2), limit)

    hiding = Hiding(storage.folder)
    assert select(hiding, CPU) == ROWS[:2]
    assert count(hiding, make_query(rows=ROWS[:2])) == 2
