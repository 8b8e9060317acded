"""The storages of the manual keep those rules of storage.md that `node test` cannot check."""

import pytest

from etcdmeta.errors import ShardDamaged
from etcdmeta.model.times import MAX_TIME, MIN_TIME
from etcdmeta.node import Row, Selection
from etcdmeta.node.data.batches import from_rows, to_batch, to_rows
from etcdmeta.node.data.rows import key_before
from tests.docs.pages import ROOT, load_program

pytestmark = pytest.mark.long
START = key_before(MIN_TIME)
ROWS = [Row(time, series, "f", 1, "marked") for time in (-1, 0, 1) for series in ("B", "a'", "é")]
SECRET = Row(5, "secret series", "f", 2, "secret")
OVERWRITTEN = ROWS[0]._replace(version=0)


def make_storage(page, name, folder):
    storage = load_program(ROOT / "etcdmeta" / "docs" / page)[name](folder)
    storage.create(1)
    return storage


def keys_of(rows):
    return from_rows(rows).drop_columns(["value", "checked"])


def has_secret(storage):
    return any(b"secret" in path.read_bytes() for path in storage.folder.iterdir())


@pytest.fixture
def storage(tmp_path):
    storage = make_storage("duckdb.md", "DuckStorage", tmp_path / "Ann's shards")
    storage.merge(1, from_rows(ROWS))
    return storage


def test_a_scan_has_the_first_rows_of_its_range(storage):
    for index, row in enumerate(ROWS):
        for end in (1, MAX_TIME):
            later = [other for other in ROWS[index + 1 :] if other.time < end]
            assert to_rows(to_batch(storage.scan(1, row.key, end, 4))) == later[:4]


def test_duckdb_selects_the_series_before_it_applies_a_limit(storage):
    def scan(series, limit):
        return to_rows(to_batch(storage.scan_selected(1, START, MAX_TIME, limit, Selection(series=series))))

    last = Row(5, "last", "f", 1, "1")
    storage.merge(1, from_rows([last]))
    assert scan(["last"], 1) == [last]
    assert scan(["a'", "é"], 100) == [row for row in ROWS if row.series != "B"]
    assert scan([], 100) == []


def test_the_greater_value_wins_among_equal_versions_and_keeps_its_flag(storage):
    storage.merge(1, from_rows([ROWS[0]._replace(value="a", checksum=1), ROWS[1]._replace(value="z", checksum=1)]))
    stored = storage.scan(1, START, MAX_TIME, 2).select(["value", "checked"])
    assert stored.to_pydict() == {"value": ["marked", "z"], "checked": [False, True]}


def test_no_cache_hides_damage_and_other_shards_stay(storage):
    storage.scan(1, START, MAX_TIME, 1)
    [path] = storage.folder.iterdir()  # No log is left.
    storage.create(10)
    path.write_bytes(path.read_bytes().replace(b"marked", b"market"))
    with pytest.raises(ShardDamaged):
        storage.scan(1, START, MAX_TIME, 1)
    with pytest.raises(ShardDamaged):
        storage.merge(1, from_rows(ROWS))
    with pytest.raises(ShardDamaged):
        storage.erase_rows(1, keys_of([]))
    storage.drop(1)
    storage.merge(10, from_rows(ROWS))
    assert storage.shards() == [10]


def test_erased_values_leave_the_files_of_duckdb(storage):
    storage.merge(1, from_rows([SECRET._replace(version=1, value="older secret")]))
    storage.merge(1, from_rows([SECRET]))
    storage.erase_rows(1, keys_of([OVERWRITTEN, SECRET]))
    assert has_secret(storage)
    (storage.folder / "1.db.new").write_text("a secret that a crash has left")
    storage.erase_rows(1, keys_of([]))
    assert not has_secret(storage)
    assert to_rows(to_batch(storage.scan(1, START, MAX_TIME, 100))) == ROWS

    for rows in (ROWS, []):
        storage.erase_rows(1, keys_of(rows))
    assert not storage.scan(1, START, MAX_TIME, 100)


def test_erased_values_leave_the_files_of_the_tutorial(tmp_path):
    storage = make_storage("database-node.md", "MyStorage", tmp_path)
    storage.merge(1, [*ROWS, SECRET])
    (tmp_path / "1.new").write_text("a secret that a crash has left")
    storage.erase_rows(1, {row.key: row.version for row in (OVERWRITTEN, SECRET)})
    assert not has_secret(storage)
    assert storage.scan(1, START, MAX_TIME, 100) == ROWS
