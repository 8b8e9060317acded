"""However large the rows are, a node holds and sends only about a page of them at a time, and loses none."""

import asyncio
import gc
import tracemalloc
from contextlib import closing, contextmanager
from unittest.mock import Mock

import pyarrow as pa
import pytest

from etcdmeta import admin
from etcdmeta.errors import ShardUnavailable
from etcdmeta.model.times import MAX_TIME, MIN_TIME
from etcdmeta.node import Row, RowDigest
from etcdmeta.node.data import row_arrow
from etcdmeta.node.data.batches import from_rows, to_checked_rows
from etcdmeta.node.data.digests import Comparison
from etcdmeta.node.data.pages import PAGE_ROWS
from etcdmeta.node.data.rows import FIRST_KEY, compute_checksum
from etcdmeta.node.storage.catalog import ShardCatalog
from etcdmeta.node.storage.checked import CheckedShard
from etcdmeta.node.storage.row_digests import digest_rows, find_differences
from etcdmeta.node.storage.shards import LocalShards
from tests.rigs.memory_storage import MemoryStorage
from tests.rigs.nodes import NOW, TIMEOUT, NodeRig
from tests.rigs.times import patient_times
from tests.sizes import each_value_once

MB = 1_000_000
LARGE, HUGE = "x" * 64_000, "y" * 3 * MB
ABOUT_A_PAGE = 1.2 * MB


def make_rows(values):
    """All have the same time, so a reader cannot get past one of them by asking for a later time."""
    rows = [Row(NOW, "cpu,host=a", f"{number:05}", 1, value) for number, value in enumerate(values)]
    return [row._replace(checksum=compute_checksum(row)) for row in rows]


def size(rows):
    return sum(len(row.value) for row in rows)


class MeasuringStorage(MemoryStorage):
    """Records the sizes of its pages."""

    def __init__(self, folder):
        super().__init__(folder)
        self.scanned, self.merged = [], []

    def scan(self, *arguments):
        rows = super().scan(*arguments)
        self.scanned.append(size(rows))
        return rows

    def merge(self, shard_id, rows):
        self.merged.append(size(rows))
        super().merge(shard_id, rows)

    def put(self, shard_id, rows):
        self.rows[shard_id] = {row.key: row for row in rows}


class LazyStorage(MeasuringStorage):
    """Makes each value anew when it is asked for, as if it came from a file."""

    open_scans = 0

    def scan(self, *arguments):
        self.open_scans += 1
        try:
            for row in MemoryStorage.scan(self, *arguments):
                yield row._replace(value=row.value.encode().decode())
        finally:
            self.open_scans -= 1


def run(storage, scenario):
    async def run_with_shards():
        with closing(LocalShards(storage, Mock(), times=patient_times())) as shards:
            return await asyncio.wait_for(scenario(shards), TIMEOUT)

    return asyncio.run(run_with_shards())


def read_pages(storage, method="pages"):
    async def read(shards):
        pages = (
            shards.pages(1, MIN_TIME, MAX_TIME) if method == "pages" else shards.valid_pages(shards.open_intact_rows(1))
        )
        return [to_checked_rows(page) async for page in pages]

    return run(storage, read)


def join(pages):
    return [row for page in pages for row in page]


@contextmanager
def allocating_less_than(limit):
    """The garbage collector is off, because it counts objects and not bytes. So it rarely runs among large rows."""
    gc.disable()
    tracemalloc.start()
    try:
        yield
        _, peak = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
        gc.enable()
    assert peak < limit


def test_a_page_is_freed_when_its_reader_is_done_with_it(tmp_path):
    storage = LazyStorage(tmp_path)
    storage.put(1, make_rows([LARGE] * 200))

    async def count_rows(shards):
        rows, before = 0, pa.total_allocated_bytes()
        async for page in shards.pages(1, MIN_TIME, MAX_TIME):
            rows += len(page)
            assert pa.total_allocated_bytes() - before < 6 * MB  # tracemalloc does not see the memory of Arrow
        return rows

    with allocating_less_than(6 * MB):
        assert run(storage, count_rows) == 200


@pytest.mark.long
@pytest.mark.parametrize(("kind", "method"), each_value_once([MeasuringStorage, LazyStorage], ["pages", "valid_pages"]))
def test_only_the_last_row_of_a_page_exceeds_its_size(tmp_path, kind, method):
    storage, rows = kind(tmp_path), make_rows([*["1"] * 700, *[LARGE] * 50, HUGE, "1", HUGE, *["1"] * 700])
    storage.put(1, rows)
    pages = read_pages(storage, method)
    assert max(size(page[:-1]) for page in pages) < MB
    assert join(pages) == rows
    assert not getattr(storage, "open_scans", 0)


@pytest.mark.long
def test_a_storage_is_asked_for_few_large_rows_and_for_many_small_ones(tmp_path):
    storage = MeasuringStorage(tmp_path)
    storage.put(1, make_rows([*[LARGE] * 200, *["1"] * 3 * PAGE_ROWS]))
    pages = read_pages(storage)
    assert storage.scanned[0] < 5 * MB
    assert max(storage.scanned[1:]) < ABOUT_A_PAGE
    assert PAGE_ROWS in map(len, pages)


def test_a_large_page_of_a_source_is_stored_in_parts(tmp_path):
    storage, rows = MeasuringStorage(tmp_path), make_rows([LARGE] * 50)
    run(storage, lambda shards: shards.merge_copied(1, from_rows(rows)))
    assert max(storage.merged) < ABOUT_A_PAGE
    assert list(storage.rows[1].values()) == rows


@pytest.mark.long
@pytest.mark.parametrize("damaged_value", ["z" * len(HUGE), None], ids=["changed", "no text"])
def test_a_damaged_row_that_fills_a_page_hides_no_other_row(tmp_path, damaged_value):
    storage, rows = MemoryStorage(tmp_path), make_rows([HUGE, HUGE, "1", "1"])
    damaged = rows.pop(1)._replace(value=damaged_value)
    storage.rows[1] = {row.key: row for row in [*rows, damaged]}
    assert join(read_pages(storage, "valid_pages")) == rows


def test_a_page_that_is_full_within_a_misplaced_block_hides_no_rows(tmp_path):
    storage, rows = MeasuringStorage(tmp_path), make_rows([*["1"] * 10, HUGE])
    storage.put(1, rows)
    in_file = [*rows[:5], rows[-1], *rows[5:-1]]
    storage.scan = lambda _shard_id, after, _end, limit: [row for row in in_file if row.key > after][:limit]
    with pytest.raises(ShardUnavailable, match="out of order"):
        read_pages(storage)


@pytest.mark.long
def test_a_salvage_stores_small_pages(tmp_path):
    storage, rows = MeasuringStorage(tmp_path), make_rows([LARGE] * 80)
    damaged = rows.pop(5)._replace(value="7")
    storage.put(1, [*rows[:40], damaged])
    storage.recover = lambda _: rows[40:]
    run(storage, lambda shards: shards.salvage(1))
    assert max(storage.merged) < ABOUT_A_PAGE
    assert sorted(storage.rows[1].values()) == rows


@pytest.mark.long
@pytest.mark.parametrize(("has_checksums", "checks_rows"), each_value_once([True, False], [True, False]))
def test_the_digest_of_a_large_range_is_the_same_and_needs_little_memory(tmp_path, checks_rows, has_checksums):
    storage, rows = LazyStorage(tmp_path), make_rows([*[LARGE] * 200, "", "ü", *[LARGE] * 100])
    if not has_checksums:
        rows[3] = rows[3]._replace(checksum=None)
    storage.put(1, rows)
    checked, ranges = CheckedShard(ShardCatalog(storage, Mock()), 1), [rows[:256], rows[256:]]
    for_copy = [RowDigest.for_copy(each) for each in ranges]
    asked = Comparison(FIRST_KEY, [RowDigest.of_contents(each) for each in ranges] if checks_rows else for_copy)
    with allocating_less_than(6 * MB):
        assert digest_rows(checked, FIRST_KEY, [256] * 3, checks_rows=checks_rows) == for_copy
        assert find_differences(checked, asked, checks_rows=checks_rows) == []


@pytest.mark.long
def test_nodes_exchange_only_small_messages(etcd_cluster, etcd_prefix, tmp_path, monkeypatch):
    rows, messages, encode = make_rows([LARGE] * 50), [], row_arrow.encode_batch
    monkeypatch.setattr(row_arrow, "encode_batch", lambda value: messages.append(encode(value)) or messages[-1])
    node_times = patient_times(settle=0)
    with NodeRig(etcd_cluster.endpoints, etcd_prefix, tmp_path, page_rows=PAGE_ROWS, times=node_times) as site:
        site.start_nodes(3, storage=MeasuringStorage, verify_every=None)
        site.wait_for(lambda now: all(now.verification(node.node_id) is not None for node in site.nodes))
        shard = site.create_shard(replicas=2)
        (complete, lacking), (target,) = shard.owners, shard.others
        complete.storage.put(shard.id, rows)
        result = admin.verify_shards(site.store, [shard.id], timeout=TIMEOUT)
        assert (result.is_complete, result.problems) == (True, {}), result
        assert sorted(lacking.storage.rows[shard.id].values()) == rows
        assert [row.key for row in target.read(shard.database)] == [row.key for row in rows]
        shard.move(lacking, target)
        assert sorted(target.storage.rows[shard.id].values()) == rows
    assert MB / 2 < max(map(len, messages)) < ABOUT_A_PAGE
