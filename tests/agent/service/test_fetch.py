"""Fetch returns changes or a snapshot, can wait for changes, and never returns older data than the caller has."""

from __future__ import annotations

import math
import threading
import time
from dataclasses import replace
from typing import TYPE_CHECKING, Any
from unittest import mock

import pytest

from etcdmeta.agent.service.dispatcher import Call
from etcdmeta.agent.service.watchcache import FreshnessCheck
from etcdmeta.agent.status import AgentInfo
from etcdmeta.cache.diff import list_records
from etcdmeta.errors import AgentBehind, DeadlineInvalid, TooStale, UnreadableRequest
from etcdmeta.model.snapshot import Position
from etcdmeta.records import keys
from etcdmeta.records.transaction import Put, Transaction
from etcdmeta.rpc.pb import agent_pb2 as pb
from etcdmeta.rpc.position import decode_position, encode_position
from tests.agent.client import SECONDS, expect_error, in_background, wait_until

if TYPE_CHECKING:
    from etcdmeta.model.snapshot import Snapshot
    from etcdmeta.store import MetaStore
    from tests.agent.client import Client, FetchResult
    from tests.agent.conftest import Agents

CURRENT, CHANGES, SNAPSHOT = pb.FetchResponse.CURRENT, pb.FetchResponse.CHANGES, pb.FetchResponse.SNAPSHOT


def check_records(fetched: FetchResult, snapshot: Snapshot, store: MetaStore) -> None:
    expected = [
        (store.keyspace.absolute(key), value, mod, create) for key, value, mod, create in list_records(snapshot)
    ]
    received = [(r.key, r.value, r.mod_revision, r.create_revision) for r in fetched.records.values()]
    assert received == expected


def later_position(position: bytes, revisions: int) -> bytes:
    decoded = decode_position(position)
    assert decoded is not None
    return encode_position(Position(decoded.epoch, decoded.revision + revisions))


def test_without_a_position_the_complete_snapshot_is_returned(agents: Agents, client: Client) -> None:
    client.create("metrics")
    fetched = client.fetch()
    store = agents.stores[0]
    snapshot = store.snapshot()
    assert fetched.kind == SNAPSHOT
    check_records(fetched, snapshot, store)
    assert fetched.head.generation == snapshot.generation == 2
    assert fetched.head.revision == snapshot.revision
    assert decode_position(fetched.head.position) == snapshot.position
    assert fetched.head.freshness.live
    assert fetched.head.freshness.HasField("age")
    mark = fetched.records[store.keyspace.absolute(keys.GENERATION)]
    assert mark.version == 2


def test_a_snapshot_is_split_into_messages_of_limited_size(agents: Agents) -> None:
    agents.set_limits(piece_bytes=1000)
    client = agents.add()
    for number in range(12):
        client.create(f"db{number}")
    fetched = client.fetch()
    assert len(fetched.messages) > 3
    assert all(len(message.SerializeToString()) < 1600 for message in fetched.messages)
    assert [message.kind for message in fetched.messages[1:]] == [pb.FetchResponse.UNSET] * (len(fetched.messages) - 1)
    assert not any(message.position for message in fetched.messages[1:])
    check_records(fetched, agents.stores[0].snapshot(), agents.stores[0])


def test_without_a_cluster_the_snapshot_is_empty(agents: Agents) -> None:
    from etcdmeta.testing import local_store
    from etcdmeta.testing.stores import serve_agent
    from tests.agent.client import Client

    with local_store(init=False) as store, serve_agent(store) as agent, Client(agent.address) as client:
        fetched = client.fetch()
        assert fetched.kind == SNAPSHOT
        assert not fetched.records
        assert fetched.head.position
        assert client.fetch(fetched.head.position).kind == CURRENT


def test_with_a_position_only_the_changes_since_then_are_returned(client: Client) -> None:
    start = client.fetch().head
    assert client.fetch(start.position).kind == CURRENT
    client.create("a")
    client.create("b")
    changes = client.fetch(start.position)
    assert changes.kind == CHANGES
    assert [r.generation for r in changes.revisions] == [2, 3]
    assert not any(r.joined for r in changes.revisions)
    assert changes.head.position == changes.revisions[-1].position
    assert changes.head.generation == 3
    assert changes.head.revision == changes.revisions[-1].revision
    remaining = client.fetch(changes.revisions[0].position)
    assert [r.generation for r in remaining.revisions] == [3]
    assert client.fetch(changes.head.position).kind == CURRENT


def test_changes_are_split_into_messages_of_limited_size(agents: Agents) -> None:
    agents.set_limits(piece_bytes=1500)
    client = agents.add()
    start = client.fetch().head
    for number in range(8):
        client.create(f"db{number}")
    changes = client.fetch(start.position)
    assert len(changes.messages) > 2
    assert [r.generation for r in changes.revisions] == list(range(2, 10))
    assert changes.head.position == changes.revisions[-1].position


def test_a_position_before_the_log_gets_a_snapshot(agents: Agents) -> None:
    agents.set_limits(log_entries=4)
    client = agents.add()
    start = client.fetch().head
    for number in range(6):
        client.create(f"db{number}")
    assert client.fetch(start.position).kind == SNAPSHOT


def test_waiting_ends_with_the_next_change(agents: Agents, client: Client) -> None:
    start = client.fetch().head
    waiting = in_background(lambda: client.fetch(start.position, wait=True))
    next(waiting)
    wait_until(lambda: agents.served[0].info.streams == 1, "the call is open")
    client.create("metrics")
    fetched = next(waiting)
    assert fetched.kind == CHANGES
    assert [r.generation for r in fetched.revisions] == [2]


def test_a_fetch_does_not_wait_if_there_are_changes(client: Client) -> None:
    start = client.fetch().head
    client.create("metrics")
    assert client.fetch(start.position, wait=True).kind == CHANGES


def test_waiting_until_the_deadline_is_not_an_error(client: Client, monkeypatch: pytest.MonkeyPatch) -> None:
    start = client.fetch().head
    deadline_within = Call.deadline_within

    def with_larger_margin(call: Call, *seconds: float) -> float:
        """On a busy machine, the agent's own margin is not always enough to answer."""
        deadline = deadline_within(call, *seconds)
        assert deadline < call.deadline
        return deadline - SECONDS

    monkeypatch.setattr(Call, "deadline_within", with_larger_margin)
    fetched = client.fetch(start.position, wait=True, timeout=SECONDS + 0.5)
    assert fetched.kind == CURRENT
    assert fetched.head.position == start.position
    assert fetched.head.generation == 1


def test_waiting_requires_a_deadline(client: Client) -> None:
    start = client.fetch().head
    error, _ = expect_error(lambda: list(client.stub.Fetch(pb.FetchRequest(position=start.position, wait=True))))
    assert isinstance(error, DeadlineInvalid)
    assert "-max-time" in (error.remedy or "")


def test_an_invalid_position_is_refused(client: Client) -> None:
    error, _ = expect_error(lambda: client.fetch(b"nonsense"))
    assert isinstance(error, UnreadableRequest)


# --- An agent never answers with older data than its caller has.


def test_an_agent_that_is_behind_answers_after_it_has_caught_up(agents: Agents) -> None:
    first, second = agents.add(), agents.add()
    may_publish, publishing = threading.Event(), threading.Event()
    # The second agent's store stops in the middle of publishing, as on an overloaded machine.
    listeners = agents.stores[1]._cache.listeners
    publish = listeners.notify

    def publish_slowly(*args: Any) -> None:
        publishing.set()
        may_publish.wait(SECONDS)
        publish(*args)

    listeners.notify = publish_slowly  # type: ignore[method-assign]
    try:
        made = first.create("metrics")
        assert publishing.wait(SECONDS)
        pending = in_background(lambda: second.fetch(made.position))
        next(pending)
        assert agents.served[1].info.streams <= 1
    finally:
        may_publish.set()
    fetched = next(pending)
    assert fetched.kind == CURRENT
    assert fetched.head.generation == 2


def test_an_agent_that_cannot_catch_up_names_other_agents(agents: Agents, monkeypatch: pytest.MonkeyPatch) -> None:
    agents.set_limits(patience=0.3)
    monkeypatch.setattr(AgentInfo, "live_agents", lambda _: ("10.0.0.7:8188",))
    first, second = agents.add(), agents.add()
    agents.links[1].disconnect()
    wait_until(lambda: second.status().state == "stale", "the agent is disconnected from etcd")
    made = first.create("metrics")
    error, _ = expect_error(lambda: second.fetch(made.position))
    assert isinstance(error, AgentBehind)
    assert error.value == made.outcomes[0].revision
    assert "10.0.0.7:8188" in (error.remedy or "")
    # It still serves its old data to a caller that has none.
    fetched = second.fetch()
    assert fetched.kind == SNAPSHOT
    assert fetched.head.generation == 1
    assert not fetched.head.freshness.live


def test_revisions_of_other_keys_in_etcd_are_not_waited_for(agents: Agents, client: Client) -> None:
    start = client.fetch().head
    put = Put(b"/elsewhere", b"1")
    for _ in range(3):
        agents.links[0].transact(Transaction((), (put,)), deadline=time.monotonic() + SECONDS)
    fetched = client.fetch(later_position(start.position, 3))
    assert fetched.kind == CURRENT
    assert fetched.head.position == later_position(start.position, 3)  # not the lower revision of the snapshot
    assert fetched.head.revision == start.revision + 3


def test_callers_that_are_ahead_share_one_read_of_etcd(agents: Agents, client: Client) -> None:
    agents.set_limits(watch_delay=0.0, patience=SECONDS)
    start = client.fetch().head
    link = agents.links[0]
    link.transact(Transaction((), (Put(b"/elsewhere", b"1"),)), deadline=time.monotonic() + SECONDS)
    reads: list[bytes] = []
    all_started, original = threading.Event(), link.read

    def counting_read(key: bytes, **more: Any) -> Any:
        if threading.current_thread().name.startswith("etcdmeta-background") and key.endswith(keys.GENERATION):
            reads.append(key)
            all_started.wait(SECONDS)
        return original(key, **more)

    link.read = counting_read  # type: ignore[method-assign]
    pending = [in_background(lambda: client.fetch(later_position(start.position, 1))) for _ in range(20)]
    with mock.patch.object(FreshnessCheck, "_read_etcd", autospec=True, side_effect=FreshnessCheck._read_etcd) as asked:
        for result in pending:
            next(result)
        wait_until(lambda: asked.await_count == 20, "all calls need a read of etcd")
    all_started.set()
    assert {next(result).kind for result in pending} == {CURRENT}
    assert 1 <= len(reads) <= 3


def test_a_change_of_liveness_is_waited_for_although_it_is_no_commit(agents: Agents) -> None:
    """The caller has seen a live/ record at another agent. This agent does not get changes, but can read from etcd."""
    agents.set_limits(catch_up=0.5)
    client = agents.add()
    start = client.fetch().head
    store = agents.stores[0]
    listeners = store._cache.listeners
    listeners.notify = lambda *args: None  # type: ignore[method-assign]
    key = store.keyspace.absolute(keys.liveness(1))
    agents.links[0].transact(Transaction((), (Put(key, b""),)), deadline=time.monotonic() + SECONDS)
    error, _ = expect_error(lambda: client.fetch(later_position(start.position, 1)))
    assert isinstance(error, AgentBehind)


def test_a_position_beyond_etcds_revision_gets_a_snapshot(client: Client) -> None:
    start = client.fetch().head
    fetched = client.fetch(later_position(start.position, 1000))
    assert fetched.kind == SNAPSHOT
    assert fetched.head.position == start.position


def test_a_position_of_another_epoch_gets_a_snapshot(client: Client) -> None:
    start = client.fetch().head
    fetched = client.fetch(encode_position(Position(12345, start.revision)))
    assert fetched.kind == SNAPSHOT
    assert fetched.head.position == start.position


def test_a_position_of_another_epoch_is_refused_while_etcd_is_unreachable(agents: Agents) -> None:
    agents.set_limits(patience=0.3)
    client = agents.add()
    start = client.fetch().head
    agents.links[0].disconnect()
    error, _ = expect_error(lambda: client.fetch(encode_position(Position(12345, start.revision))))
    assert isinstance(error, AgentBehind)


@pytest.mark.long
def test_data_beyond_the_maximum_age_is_refused(agents: Agents) -> None:
    client = agents.add()
    start = client.fetch().head
    stream = client.watch()
    agents.links[0].disconnect()
    agents.stores[0]._max_age = 0.5  # only now, because the calls above must not be refused
    wait_until(lambda: client.status().freshness.age > 0.5, "the data is older than allowed")
    for ask in (client.fetch, lambda: client.fetch(start.position), client.watch):
        error, _ = expect_error(ask)
        assert isinstance(error, TooStale)
    assert "TOO_STALE" in str(stream.failure().trailing_metadata())  # type: ignore[attr-defined]


def test_an_unknown_age_is_absent(agents: Agents) -> None:
    client = agents.add()
    store = agents.stores[0]
    known = store.freshness()
    store.freshness = lambda: replace(known, age=math.inf)  # type: ignore[method-assign]
    assert not client.fetch().head.freshness.HasField("age")


@pytest.mark.parametrize("waiting", [False, True])
def test_with_a_real_etcd(etcd_store: MetaStore, waiting: bool) -> None:
    from etcdmeta.testing.stores import serve_agent
    from tests.agent.client import Client

    with serve_agent(etcd_store) as agent, Client(agent.address) as client:
        start = client.fetch().head
        check_records(client.fetch(), etcd_store.snapshot(), etcd_store)
        etcd_store.create_database("metrics")
        changes = client.fetch(start.position, wait=waiting)
        assert changes.kind == CHANGES
        assert [r.generation for r in changes.revisions] == [2]
        # Other tests and our own ledger also increase etcd's revision.
        assert client.fetch(later_position(changes.head.position, 1)).kind in {CURRENT, SNAPSHOT}
