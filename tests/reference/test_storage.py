from itertools import permutations

import pytest

from etcdmeta.errors import ShardDamaged
from etcdmeta.node import Row, RowKey
from etcdmeta.reference.storage import Storage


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
