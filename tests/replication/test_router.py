"""When a write is acknowledged, who is marked, and what a read gets."""

import threading
import time
from concurrent.futures import ThreadPoolExecutor
from datetime import UTC, datetime
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from etcdmeta import errors
from etcdmeta.commands.join import JoinNode
from etcdmeta.model.states import OwnerStatus
from etcdmeta.replication import remote_error
from etcdmeta.rpc import commands
from tests.replication.database import NOW, TIMEOUT, WAYS, WEEK, Point, both_ways, one_way
from tests.sizes import each_value_once

ALL_ACTIVE = {1: "active", 2: "active"}


def refused(db, *arguments, **options):
    with pytest.raises(errors.NotAcknowledged) as raised:
        db.write(*arguments, **options)
    return raised.value


@both_ways
def test_owners_get_their_points_in_parallel(db):
    db.create(nodes=4, replicas=2)
    together = threading.Barrier(4, timeout=TIMEOUT)
    db.write(db.make_router(send=lambda *send: (together.wait(), db.send(*send))[1]), min_copies=2)
    db.check()


@both_ways
def test_silent_owner_is_marked_and_not_awaited_again(db, monkeypatch):
    monkeypatch.setattr("etcdmeta.replication.sends.SILENCE_SECONDS", TIMEOUT)
    db.create(nodes=2, replicas=2)
    end, calls = threading.Event(), []

    def send(to, points):
        if to.node_id == 2:
            calls.append(to.ticket.shard_id)
            end.wait(TIMEOUT)
        db.nodes[to.node_id].points.setdefault(to.ticket.shard_id, set()).update(points)

    router = db.make_router(send=send, send_timeout=1)
    db.resources.callback(end.set)
    db.write(router)
    db.write(router, at=NOW - WEEK)
    assert db.statuses(1) == db.statuses(2) == {1: "active", 2: "catching up"}
    assert set(calls) == {1}
    db.check()


@pytest.mark.long
@one_way
def test_owner_without_a_lease_is_read_last_and_marked_only_if_it_fails(db):
    db.create(nodes=2, replicas=2)
    db.store.execute(JoinNode(host="n2:1", identity_hash=bytes(32), cluster_id=1, epoch=1))
    assert [o.node_id for o in db.router.shards_between("metrics", "", NOW, NOW + 1)[0].owners] == [1, 2]
    db.write()
    assert db.statuses() == ALL_ACTIVE
    db.nodes[2].crash()
    db.write()
    assert db.statuses() == {1: "active", 2: "catching up"}


@pytest.mark.long
@one_way
def test_many_routers_mark_each_shard_once_and_store_no_text_of_errors(db):
    _, full = db.create(nodes=2, replicas=2)
    full.error = OSError("http://user:secret@db-2 is full")
    routers = [db.make_router(db.open()) for _ in range(4)]
    with ThreadPoolExecutor() as pool:
        list(pool.map(db.write, routers))
    db.check()
    assert db.store.snapshot().shard(1).owner(2).reason == "missed writes (OSError)"
    assert len([entry for entry in db.store.history() if "must catch up" in entry.summary]) == 1


@pytest.mark.long
@one_way
def test_points_that_bring_their_series_need_no_tags(db):
    db.create(nodes=3, replicas=1)
    stored = {}
    router = db.make_router(send=lambda to, points: stored.update({point.time: to.ticket.shard_id for point in points}))
    points = [SimpleNamespace(time=NOW + number, key=f"cpu,host={number}") for number in range(20)]
    router.write("metrics", "", points, timeout=TIMEOUT, series=lambda point: point.key)
    route = db.store.snapshot().route
    assert stored == {NOW + n: route("metrics", "", NOW + n, "cpu", {"host": f"{n}"}).shard.id for n in range(20)}
    assert len(set(stored.values())) == 3
    stored.clear()
    for wrong, text in (({"key": None}, "by the series None"), ({"time": "now"}, "point 2 cannot be routed")):
        batch = [points[0], SimpleNamespace(**vars(points[1]) | wrong)]
        with pytest.raises(errors.NotAcknowledged, match=text) as raised:
            router.write("metrics", "", batch, timeout=TIMEOUT, series=lambda point: point.key)
        assert (raised.value.points, raised.value.is_retryable, stored) == (batch, False, {})


@one_way
def test_points_of_wrong_types_are_refused_before_anything_is_sent(db):
    db.create(nodes=1, replicas=1)
    good = {"time": NOW, "measurement": "cpu", "tags": {"host": "a"}}
    for wrong in ({"time": datetime.now(UTC)}, {"measurement": None}, {"tags": {"core": 1}}, {"tags": None}):
        points = [SimpleNamespace(**good), SimpleNamespace(**good | wrong)]
        with pytest.raises(errors.NotAcknowledged, match="point 2 cannot be routed") as raised:
            db.router.write("metrics", "", points, timeout=TIMEOUT)
        assert (raised.value.points, raised.value.is_retryable) == (points, False)
    assert db.nodes[1].points == {1: set(db.acknowledged)}


@pytest.mark.long
@one_way
def test_bad_points_are_named_and_mark_nobody(db):
    db.create(nodes=2, replicas=2)
    good, bad = db.new_points(NOW - WEEK), db.new_points()

    def send(to, points):
        if to.node_id == 2 and points == bad:
            raise remote_error(errors.PointsRefused.reason, "field type conflict")
        db.send(to, points)

    with pytest.raises(errors.NotAcknowledged, match=r"12 of 24 .* field type conflict") as raised:
        db.make_router(send=send).write("metrics", "", iter(good + bad), timeout=TIMEOUT)
    assert (raised.value.points, raised.value.is_retryable) == (bad, False)
    assert db.statuses() == ALL_ACTIVE
    db.acknowledged += good
    db.check()


def reaching_only(db, node_id):
    """The router of a node that is cut off from the others."""

    def send(to, points):
        if to.node_id != node_id:
            raise ConnectionRefusedError
        db.send(to, points)

    return db.make_router(send=send)


def fails_with(db, words, router=None):
    """A write that only its timeout ends. On a busy machine, that can come before the owners' answers."""
    for timeout in (0.2, 2, TIMEOUT):
        if words in str(error := refused(db, router, timeout=timeout)):
            return error.is_retryable
    raise error


@one_way
def test_a_write_needs_two_of_three_owners(db):
    _, two, three = db.create(nodes=3, replicas=3)
    assert fails_with(db, "needs 2 serving owners (min_copies), and has reached 1", reaching_only(db, 3))
    assert db.statuses() == ALL_ACTIVE | {3: "active"}

    three.crash()
    db.write()
    two.crash()
    db.write(min_copies=1)
    assert db.statuses() == {1: "active", 2: "catching up", 3: "catching up"}
    assert fails_with(db, "shard 1 has 1 serving owner")  # the marked ones still count

    db.store.cancel_copy(1, 3)
    db.write()
    db.check()


@one_way
def test_a_write_that_needs_more_nodes_than_have_joined_can_be_repeated(db):
    db.create(nodes=1, replicas=None)
    assert [refused(db, min_copies=number).is_retryable for number in (3, 4)] == [True, False]


@one_way
def test_of_two_owners_the_one_that_is_cut_off_does_not_get_the_shard(db):
    db.create(nodes=2, replicas=2)
    db.add_node()
    db.set_live(1, 2)
    db.set_live(3, missing=(2,))
    assert fails_with(db, "node 3 reaches it, and does not reach node 2", reaching_only(db, 2))
    assert db.statuses() == ALL_ACTIVE
    db.write(reaching_only(db, 1))
    assert db.statuses() == {1: "active", 2: "catching up"}
    db.check()


@pytest.mark.long
@one_way
def test_too_few_copies_acknowledge_nothing_and_mark_nobody(db):
    one, two = db.create(nodes=2, replicas=2)
    assert "min_copies" in str(refused(db, min_copies=3))
    two.crash()
    assert refused(db, min_copies=2, timeout=0.2).is_retryable
    one.crash()
    db.store.begin_copy(1, 1, db.add_node().id)
    assert len(refused(db, timeout=0.2).points) == 12
    assert db.statuses() == ALL_ACTIVE | {3: "copying"}


@pytest.mark.long
@pytest.mark.parametrize(("db", "etcd"), each_value_once(WAYS, ("away", "read-only")), indirect=["db"])
def test_without_commits_writes_need_all_owners(db, etcd, etcd_cluster, proxy_factory):
    _, two = db.create(nodes=2, replicas=2)
    proxy = proxy_factory(etcd_cluster.endpoints[0])
    router = db.make_router(db.open(proxy.address))
    proxy.cut() if etcd == "away" else db.store.set_read_only(True)
    db.write(router)
    two.crash()
    assert refused(db, router, timeout=0.2).is_retryable
    db.check()


@pytest.mark.long
@both_ways
def test_write_does_not_wait_for_a_commit_beyond_its_timeout(db, monkeypatch):
    """A store waits longer than it was told for the outcome of a commit that it has sent."""
    _, two = db.create(nodes=2, replicas=2)
    two.crash()
    end, ended = threading.Event(), []
    monkeypatch.setattr(db.store, "execute", lambda *_, **__: ended.append(end.wait(TIMEOUT)) or Mock())
    db.resources.callback(end.set)
    error = refused(db, timeout=0.3)
    assert (error.is_retryable, ended) == (True, [])


@pytest.mark.long
@one_way
def test_another_node_at_the_address_does_not_count(db):
    one, two = db.create(nodes=2, replicas=2)
    lagging = db.lagging_router()
    db.store.update_node(2, host="new:8088")
    db.hosts |= {"n2:1": one, "new:8088": two}
    db.write(lagging)
    assert db.statuses() == ALL_ACTIVE
    db.hosts["new:8088"] = one
    db.write()
    assert db.statuses() == {1: "active", 2: "catching up"}
    db.check()


@one_way
def test_agent_without_marks_fails_the_owner(db, monkeypatch):
    _, two = db.create(nodes=2, replicas=2)
    db.store.set_owner_status(1, 2, OwnerStatus.LEAVING)
    monkeypatch.delitem(commands.COMMANDS, "mark missed writes")
    two.crash()
    db.write()
    assert db.statuses() == {1: "active", 2: "failed" if db.is_async else "catching up"}


@pytest.mark.long
@one_way
def test_invalid_writes(db):
    db.create(nodes=1, replicas=1)
    lagging = db.lagging_router()
    db.store.create_database("new", duration="1d")
    lagging.write("new", "", db.new_points(time.time_ns()), timeout=TIMEOUT)
    for name, at, cause in [
        ("none", NOW, errors.DatabaseNotFound),
        ("new", 0, errors.PointsRefused),
        ("new", 2**63, errors.InvalidTime),
    ]:
        with pytest.raises(errors.NotAcknowledged) as raised:
            db.router.write(name, "", [Point(at, "m")], timeout=TIMEOUT)
        assert (type(raised.value.__cause__), raised.value.is_retryable) == (cause, False)
    assert "returned a value" in str(refused(db, db.make_router(send=lambda *_: 500)))
    with pytest.raises(errors.InvalidInput, match="min_copies"):
        db.write(min_copies=0)


@pytest.mark.long
@both_ways
def test_reads_are_consistent_unless_the_cache_is_chosen(db):
    _, two = db.create(nodes=2, replicas=2)
    returning = db.lagging_router(local_node=2)

    def owners(**options):
        return [o.node_id for o in returning.shards_between("metrics", "", NOW, NOW + 1, **options)[0].owners]

    two.crash()
    db.write()
    assert all(owners(consistent=False) == [2, 1] for _ in range(20))
    assert owners() == [1]
    db.store.fail_owner(1, 1, "disk", force=True)
    with pytest.raises(errors.ShardUnavailable, match="shard 1"):
        owners()


@one_way
def test_reads_cover_the_original_span_of_truncated_groups(db):
    db.create(nodes=1, replicas=1)
    db.store.truncate_shard_groups(NOW + 100, force=True)
    db.write(at=NOW + 200)
    for start, end, shards in [(200, 300, [1, 2]), (0, 100, [1]), (-5, 0, []), (5, 5, [])]:
        assert [read.shard.id for read in db.router.shards_between("metrics", "", NOW + start, NOW + end)] == shards
    with pytest.raises(errors.InvalidTime):
        db.router.shards_between("metrics", "", NOW, NOW - 1)
