"""A fault that does not reach the storage would let the campaign pass without proving anything."""

import pyarrow as pa
import pytest

from etcdmeta.model.times import MAX_TIME
from etcdmeta.node.data.batches import ROW_SCHEMA, from_rows
from etcdmeta.node.data.queries import ShardQuery
from etcdmeta.node.data.rows import FIRST_KEY, Row
from etcdmeta.node.data.selection import Selection
from etcdmeta.reference.aggregates import Aggregation
from tests.points_campaign import disks
from tests.points_campaign.disks import Disk, DiskFault, ParquetOnDisk, SqliteOnDisk

SELECTION = Selection("m", fields="n")


def merge(storage, shard_id):
    rows = [Row(10, "m", "n", 0, "1i")]
    storage.merge(shard_id, from_rows(rows) if isinstance(storage, ParquetOnDisk) else rows)


def scan_selected(storage, shard_id):
    return storage.scan_selected(shard_id, FIRST_KEY, MAX_TIME, 1, SELECTION)


def answer_query(storage, shard_id):
    """SQLite's rows come from the node, which scans for them. The Parquet storage opens its files itself."""

    def feed_rows():
        assert isinstance(storage, SqliteOnDisk), "the campaign must not turn off the fast way"
        yield from_rows(list(scan_selected(storage, shard_id)))

    rows = pa.RecordBatchReader.from_batches(ROW_SCHEMA, feed_rows())
    request = Aggregation(functions=("count",)).encode()
    storage.answer_query(
        ShardQuery(request=request, start=0, end=MAX_TIME, selection=SELECTION, rows=rows, shard_id=shard_id)
    )


CALLS = {
    "create": lambda storage, shard_id: storage.create(shard_id),
    "merge": merge,
    "scan": lambda storage, shard_id: storage.scan(shard_id, FIRST_KEY, MAX_TIME, 1),
    "scan_selected": scan_selected,
    "answer_query": answer_query,
    "digests": lambda storage, shard_id: list(storage.digests(shard_id, FIRST_KEY, [1])),
    "recover": lambda storage, shard_id: list(storage.recover(shard_id)),
    "set_aside": lambda storage, shard_id: storage.set_aside(shard_id),
    "drop": lambda storage, shard_id: storage.drop(shard_id),
}


class Slept(Exception):
    """In place of a wait."""


@pytest.fixture(params=[ParquetOnDisk, SqliteOnDisk])
def storage(request, tmp_path, monkeypatch):
    def sleep(seconds):
        if seconds:
            raise Slept(seconds)

    monkeypatch.setattr(disks, "sleep", sleep)
    storage = request.param(tmp_path / "db-1" / "shards", Disk(tmp_path / "db-1"))
    storage.create(1)
    storage.create(2)
    return storage


def test_a_hanging_shard_stops_each_of_its_calls_and_no_others(storage, tmp_path):
    with Disk(tmp_path / "db-1").suffering(DiskFault(hanging_shard=1)):
        for call in (call for method, call in CALLS.items() if hasattr(storage, method)):
            with pytest.raises(Slept):
                call(storage, 1)
            call(storage, 2)
        assert storage.shards() == [1]


def test_a_disk_hangs_until_its_fault_ends(storage, tmp_path):
    with Disk(tmp_path / "db-1").suffering(DiskFault(hangs=True)):
        with pytest.raises(Slept):
            storage.shards()
        with pytest.raises(Slept):
            merge(storage, 2)
    assert not CALLS["scan"](storage, 2)


def test_a_slow_disk_delays_only_writes(storage, tmp_path):
    with Disk(tmp_path / "db-1").suffering(DiskFault(seconds_per_write=3)):
        with pytest.raises(Slept, match="3"):
            merge(storage, 1)
        assert not CALLS["scan"](storage, 1)
