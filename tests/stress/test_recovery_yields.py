"""Catching up and verifying yield to writes, get to their end under any load, and do not wait for each other."""

import asyncio
import itertools
import logging
import threading
from contextlib import ExitStack, closing, suppress
from unittest.mock import Mock

import pytest

from etcdmeta import admin, errors
from etcdmeta.commands.replication import Mark
from etcdmeta.commands.verification import RequestVerification
from etcdmeta.copies.catching_up import CatchingUp
from etcdmeta.copies.context import JobContext
from etcdmeta.copies.copy_progress import ProgressReporter
from etcdmeta.copies.copy_requests import RequestedCopies
from etcdmeta.copies.copying import Copying
from etcdmeta.copies.times import CopyTimes
from etcdmeta.dataplane.write_queue import WriteQueue
from etcdmeta.model.catch_up import NoCatchUp
from etcdmeta.model.times import MAX_TIME, MIN_TIME
from etcdmeta.node import Row
from etcdmeta.node.data.batches import from_rows, to_rows
from etcdmeta.node.data.digests import Comparison
from etcdmeta.node.data.rows import FIRST_KEY
from etcdmeta.node.owner.shards import GuardedShards
from etcdmeta.node.storage.shards import LocalShards
from etcdmeta.replication.marks import commit_marks
from etcdmeta.replication.tickets import make_destination
from tests.rigs.joining import turn_off_joining
from tests.rigs.memory_storage import MemoryStorage
from tests.rigs.nodes import PAGE_ROWS, TIMEOUT, make_points, shared_rig, times
from tests.rigs.parts import sharing_rig
from tests.rigs.times import patient_times
from tests.sizes import soak
from tests.store.worlds import etcd_world, wait_until

pytestmark = pytest.mark.xdist_group("recovery-yields")


def make_rows(count, first=0, version=1):
    return [Row(at, "cpu", "load", version, "1") for at in range(first, first + count)]


# --- The calls of one storage


@pytest.fixture
def run(tmp_path, monkeypatch):
    monkeypatch.setattr("etcdmeta.node.data.pages.PAGE_ROWS", PAGE_ROWS)
    storage = MemoryStorage(tmp_path)

    async def run_with_shards(scenario, node_times):
        with closing(LocalShards(storage, Mock(), times=node_times)) as shards:
            await asyncio.wait_for(scenario(shards, storage), TIMEOUT)

    yield lambda scenario, **changes: asyncio.run(run_with_shards(scenario, patient_times(**changes)))
    assert storage.overlaps == []


@pytest.mark.parametrize("shard_of_copy", [1, 2])
def test_writes_go_before_a_copy(run, shard_of_copy, monkeypatch):
    turn_off_joining(monkeypatch)
    stored = []

    async def scenario(shards, storage):
        merge = storage.merge
        storage.merge = lambda shard_id, rows: (merge(shard_id, rows), stored.append(rows[0].time))
        with storage.hold("merge", only_shard=1) as is_held:
            writes = [asyncio.create_task(shards.merge(1, from_rows(make_rows(1, first=at)))) for at in (1, 2)]
            await asyncio.to_thread(is_held.wait, TIMEOUT)
            copy = asyncio.create_task(shards.merge_copied(shard_of_copy, from_rows(make_rows(1, first=0))))
            writes += [asyncio.create_task(shards.merge(1, from_rows(make_rows(1, first=at)))) for at in (3, 4)]
            await shards.list_ids()
        await asyncio.gather(copy, *writes)

    run(scenario, shortest_yield=TIMEOUT, longest_yield=TIMEOUT)
    assert stored[:3] == [1, 2, 3]


def test_background_calls_end_although_writes_always_wait(run):
    async def scenario(shards, _storage):
        async def keep_writing():
            while True:
                await shards.merge(1, from_rows(make_rows(1)))

        writers = [asyncio.create_task(keep_writing()) for _ in range(4)]
        await shards.merge_copied(1, from_rows(make_rows(3 * PAGE_ROWS)))
        assert sum([len(page) async for page in shards.valid_pages(shards.open_intact_rows(1))]) == 3 * PAGE_ROWS
        assert not any(writer.done() for writer in writers)

    run(scenario)


@pytest.mark.parametrize("method", ["pages", "valid_pages"])
def test_a_scan_ends_although_writes_append_faster(run, method):
    async def scenario(shards, storage):
        await shards.merge(1, from_rows(make_rows(25)))
        storage.merge(1, make_rows(1, first=70))  # by an earlier process
        seen, firsts = [], itertools.count(25, 2 * PAGE_ROWS)
        intact = shards.open_intact_rows(1)
        async for page in shards.pages(1, MIN_TIME, MAX_TIME) if method == "pages" else shards.valid_pages(intact):
            seen += times(to_rows(page))
            assert len(seen) < 1000
            await shards.merge(1, from_rows(make_rows(2 * PAGE_ROWS, first=next(firsts))))
        assert {*range(25), 70} <= set(seen)

    run(scenario)


def test_writes_pass_while_a_scan_looks_for_the_end_of_damage(run):
    async def scenario(shards, storage):
        await shards.merge(1, from_rows(make_rows(1, first=2**40)))
        calls, scan, merge = [], storage.scan, storage.merge

        def scan_behind_damage(shard_id, after, end, limit):
            calls.append("scan")
            if after.time < 2**39:
                raise errors.ShardDamaged("its first rows are damaged")
            return scan(shard_id, after, end, limit)

        async def keep_writing():
            while True:
                await shards.merge(1, from_rows(make_rows(1, first=2**40)))

        storage.scan = scan_behind_damage
        storage.merge = lambda shard_id, rows: (merge(shard_id, rows), calls.append("merge"))
        writer = asyncio.create_task(keep_writing())
        pages = [times(to_rows(page)) async for page in shards.valid_pages(shards.open_intact_rows(1))]
        writer.cancel()
        assert pages == [[2**40]]
        assert (
            max(len(list(each)) for call, each in itertools.groupby(calls) if call == "scan") < calls.count("scan") / 2
        )

    run(scenario, shortest_yield=0, longest_yield=0)


def test_writes_pass_within_a_slow_comparison(run):

    async def scenario(shards, _storage):
        await shards.merge(1, from_rows(make_rows(59)))
        digests = await shards.digest(1, FIRST_KEY, [2] * 64, checks_rows=False)
        assert [digest.last.time for digest in digests] == [*range(1, 58, 2), 58]
        comparing = shards.find_differences(1, Comparison(FIRST_KEY, digests, to_end=True), checks_rows=False)
        differing, _ = await asyncio.gather(comparing, shards.merge(1, from_rows(make_rows(1, first=50, version=2))))
        assert differing == [25, 30]

    run(scenario, slice=0, comparison=TIMEOUT)


def test_a_comparison_that_runs_out_of_time_counts_the_rest_as_different(run):
    """The asker must not wait for too long."""

    async def scenario(shards, _storage):
        await shards.merge(1, from_rows(make_rows(59)))
        digests = await shards.digest(1, FIRST_KEY, [2] * 64, checks_rows=False)
        assert await shards.find_differences(1, Comparison(FIRST_KEY, digests), checks_rows=False) == [*range(4, 30)]

    run(scenario, comparison=0)


# --- Nodes from a storage


@pytest.fixture(scope="module")
def site(etcd_cluster, tmp_path_factory):
    node_times = patient_times(settle=0, longest_busy_pause=0.01)
    with shared_rig(etcd_cluster, tmp_path_factory, times=node_times) as site:
        site.start_nodes(2, verify_every=None)
        yield site


@pytest.mark.parametrize("old_rows", [soak(4), 12, soak(20)])
def test_a_catch_up_ends_although_writes_append_faster(site, monkeypatch, old_rows):
    monkeypatch.setattr("etcdmeta.node.repair.fetching.RANGE_ROWS", 2)
    monkeypatch.setattr("etcdmeta.node.repair.fetching._RANGES_PER_REQUEST", 4)
    shard = site.create_shard(replicas=2, points=old_rows)
    source, target = shard.owners
    site.store.fail_owner(shard.id, target.node_id, "away")
    source.store.read_consistent()
    source.write(shard.database, [*make_points(old_rows, value="2"), *make_points(1, first=90)], timeout=TIMEOUT)
    firsts = itertools.count(100, 30)

    async def append(*_):
        await source.write_async(shard.database, make_points(30, first=next(firsts)), timeout=TIMEOUT)

    monkeypatch.setattr(ProgressReporter, "report", append)
    monkeypatch.setattr(target.storage, "merge", merge := Mock(wraps=target.storage.merge))
    site.store.begin_copy(shard.id, source.node_id, target.node_id)
    shard.wait_until_all_serve()
    assert target.storage.rows[shard.id] == source.storage.rows[shard.id]
    stored = [row for call in merge.call_args_list for row in call.args[1]]
    assert len(stored) - len(set(stored)) < 30  # the copy does not bring the new rows a second time


def test_a_busy_source_only_delays_a_copy(site, monkeypatch):
    shard = site.create_shard(replicas=1, points=3)
    (source,), (target,) = shard.owners, shard.others
    refusals, export = [errors.NodeBusy("busy")], GuardedShards.export_differences

    def export_unless_busy(*arguments):
        if refusals:
            raise refusals.pop()
        return export(*arguments)

    monkeypatch.setattr(GuardedShards, "export_differences", export_unless_busy)
    site.store.begin_copy(shard.id, source.node_id, target.node_id)
    site.store.wait_for(lambda now: now.shard(shard.id).owner(target.node_id).status != "copying")
    assert (refusals, shard.record().last_attempt, set(shard.statuses().values())) == ([], 1, {"active"})


@pytest.mark.long
def test_a_busy_owner_is_no_finding(site, monkeypatch):
    shard = site.create_shard(replicas=2, points=3)
    first, second = shard.owners
    second.storage.rows[shard.id].popitem()
    refusals = [errors.NodeBusy("busy") for _ in range(3)]
    monkeypatch.setattr(WriteQueue, "find_refusal", lambda *_: refusals.pop() if refusals else None)
    assert admin.verify_shards(site.store, [shard.id], timeout=TIMEOUT).is_complete
    assert (refusals, second.storage.rows[shard.id]) == ([], first.storage.rows[shard.id])


# --- Databases with their own transfer


@pytest.fixture
def cluster(etcd_cluster, etcd_prefix, tmp_path):
    with sharing_rig(etcd_world(etcd_cluster, etcd_prefix), tmp_path) as cluster:
        yield cluster


def admit_write(cluster, node, shard_id):
    snapshot = cluster.store.read_consistent()
    to = make_destination(snapshot, snapshot.group_of_shard(shard_id), snapshot.shard(shard_id), node.id)
    node.points.setdefault(shard_id, set())
    return node.gate.admit(to.ticket)


def wait_until_all_serve(cluster, shard_id):
    cluster.store.wait_for(lambda now: all(owner.serves for owner in now.shard(shard_id).owners))


@pytest.mark.long
@pytest.mark.parametrize("job_kind", ["copy", soak("share")])
def test_a_report_pauses_while_writes_wait_at_the_gate(cluster, job_kind):
    shard, hot_shard, (one, two) = cluster.create_shard(1), cluster.create_shard(), cluster.nodes.values()
    has_reported, count_writes, looks = threading.Event(), one.gate.count_writes, []

    async def report(job):
        def count_and_note():
            looks.append(None)
            return count_writes()

        counting.side_effect = count_and_note
        await (job.report(1, 1) if job_kind == "copy" else job.report(1))
        has_reported.set()

    one.gate.count_writes = counting = Mock(side_effect=count_writes)
    setattr(one, "copy" if job_kind == "copy" else "before_share", report)
    cluster.start(verify_every=None, times=CopyTimes(yield_per_work=1e12, longest_yield=TIMEOUT))
    with ExitStack() as writes:
        for _ in range(2):
            writes.enter_context(admit_write(cluster, one, hot_shard))
        if job_kind == "copy":
            cluster.store.fail_owner(shard, one.id, "away")
            cluster.store.begin_copy(shard, two.id, one.id)
        else:
            cluster.store.execute(RequestVerification(node_id=one.id, shard_ids=(shard,)))
        wait_until(lambda: len(looks) > 5, "the job looks at the gate again and again")
        assert not has_reported.is_set()
    assert has_reported.wait(TIMEOUT)


@pytest.mark.long
def test_no_catch_up_begins_while_a_write_is_stuck_in_the_gate(cluster, caplog):
    caplog.set_level(logging.INFO, "etcdmeta.copies.catching_up")
    shard = cluster.create_shard()
    one, two = cluster.start(verify_every=None)
    with admit_write(cluster, one, shard):
        commit_marks(cluster.store, one.id, [Mark(shard, 0, two.id)], "missed writes", lambda: None)
        wait_until(lambda: NoCatchUp.PAUSE in caplog.text, "the shard waits")
        assert cluster.store.read_consistent().shard(shard).last_attempt == 0
    wait_until_all_serve(cluster, shard)


@pytest.mark.parametrize("seconds_of_try", [2, 10 * CopyTimes().longest_retry])
def test_an_owner_that_is_marked_again_does_not_rejoin_at_once(cluster, seconds_of_try):
    shard, (one, two), seconds = cluster.create_shard(), cluster.nodes.values(), [0.0]

    def find_next_after_mark(attempt):
        commit_marks(cluster.store, one.id, [Mark(shard, attempt, two.id)], "missed writes", lambda: None)
        return service.find_next()

    context = JobContext(cluster.store, one.id, one, monotonic=lambda: seconds[0])
    running = RequestedCopies(cluster.store, one.id)
    service = CatchingUp(context, running, 2)
    cluster.store.internal.tap(running.on_publication)
    cluster.store.internal.tap(service.failed.on_publication)
    cluster.store.execute(find_next_after_mark(attempt=0))
    seconds[0] += seconds_of_try
    assert service.find_next() is None
    assert find_next_after_mark(attempt=1) is None
    seconds[0] += 1
    assert service.find_next() is not None


@pytest.mark.long
def test_a_fence_that_blocks_does_not_stop_a_running_copy(cluster):
    shard, (one, two) = cluster.create_shard(), cluster.nodes.values()
    target = cluster.add_node()
    is_copying, is_asked, has_continued = threading.Event(), threading.Event(), threading.Event()

    def fence():
        if is_copying.is_set():
            is_asked.set()
            has_continued.wait(2 * TIMEOUT)

    async def copy(_job):
        is_copying.set()
        await asyncio.to_thread(is_asked.wait, TIMEOUT)
        has_continued.set()

    for node in (two, one):
        cluster.set_live(node.id)
    copying = Copying(cluster.store, target.id, Mock(copy=copy, shards=target.shards), gate=target.gate, fence=fence)
    cluster.store.begin_copy(shard, one.id, target.id)
    cluster.resources.callback(copying.stop)
    copying.start()
    assert is_copying.wait(TIMEOUT)
    cluster.set_down(one.id)
    assert has_continued.wait(TIMEOUT)
    assert is_asked.is_set()


@pytest.mark.long
def test_a_verification_that_hangs_lets_the_next_shard_begin(cluster):
    stuck, other = cluster.create_shard(1), cluster.create_shard()
    one, _ = cluster.start(verify_every=None, times=CopyTimes(stall=0.2))
    released = threading.Event()
    cluster.resources.callback(released.set)

    async def hang_and_ignore_cancellation(job):
        while job.shard_id == stuck and not released.is_set():
            with suppress(asyncio.CancelledError):
                await asyncio.sleep(0.01)

    one.before_share = hang_and_ignore_cancellation
    cluster.store.execute(RequestVerification(node_id=one.id, shard_ids=(stuck, other)))
    cluster.store.wait_for(lambda _: (answer := one.record().answer) and answer.is_finished)
    (finding,) = one.record().answer.findings
    assert (finding.shard_id, one.shared) == (stuck, [other])
    assert "no progress" in finding.problem


@pytest.mark.long
def test_a_salvage_that_hangs_lets_the_next_shard_heal(cluster):
    stuck, other = cluster.create_shard(1), cluster.create_shard()
    one, _ = cluster.start(verify_every=None, times=CopyTimes(stall=0.01))
    hangs = threading.Event()

    async def salvage(shard_id):
        if shard_id == stuck:
            hangs.set()
            await asyncio.Event().wait()

    one.salvage = salvage
    one.gate.report_damage(stuck, "unreadable")
    assert hangs.wait(TIMEOUT)
    one.gate.report_damage(other, "unreadable")
    wait_until(lambda: list(one.gate.damaged_shards()) == [stuck], "the other shard is salvaged")
    cluster.store.read_consistent()
    wait_until_all_serve(cluster, other)
