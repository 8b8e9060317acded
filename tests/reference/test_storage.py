import errno
import os
import sqlite3
from contextlib import closing
from itertools import permutations
from unittest.mock import Mock

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from etcdmeta.errors import ShardDamaged
from etcdmeta.node import Row, RowKey, ShardStorage
from etcdmeta.node.data.rows import FIRST_KEY, compute_checksum, is_intact, key_before
from etcdmeta.reference.damage import explain_damage
from etcdmeta.reference.storage import Storage
from tests.points_campaign.foreign_block import _make_leaf, _replace_leaf
from tests.sizes import examples, soak

END = 2**62
VERSION_1 = """CREATE TABLE points
    (time INTEGER, series TEXT, field TEXT, received INTEGER, value TEXT, PRIMARY KEY (time, series, field))
    WITHOUT ROWID"""


def checked(*values):
    return Row(*values, compute_checksum(Row(*values)))


def make_shard(folder, rows):
    storage = Storage(folder)
    storage.create(1)
    storage.merge(1, rows)
    return storage, folder / "1.sqlite"


@pytest.mark.parametrize("place", [150, soak(299)])
def test_scan_does_not_pass_over_a_block_with_earlier_keys(tmp_path, place):
    rows = [checked(10**18 + number, "cpu,host=a", "n", 1, "1i") for number in range(300)]
    storage, path = make_shard(tmp_path, rows)
    _replace_leaf(path, rows[place].time, _make_leaf([checked(5, "foreign", "n", 1, "1i")]))
    refusals = 0
    for index, row in enumerate(rows, 1):
        try:
            assert storage.scan(1, row.key, END, 5) == rows[index : index + 5]
        except ShardDamaged:
            refusals += 1
    assert 0 < refusals < len(rows) / 2


def test_rows_merge_alike_in_any_order(tmp_path):
    storage = Storage(tmp_path / "a folder?with=signs")
    old, new, other = Row(5, "m", "v", 1, "9"), Row(5, "m", "v", 2, "1"), Row(5, "m", "w", 1, "3")
    for shard_id, rows in enumerate(permutations([old, new, other])):
        storage.create(shard_id)
        storage.merge(shard_id, [*rows, *rows, Row(6, "m", "v", 1, "0")])
        storage.create(shard_id)
        assert storage.scan(shard_id, RowKey(5, "", ""), 6, 1) == [new]
        assert storage.scan(shard_id, new.key, 6, 10) == [other]
        assert storage.shards() == [shard_id]
        storage.drop(shard_id)


def test_only_create_makes_a_file(tmp_path):
    storage = Storage(tmp_path)
    with pytest.raises(ShardDamaged):
        storage.merge(1, [Row(5, "m", "v", 1, "9")])
    with pytest.raises(ShardDamaged):
        storage.scan(1, RowKey(0, "", ""), 6, 1)
    assert storage.shards() == []


TEXTS = st.text("a,\0ü🌡", max_size=3)
ROWS = st.builds(checked, st.integers(-3, 3), TEXTS.filter(bool), TEXTS, st.integers(-(2**63), 2**63 - 1), TEXTS)


@settings(max_examples=examples(20))
@given(st.lists(ROWS | ROWS.map(lambda row: row._replace(checksum=None)), max_size=9), st.lists(st.integers(1, 4)))
def test_digests_equal_those_of_any_other_storage(tmp_path_factory, rows, counts):
    storage, _ = make_shard(tmp_path_factory.mktemp("digests"), rows)
    assert list(storage.digests(1, FIRST_KEY, counts)) == list(ShardStorage.digests(storage, 1, FIRST_KEY, counts))


def test_a_file_of_version_1_is_read_as_it_is_and_migrated_by_a_write(tmp_path):
    path, old, new = tmp_path / "1.sqlite", Row(1, "m", "v", 1, "9"), checked(2, "m", "v", 1, "8")
    with closing(sqlite3.connect(path)) as file, file:
        file.execute(VERSION_1)
        file.execute("INSERT INTO points VALUES (?, ?, ?, ?, ?)", old[:5])
    storage, before = Storage(tmp_path), path.read_bytes()
    assert storage.scan(1, FIRST_KEY, END, 9) == list(storage.recover(1)) == [old]
    assert path.read_bytes() == before
    storage.merge(1, [new])
    assert storage.scan(1, FIRST_KEY, END, 9) == list(storage.recover(1)) == [old, new]


@pytest.mark.parametrize("changed_time", [0x11_0000_5000, 0x11_0000_0050, 0x11_0000_9000, 0x7F_0000_5050])
def test_a_row_whose_time_has_changed_does_not_vanish_from_a_scan(tmp_path, changed_time):
    times = [0x11_0000_1010 + 0x1010 * n for n in range(8)]
    storage, path = make_shard(tmp_path, [checked(time, "m", "v", 1, "9") for time in times])
    path.write_bytes(path.read_bytes().replace(times[4].to_bytes(6), changed_time.to_bytes(6)))
    with pytest.raises(ShardDamaged):
        storage.scan(1, key_before(times[4]), times[4] + 1, 9)


def test_a_changed_value_does_not_concern_the_scans_beside_it(tmp_path):
    rows = [checked(time, "m", "v", 1, f"value {time}") for time in range(3)]
    storage, path = make_shard(tmp_path, rows)
    path.write_bytes(path.read_bytes().replace(b"value 1", b"value 7"))
    assert storage.scan(1, FIRST_KEY, 1, 9) == rows[:1]
    assert storage.scan(1, key_before(2), END, 9) == rows[2:]


@pytest.mark.parametrize(("at", "byte"), [(0, 0), (18, 9), (4096, 0xEE)], ids=["magic", "write version", "page type"])
def test_a_changed_structure_is_damage(tmp_path, at, byte):
    storage, path = make_shard(tmp_path, [checked(1, "m", "v", 1, "9")])
    with path.open("r+b") as file:
        os.pwrite(file.fileno(), bytes([byte]), at)
    with pytest.raises(ShardDamaged):
        storage.merge(1, [checked(2, "m", "v", 1, "9")])


def test_a_lock_a_full_disk_and_too_many_open_files_are_not_damage(tmp_path, monkeypatch):
    monkeypatch.setattr("etcdmeta.reference.storage._LOCK_TIMEOUT_SECONDS", 0)
    storage, path = make_shard(tmp_path, [checked(1, "m", "v", 1, "9")])
    with closing(sqlite3.connect(path)) as other:
        other.execute("PRAGMA max_page_count = 2")
        with pytest.raises(sqlite3.OperationalError, match="full") as full:
            other.execute("UPDATE points SET value = zeroblob(9999)")
        assert explain_damage(full.value, path) == ""
        other.rollback()
        other.execute("BEGIN EXCLUSIVE")
        with pytest.raises(sqlite3.OperationalError, match="locked"):
            storage.scan(1, FIRST_KEY, END, 9)
    with pytest.raises(sqlite3.OperationalError) as cannot_open:
        sqlite3.connect(tmp_path / "no" / "file")
    monkeypatch.setattr(type(path), "open", Mock(side_effect=OSError(errno.EMFILE, "too many")))
    assert explain_damage(cannot_open.value, path) == ""


def test_rows_are_recovered_without_the_header_and_from_half_a_file(tmp_path):
    rows = [checked(time, "m", "v", time, "x" * (9000 if time % 500 == 0 else 20)) for time in range(2000)]
    storage, path = make_shard(tmp_path, rows)
    content = path.read_bytes()
    path.write_bytes(bytes(4096) + content[4096:])
    assert set(filter(is_intact, storage.recover(1))) == set(rows)
    path.write_bytes(content[: len(content) // 2])
    recovered = set(filter(is_intact, storage.recover(1)))
    assert recovered < set(rows)
    assert len(recovered) > 800


def test_files_that_were_set_aside_stay_until_the_shard_is_dropped(tmp_path):
    storage = Storage(tmp_path)
    for content in ("first", "second"):
        (tmp_path / "1.sqlite").write_text(content)
        storage.set_aside(1)
    assert sorted(path.read_text() for path in tmp_path.rglob("*.sqlite")) == ["first", "second"]
    assert storage.shards() == [1]
    storage.drop(1)
    assert list(tmp_path.iterdir()) == []


def test_the_file_of_another_shard_has_no_rows_of_this_one(tmp_path):
    rows = [checked(1, "m", "v", 1, "9")]
    storage, path = make_shard(tmp_path, rows)
    (tmp_path / "2.sqlite").write_bytes(path.read_bytes())
    with pytest.raises(ShardDamaged, match="another shard"):
        storage.scan(2, FIRST_KEY, END, 9)
    assert list(storage.recover(2)) == []
    with path.open("r+b") as file:
        os.pwrite(file.fileno(), b"\x07", 63)  # in one of the two names
    assert list(storage.recover(1)) == rows


@pytest.mark.parametrize("time", [-(2**62), -65522, -1, 0, 65521, END - 1])
def test_a_row_names_its_shard_whatever_its_time(tmp_path, time):
    rows = [checked(time, "m", "v", 1, "9")]
    storage, path = make_shard(tmp_path, rows)
    assert storage.scan(1, FIRST_KEY, END, 9) == list(storage.recover(1)) == rows

    storage.create(2)
    header = (tmp_path / "2.sqlite").read_bytes()[:4096]
    (tmp_path / "2.sqlite").write_bytes(header + path.read_bytes()[4096:])
    assert not any(map(is_intact, storage.scan(2, FIRST_KEY, END, 9)))
    assert list(storage.recover(2)) == []
    with pytest.raises(ShardDamaged, match="block of another shard"):
        storage.scan(2, key_before(time + 1), END, 9)


def test_a_file_that_was_given_another_id_on_purpose_keeps_its_rows(tmp_path):
    rows = [checked(1, "m", "v", 1, "9"), checked(2, "m", "v", 1, "9")]
    storage, path = make_shard(tmp_path, rows[:1])
    with closing(sqlite3.connect(path.rename(tmp_path / "2.sqlite"))) as connection:
        connection.executescript("PRAGMA application_id = 0; PRAGMA user_version = 0")
    storage.merge(2, rows[1:])
    assert storage.scan(2, FIRST_KEY, END, 9) == sorted(storage.recover(2)) == rows
