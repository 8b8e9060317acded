"""Verification on real etcd, with a transfer that keeps sets of numbers."""

import asyncio
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest

from etcdmeta import errors
from etcdmeta.admin.verification import verify_shards
from etcdmeta.commands.hold import HoldCluster
from etcdmeta.commands.verification import RequestVerification
from etcdmeta.copies import verifying
from etcdmeta.model.durations import DAY, HOUR, MINUTE
from etcdmeta.model.verification_results import findings_of, last_verified
from etcdmeta.report.verification import Difference
from tests.rigs.parts import sharing_rig
from tests.rigs.waiting import TIMEOUT, wait_until
from tests.store.worlds import etcd_world, etcd_world_behind_agent

long = pytest.mark.long


@pytest.fixture
def make_cluster(etcd_cluster, etcd_prefix, tmp_path, request):
    def make(nodes=2):
        cluster = sharing_rig(etcd_world(etcd_cluster, etcd_prefix), tmp_path, nodes)
        request.addfinalizer(cluster.close)
        return cluster

    return make


@pytest.fixture
def cluster(make_cluster):
    return make_cluster()


@pytest.fixture
def background():
    with ThreadPoolExecutor() as pool:
        yield pool


def verify(cluster, shard_ids=None, **options):
    return verify_shards(cluster.store, shard_ids, **{"timeout": TIMEOUT, **options})


def verified_at(snapshot, shard_id):
    return last_verified(snapshot, snapshot.group_of_shard(shard_id), snapshot.shard(shard_id))


def settle(cluster, marker):
    """A request for an unrelated shard. Afterwards each node has seen all earlier commits."""
    assert verify(cluster, [marker]).is_complete


def hold(node, shard_id):
    """The node's shares of this shard report progress until the returned event is set."""
    released = threading.Event()

    async def wait(job):
        while job.shard_id == shard_id and not released.is_set():
            await job.report(1000)
            await asyncio.sleep(0.005)

    node.before_share = wait
    return released


@pytest.fixture
def _without_pulls(monkeypatch):
    """As on nodes that know no pulls. Otherwise a forced owner would fetch the rows before they are pushed."""
    monkeypatch.setattr("etcdmeta.model.doubts.find_report", lambda *_: None)


def force(cluster, shard_id, winner, loser):
    """The way out that `shard explain` offers if the only complete copy is gone."""
    cluster.store.fail_owner(shard_id, winner.id, "missed writes")
    cluster.store.fail_owner(shard_id, loser.id, "is gone", force=True)
    cluster.store.set_owner_status(shard_id, winner.id, "active", force=True, reason="the best that is left")


# --- On request


def test_each_owner_gets_what_the_others_have(cluster):
    same, different = cluster.create_shard(1), cluster.create_shard(0)
    one, two = cluster.nodes.values()
    one.points, two.points = {same: {1}, different: set(range(1000))}, {same: {1}, different: set(range(900, 1010))}
    cluster.start(verify_every=None)
    assert verified_at(cluster.store.latest(), same) is None
    progress = []

    result = verify(cluster, report=progress.append)

    assert one.points == two.points == {same: {1}, different: set(range(1010))}
    assert (result.is_complete, result.verified) == (True, [same, different])
    assert result.differences == [Difference(different, 1, 2, 10, 0), Difference(different, 2, 1, 900, 0)]
    assert (progress[-1].done, progress[-1].total) == (4, 4)
    assert progress[-1].compared_rows >= 1112
    assert (one.record().repaired_rows, two.record().repaired_rows) == (900, 10)
    (entry,) = [each for each in cluster.store.history(commands=["report finding"]) if each.node_id == 2]
    assert (entry.shard_id, entry.summary) == (
        different,
        f"shard {different}: node 2 lacked 900 rows, which node 1 has sent",
    )
    assert None not in [verified_at(cluster.store.latest(), shard_id) for shard_id in (same, different)]
    assert verify(cluster).differences == []


@pytest.mark.long
def test_what_cannot_be_verified_is_named(cluster):
    shard, deleted, ownerless = (cluster.create_shard(hours) for hours in range(3))
    store, (one, two) = cluster.store, cluster.nodes.values()
    store.delete_shard_group(store.latest().group_of_shard(deleted).id)
    one.points[shard] = {1, 2}
    one.start(verify_every=None)

    result = verify(cluster, [shard, deleted])
    assert result.problems == {
        shard: "node 2 cannot compare rows: it is a ShardServer, or lacks `share`",
        deleted: "the shard was deleted",
    }
    assert (result.is_complete, result.verified, two.points) == (False, [], {shard: {1, 2}})
    assert verified_at(store.latest(), shard) is None

    two.start(verify_every=None)
    two.stop()
    assert "node 2 has not answered for 0.2 s" in verify(cluster, [shard], patience=0.2).problems[shard]
    cluster.set_down(two.id)
    for node in (one, two):
        store.fail_owner(ownerless, node.id, "lost", force=True)
    assert verify(cluster).problems == {shard: "node 2 is down", ownerless: "no owner serves the shard"}
    one.gate.report_damage(shard, "a row has changed")
    store.wait_for(lambda now: now.shard(shard).owner(one.id).damage)
    assert verify(cluster, [shard]).problems == {shard: "the copy on node 1 is damaged: a row has changed"}
    store.execute(HoldCluster(epoch=store.latest().position.epoch))
    assert verify(cluster, [shard]).problems == {shard: "the cluster is held after a restore"}
    with pytest.raises(errors.ShardNotFound):
        verify(cluster, [shard, 99])
    for bad in ("1", [True], 1):
        with pytest.raises(errors.InvalidInput):
            verify(cluster, bad)


@long
def test_failed_and_former_owners_share_too(make_cluster):
    cluster = make_cluster(3)
    shard, store = cluster.create_shard(), cluster.store
    one, two, three = cluster.nodes.values()
    one.points, two.points, three.points = {shard: {1}}, {shard: {2}}, {shard: {3}}
    store.fail_owner(shard, two.id, "by hand")
    store.remove_owner(shard, three.id, force=True, reason="test")
    cluster.start(verify_every=None)
    store.wait_for(lambda now: now.leftovers(three.id))
    assert verify(cluster).is_complete
    assert one.points == {shard: {1, 2, 3}}

    cluster.set_down(three.id)
    result = verify(cluster)
    assert result.is_complete
    assert result.warnings == [f"the leftover files of node 3 are not verified (shard {shard}): node 3 is down"]
    cluster.set_down(two.id)
    assert verify(cluster).problems == {shard: "node 2 is down"}


@long
def test_a_comparison_counts_only_if_the_owners_stay_and_no_copy_runs(cluster):
    shard, store = cluster.create_shard(), cluster.store
    one, two = cluster.start(verify_every=None)
    three = cluster.add_node()
    attempt = store.begin_copy(shard, one.id, three.id).last_attempt
    one.hangs = True
    three.start(verify_every=None)
    assert verify(cluster).problems == {shard: "node 3 is still copying the shard"}
    assert verified_at(store.latest(), shard) is None

    async def finish_copy(_job):
        one.before_share = None
        await asyncio.to_thread(store.finish_copy, shard, three.id, attempt)

    one.before_share, one.points[shard] = finish_copy, {7}
    assert verify(cluster).is_complete
    assert two.points == three.points == {shard: {7}}
    assert verified_at(store.latest(), shard) is not None


@long
def test_a_node_tries_again_if_its_route_was_stale(make_cluster):
    cluster = make_cluster(3)
    shard, (one, _, three) = cluster.create_shard(), cluster.start(verify_every=None)
    cluster.store.fail_owner(shard, three.id, "by hand")

    async def refuse(_job):
        one.before_share = None
        await asyncio.to_thread(cluster.store.cancel_copy, shard, three.id)
        raise errors.StaleRoute("the owners have changed")

    one.before_share = refuse
    assert verify(cluster).is_complete


@long
def test_a_request_shows_progress_within_a_shard_and_continues_after_a_restart(cluster, background):
    first, second = cluster.create_shard(1), cluster.create_shard(0)
    one, _ = cluster.start(verify_every=None)
    released = hold(one, second)
    result = background.submit(verify, cluster)
    cluster.store.wait_for(lambda _: (answer := one.record().answer) and answer.compared_rows > 1000)
    one.stop()
    released.set()
    one.start(verify_every=None)
    assert result.result().is_complete
    assert one.begun == [first, second, second]


@long
def test_a_newer_request_answers_only_for_the_shards_that_it_names(cluster, background):
    first, second = cluster.create_shard(1), cluster.create_shard(0)
    one, two = cluster.start(verify_every=None)
    hold(one, first)
    earlier = background.submit(verify, cluster)
    wait_until(lambda: one.begun)
    cluster.store.wait_for(lambda _: two.record().answer and two.record().answer.is_finished)
    cluster.store.execute(RequestVerification(node_id=one.id, shard_ids=(second,)))
    assert earlier.result().verified == [second]
    assert earlier.result().problems == {first: "another request to node 1 has replaced this one"}
    with pytest.raises(errors.WaitTimedOut):
        verify(cluster, [first], timeout=0.3)


@long
def test_many_shards_take_several_requests_through_an_agent(etcd_cluster, etcd_prefix, tmp_path, monkeypatch):
    monkeypatch.setattr("etcdmeta.admin.verification.MAX_REQUESTED_SHARDS", 2)
    monkeypatch.setattr(verifying, "MAX_ANSWERED_PROBLEMS", 1)
    monkeypatch.setattr(verifying, "MAX_ANSWERED_DIFFERENCES", 0)
    with sharing_rig(etcd_world_behind_agent(etcd_cluster, etcd_prefix), tmp_path) as cluster:
        shards = [cluster.create_shard(hours) for hours in range(5)]
        one, _ = cluster.start(verify_every=None)

        async def fail(job):
            if job.shard_id in shards[:2]:
                raise errors.Unavailable("no answer")

        one.before_share, one.points[shards[4]] = fail, {1, 2}
        result = verify(cluster)
    assert result.verified == shards[2:]
    assert result.problems == {
        shards[0]: "node 1 could not verify it: no answer",
        shards[1]: f"node 1 could not verify it: `etcdmeta shard verify {shards[1]}` shows why it failed",
    }
    assert (result.differences, result.warnings) == ([Difference(shards[4], 2, 1, 2, 0)], [])


# --- In the background


@pytest.mark.long
def test_the_newest_shards_are_verified_after_a_start_of_either_owner(cluster):
    old, *newest = (cluster.create_shard(hours) for hours in (30, 20, 10, -10))
    store, (one, two) = cluster.store, cluster.nodes.values()
    cluster.start()
    store.wait_for(lambda now: all(verified_at(now, shard) for shard in newest))
    assert verified_at(store.latest(), old) is None

    two.stop()
    one.points[newest[1]] = {1, 2, 3}  # as if the other one had an older file
    two.start()
    store.wait_for(lambda _: one.record().repaired_rows == 3)
    assert two.points[newest[1]] == {1, 2, 3}
    assert set(one.begun) == set(two.begun) == set(newest)


@pytest.mark.long
@pytest.mark.usefixtures("_without_pulls")
def test_an_owner_that_returns_after_a_forced_change_shares_its_rows(cluster):
    shard, _, _ = (cluster.create_shard(hours) for hours in (30, 20, 10))
    one, two = cluster.nodes.values()
    one.points, two.points = {shard: set(range(1000))}, {shard: set(range(900, 1010))}
    two.start()
    force(cluster, shard, winner=two, loser=one)
    cluster.store.wait_for(lambda now: verified_at(now, shard))
    one.start()
    cluster.store.wait_for(lambda _: one.record().repaired_rows == 900)
    assert len(two.points[shard]) == 1010


@long
def test_a_healed_copy_is_shared(cluster):
    one, two = cluster.start()
    shard = cluster.create_shard()
    one.points[shard] = {1}
    one.gate.report_damage(shard, "a row has changed")
    cluster.store.wait_for(lambda _: one.record().repaired_rows == 1)
    assert two.points[shard] == {1}


@long
def test_shards_are_verified_when_cold_and_within_the_period_with_few_commits(cluster):
    store, (one, _) = cluster.store, cluster.start()
    marker, old, hot = cluster.create_shard(100), cluster.create_shard(50), cluster.create_shard(-3)
    settle(cluster, marker)
    assert one.begun == [marker]

    def skip(nanoseconds, *expected):
        for node in cluster.nodes.values():
            node.shared.clear()
        cluster.clock.skipped += nanoseconds
        wait_until(lambda: all(len(node.shared) >= len(expected) for node in cluster.nodes.values()))
        assert one.shared == list(expected)

    commits = len(store.history(limit=200))
    skip(2 * MINUTE, old, hot)
    assert len(store.history(limit=200)) == commits
    skip(HOUR)
    store.wait_for(lambda now: verified_at(now, hot))
    skip(4 * HOUR, hot)
    store.wait_for(lambda now: verified_at(now, hot) > now.group_of_shard(hot).end)
    skip(6 * DAY, marker, old, hot)
    store.wait_for(lambda now: all(verified_at(now, i) > cluster.clock.now() - HOUR for i in (marker, old, hot)))
    assert len(store.history(limit=200)) == commits + 2 * 3


@long
def test_times_survive_a_restart(cluster):
    old, *newest = (cluster.create_shard(hours) for hours in (30, 20, 10))
    one, _ = cluster.start()
    assert verify(cluster).is_complete
    before = verified_at(cluster.store.latest(), old)
    one.stop()
    one.begun.clear()
    reported_at = one.record().reported_at
    one.start()
    cluster.store.wait_for(lambda _: one.record().reported_at > reported_at)
    assert (verified_at(cluster.store.latest(), old), one.begun) == (before, newest)


@long
def test_a_node_waits_while_an_owner_is_down(cluster):
    shard, (one, two) = cluster.create_shard(), cluster.nodes.values()
    marker = cluster.create_shard(100)
    cluster.store.remove_owner(marker, two.id, force=True, reason="test")
    cluster.set_down(two.id)
    one.points[shard] = {1}
    one.start()
    wait_until(lambda: one.shared)
    cluster.store.wait_for(lambda _: one.record().verified)
    assert (one.begun, one.record().findings) == ([marker], ())
    cluster.set_live(two.id)
    cluster.store.wait_for(lambda _: one.record().repaired_rows == 1)


@long
def test_lasting_problems_are_reported_once_and_end_with_a_success(cluster):
    doubtful, failing = cluster.create_shard(1), cluster.create_shard(0)
    store, (one, two) = cluster.store, cluster.nodes.values()
    one.points[doubtful], one.unchecked = {1, 2}, {1, 2}

    async def fail(job):
        if job.shard_id == failing:
            raise errors.Unavailable(f"no answer at {cluster.clock.now()}")

    one.before_share = fail
    one.start(verify_every=0.2)
    wait_until(lambda: one.begun.count(failing) > 7 and one.begun.count(doubtful) > 2)
    withheld, unanswered = sorted(entry.summary for entry in store.history(commands=["report finding"]))
    assert withheld == f"shard {doubtful}: node 1 cannot verify it: rows without a checksum differ: 2 rows on node 2"
    assert unanswered.startswith(f"shard {failing}: node 1 cannot verify it: no answer")
    assert not two.points[doubtful]

    one.before_share = None
    two.start(verify_every=None)
    assert verify(cluster).is_complete
    assert two.points[doubtful] == {1, 2}
    assert [each.problem for i in (doubtful, failing) for _, each in findings_of(store.latest(), i)] == [""]


@long
@pytest.mark.usefixtures("_without_pulls")
def test_urgent_work_does_not_wait_behind_a_long_shard(cluster):
    forced, asked, _, endless = (cluster.create_shard(hours) for hours in (40, 30, 20, 10))
    one, two = cluster.nodes.values()
    hold(one, endless)
    cluster.start()
    wait_until(lambda: endless in one.begun)
    assert verify(cluster, [asked]).is_complete
    wait_until(lambda: one.begun[-1] == endless)
    one.points[forced] = {1}
    force(cluster, forced, winner=two, loser=one)
    cluster.store.wait_for(lambda _: one.record().repaired_rows == 1)
    assert endless not in one.shared


@long
def test_only_background_work_is_throttled(cluster):
    shard, (one, two) = cluster.create_shard(), cluster.nodes.values()
    seconds, has_paused = [0.0], []

    async def work_for_long(job):
        seconds[0] += 10
        report = asyncio.ensure_future(job.report(1))
        await asyncio.wait([report], timeout=TIMEOUT if job.is_requested else 0.1)
        has_paused.append(not report.done())
        report.cancel()

    one.before_share = work_for_long
    two.start(verify_every=None)
    one.start(monotonic=lambda: seconds[0])
    wait_until(lambda: has_paused)
    assert verify(cluster, [shard]).is_complete
    assert has_paused == [True, False]
