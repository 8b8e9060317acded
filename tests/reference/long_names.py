"""A program that does one case of `test_long_names.py`, and prints Arrow's peak, which a process cannot reset."""

import sys
from dataclasses import replace
from itertools import product
from pathlib import Path
from random import Random
from unittest.mock import patch

import pyarrow as pa

from etcdmeta.model.times import MAX_TIME, MIN_TIME
from etcdmeta.node import RowKey, Selection, TableLayout
from etcdmeta.node.data.batches import to_batch
from etcdmeta.node.data.listings import make_listing
from etcdmeta.node.data.queries import ShardQuery
from etcdmeta.node.data.rows import FIRST_KEY
from etcdmeta.node.data.tombstone_set import TombstoneSet
from etcdmeta.node.data.tombstones import make_tombstone
from etcdmeta.node.tables.conversion import open_table
from etcdmeta.reference.aggregates import Aggregation
from etcdmeta.reference.parquet import ParquetStorage, block_building

SHARD = 7
RNG = Random(1)
QUERY = ShardQuery(request=b"", start=MIN_TIME, end=MAX_TIME, selection=Selection(), rows=None, shard_id=SHARD)


def make_name(length):
    """It hardly compresses, so each repetition in a file shows in its size."""
    return RNG.randbytes(length // 2).hex()


def make_tags(count):
    return [f"t{number:05}" for number in range(count)]


def make_key(measurement, tags):
    return measurement + "".join(f",{tag}=1" for tag in tags)


def make_rows(keys, fields, times=1):
    """Returns a row for each time, key and field, in that order."""
    cells = product(range(times), range(len(keys)), range(len(fields)))
    moments, key_numbers, field_numbers = zip(*cells, strict=True)
    columns = {
        "time": moments,
        "series": pa.DictionaryArray.from_arrays(key_numbers, sorted(keys)),
        "field": pa.DictionaryArray.from_arrays(field_numbers, sorted(fields)),
    }
    constants = {"version": 1, "value": "1", "checked": True}
    return to_batch(
        pa.record_batch(columns | {name: pa.repeat(each, len(moments)) for name, each in constants.items()})
    )


def store(folder, writes):
    """Returns a storage that has found these rows at its start, and has indexed all of them."""
    earlier = ParquetStorage(folder)
    earlier.create(SHARD)
    for rows in writes:
        earlier.merge(SHARD, rows)
    storage = ParquetStorage(folder)
    with (
        patch("etcdmeta.reference.parquet.open_shard._QUIET_SECONDS", 0),
        patch.object(block_building, "is_large", lambda *_: True),
    ):
        while storage.take_compaction_step(SHARD):
            pass
    assert list(storage.shard_path(SHARD).glob("*.block-index"))
    return storage


def list_names(storage, only, selection=QUERY.selection):
    listing = make_listing(only)
    for batch in storage.list_series(replace(QUERY, request=only.encode(), selection=selection)):
        listing.add(batch)
    return listing.result()["name"].to_pylist()


def find_last(storage, by):
    request = Aggregation(functions=("last",), by=by).encode()
    return storage.answer_query(replace(QUERY, request=request))


def check_block(folder, measurements, tags, fields, times=1):
    """Each measurement has one series, with all tags and fields."""
    keys = [make_key(measurement, tags) for measurement in measurements]
    storage = store(folder, [make_rows(keys, fields, times), make_rows(["cpu,t00000=2"], ["v"])])
    assert list_names(storage, "measurements") == sorted([*measurements, "cpu"])
    assert list_names(storage, "fields") == sorted([*fields, "v"])
    assert list_names(storage, "tags", Selection(measurements[-1])) == tags
    assert list_names(storage, "fields", Selection(tags={tags[-1]: "1"})) == sorted(fields)
    one_field = Selection(measurements[-1], tags={tags[-1]: "1"}, fields=fields[-1])
    page = FIRST_KEY
    while isinstance(page, RowKey):
        page = storage.scan_selected(SHARD, page, MAX_TIME, 10_000, one_field)
    assert len(page) == times
    assert len(find_last(storage, "t00000")) == 2


def list_long_tags(folder):
    """They have 15 MB."""
    hosts = [make_name(10_000) for _ in range(1500)]
    writes = (make_rows([f"m,host={host}" for host in hosts[part::15]], ["v"]) for part in range(15))
    with patch.object(ParquetStorage, "file_bytes", 1_500_000):
        storage = store(folder, writes)
        assert list_names(storage, "tag.host") == sorted(hosts)
        assert len(find_last(storage, "host")) == len(hosts)


def list_repeated_name(_folder):
    listing, name = make_listing("fields"), make_name(100_000)
    listing.add(pa.record_batch({"name": pa.DictionaryArray.from_arrays([0] * 5000, [name])}))
    assert listing.result()["name"].to_pylist() == [name]


def delete_among_many_tags(_folder):
    key = make_key("", make_tags(100_000))
    rows = make_rows([f"m{number:02}{key}" for number in range(20)], ["v"], times=2)
    tombstones = TombstoneSet()
    tombstones.update([make_tombstone(Selection("m17", tags=dict.fromkeys(make_tags(3), "1")), 0, 10, 1)])
    assert tombstones.find_covered(rows).to_pylist() == [number == 17 for number in range(20)] * 2


def convert_long_measurement(_folder):
    table = pa.table({"time": pa.arange(0, 5000), "v": pa.arange(0, 5000)})
    assert sum(map(len, open_table(table, TableLayout(make_name(100_000))).read())) == len(table)


def block_case(measurements, tags, fields, times=1):
    """``measurements`` and ``fields``: their number, and the length of each."""

    def check(folder):
        names = [[make_name(length) for _ in range(count)] for count, length in (measurements, fields)]
        check_block(folder, names[0], make_tags(tags), names[1], times)

    return check


CASES = {
    "many tags": block_case((1, 140_000), 16_000, (1, 10)),
    "longest key": block_case((1, 500_000), 55_000, (1, 10)),
    "many measurements": block_case((300, 2000), 300, (1, 10)),
    "many fields": block_case((1, 100_000), 1, (2400, 10)),
    "long field": block_case((3000, 10), 1, (1, 100_000)),
    "long fields in many rows": block_case((30, 10), 1, (10, 100_000), times=300),
    "long tags": list_long_tags,
    "repeated name": list_repeated_name,
    "deletion": delete_among_many_tags,
    "table": convert_long_measurement,
}

if __name__ == "__main__":
    _, case, folder = sys.argv
    CASES[case](Path(folder))
    print(pa.default_memory_pool().max_memory())
