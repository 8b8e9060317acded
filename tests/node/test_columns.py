"""Storages of columns and of rows share a cluster, and so do nodes that do and do not know columns on the wire."""

import asyncio
from contextlib import closing
from queue import SimpleQueue
from unittest.mock import Mock

import pyarrow as pa
import pytest

from etcdmeta import admin, errors
from etcdmeta.model.times import MAX_TIME
from etcdmeta.node import ROW_SCHEMA, ColumnStorage, KeyedPoint, Row
from etcdmeta.node.data import row_arrow, row_json
from etcdmeta.node.data.batches import from_rows, replace_column, to_checked_rows
from etcdmeta.node.data.rows import FIRST_KEY
from etcdmeta.node.storage.catalog import ShardCatalog
from etcdmeta.node.storage.checked import CheckedShard
from etcdmeta.node.storage.salvage import salvage
from etcdmeta.node.storage.shards import LocalShards
from etcdmeta.node.wire import encoding
from etcdmeta.node.wire.server import NodeServer
from tests.rigs.memory_storage import MemoryStorage
from tests.rigs.nodes import HOUR, NOW, TIMEOUT, NodeRig, make_points, shared_rig, times
from tests.rigs.times import patient_times
from tests.sizes import soak

pytestmark = pytest.mark.xdist_group("node-columns")

WEEK = 7 * 24 * HOUR


class Columns(ColumnStorage):
    """Its scans are streams of small batches with plain strings. ``as_rows``: the shards from before."""

    def __init__(self, folder):
        super().__init__(folder)
        self.memory = MemoryStorage(folder)
        self.memory.merge = Mock(wraps=self.memory.merge)
        self.rows = self.memory.rows
        self.as_rows = set()

    def create(self, shard_id):
        self.memory.create(shard_id)

    def merge(self, shard_id, rows):
        assert rows.schema == ROW_SCHEMA
        keys = [row.key for row in to_checked_rows(rows)]
        assert keys == sorted(set(keys))
        self.memory.merge(shard_id, to_checked_rows(rows))

    def scan(self, *arguments):
        page = from_rows(self.memory.scan(*arguments))
        return pa.table(replace_column(page, "series", page["series"].cast("large_string"))).to_reader(300)

    def shards(self):
        return self.memory.shards()

    def drop(self, shard_id):
        self.memory.drop(shard_id)

    def row_storage(self, shard_id):
        return self.memory if shard_id in self.as_rows else None

    def take_merged_sizes(self):
        sizes = [len(rows) for (_, rows), _ in self.memory.merge.call_args_list]
        self.memory.merge.reset_mock()
        return sizes


@pytest.fixture(scope="module")
def site(etcd_cluster, tmp_path_factory):
    with shared_rig(etcd_cluster, tmp_path_factory, page_rows=300, times=patient_times(settle=0)) as site:
        site.start_nodes(2, storage=Columns, verify_every=None)
        yield site


@pytest.fixture
def own_site(etcd_cluster, etcd_prefix, tmp_path):
    with NodeRig(etcd_cluster.endpoints, etcd_prefix, tmp_path) as site:
        yield site


@pytest.mark.parametrize("with_rows", [soak("neither"), soak("source"), "target"])
def test_a_catch_up_and_a_verification_send_only_what_differs(site, with_rows):
    shard = site.create_shard(replicas=2)
    source, target = shard.owners
    if with_rows != "neither":
        (source if with_rows == "source" else target).storage.as_rows.add(shard.id)
    target.write(shard.database, make_points(1500)[::-1] + make_points(1, value="0"), timeout=TIMEOUT)
    complete, lacking = source.storage.rows[shard.id], target.storage.rows[shard.id]

    site.store.fail_owner(shard.id, target.node_id, "away")
    source.store.read_consistent()
    source.write(shard.database, make_points(1, first=700, value="2"), timeout=TIMEOUT)
    unchecked = Row(NOW + 2000, "cpu,host=a", "load", 1, "1")
    complete[unchecked.key] = unchecked
    target.storage.take_merged_sizes()
    site.store.begin_copy(shard.id, source.node_id, target.node_id)
    shard.wait_until_all_serve()
    assert lacking == complete
    assert sum(target.storage.take_merged_sizes()) <= 257

    del lacking[min(lacking)]
    assert admin.verify_shards(site.store, [shard.id], timeout=TIMEOUT).is_complete
    assert (lacking, target.storage.take_merged_sizes()) == (complete, [1])
    assert next(target.read(shard.database)).value == "0"


@pytest.mark.long
@pytest.mark.parametrize("refusal", [soak("answers"), "hangs up"])
def test_a_peer_that_knows_no_columns_for_a_while_is_not_marked(own_site, monkeypatch, refusal):
    announce, write, bodies, knows_only_json = NodeServer._announce_abilities, NodeServer._write, [], False

    async def announce_or_not(*arguments):
        if not knows_only_json:
            await announce(*arguments)

    async def note_and_write(server, request):
        bodies.append("columns" if request.content_type == encoding.COLUMNS_TYPE else "json")
        if knows_only_json and bodies[-1] == "columns":
            if refusal == "hangs up":
                request.transport.abort()
            row_json.decode_rows(row_arrow.encode_batch(from_rows([])))
        return await write(server, request)

    monkeypatch.setattr(NodeServer, "_announce_abilities", announce_or_not)
    monkeypatch.setattr(NodeServer, "_write", note_and_write)
    router, peer = own_site.start_nodes(2, verify_every=None)
    shard = own_site.create_shard(replicas=2)
    owners = shard.record().owners
    for number in range(6):
        knows_only_json = number in (2, 3)
        router.write(shard.database, make_points(1, first=number), timeout=TIMEOUT)
    assert bodies == ["json", "columns", "columns", "json", "json", "json", "columns"]
    assert (peer.storage.times(shard.id), shard.record().owners) == (times(make_points(6)), owners)


@pytest.mark.long
def test_batches_are_large_only_while_all_owners_keep_columns(own_site, monkeypatch):
    monkeypatch.setattr("etcdmeta.node.data.pages.PAGE_BYTES", 750)
    router, peer = own_site.start_nodes(2, storage=Columns, verify_every=None)
    shard = own_site.create_shard(replicas=2)
    router.write(shard.database, make_points(40), timeout=TIMEOUT)
    assert peer.storage.take_merged_sizes() == [10, 30]
    peer.storage.as_rows.add(shard.id)
    list(peer.read(shard.database))  # A real shard has its form from the node's start on.
    for _ in range(2):
        router.write(shard.database, make_points(20), timeout=TIMEOUT)
    assert router.storage.take_merged_sizes()[2:] == [20, 10, 10]
    assert peer.storage.take_merged_sizes() == [10] * 4


@pytest.mark.long
def test_a_write_over_many_groups_finishes_or_says_how_to_split_it(site, monkeypatch):
    # Like the timeout on a busy machine, these calls are enough for one batch, but not for the whole write.
    monkeypatch.setattr("etcdmeta.replication.write.MAX_ETCD_CALLS", 2)
    monkeypatch.setattr("etcdmeta.node.asking.writing.MAX_NEW_GROUPS", 96)
    node, database = site.nodes[0], site.create_database(replicas=2)
    node.store.read_consistent()
    points = [make_points(1)[0]._replace(time=NOW - number * WEEK) for number in range(100)]
    with pytest.raises(errors.NotAcknowledged, match=r"4 of 100 points .* split the write by time") as caught:
        node.write(database, points, timeout=TIMEOUT)
    assert caught.value.points == points[:4]
    node.write(database, points, timeout=TIMEOUT)
    assert times(node.read(database)) == sorted(times(points))


def test_an_invalid_point_in_a_later_piece_stores_nothing(site, monkeypatch):
    monkeypatch.setattr("etcdmeta.node.data.points._PIECE_BYTES", 1)
    node, database = site.nodes[0], site.create_database(replicas=2)
    with pytest.raises(errors.PointsRefused, match="point 3 "):
        node.write(database, [*make_points(2), KeyedPoint(NOW, "m,b=1,a=2", {"v": "1"})])
    assert list(node.read(database)) == []


def make_table(count, series="m"):
    names = {"series": series, "field": "v", "value": "1"}
    return pa.table({"time": range(NOW, NOW + count), **{name: [text] * count for name, text in names.items()}})


def test_the_error_of_a_stream_has_all_rows_that_were_taken_from_it(site, monkeypatch):
    monkeypatch.setattr("etcdmeta.node.tables.conversion.PIECE_VALUES", 8)
    monkeypatch.setattr("etcdmeta.node.asking.writing.MAX_NEW_GROUPS", 0)
    node, database, stream = site.nodes[0], site.create_database(replicas=2), make_table(10).to_reader(7)
    node.store.read_consistent()
    with pytest.raises(errors.NotAcknowledged, match="not read beyond its first 7 points") as caught:
        node.write_columns(database, stream)
    assert (caught.value.points, len(stream.read_all())) == (list(range(7)), 3)


def test_an_invalid_point_of_a_stream_hides_no_earlier_failure(site):
    stream = pa.concat_tables([make_table(2), make_table(1, series="m x,a=\\,")]).to_reader()
    with pytest.raises(errors.PointsRefused, match=r"point 3 has the series .* 2 of 2 points are not acknowledged"):
        site.nodes[0].write_columns("missing", stream)


# --- One storage

ROWS = [Row(NOW + number, "m", "v", 1, "9") for number in range(5)]


@pytest.mark.parametrize(
    "page", [from_rows(ROWS[::-1]), replace_column(from_rows(ROWS), "value", pa.nulls(5))], ids=["order", "null"]
)
def test_a_wrong_page_is_damage(tmp_path, page):
    checked = CheckedShard(ShardCatalog(Columns(tmp_path), on_damage := Mock()), 1)
    checked.storage.scan = lambda *_: page
    with pytest.raises(errors.ShardDamaged):
        checked.scan(FIRST_KEY, MAX_TIME, 9)
    assert on_damage.called


@pytest.mark.parametrize(("blocks", "kept"), [(None, ROWS[:2]), ([from_rows(ROWS[::-1])], ROWS)])
def test_a_salvage_keeps_the_valid_rows_and_leaves_unchecked_ones_unchecked(tmp_path, blocks, kept):
    checked = CheckedShard(ShardCatalog(Columns(tmp_path), Mock()), 1)
    checked.merge(from_rows(ROWS[:2]))
    checked.storage.recover = lambda _: blocks
    list(salvage(checked))
    assert sorted(checked.storage.rows[1].values()) == kept


def test_a_missing_file_of_an_idle_shard_is_found(tmp_path, monkeypatch):
    monkeypatch.setattr("etcdmeta.node.storage.catalog._SHARDS_PER_SEARCH", 1)
    storage, damaged = Columns(tmp_path), SimpleQueue()

    def check_files(shard_id):
        if shard_id == 2:
            raise errors.ShardDamaged("a file is missing")

    async def watch():
        shards = LocalShards(storage, lambda shard_id, _: damaged.put(shard_id), times=patient_times(file_search=0))
        with closing(shards):
            for shard_id in (1, 2):
                await shards.merge(shard_id, from_rows(ROWS))
            storage.check_files = check_files
            watching = asyncio.create_task(shards.watch_files())
            assert await asyncio.to_thread(damaged.get, timeout=TIMEOUT) == 2
            watching.cancel()

    asyncio.run(watch())
