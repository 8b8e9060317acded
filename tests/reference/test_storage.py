from itertools import permutations

from etcdmeta.reference.storage import Storage


def test_rows_merge_alike_in_any_order(tmp_path, monkeypatch):
    monkeypatch.setattr("etcdmeta.reference.storage.PAGE_ROWS", 1)
    storage = Storage(tmp_path)
    old, new, other = (5, "m", "v", 1, "9"), (5, "m", "v", 2, "1"), (5, "m", "w", 1, "3")
    for shard_id, rows in enumerate(permutations([old, new, other])):
        storage.merge(shard_id, [*rows, *rows, (6, "m", "v", 1, "0")])
        assert list(storage.pages(shard_id, 5, 6)) == [[new], [other]]
        assert storage.shards() == [shard_id]
        storage.drop(shard_id)
