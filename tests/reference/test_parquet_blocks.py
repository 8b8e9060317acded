"""The blocks of `ParquetStorage`: when it makes them, what reading them costs, and what can happen meanwhile."""

import errno
import logging
import math
import os
import shutil
from contextlib import contextmanager, suppress
from itertools import chain, groupby, islice, pairwise, zip_longest
from types import SimpleNamespace
from unittest.mock import patch

import duckdb
import polars
import pyarrow as pa
import pyarrow.parquet as pq
import pytest

from etcdmeta.errors import ShardDamaged
from etcdmeta.model.times import MAX_TIME
from etcdmeta.node import Selection
from etcdmeta.node.data.batches import from_rows, last_key, to_checked_rows
from etcdmeta.node.data.rows import FIRST_KEY, RowKey, key_before
from etcdmeta.node.data.selection import EVERYTHING
from etcdmeta.node.data.windows import TimeRange
from etcdmeta.reference.parquet import (
    ParquetStorage,
    block_building,
    block_plans,
    compaction,
    erasing,
    querying,
    read_ahead,
    slicing,
)
from etcdmeta.reference.parquet.block_merging import BlockMerger
from etcdmeta.reference.parquet.checked_file import CheckedFile
from etcdmeta.reference.parquet.data_file import COMPACTED
from etcdmeta.reference.parquet.file_list import Block, ListedFile, select_files
from etcdmeta.reference.parquet.querying import _estimate_bytes_from
from etcdmeta.reference.parquet.shard_folder import ShardFolder
from tests.damage.faults import inflict
from tests.reference.test_parquet import (
    QUIET_SECONDS,
    SHARD,
    compact,
    contents,
    data_files,
    listed_blocks,
    listed_files,
    make_storage,
    no_fsync,  # noqa: F401 - a fixture
    pages,
    read,
    row,
    write,
)
from tests.reference.test_parquet_erasure import erase, find_secrets, keys_of
from tests.reference.test_parquet_faults import FILE_FAULTS, assert_no_garbage, no_space, recover
from tests.reference.test_parquet_index import list_series
from tests.reference.test_parquet_queries import COLUMNS, assert_same_values, count, make_query, select
from tests.sizes import soak

HOSTS = 20
TIMES_PER_FILE = 5
FILE_BYTES = 4000
"""The rows of so many times nearly fill a file."""
ONE_HOST = Selection(tags={"host": "07"})


def make_fleet(times, secret_host=3, version=1):
    names = [f"cpu,host={host:02}{',is=secret' * (host == secret_host)}" for host in range(HOSTS)]
    return [row(time, name, version=version, value=f"{time}i") for time in times for name in names]


def of_one_host(rows):
    return [each for each in rows if each.series == "cpu,host=07"]


def write_in_files(storage, rows):
    for _, part in groupby(rows, lambda each: each.time // TIMES_PER_FILE):
        write(storage, list(part))


def stage_a_file(storage):
    while not list(storage.temporary_path(SHARD).rglob("*.parquet*")):
        assert storage.take_compaction_step(SHARD)


@contextmanager
def counting_decoded_rows():
    """Yields a list, which gets the number of rows each time that values or series are decoded with their times."""
    counts, decode = [], CheckedFile._decode

    def note(*arguments, **options):
        table = decode(*arguments, **options)
        counts.append(len(table) * ("time" in table.column_names and table.num_columns > 1))
        return table

    with patch.object(CheckedFile, "_decode", note):
        yield counts


ROWS = make_fleet(range(28 * TIMES_PER_FILE))


@pytest.fixture(scope="module", autouse=True)
def _never_quiet():
    """Otherwise a busy machine would change which files become a block."""
    with patch(QUIET_SECONDS, math.inf):
        yield


@pytest.fixture(scope="module")
def compacted_folder(tmp_path_factory):
    with patch("os.fsync"), patch.object(block_building, "COMPACTED", COMPACTED._replace(group_rows=40)):
        storage = make_storage(tmp_path_factory.mktemp("blocks"), FILE_BYTES)
        write_in_files(storage, ROWS)
        assert not compact(storage)
    return storage.folder


@pytest.fixture
def storage(compacted_folder, tmp_path):
    """Has `ROWS` in a full block, and in a few files after it."""
    return make_storage(shutil.copytree(compacted_folder, tmp_path / "shards"), FILE_BYTES)


@pytest.fixture
def uncompacted(tmp_path):
    """Has enough files for a small block."""
    storage = make_storage(tmp_path / "shards", FILE_BYTES)
    write_in_files(storage, FEW_ROWS)
    return storage


FEW_ROWS = make_fleet(range(6 * TIMES_PER_FILE))


def find_full_block(storage):
    return max(listed_blocks(storage), key=lambda block: block.memory_bytes)


def find_path(storage, name):
    return storage.shard_path(SHARD) / name


# --- Reading


def test_a_series_lies_in_few_row_groups_and_no_file_is_larger_than_before(storage):
    assert len(find_full_block(storage).files) >= 12
    assert all(pq.read_metadata(path).num_rows <= 1.3 * HOSTS * TIMES_PER_FILE for path in data_files(storage))
    with counting_decoded_rows() as counts:
        assert select(storage, ONE_HOST) == of_one_host(ROWS)
    assert sum(counts) <= 3 * len(ROWS) / HOSTS
    assert_no_garbage(storage)
    assert not storage.temporary_path(SHARD).exists()


def test_the_manuals_queries_read_blocks(storage):
    pattern, expected = f"{storage.shard_path(SHARD)}/*.parquet", [(*each.key, each.value) for each in ROWS]
    assert sorted(duckdb.sql(f"SELECT time, series, field, value FROM '{pattern}'").fetchall()) == expected
    assert sorted(polars.read_parquet(pattern).select(COLUMNS).rows()) == expected


@pytest.mark.long
def test_scans_at_the_same_time_decode_a_block_twice_each_and_write_no_file(storage, monkeypatch):
    monkeypatch.setattr(slicing, "_KEPT_FILES", 2000)  # The headers of such tiny slices are larger than their rows.
    monkeypatch.setattr(slicing, "_IDLE_SECONDS", math.inf)
    before = contents(storage.folder)
    scans = [pages(storage, key_before(start), limit=30) for start in (0, 20, 40)]
    with counting_decoded_rows() as counts:
        turns = list(zip_longest(*scans))
    assert [each for first, *_ in turns for each in to_checked_rows(first)] == ROWS
    assert sum(counts) <= 2 * len(scans) * len(ROWS)
    assert contents(storage.folder) == before


@pytest.mark.parametrize(("other_scans", "passes"), [(0, 2), (1, 3)])
def test_a_long_scan_takes_all_memory_only_if_it_is_alone(stepping, monkeypatch, other_scans, passes):
    monkeypatch.setattr(slicing, "_KEPT_FILES", 2000)
    monkeypatch.setattr(slicing, "_SLICES_PER_PASS", 7)
    for _ in range(other_scans):
        assert stepping.take_step_before_scan(SHARD, FIRST_KEY, MAX_TIME, 30, Selection("cpu"))
    with counting_decoded_rows() as counts:
        assert read(stepping) == ROWS
    assert round(sum(counts) / len(ROWS)) == passes


def test_the_first_row_needs_one_file_of_a_block(storage):
    with counting_decoded_rows() as counts:
        assert to_checked_rows(storage.scan(SHARD, FIRST_KEY, MAX_TIME, 1)) == ROWS[:1]
    assert sum(counts) <= 2 * HOSTS * TIMES_PER_FILE


def test_a_look_for_the_end_of_known_damage_decodes_nothing(storage, rng):
    *_, last = select_files(find_full_block(storage).files, 0, 0)
    inflict("deleted", find_path(storage, last.name), rng)
    with pytest.raises(ShardDamaged):
        storage.scan(SHARD, key_before(1), MAX_TIME, 1)
    with patch.object(CheckedFile, "_decode") as decode, pytest.raises(ShardDamaged):
        storage.scan(SHARD, key_before(2), MAX_TIME, 1)
    decode.assert_not_called()


def test_late_points_neither_rewrite_a_block_nor_send_its_rows_through_a_merge(storage):
    block, late = find_full_block(storage), make_fleet(range(HOSTS), version=2)[:: HOSTS + 1]
    write(storage, late)
    assert not compact(storage)
    assert block in listed_blocks(storage)
    merged, sort_newest = [], querying.sort_newest
    with patch.object(querying, "sort_newest", lambda parts, by: merged.extend(parts) or sort_newest(parts, by)):
        assert count(storage) == len(ROWS)
    assert sum(map(len, merged)) == 2 * len(late)


@pytest.mark.long
@pytest.mark.soak
def test_many_late_points_are_merged_into_the_block(storage):
    again = make_fleet(range(10 * TIMES_PER_FILE), version=2)
    write_in_files(storage, again)
    expected = again + ROWS[len(again) :]
    with storage.open_rows(make_query(), COLUMNS) as batches:
        assert not compact(storage)
        assert_same_values(batches, expected)
    assert sum(pq.read_metadata(path).num_rows for path in data_files(storage)) == len(ROWS)
    assert read(storage) == expected


@pytest.mark.long
def test_a_merge_keeps_few_files_in_memory(tmp_path, rng):
    storage = make_storage(tmp_path, 1_000_000)
    for time in range(6):
        write(storage, [row(time, f"cpu,host={host}", value=rng.randbytes(100).hex()) for host in range(3500)])
    before, peaks = pa.total_allocated_bytes(), []
    with patch.object(block_building, "COMPACTED", COMPACTED._replace(group_bytes=20_000)):
        while storage.take_compaction_step(SHARD):
            peaks.append(pa.total_allocated_bytes() - before)
    assert find_full_block(storage).memory_bytes > 3_000_000
    assert max(peaks) < 2_000_000


# --- The steps before a scan

MOST_ROWS_OF_A_STEP = 5 * HOSTS * TIMES_PER_FILE
"""Those of the few files that are read without a pass."""


@pytest.fixture
def stepping(storage, monkeypatch):
    """Pauses wherever it can."""
    monkeypatch.setattr(read_ahead, "_STEP_SECONDS", 0)
    monkeypatch.setattr(read_ahead, "_IDLE_SECONDS", math.inf)
    return storage


def take_turns(storage, after=FIRST_KEY, selection=EVERYTHING):
    """Reads as a node does, and yields the rows of each turn."""
    for _ in range(2000):
        if storage.take_step_before_scan(SHARD, after, MAX_TIME, 30, selection):
            yield []
        elif not (page := storage.scan_selected(SHARD, after, MAX_TIME, 30, selection)):
            return
        elif isinstance(page, RowKey):
            after = page
        else:
            after = last_key(page)
            yield to_checked_rows(page)
    pytest.fail("the scan never ends")


def pause_a_scan(storage):
    turns = take_turns(storage)
    assert [next(turns) for _ in range(3)] == [[], [], []]
    return turns


@pytest.mark.long
def test_no_turn_of_several_scans_decodes_a_whole_block(stepping, monkeypatch):
    monkeypatch.setattr(slicing, "_KEPT_FILES", 2000)
    starts = [(0, EVERYTHING), (70, EVERYTHING), (90, EVERYTHING), (100, Selection("cpu"))]
    scans = {start: take_turns(stepping, key_before(start), selection) for start, selection in starts}
    found = {start: [] for start in scans}
    while scans:
        for start, turns in list(scans.items()):
            with counting_decoded_rows() as counts:
                rows = next(turns, None)
            assert sum(counts) <= MOST_ROWS_OF_A_STEP
            found[start] += rows or []
            if rows is None:
                del scans[start]
    assert found == {start: ROWS[start * HOSTS :] for start in found}


def test_few_scans_are_paused_and_those_that_have_ended_give_way(stepping, monkeypatch):
    def is_paused(number):
        selection = Selection("cpu", fields=[ROWS[0].field, f"other{number}"])
        return stepping.take_step_before_scan(SHARD, FIRST_KEY, MAX_TIME, 30, selection)

    assert [is_paused(number) for number in range(5)] == [True, True, True, True, False]
    monkeypatch.setattr(read_ahead, "_IDLE_SECONDS", 0)
    assert is_paused(5)


def test_a_paused_scan_gets_the_rows_that_are_written_meanwhile(stepping):
    turns, newer = pause_a_scan(stepping), make_fleet([0], version=2)
    write(stepping, newer)
    assert list(chain.from_iterable(islice(turns, 40)))[: HOSTS + 1] == [*newer, ROWS[HOSTS]]


@pytest.mark.parametrize("is_finished", [False, True])
def test_a_file_that_is_replaced_under_a_paused_scan_is_no_damage(stepping, is_finished):
    turns, last_host = pause_a_scan(stepping), [each for each in ROWS if each.series == "cpu,host=19"]
    if is_finished:
        erase(stepping, keys_of(last_host))
    else:
        while any(stepping.erase_rows(SHARD, keys_of(last_host)) for _ in range(2)):
            pass
    found = []
    while len(found) < HOSTS:
        with counting_decoded_rows() as counts:
            found += next(turns)
        assert sum(counts) <= MOST_ROWS_OF_A_STEP
    assert found[:HOSTS] == [*ROWS[: HOSTS - 1], ROWS[HOSTS]]


def test_damage_under_a_paused_scan_is_raised_by_the_scans_that_it_concerns(stepping, rng):
    turns, block = pause_a_scan(stepping), find_full_block(stepping)
    inflict("deleted", find_path(stepping, block.files[-1].name), rng)
    later = take_turns(stepping, key_before(block.last_time + 1))
    assert list(chain.from_iterable(later)) == [each for each in ROWS if each.time > block.last_time]
    with pytest.raises(ShardDamaged, match=block.files[-1].name):
        list(turns)


@pytest.mark.parametrize("position", [-3, -2])  # Each of the scans is once the first to meet the file.
def test_two_scans_of_a_damaged_block_get_to_the_error(stepping, monkeypatch, position):
    damaged, load = find_full_block(stepping).files[position], ShardFolder.load

    def load_unless_damaged(folder, file):  # In such a tiny file, the sample of its times would find any real damage.
        if file == damaged:
            raise ShardDamaged("a row group is damaged")
        return load(folder, file)

    monkeypatch.setattr(ShardFolder, "load", load_unless_damaged)
    with pytest.raises(ShardDamaged):
        list(zip(take_turns(stepping), take_turns(stepping, key_before(1)), strict=False))


@pytest.mark.long
def test_a_late_write_before_each_turn_makes_no_turn_decode_a_whole_block(stepping, monkeypatch):
    monkeypatch.setattr(slicing, "_KEPT_FILES", 2000)
    monkeypatch.setattr(slicing, "_IDLE_SECONDS", math.inf)
    turns, found = take_turns(stepping), []
    while len(found) < len(ROWS):
        with counting_decoded_rows() as counts:
            rows = next(turns)
        assert sum(counts) <= MOST_ROWS_OF_A_STEP
        if found and not rows:
            write(stepping, found[-1:])
        found += rows
    assert found == ROWS


@pytest.mark.parametrize(("shard_id", "end"), [(SHARD + 1, MAX_TIME), (SHARD, 5)])
def test_no_step_is_due_without_a_folder_or_for_an_empty_page(stepping, shard_id, end):
    assert not stepping.take_step_before_scan(shard_id, key_before(5), end, 30, EVERYTHING)


# --- Which files become a block

LOADS = {
    "in order": lambda number: (100 * number, 100 * number + 104),
    "backwards": lambda number: (-100 * number, -100 * number + 99),
    "series by series": lambda _: (0, 10**6),
    "one time": lambda _: (0, 0),
    "a straggler in some files": lambda number: (0 if number % 50 == 0 else 100 * number, 100 * number + 99),
    "a backfill": lambda number: (100 * (number % 150), 100 * (number % 150) + 99),
}


@pytest.mark.parametrize("load", LOADS)
def test_the_plans_leave_few_blocks_and_rewrite_a_row_only_a_few_times(load):
    blocks, rewritten, files = [], 0, 300

    def make_block(size, first_time, last_time):
        return Block((ListedFile(f"{rewritten}-{len(blocks)}", 1, round(size), first_time, last_time),))

    for number in range(files):
        blocks.append(make_block(900, *LOADS[load](number)))
        while merge := next(block_plans.propose_merges(blocks, 1000), None):
            rewritten += sum(block.memory_bytes for block in merge.inputs)
            assert rewritten <= (2 if load == "in order" else 9) * files * 900
            blocks = [block for block in blocks if block not in merge.inputs]
            start, end = min(each.first_time for each in merge.files), max(each.last_time for each in merge.files) + 1
            count = math.ceil(sum(block.memory_bytes for block in merge.inputs) / merge.block_bytes)
            borders = {start + (end - start) * part // count for part in range(count + 1)} | {*merge.borders}
            for first, following in pairwise(sorted(borders)):
                size = _estimate_bytes_from(merge.files, first) - _estimate_bytes_from(merge.files, following)
                blocks.append(make_block(size, first, following - 1))
    assert len(blocks) <= 45
    large = [block for block in blocks if block.memory_bytes > 16_000]
    assert all(block.memory_bytes <= 96_000 for block in large)
    assert all(len(select_files(large, block.first_time, block.first_time)) <= 5 for block in large)


@pytest.mark.long
@pytest.mark.parametrize("lag", [12, 40])
def test_a_host_that_lags_stretches_no_block(tmp_path, monkeypatch, lag):
    monkeypatch.setattr(block_plans, "_FILES_PER_BLOCK", 4)
    storage, rows = make_storage(tmp_path, FILE_BYTES), []
    for start in range(0, 90, TIMES_PER_FILE):
        written = make_fleet(range(start, start + TIMES_PER_FILE))
        if start >= lag:  # Earlier rows belong to another shard.
            written.append(row(start - lag, "late"))
        ShardFolder(storage.shard_path(SHARD), SHARD).add([from_rows(written)], COMPACTED)
        assert not compact(storage)
        rows += written
    large = sorted((each for each in listed_blocks(storage) if len(each.files) > 1), key=lambda each: each.last_time)
    assert len(large) >= 3
    assert all(earlier.last_time < later.first_time for earlier, later in pairwise(large))
    assert read(storage) == sorted(rows)


@pytest.mark.long
def test_a_pause_in_the_writes_makes_neither_a_step_nor_a_scan_decode_more(tmp_path, monkeypatch):
    monkeypatch.setattr(slicing, "_KEPT_FILES", 2000)
    monkeypatch.setattr(block_plans, "_FILES_PER_BLOCK", 12)
    monkeypatch.setattr(block_building, "COMPACTED", COMPACTED._replace(group_rows=20))
    storage, times = make_storage(tmp_path, FILE_BYTES), [*range(30), *range(10**6, 10**6 + 30)]
    write_in_files(storage, make_fleet(times))
    with patch(QUIET_SECONDS, 0):
        assert not compact(storage)
    with counting_decoded_rows() as counts:
        assert read(storage) == make_fleet(times)
    assert sum(counts) <= 3 * len(times) * HOSTS

    block = find_full_block(storage)
    merger = BlockMerger([block], TimeRange(1000, 2000), FILE_BYTES)
    with counting_decoded_rows() as counts:
        assert not list(merger.take_step(ShardFolder(storage.shard_path(SHARD), SHARD)))
    assert sum(counts) <= 2 * HOSTS * TIMES_PER_FILE


def test_a_shard_without_writes_gets_its_last_files_into_a_block(uncompacted, monkeypatch):
    write(uncompacted, [row(1000)])
    assert not compact(uncompacted)
    assert len(listed_blocks(uncompacted)) > 1
    monkeypatch.setattr(QUIET_SECONDS, 0)
    write_in_files(uncompacted, make_fleet(range(1001, 1008)))
    assert not compact(uncompacted)
    (block,) = listed_blocks(uncompacted)
    assert block.files == listed_files(uncompacted)


def test_a_small_shard_gets_no_block(tmp_path, monkeypatch):
    monkeypatch.setattr(QUIET_SECONDS, 0)
    storage = make_storage(tmp_path)
    write_in_files(storage, FEW_ROWS)
    assert not compact(storage)
    assert (len(data_files(storage)), listed_blocks(storage)) == (1, ())


# --- What happens meanwhile


def test_an_erasure_covers_blocks_and_indexes_and_leaves_other_files(storage):
    files, kept = set(listed_files(storage)), [each for each in ROWS if "secret" not in each.series]
    assert "secret" in find_secrets(storage)
    erase(storage, keys_of(list(set(ROWS) - set(kept))), page_rows=1000)
    assert not find_secrets(storage)
    assert len(files - set(listed_files(storage))) <= 3
    assert select(storage, ONE_HOST) == of_one_host(kept)
    assert not compact(storage)
    assert len(find_full_block(storage).files) >= 12
    with counting_decoded_rows() as counts:
        assert list_series(storage, make_query(), "tags") == ["host"]
    assert not any(counts)
    assert read(storage) == kept
    assert_no_garbage(storage)


@pytest.mark.long
def test_erasing_a_range_of_time_rewrites_a_block_about_once(storage, monkeypatch):
    monkeypatch.setattr(erasing, "_COMPRESSED_FILES", 100)  # The headers of such tiny pages are larger than their keys.
    erased = [each for each in ROWS if each.time < 60]
    before = max(file.number for file in listed_files(storage))
    erase(storage, keys_of(erased), page_rows=100)
    assert max(file.number for file in listed_files(storage)) - before <= len(listed_files(storage)) + 2
    assert read(storage) == ROWS[len(erased) :]


@pytest.mark.parametrize("is_finished", [False, True])
def test_an_unfinished_block_does_not_count_if_rows_are_erased(uncompacted, is_finished):
    stage_a_file(uncompacted)
    secrets = keys_of([each for each in FEW_ROWS if "secret" in each.series])
    if is_finished:
        erase(uncompacted, secrets)
    else:  # Only keys that do not follow the collected ones make it replace files.
        while any(uncompacted.erase_rows(SHARD, secrets) for _ in range(2)):
            pass
    assert not compact(uncompacted)
    assert not find_secrets(uncompacted)


def count_steps_to_first_block(storage, erased):
    """After each step, an erasure takes the next of these lists of rows."""
    for steps, rows in enumerate(erased, 1):
        storage.take_compaction_step(SHARD)
        erase(storage, keys_of(rows))
        if listed_blocks(storage):
            return steps
    return math.inf


@pytest.mark.parametrize("erased", [[], [row(-1)]], ids=["no key", "no row"])
def test_erasures_that_change_no_file_cost_a_block_no_step(uncompacted, tmp_path, erased):
    undisturbed = make_storage(shutil.copytree(uncompacted.folder, tmp_path / "undisturbed"), FILE_BYTES)
    needed = next(steps for steps in range(1, 100) if compact(undisturbed, 1) and listed_blocks(undisturbed))
    assert needed > 5
    assert count_steps_to_first_block(uncompacted, [erased] * needed) <= needed


def test_erasures_that_change_its_files_end_only_the_first_try_of_a_block(uncompacted):
    secrets = [each for each in FEW_ROWS if "secret" in each.series]
    assert count_steps_to_first_block(uncompacted, [secrets[:1], secrets[1:]]) == 2
    assert read(uncompacted) == [each for each in FEW_ROWS if each not in secrets]
    assert not find_secrets(uncompacted)


def test_a_block_that_erasures_keep_changing_holds_up_no_other_index(storage):
    write(storage, late := make_fleet(range(1000, 1000 + TIMES_PER_FILE), secret_host=None))
    for each in ROWS[:10]:
        erase(storage, keys_of([each]))
        storage.take_compaction_step(SHARD)
    assert any(block.index for block in listed_blocks(storage) if block.first_time == late[0].time)


def test_an_erasure_goes_on_if_the_block_that_it_waits_for_fails(uncompacted):
    secrets = [each for each in FEW_ROWS if "secret" in each.series]
    assert count_steps_to_first_block(uncompacted, [secrets[:1]]) == math.inf
    stage_a_file(uncompacted)
    with patch.object(ShardFolder, "add_blocks", side_effect=OSError(errno.ENOSPC, "full")):
        erase(uncompacted, keys_of(secrets))
    assert not listed_blocks(uncompacted)
    assert not find_secrets(uncompacted)


def test_an_erasure_that_keeps_an_unfinished_block_deletes_the_other_temporary_files(uncompacted):
    stage_a_file(uncompacted)
    (other := uncompacted.temporary_path(SHARD) / "other").touch()
    erase(uncompacted, keys_of([]))
    assert not other.exists()
    assert list(uncompacted.temporary_path(SHARD).rglob("*.parquet*"))


@pytest.mark.long
def test_an_erasure_without_keys_makes_no_scan_decode_a_block_again(storage):
    def count_decoded(between_pages):
        fresh = make_storage(storage.folder, FILE_BYTES)
        with counting_decoded_rows() as counts:
            for _ in pages(fresh, limit=100):
                between_pages(fresh)
        return sum(counts)

    assert count_decoded(lambda fresh: erase(fresh, keys_of([]))) == count_decoded(lambda _: None)


@pytest.mark.parametrize("method", ["drop", "set_aside"])
def test_an_unfinished_block_does_not_reach_the_next_copy(uncompacted, method):
    stage_a_file(uncompacted)
    getattr(uncompacted, method)(SHARD)
    assert not uncompacted.take_compaction_step(SHARD)
    uncompacted.create(SHARD)
    assert not compact(uncompacted)
    assert read(uncompacted) == []
    assert not uncompacted.temporary_path(SHARD).exists()


def test_a_block_waits_for_room_and_writes_go_on(uncompacted, monkeypatch):
    stage_a_file(uncompacted)
    with monkeypatch.context() as patched:
        patched.setattr(compaction, "read_space", lambda _: SimpleNamespace(free_bytes=1000))
        assert not compact(uncompacted, steps=2)
        write(uncompacted, [row(1000)])
    assert not listed_blocks(uncompacted)
    assert not uncompacted.temporary_path(SHARD).exists()
    assert not compact(uncompacted)
    assert len(find_full_block(uncompacted).files) > 1


@pytest.mark.long
@pytest.mark.parametrize("failing", [number if number % 12 == 8 else soak(number) for number in range(30, 64)])
def test_a_disk_that_fills_during_a_step_costs_only_the_work(uncompacted, failing):
    with no_space(lambda number: number == failing), suppress(OSError):
        compact(uncompacted)
        pytest.fail("no operation has failed")
    assert not uncompacted.temporary_path(SHARD).exists()
    assert read(uncompacted) == FEW_ROWS
    assert not compact(uncompacted)
    assert select(uncompacted, ONE_HOST) == of_one_host(FEW_ROWS)
    assert_no_garbage(uncompacted)


def test_a_shard_whose_folder_is_on_another_disk_gets_its_block(uncompacted, monkeypatch):
    def replace(source, target, replace=os.replace):
        if os.path.dirname(source) != os.path.dirname(target):
            raise OSError(errno.EXDEV, "Invalid cross-device link")
        replace(source, target)

    monkeypatch.setattr(os, "replace", replace)
    assert not compact(uncompacted)
    assert len(find_full_block(uncompacted).files) > 1
    assert read(uncompacted) == FEW_ROWS


def test_a_subclass_keeps_its_files_and_gets_no_further_calls(tmp_path):
    class Extended(ParquetStorage):
        file_bytes = FILE_BYTES
        merges = 0

        def merge(self, shard_id, rows):
            self.merges += 1
            super().merge(shard_id, rows)
            for path in data_files(self):
                path.with_suffix(".index").touch()

    storage = Extended(tmp_path)
    storage.create(SHARD)
    write_in_files(storage, FEW_ROWS)
    own_files = set(tmp_path.rglob("*.index"))
    assert not compact(storage)
    assert len(find_full_block(storage).files) > 1
    assert (storage.merges, set(tmp_path.rglob("*.index"))) == (6, own_files)


# --- Damage


@pytest.mark.parametrize("fault", FILE_FAULTS)
def test_a_damaged_index_makes_no_answer_smaller_and_is_made_again(storage, fault, rng, caplog):
    index = find_full_block(storage).index
    inflict(fault, find_path(storage, index), rng)
    storage.check_files(SHARD)
    assert select(storage, ONE_HOST) == of_one_host(ROWS)
    assert len(list_series(storage, make_query())) == len(list_series(storage, make_query(), "tag.host")) == HOSTS
    with caplog.at_level(logging.WARNING):
        assert not compact(storage)
    assert f"the index {index} of shard 7 is missing or damaged, and is made again" in caplog.text
    assert not os.path.lexists(find_path(storage, index))
    with counting_decoded_rows() as counts:
        assert len(list_series(storage, make_query())) == HOSTS
    assert not any(counts)


@pytest.mark.parametrize("fault", FILE_FAULTS)
def test_a_damaged_file_of_a_block_costs_only_its_rows_even_after_a_scan(storage, fault, rng):
    assert read(storage, FIRST_KEY, 1) == ROWS[:HOSTS]
    block = find_full_block(storage)
    path = find_path(storage, block.files[-2].name)
    inflict(fault, path, rng)
    with pytest.raises(ShardDamaged, match=path.name):
        read(storage, FIRST_KEY, 1)
    assert len(ROWS) - 1.3 * HOSTS * TIMES_PER_FILE <= len(recover(storage)) < len(ROWS)
    assert read(storage, key_before(block.last_time + 1)) == [each for each in ROWS if each.time > block.last_time]


def test_a_damaged_file_does_not_get_into_a_block(uncompacted, rng):
    stage_a_file(uncompacted)
    path = find_path(uncompacted, min(listed_files(uncompacted), key=lambda file: file.first_time).name)
    inflict("deleted", path, rng)
    with pytest.raises(ShardDamaged, match=path.name):
        compact(uncompacted)
    assert not compact(uncompacted)
    with pytest.raises(ShardDamaged, match=path.name):
        read(uncompacted)


@pytest.mark.parametrize("fault", FILE_FAULTS)
def test_damage_in_an_unfinished_block_costs_only_the_work(uncompacted, fault, rng):
    stage_a_file(uncompacted)
    inflict(fault, min(uncompacted.temporary_path(SHARD).rglob("*.parquet*")), rng)
    with pytest.raises(OSError, match="next-block"):
        compact(uncompacted)
    assert not compact(uncompacted)
    assert len(find_full_block(uncompacted).files) > 1
    assert read(uncompacted) == FEW_ROWS
