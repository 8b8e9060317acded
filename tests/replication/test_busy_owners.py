"""Both routers await owners that are slow or busy, and refuse writes beyond their backlog."""

import threading
from collections import Counter
from concurrent.futures import ThreadPoolExecutor

import pytest

from etcdmeta import errors
from etcdmeta.replication import remote_error
from etcdmeta.replication.sends import SendMonitor
from etcdmeta.replication.write import Write
from tests.replication.database import NOW, TIMEOUT, WEEK, both_ways, one_way

ALL_ACTIVE = {1: "active", 2: "active"}


@pytest.fixture
def has_waited(monkeypatch):
    """Is set when a write has looked at its sends five times, which is longer than a send timeout of 0.1 s."""
    event, looks, original = threading.Event(), [], Write.seconds_to_wait

    def look(write):
        seconds = original(write)
        if seconds > 0:
            looks.append(seconds)
        if len(looks) >= 5:
            event.set()
        return seconds

    monkeypatch.setattr(Write, "seconds_to_wait", look)
    return event


@both_ways
def test_running_send_is_awaited_and_not_repeated(db, has_waited):
    db.create(nodes=1, replicas=1)
    calls = []

    def send(to, points):
        calls.append(to)
        assert has_waited.wait(TIMEOUT)
        db.send(to, points)

    has_waited.clear()
    db.write(db.make_router(send=send, send_timeout=0.1))
    assert len(calls) == 1
    db.check()


@pytest.mark.long
@one_way
def test_many_waiting_writes_look_at_their_sends_less_often(db):
    db.create(nodes=1, replicas=1)
    monitor = SendMonitor(2.0)
    writes = [Write(db.store, monitor, "metrics", "", db.new_points(), 1, TIMEOUT) for _ in range(500)]
    for write in writes:
        write.begin_round()
    assert sum(1 / write.seconds_to_wait() for write in writes) < 1000


@pytest.mark.long
@one_way
def test_running_send_outlasts_the_rounds_of_a_failing_owner(db):
    db.create(nodes=2, replicas=2)
    calls, has_failed_twice = Counter(), threading.Event()

    def send(to, points):
        calls[to.node_id if db.store.latest().shard(1).owner(2).serves else "after the mark"] += 1
        if to.node_id == 2:
            if calls[2] == 2:
                has_failed_twice.set()
            raise ConnectionRefusedError
        assert has_failed_twice.wait(TIMEOUT)
        db.send(to, points)

    db.write(db.make_router(send=send))
    assert (calls[1], calls["after the mark"], db.statuses()) == (1, 1, {1: "active", 2: "catching up"})
    db.check()


@pytest.mark.long
@both_ways
def test_write_stops_waiting_for_an_owner_that_has_left_the_route(db):
    db.create(nodes=2, replicas=2)
    end = threading.Event()
    db.resources.callback(end.set)

    def send(to, points):
        if to.node_id == 1:
            return db.send(to, points)
        db.store.fail_owner(1, 2, "it hangs")
        end.wait(4 * TIMEOUT)
        return None

    router = db.make_router(send=send, send_timeout=4 * TIMEOUT)
    db.resources.callback(end.set)
    db.write(router)
    db.check()


@pytest.mark.long
@one_way
def test_silent_node_that_has_caught_up_gets_the_writes_of_other_shards(db, monkeypatch):
    monkeypatch.setattr("etcdmeta.replication.sends.SILENCE_SECONDS", TIMEOUT)
    _, two = db.create(nodes=2, replicas=2)
    is_back, sent_to = threading.Event(), set()

    def send(to, points):
        if to.node_id == 2 and not is_back.is_set():
            raise errors.NodeBusy("busy")
        sent_to.add((to.node_id, to.ticket.shard_id))
        db.send(to, points)

    router = db.make_router(send=send, send_timeout=1)
    db.write(router)
    two.start()
    db.wait_until_all_serve()
    is_back.set()
    db.write(router, at=NOW - WEEK)
    assert (2, 2) in sent_to


@pytest.mark.long
@both_ways
def test_refusal_of_a_busy_owner_marks_nobody(db):
    db.create(nodes=2, replicas=2)
    calls = Counter()

    def send(to, points):
        calls[to.node_id] += 1
        if to.node_id == 2 and calls[2] <= 3:
            raise remote_error(errors.NodeBusy.reason, "busy")
        db.send(to, points)

    db.write(db.make_router(send=send))
    assert (calls, db.statuses()) == ({1: 1, 2: 4}, ALL_ACTIVE)
    db.check()


@pytest.mark.long
@one_way
@pytest.mark.parametrize("busy", [{2}, {1, 2}], ids=["one", "all"])
def test_owner_that_only_refuses_is_marked_if_its_peer_stores(db, busy):
    db.create(nodes=2, replicas=2)

    def send(to, points):
        if to.node_id in busy:
            raise errors.NodeBusy("busy")
        db.send(to, points)

    router = db.make_router(send=send, send_timeout=0.1)
    if len(busy) == 1:
        db.write(router)
        assert db.store.read_consistent().shard(1).owner(2).reason == "missed writes (stores nothing)"
    else:
        with pytest.raises(errors.NotAcknowledged) as raised:
            db.write(router, timeout=0.5)
        assert (raised.value.is_retryable, db.statuses()) == (True, ALL_ACTIVE)
    db.check()


@both_ways
@pytest.mark.long
def test_write_that_times_out_behind_others_is_told_that_the_owner_is_busy(db):
    db.create(nodes=1, replicas=1)
    late, end, others = db.new_points(), threading.Event(), []

    def send(to, points):
        if points == late:
            others.append(pool.submit(db.write, router))
            end.wait(TIMEOUT)
        db.send(to, points)

    router = db.make_router(send=send)
    with ThreadPoolExecutor() as pool, pytest.raises(errors.NotAcknowledged) as raised:
        router.write("metrics", "", late, timeout=2)
    end.set()
    assert (type(raised.value.__cause__), others[0].result()) == (errors.NodeBusy, None)


@one_way
def test_write_beyond_the_backlog_is_refused_without_a_send(db, monkeypatch):
    db.create(nodes=1, replicas=1)
    monkeypatch.setattr("etcdmeta.replication.sends.MAX_SENDS_PER_NODE", 1)
    calls, has_begun, may_end = [], threading.Event(), threading.Event()

    def send(to, points):
        calls.append(to)
        has_begun.set()
        assert may_end.wait(TIMEOUT)
        db.send(to, points)

    router = db.make_router(send=send)
    with ThreadPoolExecutor() as pool:
        first = pool.submit(db.write, router)
        assert has_begun.wait(TIMEOUT)
        with pytest.raises(errors.NotAcknowledged) as raised:
            db.write(router)
        may_end.set()
        first.result()
    assert (type(raised.value.__cause__), raised.value.is_retryable, len(calls)) == (errors.NodeBusy, True, 1)
    db.write(router)
    db.check()
