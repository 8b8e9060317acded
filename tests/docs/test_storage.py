"""The storage of storage.md keeps those rules of its page that `node test` cannot check."""

import pytest

from etcdmeta.errors import ShardDamaged
from etcdmeta.model.times import MAX_TIME, MIN_TIME
from etcdmeta.node import Row
from etcdmeta.node.batches import from_rows, to_batch, to_rows
from etcdmeta.node.rows import key_before
from tests.docs.pages import ROOT, read_blocks

pytestmark = pytest.mark.long
START = key_before(MIN_TIME)
ROWS = [Row(time, series, "f", 1, "marked") for time in (-1, 0, 1) for series in ("B", "a'", "é")]


@pytest.fixture
def storage(tmp_path):
    program = {"__name__": "my_node"}
    exec(next(read_blocks(ROOT / "etcdmeta" / "docs" / "storage.md")).text, program)
    storage = program["MyStorage"](tmp_path / "Ann's shards")
    storage.create(1)
    storage.merge(1, from_rows(ROWS))
    return storage


def test_a_scan_has_the_first_rows_of_its_range(storage):
    for index, row in enumerate(ROWS):
        for end in (1, MAX_TIME):
            later = [other for other in ROWS[index + 1 :] if other.time < end]
            assert to_rows(to_batch(storage.scan(1, row.key, end, 4))) == later[:4]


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
    storage.drop(1)
    storage.merge(10, from_rows(ROWS))
    assert storage.shards() == [10]
