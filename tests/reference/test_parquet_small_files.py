"""Reads of the newest points, which small writes have left in many small files."""

import os
from contextlib import contextmanager
from unittest.mock import patch

import pyarrow as pa
import pyarrow.parquet as pq
import pytest

from etcdmeta.errors import ShardDamaged, ShardUnavailable
from etcdmeta.node import DataPoint, Selection
from etcdmeta.node.data.batches import from_rows, keep_newest
from etcdmeta.node.data.rows import FIRST_KEY
from etcdmeta.reference.aggregates import Aggregation
from etcdmeta.reference.parquet import ParquetStorage
from etcdmeta.reference.parquet.data_file import DataFile
from tests.reference.test_parquet import (
    SHARD,
    data_files,
    make_storage,
    no_fsync,  # noqa: F401 - a fixture
    row,
    write,
)
from tests.reference.test_parquet_queries import count, make_query, select
from tests.rigs.nodes import NOW, NodeRig

HOST_7 = Selection(tags={"host": "7"})


def report(time, hosts=range(200)):
    return [row(time, f"cpu,host={host}") for host in hosts]


@pytest.fixture
def storage(tmp_path):
    storage = make_storage(tmp_path)
    for time, hosts in enumerate([range(200), range(100, 300), range(5, 10), range(300)]):
        write(storage, report(time, hosts))
    return storage


@contextmanager
def noting_decodings():
    with patch.object(DataFile, "_decode", autospec=True, side_effect=DataFile._decode) as decode:
        yield decode


def test_each_is_decoded_once_for_all_reads_and_queries(storage):
    with noting_decodings() as decode:
        assert [each.time for each in select(storage, HOST_7)] == [0, 2, 3]
        assert count(storage, make_query(Selection(tags={"host": "250"}))) == 2
        assert decode.call_count == 4
        write(storage, [row(3, "cpu,host=7", version=2, value="2i"), *report(4, range(250, 400))])
        assert [each.value for each in select(storage, HOST_7)] == ["1i", "1i", "2i"]
        assert count(storage, make_query(Selection(tags={"host": ["250", "399"]}))) == 4
        assert decode.call_count == 5


def test_a_key_is_matched_once_however_many_files_have_it(storage):
    with patch.object(Selection, "match_series", autospec=True, side_effect=Selection.match_series) as match:
        assert count(storage, make_query(HOST_7)) == 3
    assert sum(len(call.args[1]) for call in match.call_args_list) <= 305


def test_their_damage_is_noticed_although_they_are_in_memory(storage):
    assert count(storage, make_query(HOST_7)) == 3
    path = data_files(storage)[0]
    path.write_bytes(b"\0" + path.read_bytes()[1:])
    with pytest.raises(ShardDamaged, match=path.name):
        count(storage, make_query(HOST_7))


def test_a_selection_does_not_list_the_folder(storage):
    with patch.object(os, "listdir", side_effect=AssertionError):
        assert len(storage.scan_selected(SHARD, FIRST_KEY, 9, 9, HOST_7)) == count(storage, make_query(HOST_7)) == 3


@pytest.mark.long
def test_the_memory_is_bounded_with_many_shards_and_with_series_that_come_and_go(tmp_path):
    file_bytes = 100_000
    storage, before = make_storage(tmp_path, file_bytes), pa.total_allocated_bytes()
    for step in range(120):
        shard_id = SHARD + max(0, step - 60)
        storage.create(shard_id)
        storage.merge(shard_id, keep_newest(from_rows(report(step, range(400 * step, 400 * step + 400)))))
        assert not storage.scan_selected(shard_id, FIRST_KEY._replace(time=step), step + 1, 9, Selection("mem"))
        assert pa.total_allocated_bytes() - before < 8 * file_bytes


class ReadsFilesItself(ParquetStorage):
    def answer_query(self, query):
        return pq.read_table(list(self.shard_path(query.shard_id).glob("*.parquet")), columns=["time"])


@pytest.mark.long
@pytest.mark.parametrize("kind", [ParquetStorage, ReadsFilesItself])
def test_a_lost_file_fails_a_query_whoever_has_read_the_files(etcd_cluster, etcd_prefix, tmp_path, kind):
    with NodeRig(etcd_cluster.endpoints, etcd_prefix, tmp_path) as rig:
        (node,) = rig.start_nodes(1, storage=kind, verify_every=None)
        database, request = rig.create_database(replicas=1), Aggregation(functions=("count",)).encode()
        for time in (NOW, NOW + 1):
            node.write(database, [DataPoint(time, "cpu", {}, {"v": "1"})])
        assert node.query(database, request)
        (shard_id,) = node.storage.shards()
        data_files(node.storage, shard_id)[-1].unlink()
        with pytest.raises(ShardUnavailable):
            node.query(database, request)
