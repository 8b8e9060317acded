"""Each acknowledged point counts exactly once in a query, or the query fails."""

import asyncio
import hashlib
import threading
from contextlib import contextmanager, suppress
from functools import partial
from queue import SimpleQueue
from types import SimpleNamespace

import pyarrow as pa
import pytest
from hypothesis import given
from hypothesis import strategies as st

from etcdmeta import errors
from etcdmeta.dataplane.asking.parallel import MAX_PARALLEL_SHARDS, map_in_parallel
from etcdmeta.model.entities import ShardGroup
from etcdmeta.node import ColumnStorage, DataPoint, Selection
from etcdmeta.node.asking.query_parts import Part, divide
from etcdmeta.node.data.batches import from_rows, to_rows
from etcdmeta.node.storage.query_calls import MAX_RUNNING_QUERIES
from etcdmeta.replication import ShardRead
from tests.node.test_columns import Columns
from tests.rigs.nodes import HOUR, NOW, TIMEOUT, NodeRig, make_points, shared_rig, times
from tests.rigs.times import patient_times
from tests.sizes import soak

pytestmark = pytest.mark.xdist_group("node-queries")


class Echo(Columns):
    """Answers with the rows themselves. Like many engines, it takes a shard without files for an empty one."""

    def answer_query(self, query):
        if query.shard_id is None:
            return query.rows
        rows = list(self.rows.get(query.shard_id, {}).values())
        return query.selection.filter(from_rows([row for row in rows if query.start <= row.time < query.end]))


@pytest.fixture(scope="module")
def site(etcd_cluster, tmp_path_factory):
    with shared_rig(etcd_cluster, tmp_path_factory, page_rows=1, times=patient_times(keep_alive=0.01)) as site:
        site.start_nodes(3, storage=Echo, grace=0, verify_every=None)
        yield site


@pytest.fixture
def answer_with(monkeypatch):
    def answer_with(nodes, answer):
        for node in nodes:
            monkeypatch.setattr(node.storage, "answer_query", answer)

    return answer_with


HOST_A = Selection(series="cpu,host=a")


def ask(node, database, *span, selection=HOST_A, **options):
    answers = node.query(database, b"", *span, selection=selection, **options)
    return sorted(row for batch in answers.to_batches() for row in to_rows(batch))


@contextmanager
def held_queries(answer_with, nodes):
    """Yields a queue of the queries that have begun. They find no rows, and only when the block ends."""
    begun, released = SimpleQueue(), threading.Event()

    def answer(query):
        begun.put(query)
        released.wait(TIMEOUT)
        return from_rows([])

    answer_with(nodes, answer)
    try:
        yield begun
    finally:
        released.set()


def test_request_arrives_unchanged_also_without_any_shard(site, answer_with):
    request = bytes(range(256))
    answer_with(site.nodes, lambda query: pa.table({"request": [query.request]}))
    database, node = site.create_database(replicas=2), site.nodes[0]
    assert node.query(database, request).to_pydict() == {"request": [request]}
    group = site.store.create_shard_group(database, "", NOW)
    assert asyncio.run(node.query_async(database, request))["request"].to_pylist() == [request] * len(group.shards)
    with pytest.raises(errors.InvalidQuery, match="it is bytes"):
        node.query(database, "text")


@pytest.mark.long
@pytest.mark.parametrize(("edge", "direction"), [soak("first", 1), ("last", -1)])
def test_a_search_passes_empty_groups_and_needs_none_beyond_its_answer(site, edge, direction):
    database, node = site.create_database(replicas=1), site.nodes[0]
    weeks = [NOW + week * 7 * 24 * HOUR for week in range(4)][::direction]
    assert ask(node, database, find=edge) == []
    points = [DataPoint(time, "cpu", {"host": host}, {"v": "1"}) for time, host in zip(weeks, "bbaa", strict=True)]
    node.write(database, points, timeout=TIMEOUT)
    for shard in site.store.read_consistent().policy(database, "").group_at(weeks[-1]).shards:
        site.do(f"shard set-status {shard.id} {shard.owners[0].node_id} failed --force --reason test --yes")
    assert times(ask(node, database, find=edge)) == [weeks[2]]
    with pytest.raises(errors.ShardUnavailable):
        ask(node, database, find=edge, selection=Selection("mem"))
    with pytest.raises(errors.InvalidQuery, match="invalid value for find"):
        ask(node, database, find="newest")


@pytest.mark.long
def test_a_row_of_nulls_does_not_end_a_search(site, answer_with):
    answer_with(site.nodes, lambda query: query.rows.read_all().group_by([]).aggregate([("time", "max")]))
    database, node = site.create_database(replicas=2), site.nodes[0]
    node.write(database, make_points(1), timeout=TIMEOUT)
    site.store.create_shard_group(database, "", NOW + 7 * 24 * HOUR)
    assert node.query(database, b"", selection=HOST_A, find="last").to_pylist() == [{"time_max": NOW}]


@pytest.mark.long
def test_the_last_point_can_lie_behind_a_truncation(site):
    database, node = site.create_database(replicas=2), site.nodes[0]
    node.write(database, [DataPoint(NOW + 5 * HOUR, "cpu", {"host": "a"}, {"v": "1"})], timeout=TIMEOUT)
    site.store.truncate_shard_groups(NOW + HOUR, database=database)
    node.store.read_consistent()
    node.write(database, [DataPoint(NOW + 2 * HOUR, "cpu", {"host": "a"}, {"v": "1"})], timeout=TIMEOUT)
    assert max(times(ask(node, database, find="last"))) == NOW + 5 * HOUR


@pytest.mark.long
def test_key_in_several_truncated_groups_counts_once(site):
    database, node = site.create_database(replicas=2), site.nodes[0]

    def write(hours, version):
        points = [
            DataPoint(NOW + hour * HOUR, "cpu", {"host": host}, {"load": "1"}, version)
            for hour in hours
            for host in "abc"
        ]
        node.write(database, points, timeout=TIMEOUT)

    write(range(7), version=2)
    for at, hours, version in ((2, (2, 4, 8), 3), (3, (3, 4, 6, 9), 1)):
        site.store.truncate_shard_groups(NOW + at * HOUR, database=database)
        node.store.read_consistent()
        write(hours, version)
    assert len(list(node.store.read_consistent().policy(database, "").groups())) == 3
    for selection, series in ((None, 3), (HOST_A, 1)):
        for span, hours in (((), 9), ((NOW + 4 * HOUR, NOW + 9 * HOUR), 4)):
            rows = ask(node, database, *span, selection=selection)
            assert rows == list(node.read(database, *span, selection=selection))
            assert len(rows) == series * hours


@pytest.mark.long
@given(st.lists(st.tuples(st.integers(0, 8), st.integers(1, 8), st.sets(st.integers(0, 7))), max_size=4))
def test_one_part_has_all_rows_of_a_time(groups):
    shards = []
    for number, (start, length, offsets) in enumerate(groups, 1):
        group = ShardGroup(id=number, database_id=1, policy_id=1, start=start, end=start + length)
        shards.append(
            SimpleNamespace(
                group=group,
                ranges=ShardRead(group, None, ()).ranges,
                times={start + offset % length for offset in offsets},
            )
        )
    shards = [shard for shard in shards if shard.group.end > 2]

    async def trim(part):
        found = [time for shard in part.shards for time in shard.times if part.start <= time < part.end]
        return Part(part.shards, min(found), max(found) + 1) if found else None

    parts = asyncio.run(divide(Part(shards, 2, 12), trim))
    assert all(2 <= part.start < part.end <= 12 for part in parts)
    for time in range(2, 12):
        if holders := [shard for shard in shards if time in shard.times]:
            (part,) = [part for part in parts if part.start <= time < part.end]
            assert all(shard in part.shards for shard in holders)


@pytest.mark.long
def test_half_an_answer_does_not_count(site, answer_with):
    shard = site.create_shard(replicas=2, points=50)
    first, second = shard.owners

    def answer(query):
        def batches():
            yield next(query.rows)
            raise RuntimeError("password")

        return pa.RecordBatchReader.from_batches(query.rows.schema, batches())

    answer_with([first], answer)
    assert times(ask(first, shard.database)) == times(make_points(50))
    answer_with([second], answer)
    with pytest.raises(errors.ShardUnavailable, match="RuntimeError") as raised:
        ask(first, shard.database)
    assert "password" not in str(raised.value)
    assert set(shard.statuses().values()) == {"active"}


def test_storage_cannot_hide_an_error_of_its_rows(site, answer_with, monkeypatch):
    shard = site.create_shard(replicas=1, points=3)
    (owner,) = shard.owners

    def answer(query):
        with suppress(Exception):
            query.rows.read_all()
        return from_rows([])

    answer_with([owner], answer)
    monkeypatch.setattr(owner.storage, "scan_selected", lambda *_: 1 / 0)
    with pytest.raises(errors.ShardUnavailable, match="ZeroDivisionError"):
        ask(owner, shard.database)


@pytest.mark.long
@pytest.mark.parametrize("fault", ["missing", "emptied", "reported"])
def test_damage_is_no_smaller_answer(site, answer_with, fault):
    shard = site.create_shard(replicas=1, points=3)
    (owner,) = shard.owners

    def report(_):
        raise errors.ShardDamaged("a block has changed")

    if fault == "missing":
        del owner.storage.rows[shard.id]
    elif fault == "emptied":
        owner.storage.rows[shard.id].clear()
    else:
        answer_with([owner], report)
    with pytest.raises(errors.ShardUnavailable, match="damaged") as raised:
        ask(shard.others[0], shard.database)
    assert str(raised.value).count("shard explain") == 1
    site.wait_for(lambda now: now.shard(shard.id).owner(owner.node_id).damage)


def test_shard_of_rows_is_checked_row_by_row(site):
    shard = site.create_shard(replicas=1, points=3)
    (owner,) = shard.owners
    owner.storage.as_rows.add(shard.id)
    rows = owner.storage.rows[shard.id]
    rows[max(rows)] = rows[max(rows)]._replace(value="2")
    with pytest.raises(errors.ShardUnavailable, match="checksum"):
        ask(owner, shard.database)


def test_owner_without_queries_gives_a_typed_error(site, answer_with):
    shard = site.create_shard(replicas=2, points=3)
    first, second = shard.owners
    refuse = partial(ColumnStorage.answer_query, first.storage)
    answer_with([first], refuse)
    assert len(ask(first, shard.database, selection=None)) == 3
    answer_with([second], refuse)
    with pytest.raises(errors.QueriesUnsupported, match="answer_query"):
        ask(first, shard.database, selection=None)


def test_refusal_of_the_request_reaches_the_caller(site, answer_with):
    def refuse(_):
        raise errors.InvalidQuery("no such function")

    shard = site.create_shard(replicas=2)
    answer_with(site.nodes, refuse)
    for node in site.nodes:
        with pytest.raises(errors.InvalidQuery, match="no such function"):
            ask(node, shard.database)


@pytest.mark.long
def test_answers_must_agree_and_fit(site, answer_with, monkeypatch):
    database, node = site.create_shard(replicas=1).database, site.nodes[0]
    answer_with(site.nodes, lambda _: pa.table({"n": pa.arange(0, 200_000)}))
    assert len(node.query(database, b"")) == 600_000
    with monkeypatch.context() as patch:
        patch.setattr("etcdmeta.dataplane.query_limits.MAX_ANSWER_BYTES", 4_000_000)
        with pytest.raises(errors.InvalidQuery, match="at most 4,000,000 bytes"):
            node.query(database, b"")
    answer_with([node], lambda _: pa.table({"other": [1]}))
    with pytest.raises(errors.QueriesUnsupported, match="different columns"):
        node.query(database, b"")


@pytest.mark.long
@pytest.mark.parametrize("is_local", [True, False])
def test_long_query_lets_writes_pass_and_ends_with_its_caller(site, answer_with, is_local):
    shard = site.create_shard(replicas=2, points=1)
    node, *_ = shard.owners if is_local else shard.others

    async def write_and_leave(begun):
        asking = asyncio.create_task(node.query_async(shard.database, b"", selection=HOST_A, timeout=10 * TIMEOUT))
        query = await asyncio.to_thread(begun.get, timeout=TIMEOUT)
        await node.write_async(shard.database, make_points(5), min_copies=2, timeout=TIMEOUT)
        assert not query.ended.is_set()
        asking.cancel()
        return query

    with held_queries(answer_with, shard.owners) as begun:
        assert asyncio.run(write_and_leave(begun)).ended.wait(TIMEOUT / 2)
        with pytest.raises(errors.QueryTimedOut):
            ask(node, shard.database, timeout=0.05)
    assert set(shard.statuses().values()) == {"active"}


@pytest.mark.long
def test_query_follows_a_shard_whose_files_are_deleted_under_it(site, answer_with):
    shard = site.create_shard(replicas=1, points=5)
    (source,), (target, asker) = shard.owners, shard.others
    with held_queries(answer_with, [source]) as begun:
        asking = site.background.submit(ask, asker, shard.database)
        query = begun.get(timeout=TIMEOUT)
        shard.move(source, target)
        assert times(asking.result(TIMEOUT)) == times(make_points(5))
        assert query.ended.wait(TIMEOUT)


@pytest.mark.long
def test_owner_without_a_free_thread_is_passed(site, answer_with):
    shard = site.create_shard(replicas=2, points=5)
    (stuck, _) = shard.owners
    only_there = site.create_shard(replicas=1).database

    async def abandon_query(begun):
        asking = asyncio.create_task(stuck.query_async(only_there, b""))
        await asyncio.to_thread(begun.get, timeout=TIMEOUT)
        asking.cancel()

    with held_queries(answer_with, [stuck]) as begun:
        for _ in range(MAX_RUNNING_QUERIES):
            asyncio.run(abandon_query(begun))
        assert len(ask(stuck, shard.database, timeout=TIMEOUT / 2)) == 5


@pytest.mark.long
def test_stopping_node_ends_its_queries_and_waits_for_them(etcd_cluster, etcd_prefix, tmp_path, monkeypatch):
    monkeypatch.setattr("etcdmeta.dataplane.base_node._STORAGE_DRAIN_SECONDS", TIMEOUT)
    threads = SimpleQueue()

    def answer(query):
        threads.put(threading.current_thread())
        query.ended.wait(2 * TIMEOUT)
        hashlib.pbkdf2_hmac("sha256", b"", b"", 300_000)  # An engine needs some time to stop.

    with NodeRig(etcd_cluster.endpoints, etcd_prefix, tmp_path, times=patient_times(drain=0.01)) as site:
        (node,) = site.start_nodes(1)
        node.storage.answer_query = answer
        asking = site.background.submit(node.query, site.create_shard(replicas=1).database, b"")
        thread = threads.get(timeout=TIMEOUT)
        node.stop(TIMEOUT)
        assert not thread.is_alive()
        assert isinstance(asking.exception(TIMEOUT), errors.StoreClosed)


@pytest.mark.long
def test_shards_run_in_parallel_within_a_bound():
    running, together = set(), asyncio.Barrier(MAX_PARALLEL_SHARDS)

    async def work(item):
        running.add(item)
        assert len(running) <= MAX_PARALLEL_SHARDS
        await asyncio.wait_for(together.wait(), TIMEOUT)
        running.remove(item)
        return item

    items = list(range(3 * MAX_PARALLEL_SHARDS))
    assert asyncio.run(map_in_parallel(work, items)) == items
