"""Which times a router takes, and which groups it creates for them in a policy with a size."""

import time
from itertools import chain, repeat

import pytest

from etcdmeta.errors import InvalidTime, PointsRefused
from etcdmeta.model.durations import DAY, HOUR, MINUTE
from tests.replication.database import TIMEOUT, Point, one_way
from tests.replication.test_cost_of_a_write import refused


def create(db, **settings):
    """Returns the present."""
    db.add_node()
    db.store.create_database("metrics", replicas=1, **settings)
    return time.time_ns()


def write(db, times, router=None):
    points = [Point(at, "m") for at in times]
    (router or db.router).write("metrics", "", points, timeout=TIMEOUT)
    db.acknowledged += points
    db.check()


def list_lengths(db):
    return [group.end - group.start for group in db.store.read_consistent().groups()]


@one_way
def test_a_point_is_judged_by_its_time_and_not_by_its_group(db):
    now = create(db, duration="2d", group_duration="1d")
    midnight = now - now % DAY - 3 * DAY
    db.store.alter_policy("metrics", "autogen", duration=f"{(now - midnight - 12 * HOUR) // MINUTE}m")
    db.store.create_shard_group("metrics", "", midnight)
    kept, old = Point(midnight + 13 * HOUR, "m"), Point(midnight + 11 * HOUR, "m")
    error = refused(db.router, "metrics", [kept, old])
    assert (error.points, type(error.__cause__), error.is_retryable) == ([old], PointsRefused, False)
    assert list(db.nodes[1].points.values()) == [{kept}]

    lagging = db.lagging_router()
    db.store.alter_policy("metrics", "autogen", duration="5d")
    write(db, [old.time], lagging)


@pytest.mark.parametrize("db", ["threads"], indirect=True)
def test_a_point_that_expires_during_its_write_gets_its_group(db, monkeypatch):
    now = create(db, duration="1d")
    times = chain([now], repeat(now + MINUTE))
    monkeypatch.setattr(db.store.internal.clock, "now", lambda: next(times))
    write(db, [now - DAY])


@pytest.mark.parametrize("db", ["threads"], indirect=True)
def test_a_backfill_gets_days_and_its_present_an_hour(db, monkeypatch):
    now = create(db, shard_size="1MiB")
    monkeypatch.setattr(db.store.internal.clock, "now", lambda: now)  # The hour must not end meanwhile.
    write(db, range(now, now - 14 * DAY - 1, -HOUR))
    *past, _, present = list_lengths(db)
    assert (set(past), present) == ({DAY}, HOUR)


@pytest.mark.long
@one_way
def test_one_write_of_years_gets_whole_slots_after_500_groups(db):
    now = create(db, shard_size="1MiB")
    points = [Point(at, "m") for at in range(now - DAY, now - 1100 * DAY, -DAY)]
    db.make_router(send=lambda *_: None).write("metrics", "", points, timeout=TIMEOUT)
    lengths = list_lengths(db)
    assert (lengths[:500], max(lengths)) == ([DAY] * 500, 7 * DAY)
    assert len(lengths) < 600


@one_way
def test_only_the_points_that_need_too_many_groups_far_ahead_are_refused(db, monkeypatch):
    monkeypatch.setattr("etcdmeta.model.timeline.MAX_EXTRA_GROUPS", 3)
    now = create(db, max_size="1GiB")
    write(db, [now + days * DAY for days in (2, 3, 4)])
    write(db, [now + 30 * HOUR])
    points = [Point(at, "m") for at in (now + 84 * HOUR, now, now + 5 * HOUR, now + 4 * DAY, now + 50 * DAY)]
    error = refused(db.router, "metrics", points)
    assert (sorted(error.points), error.is_retryable) == ([points[0], points[4]], False)
    assert type(error.__cause__) is InvalidTime, "a restore must not take them for expired"
    assert "give forecasts a policy without a size" in error.remedy
    assert list_lengths(db)[-3:] == [HOUR] * 3
