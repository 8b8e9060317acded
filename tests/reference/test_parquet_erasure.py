"""`ParquetStorage.erase_rows`: the values leave every file, also across crashes, writes and queries."""

import shutil
from pathlib import Path

import duckdb
import polars
import pyarrow.parquet as pq
import pytest

from etcdmeta.errors import ShardDamaged
from etcdmeta.node.data.batches import from_rows, keep_newest, to_checked_rows
from etcdmeta.node.data.rows import FIRST_KEY
from etcdmeta.node.data.selection import Selection
from etcdmeta.reference.parquet import ParquetStorage, erasing
from etcdmeta.reference.parquet.data_file import COMPACTED
from etcdmeta.reference.parquet.pins import pin_files
from etcdmeta.reference.parquet.shard_folder import ShardFolder
from tests.damage.faults import inflict
from tests.reference.test_parquet import (
    SHARD,
    contents,
    data_files,
    listed_files,
    make_storage,
    no_fsync,  # noqa: F401 - a fixture
    read,
    row,
    write,
)
from tests.reference.test_parquet_faults import FILE_FAULTS, assert_no_garbage, crash_images, no_space, recover
from tests.sizes import soak

KEPT = [row(time, "cpu") for time in range(200)]
NEWER = row(200, "cpu", version=3)
ERASED = [row(time, "secret series", "secret field", 2, "secret") for time in range(200)]
OVERWRITTEN = [row(0, "secret series", "secret field", 1, "older secret"), row(200, "cpu", version=2, value="secret")]
NO_KEYS = from_rows([]).drop_columns(["value", "checked"])


def keys_of(rows):
    return keep_newest(from_rows(rows)).select(NO_KEYS.schema.names)


KEYS = keys_of(ERASED + OVERWRITTEN)


@pytest.fixture
def storage(tmp_path):
    storage = make_storage(tmp_path / "shards")
    for rows in (OVERWRITTEN, KEPT + ERASED, [NEWER]):
        write(storage, rows)
    read(storage)
    assert len(find_secrets(storage)) == 4
    return storage


@pytest.fixture(autouse=True)
def one_file_for_each_call(monkeypatch):
    monkeypatch.setattr(erasing, "_STEP_SECONDS", 0)


def erase(storage, keys=KEYS, page_rows=150):
    pages = [keys.slice(start, page_rows) for start in range(0, len(keys), page_rows)]
    for page in [*pages, NO_KEYS]:
        while storage.erase_rows(SHARD, page):
            pass


def find_secrets(storage):
    """Also in entries of dictionaries that no row uses."""
    texts = set()
    columns = ["series", "field", "value"]
    for path in storage.folder.rglob("*.parquet*"):
        first_group = pq.read_metadata(path).row_group(0).to_dict()["columns"]
        dictionaries = [each["path_in_schema"] for each in first_group if each["has_dictionary_page"]]
        for column in pq.ParquetFile(path, read_dictionary=dictionaries).read(columns).columns:
            texts.update(text for chunk in column.chunks for text in chunk.dictionary_encode().dictionary.to_pylist())
    for path in storage.folder.rglob("*.block-index"):
        texts.update(pq.read_table(path)["value"].to_pylist())
    return {text for text in texts if "secret" in text}


def assert_erased(storage):
    assert read(storage) == recover(storage) == [*KEPT, NEWER]
    assert not find_secrets(storage)
    assert_no_garbage(storage)


def test_values_and_names_leave_all_files_and_other_files_stay(storage):
    shutil.copytree(storage.shard_path(SHARD), storage.temporary_path(SHARD))
    unaffected = data_files(storage)[-1]
    erase(storage)
    assert_erased(storage)
    assert unaffected.exists()
    before = contents(storage.folder)
    erase(storage)
    assert contents(storage.folder) == before


def test_many_pages_rewrite_a_file_once(storage):
    erase(storage, page_rows=10)
    assert [path.name[:8] for path in data_files(storage)] == ["00000003", "00000004"]


def make_row_groups(folder, rows):
    storage = make_storage(folder)
    ShardFolder(storage.shard_path(SHARD), SHARD).add([from_rows(rows)], COMPACTED._replace(group_rows=20))
    return storage


@pytest.mark.long
@pytest.mark.parametrize("distinct_values", [soak(2), 400])
def test_other_programs_read_the_result(tmp_path, distinct_values):
    rows = [row(time, f"host {time // 10}", value=f"{time % distinct_values}i") for time in range(-200, 200)]
    storage = make_row_groups(tmp_path, rows)
    for erased in (rows[:30], rows[202:220], rows[370:]):
        erase(storage, keys_of(erased))
        rows = [each for each in rows if each not in erased]
    assert read(storage) == recover(storage) == rows
    [listed], [path] = listed_files(storage), data_files(storage)
    assert (listed.first_time, listed.last_time) == (-170, 169)
    assert pq.read_metadata(path).num_rows == len(rows)
    expected = [(*each[:5], True) for each in rows]
    assert duckdb.read_parquet(str(path)).fetchall() == polars.read_parquet(path).rows() == expected


def test_a_file_with_uneven_row_groups_can_be_read_and_erased_from(tmp_path):
    """Commit a45ab2f2 wrote this shard. Its row groups have 10, 2, 20 and 11 rows, which `encode_file` cannot produce.

    Only the second has no dictionary of values.
    """
    storage = ParquetStorage(tmp_path)
    shutil.copytree(Path(__file__).with_name("uneven_row_groups"), storage.shard_path(SHARD))
    kept = [row(time, f"host {time // 10}", value=f"{time % 2}i") for time in (*range(30, 42), *range(60, 90))]
    secret = ERASED[90]
    selected = storage.scan_selected(SHARD, FIRST_KEY, 200, 400, Selection(fields="v"))
    assert to_checked_rows(selected) == kept
    assert read(storage) == recover(storage) == [*kept, secret]
    erase(storage, keys_of([secret]))
    assert read(storage) == recover(storage) == kept
    assert not find_secrets(storage)


def test_a_value_leaves_the_dictionaries_of_other_row_groups(tmp_path):
    kept = [row(time) for time in range(400)]
    storage = make_row_groups(tmp_path, [*kept, ERASED[0]])
    erase(storage, keys_of(ERASED))
    assert not find_secrets(storage)
    assert read(storage) == kept


def test_a_shard_without_rows_is_intact(storage):
    erase(storage, keys_of(read(storage)))
    storage.check_files(SHARD)
    assert read(storage) == data_files(storage) == []
    write(storage, [NEWER])
    assert read(storage) == [NEWER]


def test_the_last_call_waits_for_a_query(storage):
    with pin_files(storage.shard_path(SHARD)):
        assert not storage.erase_rows(SHARD, KEYS)
        assert all(storage.erase_rows(SHARD, NO_KEYS) for _ in range(10))
        assert find_secrets(storage)
    assert not storage.erase_rows(SHARD, NO_KEYS)
    assert_erased(storage)


@pytest.mark.long
def test_a_compaction_between_the_steps_hides_no_row(storage):
    assert not storage.erase_rows(SHARD, KEYS)
    assert storage.erase_rows(SHARD, NO_KEYS)
    affected = data_files(storage)[1]
    while affected.exists():
        write(storage, KEPT)
    erase(storage, NO_KEYS)
    assert_erased(storage)


def test_the_progress_for_other_keys_does_not_count(storage):
    assert not storage.erase_rows(SHARD, keys_of([each._replace(version=0) for each in ERASED]))
    assert storage.erase_rows(SHARD, NO_KEYS)
    erase(storage)
    assert_erased(storage)


@pytest.mark.long
def test_after_a_crash_the_keys_that_a_scan_finds_are_enough(storage):
    for image in crash_images(storage.folder, lambda: erase(storage)):
        restarted = ParquetStorage(image)
        erase(restarted, keys_of([each._replace(version=2) for each in read(restarted) if each not in KEPT]))
        assert_erased(restarted)


@pytest.mark.long
@pytest.mark.parametrize("failing", [n if n % 3 == 2 else soak(n) for n in range(6)])
def test_it_can_be_repeated_after_a_full_disk(storage, failing):
    with no_space(lambda number: number == failing), pytest.raises(OSError, match="No space"):
        erase(storage)
    erase(storage)
    assert_erased(storage)


@pytest.mark.parametrize("fault", FILE_FAULTS)
def test_a_damaged_file_stays_damaged(storage, fault, rng):
    inflict(fault, data_files(storage)[0], rng)
    for _ in range(2):  # The second call knows of the damage.
        with pytest.raises(ShardDamaged):
            erase(storage)
    with pytest.raises(ShardDamaged):
        read(storage)


@pytest.mark.long
@pytest.mark.parametrize("rounds", [3, soak(12)])
def test_it_keeps_the_rows_that_a_dictionary_keeps(tmp_path, rng, rounds):
    def make_rows(count):
        return [row(rng.randrange(20), rng.choice("abc"), rng.choice("xy"), rng.randrange(5)) for _ in range(count)]

    storage, expected = make_storage(tmp_path, file_bytes=rng.choice([200, 3000])), {}
    for _ in range(rounds):
        written, erased = make_rows(20), make_rows(rng.choice([1, 30]))
        write(storage, written)
        erase(storage, keys_of(erased), page_rows=7)
        expected = {each.key: each for each in sorted([*expected.values(), *written])}
        for each in erased:
            if each.key in expected and expected[each.key].version <= each.version:
                del expected[each.key]
        assert read(storage) == list(expected.values())
