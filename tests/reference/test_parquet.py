"""`ParquetStorage` on intact files: its rows, its limits, and other programs that read its files."""

import tempfile
from itertools import accumulate
from pathlib import Path

import duckdb
import polars
import pyarrow as pa
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from etcdmeta.model.times import MAX_TIME, MIN_TIME
from etcdmeta.node import Row, RowKey
from etcdmeta.node.data.batches import (
    from_rows,
    join_batches,
    keep_newest,
    last_key,
    prepare_to_store,
    replace_column,
    to_checked_rows,
)
from etcdmeta.node.data.rows import FIRST_KEY, compute_checksum, key_before
from etcdmeta.reference.parquet import ParquetStorage
from etcdmeta.reference.parquet.data_file import COMPACTED
from etcdmeta.reference.parquet.shard_folder import ShardFolder
from etcdmeta.reference.parquet.sorting import BY_SERIES, BY_TIME, sort_newest
from etcdmeta.reference.storage import Storage
from tests.sizes import examples, soak

SHARD = 7
QUIET_SECONDS = "etcdmeta.reference.parquet.open_shard._QUIET_SECONDS"
SPARE_JOURNAL_BYTES = "etcdmeta.reference.parquet.stored_list._SPARE_JOURNAL_BYTES"


@pytest.fixture(autouse=True)
def no_fsync(monkeypatch):
    monkeypatch.setattr("os.fsync", lambda _: None)


def make_storage(folder, file_bytes=ParquetStorage.file_bytes):
    storage = type("SizedStorage", (ParquetStorage,), {"file_bytes": file_bytes})(folder)
    storage.create(SHARD)
    return storage


def row(time, series="cpu", field="v", version=1, value="1i", is_checked=True):
    plain = Row(time, series, field, version, value)
    return plain._replace(checksum=compute_checksum(plain)) if is_checked else plain


def write(storage, rows, shard_id=SHARD):
    storage.merge(shard_id, keep_newest(from_rows(rows)))


def pages(storage, after=FIRST_KEY, end=MAX_TIME, limit=64_000):
    while page := storage.scan(SHARD, after, end, limit):
        assert len(page) <= limit
        yield page
        after = last_key(page)


def read(storage, *bounds):
    return [each for page in pages(storage, *bounds) for each in to_checked_rows(page)]


def data_files(storage, shard_id=SHARD):
    return sorted(storage.shard_path(shard_id).glob("*.parquet"))


def listed_files(storage):
    return ShardFolder(storage.shard_path(SHARD), SHARD).files


def listed_blocks(storage):
    return ShardFolder(storage.shard_path(SHARD), SHARD).file_list.blocks


def compact(storage, steps=10_000):
    """Does the work that a node has the storage do in the background. Returns whether more is due."""
    return all(storage.take_compaction_step(SHARD) for _ in range(steps))


def contents(folder):
    return {path: path.is_file() and path.read_bytes() for path in folder.rglob("*")}


TIMES = st.sampled_from([*range(-2, 10), MIN_TIME, MAX_TIME - 1])
NAMES = st.sampled_from(["a", "a\0", "b", "\uffff", "😀"])
VERSIONS = st.sampled_from([0, 1, -(2**63), 2**63 - 1])
ROWS = st.builds(row, TIMES, NAMES, NAMES, VERSIONS, st.sampled_from(["", "1i", "é", "x" * 200]), st.booleans())
SCANS = st.tuples(st.builds(RowKey, TIMES, NAMES, NAMES), TIMES, st.sampled_from([1, 3, 100]))


@pytest.mark.long
@settings(max_examples=examples(20), deadline=None)
@given(
    file_bytes=st.sampled_from([100, 400, 1500, 100_000]),
    steps=st.lists(st.tuples(st.lists(ROWS, max_size=12), SCANS), min_size=10, max_size=20),
)
def test_it_has_the_rows_that_a_dictionary_has(file_bytes, steps):
    def rank(each):
        return each.version, each.value, each.checksum is not None

    with tempfile.TemporaryDirectory() as folder:
        storage, model = make_storage(folder, file_bytes), {}
        for rows, (after, end, limit) in steps:
            write(storage, rows)
            for each in rows:
                model[each.key] = max(each, model.get(each.key, each), key=rank)
            expected = [model[key] for key in sorted(model) if key > after and key.time < end]
            assert read(storage, after, end, limit) == expected
        assert read(storage) == read(ParquetStorage(folder)) == sorted(model.values())


@pytest.mark.parametrize("count", [23, 150, 1500])
@pytest.mark.parametrize("repeated", [0, 5], ids=["each key once", "some keys again"])
@pytest.mark.parametrize("times", [20, 2000], ids=["regular", "sparse"])
def test_few_and_many_rows_are_sorted_and_reduced_alike(rng, count, repeated, times):
    names = ["a", "a\0", "b", "\uffff", "😀", *"cdefg"]
    cells = rng.sample(range(100 * times), count)
    keys = [(cell // 100 - 3, names[cell // 10 % 10], names[cell % 10]) for cell in cells]
    rows = [
        row(*key, rng.randrange(2), rng.choice(["1i", "2i"]), rng.random() < 0.5) for key in keys + 3 * keys[:repeated]
    ]
    ranked = sorted(rows, key=lambda each: (each.version, each.value, each.checksum is not None))
    expected = sorted({each.key: each for each in ranked}.values())
    parts = [from_rows([row(0, "unused", "unused"), *rows[start::3]])[1:] for start in range(3)]

    stored = prepare_to_store(join_batches(parts))
    assert to_checked_rows(stored) == expected
    assert "unused" not in stored["series"].dictionary.to_pylist()
    assert to_checked_rows(sort_newest(parts.copy(), BY_TIME)) == expected
    by_series = sorted(expected, key=lambda each: (each.series, each.field))
    assert to_checked_rows(sort_newest(parts.copy(), BY_SERIES)) == by_series


def test_rows_are_sorted_although_their_times_series_and_fields_have_billions_of_combinations(rng):
    rows = [row(rng.randrange(1000), f"m{number}", f"f{rng.random()}") for number in range(3000)]
    assert to_checked_rows(sort_newest([from_rows(rows)], BY_TIME)) == sorted(rows)


def test_duckdb_and_polars_open_the_files(tmp_path):
    storage = make_storage(tmp_path)
    for number in range(10):  # these leave a compacted file and fresh ones
        write(storage, [row(0, version=-number, value=f"{number}i"), row(number + 1, "mem")])
    pattern = f"{tmp_path}/{SHARD}/*.parquet"
    expected = [(*each.key, each.value) for each in read(storage)]

    query = f"""
        SELECT time, series, field, value FROM '{pattern}'
        QUALIFY row_number() OVER (PARTITION BY time, series, field ORDER BY version DESC, value DESC) = 1
    """
    assert sorted(duckdb.sql(query).fetchall()) == expected
    frame = polars.read_parquet(pattern).sort("version", "value").unique(RowKey._fields, keep="last")
    assert sorted(frame.select(*RowKey._fields, "value").rows()) == expected
    # DuckDB 1.5 refuses this encoding for integers.
    encodings = duckdb.sql(f"SELECT encodings FROM parquet_metadata('{pattern}')").fetchall()
    assert "BYTE_STREAM_SPLIT" not in str(encodings)


@pytest.mark.long
def test_slowly_changing_percentages_take_less_than_five_bits(tmp_path, rng):
    steps = accumulate(rng.choices((-1, 0, 1), k=30_000))
    rows = [row(time, value=str(step % 101), is_checked=False) for time, step in enumerate(steps)]
    storage = make_storage(tmp_path)
    ShardFolder(storage.shard_path(SHARD), SHARD).add([from_rows(rows)], COMPACTED)
    (path,) = data_files(storage)
    assert path.stat().st_size < 0.6 * len(rows)
    assert read(storage) == rows
    expected = [(each.value,) for each in rows]
    assert duckdb.sql(f"SELECT value FROM '{path}'").fetchall() == expected
    assert polars.read_parquet(path, columns=["value"]).rows() == expected


LOADS = {
    "one point": lambda step: [row(step)],
    "in order": lambda step: [row(100 * step + time) for time in range(100)],
    "late rows": lambda step: [row(-step), *(row(100 * step + time) for time in range(1, 100))],
    "series by series": lambda step: [row(time, f"cpu{step}") for time in range(100)],
    "overwrites": lambda step: [row(time, version=step) for time in range(300)],
}


@pytest.mark.parametrize("load", [name if name == "late rows" else soak(name) for name in LOADS])
@pytest.mark.long
def test_compaction_bounds_the_files_their_overlap_and_its_own_work(tmp_path, load):
    storage, seen, model, sent_bytes = make_storage(tmp_path, 20_000), set(), {}, 0
    for step in range(100):
        rows = LOADS[load](step)
        write(storage, rows)
        model |= {each.key: each for each in rows}
        sent_bytes += from_rows(rows).nbytes
        seen.update(listed_files(storage))

    files = listed_files(storage)
    large = [file for file in files if file.memory_bytes > 7000]
    assert len(data_files(storage)) == len(files) <= 35
    assert all(sum(other.first_time <= file.first_time < other.last_time for other in large) <= 6 for file in large)
    assert sum(file.memory_bytes for file in seen) <= 7 * sent_bytes
    assert read(storage) == sorted(model.values())


def test_a_sequential_scan_decodes_each_file_once(tmp_path, monkeypatch):
    storage = make_storage(tmp_path, 5000)
    for step in range(6):
        write(storage, [row(90 * step + time, f"cpu{step}") for time in range(100)])
    decoded, decode = [], ShardFolder.read
    monkeypatch.setattr(ShardFolder, "read", lambda folder, file: decoded.append(file) or decode(folder, file))
    assert len(read(storage, FIRST_KEY, MAX_TIME, 30)) == 600
    assert decoded == list(listed_files(storage))


def test_rows_that_are_stored_behind_a_scan_do_not_make_it_decode_again(tmp_path, monkeypatch):
    storage = make_storage(tmp_path)
    write(storage, [row(time) for time in range(100)])
    decoded, decode = [], ShardFolder.read
    monkeypatch.setattr(ShardFolder, "read", lambda folder, file: decoded.append(file) or decode(folder, file))
    for page in pages(storage, limit=25):
        write(storage, [row(last_key(page).time - 1, "missed")])
    assert len(decoded) == 1
    assert len(read(storage)) == 104


@pytest.mark.long
def test_a_long_series_key_is_not_repeated_for_its_fields(tmp_path, rng):
    storage, key = make_storage(tmp_path), rng.randbytes(500_000).hex()
    series = pa.DictionaryArray.from_arrays(pa.array([0, 1] * 100, pa.int32()), [key, key])
    for time in range(18):
        rows = from_rows([row(time, field=f"f{number:03}") for number in range(200)])
        storage.merge(SHARD, replace_column(rows, "series", series))
    assert max(path.stat().st_size for path in data_files(storage)) < 2 * len(key)
    assert [(len(page), page.nbytes < 2 * len(key)) for page in pages(storage, key_before(17))] == [(200, True)]


@pytest.mark.long
def test_a_scan_keeps_few_large_values_in_memory(tmp_path):
    storage = make_storage(tmp_path, 100_000)
    rows = [row(0, f"cpu{number:02}", value="x" * 64_000) for number in range(20)]
    for each in rows:
        write(storage, [each])
    before = pa.total_allocated_bytes()
    assert max(pa.total_allocated_bytes() - before for _ in pages(storage)) < 800_000
    huge = row(1, value="y" * 2_000_000)
    write(storage, [huge])
    assert read(storage) == [*rows, huge]


def test_a_sqlite_shard_stays_until_it_is_set_aside(tmp_path):
    old = Storage(tmp_path)
    old.create(SHARD)
    old.merge(SHARD, [row(1)])
    storage = make_storage(tmp_path)
    storage.create(8)
    assert storage.row_storage(SHARD).scan(SHARD, FIRST_KEY, MAX_TIME, 9) == [row(1)]
    assert storage.row_storage(8) is None
    assert sorted(storage.shards()) == [SHARD, 8]

    for _ in range(2):
        storage.set_aside(SHARD)
        storage.create(SHARD)
        assert storage.row_storage(SHARD) is None
        assert read(storage) == []
        write(storage, [row(2)])
    assert {path.name for path in Path(tmp_path, "7.damaged").iterdir()} == {"7-1.sqlite", "7-1"}
    storage.drop_set_aside(SHARD)
    assert {path.name for path in tmp_path.iterdir()} == {"7", "8"}

    storage.set_aside(8)
    old.create(9)
    for shard_id in storage.shards():
        storage.drop(shard_id)
    assert contents(tmp_path) == {}
