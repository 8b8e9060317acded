"""`Storage.erase_rows`: the values leave every byte of the file, and nothing else changes."""

import re
import sqlite3
from contextlib import closing
from random import Random

import pytest

from etcdmeta.errors import ShardDamaged, ShardUnavailable
from etcdmeta.node import Row
from etcdmeta.node.data.rows import FIRST_KEY
from etcdmeta.reference import sqlite_wipe, statements
from etcdmeta.reference.schema import CREATE
from etcdmeta.reference.sqlite_pages import PAGE_BYTES
from etcdmeta.reference.storage import Storage
from tests.reference.test_parquet import no_fsync  # noqa: F401 - a fixture
from tests.reference.test_storage import END, VERSION_1, checked, make_shard
from tests.sizes import soak

SECRET = "secret"


@pytest.fixture
def short_steps(monkeypatch):
    monkeypatch.setattr(sqlite_wipe, "_STEP_SECONDS", 0)
    monkeypatch.setattr(statements, "_DELETE_SECONDS", 0)
    monkeypatch.setattr(statements, "_MAX_ROWS_PER_STATEMENT", 50)


def erase(storage, keys):
    """Returns the number of calls."""
    calls = 1
    while storage.erase_rows(1, keys):
        calls += 1
    return calls


def read(storage):
    return storage.scan(1, FIRST_KEY, END, 1_000_000)


def count_secrets(folder):
    return sum(path.read_bytes().count(SECRET.encode()) for path in folder.iterdir())


def run_sql(folder, statement):
    with closing(sqlite3.connect(folder / "1.sqlite")) as connection:
        return connection.execute(statement).fetchall()


def write_carelessly(folder, rng, table=CREATE, lengths=(1, 5, 20, 200, 1500)):
    """Writes and overwrites rows like a build of SQLite without secure_delete. Returns the keys of the secret ones."""
    rows = []
    for version in range(600):
        word = rng.choice([SECRET, "public"])
        rows.append(Row(rng.randrange(150), word, "f", version, word * rng.choice(lengths)))
    with closing(sqlite3.connect(folder / "1.sqlite")) as connection, connection:
        connection.execute("PRAGMA secure_delete = OFF")
        connection.execute(table)
        insert = "INSERT OR REPLACE INTO points (time, series, field, received, value) VALUES (?, ?, ?, ?, ?)"
        connection.executemany(insert, [row[:5] for row in rows])
    return {row.key: row.version for row in sorted(rows) if row.series == SECRET}


@pytest.mark.parametrize("table", [soak(VERSION_1), CREATE], ids=["version 1", "version 2"])
def test_values_leave_the_unused_bytes_even_after_a_restart(tmp_path, table, rng, short_steps):
    keys = write_carelessly(tmp_path, rng, table)
    storage = Storage(tmp_path)
    kept = [row for row in read(storage) if row.key not in keys]
    assert erase(storage, keys) > 1
    assert count_secrets(tmp_path) > 0
    (tmp_path / "1.sqlite-journal").write_bytes(bytes(512) + SECRET.encode())  # as a crash leaves it

    restarted = Storage(tmp_path)
    assert erase(restarted, {}) > 1
    assert count_secrets(tmp_path) == 0
    assert read(restarted) == sorted(restarted.recover(1)) == kept
    assert run_sql(tmp_path, "PRAGMA integrity_check") == [("ok",)]

    restarted.merge(1, [checked(0, "later", "f", 1, "1i")])
    assert erase(restarted, {}) == 1


def test_a_newer_row_stays_and_the_values_that_it_has_overwritten_leave(tmp_path):
    storage, _ = make_shard(tmp_path, [Row(1, "a\0b", "f", 1, SECRET * 5000)])
    erase(storage, {})
    with closing(sqlite3.connect(tmp_path / "1.sqlite")) as connection:
        connection.executescript("PRAGMA secure_delete = OFF; UPDATE points SET received = 2, value = 'new'")
    [newer] = read(storage)
    erase(storage, {newer.key: 1})
    erase(storage, {})
    assert count_secrets(tmp_path) == 0
    assert read(storage) == [newer]

    erase(storage, {newer.key: 2})
    erase(storage, {})
    assert read(storage) == list(storage.recover(1)) == []


@pytest.mark.long
@pytest.mark.parametrize("seed", [3, *map(soak, range(4, 30))])  # Few seeds make SQLite swap such a page.
def test_writes_between_the_steps_move_no_value_out_of_reach(tmp_path, seed, short_steps):
    rng = Random(seed)
    keys = write_carelessly(tmp_path, rng, lengths=(1, 5, 20, 40, 200))
    storage = Storage(tmp_path)
    erase(storage, keys)
    expected = read(storage)
    steps_before_writes = rng.randrange(5, 30)
    for _ in range(steps_before_writes):
        assert storage.erase_rows(1, {})
    for number in range(5):
        rows = [checked(time, "later", str(number), 1, "x" * 100) for time in rng.sample(range(150), 20)]
        storage.merge(1, rows)
        expected += rows
        storage.erase_rows(1, {})
    erase(storage, {})
    assert count_secrets(tmp_path) == 0
    assert read(storage) == sorted(expected)
    assert run_sql(tmp_path, "PRAGMA integrity_check") == [("ok",)]


def test_the_work_for_a_key_does_not_depend_on_the_other_rows_of_its_time(tmp_path):
    rows = [Row(1, f"host {number}", "f", 1, "1i") for number in range(2000)]
    _, path = make_shard(tmp_path, rows)
    instructions = []
    with closing(sqlite3.connect(path)) as connection:
        connection.set_progress_handler(lambda: instructions.append(None), 1)
        statements.delete_rows(connection, {row.key: 1 for row in rows[:2]})
    assert len(instructions) < len(rows)


def test_a_changed_header_of_a_page_destroys_no_row(tmp_path):
    _, path = make_shard(tmp_path, [checked(time, "cpu", "f", 1, f"value {time}.") for time in range(9)])
    intact = path.read_bytes()
    for offset in range(PAGE_BYTES + 1, PAGE_BYTES + 12):
        damaged = bytearray(intact)
        damaged[offset] ^= 1
        path.write_bytes(damaged)
        with pytest.raises(ShardDamaged):
            erase(Storage(tmp_path), {})
        assert path.read_bytes() == damaged


def test_a_changed_pointer_to_an_overflow_page_destroys_no_other_row(tmp_path):
    storage, path = make_shard(tmp_path, [checked(1, "m", "f", 1, "a" * 1500), checked(2, "m", "f", 1, "b" * 3000)])
    damaged = path.read_bytes().replace(b"a\0\0\0\3", b"a\0\0\0\4")
    path.write_bytes(damaged)
    with pytest.raises(ShardDamaged):
        erase(storage, {})
    assert path.read_bytes() == damaged


@pytest.mark.parametrize("setting", ["page_size = 8192", "auto_vacuum = FULL", "journal_mode = WAL"])
def test_a_file_with_other_settings_is_refused_with_a_remedy_that_works(tmp_path, setting):
    storage, path = make_shard(tmp_path, [checked(1, "m", "f", 1, "1i")])
    with closing(sqlite3.connect(path)) as connection:
        connection.executescript(f"PRAGMA {setting}; VACUUM")
    with pytest.raises(ShardUnavailable, match="default settings") as raised:
        erase(storage, {})
    with closing(sqlite3.connect(path)) as connection:
        connection.executescript(re.search("PRAGMA.*VACUUM", str(raised.value))[0])
    erase(storage, {})
    assert len(read(storage)) == 1
