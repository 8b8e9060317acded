"""One write asks etcd a bounded number of times, and what can never succeed is not called retryable."""

import time
from collections import Counter

import pytest

from etcdmeta import errors
from etcdmeta.commands.group import CreateShardGroup
from etcdmeta.model.durations import HOUR
from etcdmeta.store.ids import IdReserver
from tests.replication.database import NOW, TIMEOUT, WEEK, Point, one_way


@pytest.fixture
def calls(db, monkeypatch):
    """Counts what the router's store is asked."""
    counter = Counter()

    def count(name):
        original = getattr(db.store, name)
        monkeypatch.setattr(db.store, name, lambda *a, **more: (counter.update([name]), original(*a, **more))[1])

    for name in ("execute", "execute_all", "read_consistent"):
        count(name)
    return counter


def one_point_a_week(weeks, last=NOW):
    return [Point(last - week * WEEK, "m") for week in range(1, weeks + 1)]


def refused(router, database, points, **options):
    with pytest.raises(errors.NotAcknowledged) as raised:
        router.write(database, "", points, timeout=TIMEOUT, **options)
    return raised.value


@pytest.mark.long
@one_way
def test_many_new_groups_share_their_commits_and_reservations(db, calls, monkeypatch):
    db.create(nodes=2, replicas=2)
    reserve = IdReserver.reserve
    monkeypatch.setattr(IdReserver, "reserve", lambda *a, **more: (calls.update(["ids"]), reserve(*a, **more))[1])
    calls.clear()
    points = one_point_a_week(64)
    db.router.write("metrics", "", points, timeout=TIMEOUT)
    assert calls == {"execute_all": 2, "ids": 2}
    db.acknowledged += points
    db.check()


@one_way
def test_write_ends_at_its_limit_and_a_repetition_continues(db, calls, monkeypatch):
    db.create(nodes=1, replicas=1)
    monkeypatch.setattr("etcdmeta.replication.write.MAX_ETCD_CALLS", 2)
    monkeypatch.setattr("etcdmeta.replication.groups.GROUPS_PER_COMMIT", 3)
    calls.clear()
    points = one_point_a_week(10)
    error = refused(db.router, "metrics", points)
    assert (calls.total(), error.points, error.is_retryable) == (2, points[:4], True)
    assert "has asked etcd 2 times" in str(error)
    db.router.write("metrics", "", error.points, timeout=TIMEOUT)
    db.acknowledged += points
    db.check()


@pytest.mark.long
@one_way
def test_the_gaps_between_many_short_groups_are_filled_together(db, calls):
    """Without precreation, a policy with a shard size has such gaps after each pause of its writers."""
    db.create(nodes=1, replicas=1)
    hours = [NOW - WEEK + hour * HOUR for hour in range(168)]
    db.store.alter_policy("metrics", "autogen", group_duration="1h")
    for first in range(0, 168, 42):
        db.store.execute_all([CreateShardGroup(database="metrics", at=at) for at in hours[first : first + 42 : 2]])
    db.store.alter_policy("metrics", "autogen", group_duration="1w", shard_size="1GiB")
    calls.clear()
    points = [Point(at, "m") for at in hours]
    db.router.write("metrics", "", points, timeout=TIMEOUT)
    assert calls == {"execute_all": 3}
    db.acknowledged += points
    db.check()


@pytest.mark.long
@one_way
def test_points_of_many_expired_groups_cost_one_read(db, calls):
    db.create(nodes=1, replicas=1)
    db.store.create_database("short", duration="1d")
    calls.clear()
    error = refused(db.router, "short", one_point_a_week(500, last=time.time_ns()))
    assert (calls, len(error.points), error.is_retryable) == ({"read_consistent": 1}, 500, False)


@one_way
def test_rounds_without_any_owner_cost_one_read(db, calls):
    (node,) = db.create(nodes=1, replicas=1)
    tries = []

    def send(to, points):
        tries.append(to)
        if len(tries) <= 4:
            raise ConnectionRefusedError
        node.receive(to.ticket, points)

    calls.clear()
    db.write(db.make_router(send=send))
    assert calls == {"read_consistent": 1}


@pytest.mark.long
@one_way
@pytest.mark.parametrize("at", [NOW, NOW - WEEK], ids=["group exists", "no group"])
def test_more_copies_than_replicas_can_never_succeed(db, at):
    db.create(nodes=2, replicas=2)
    error = refused(db.router, "metrics", [Point(at, "m")], min_copies=3)
    assert not error.is_retryable
    assert "use min_copies=2" in str(error)
    assert len(list(db.store.read_consistent().groups())) == 1


@one_way
def test_copies_that_only_lack_nodes_are_retryable(db):
    db.create(nodes=1, replicas=2)
    assert refused(db.router, "metrics", [Point(NOW, "m")], min_copies=2).is_retryable
