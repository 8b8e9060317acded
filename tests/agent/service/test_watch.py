"""Watch sends every change once, resumes at any agent, and replaces the client's data if the log is too short."""

from __future__ import annotations

import threading
import time
from typing import TYPE_CHECKING

import grpc
import pytest

from etcdmeta.agent.service import watchcache
from etcdmeta.cache.diff import list_records
from etcdmeta.commands.database import DropDatabase
from etcdmeta.errors import AgentBehind, InvalidInput, Unavailable
from etcdmeta.model.snapshot import Position
from etcdmeta.records import keys
from etcdmeta.records.transaction import Put, Transaction
from etcdmeta.rpc.errors import error_from_status
from etcdmeta.rpc.pb import agent_pb2 as pb
from etcdmeta.rpc.position import decode_position, encode_position
from tests.agent.client import SECONDS, Client, Stream, expect_error, info_of, status_of, wait_until

if TYPE_CHECKING:
    from etcdmeta.store import MetaStore
    from tests.agent.conftest import Agents


class ClientCopy:
    """The records that a client has if it applies all messages as the schema describes."""

    def __init__(self, client: Client) -> None:
        fetched = client.fetch()
        self.position = fetched.head.position
        self.rows = {key: (r.value, r.mod_revision, r.create_revision) for key, r in fetched.records.items()}

    def apply(self, message: pb.WatchResponse) -> None:
        if message.lagged:
            self.rows = {}
        for record in message.records:
            self.rows[record.key] = record.value, record.mod_revision, record.create_revision
        for revision in message.revisions:
            for event in revision.events:
                if event.type == pb.Event.DELETE:
                    self.rows.pop(event.kv.key, None)
                else:
                    self.rows[event.kv.key] = event.kv.value, event.kv.mod_revision, event.kv.create_revision
        self.position = message.position or self.position

    def equals(self, store: MetaStore) -> bool:
        rows = list_records(store.snapshot())
        return self.rows == {store.keyspace.absolute(key): (value, mod, create) for key, value, mod, create in rows}


def open_watches(client: Client, count: int) -> list[Stream]:
    return [client.watch() for _ in range(count)]


def test_every_revision_is_sent_once_and_complete(agents: Agents, client: Client) -> None:
    copy = ClientCopy(client)
    stream = client.watch(copy.position)
    assert stream.opened.position == copy.position
    assert stream.opened.freshness.live
    for number in range(20):
        client.create(f"db{number}")
    client.execute(DropDatabase(name="db3"))
    while stream.generations[-1:] != [22]:
        copy.apply(stream.next())
    assert stream.generations == list(range(2, 23))
    assert stream.revisions == sorted(set(stream.revisions))
    assert copy.equals(agents.stores[0])
    assert decode_position(stream.position) == agents.stores[0].snapshot().position


def test_without_a_position_the_watch_starts_now(client: Client) -> None:
    client.create("before")
    stream = client.watch()
    assert stream.opened.generation == 2
    client.create("after")
    stream.until(lambda m: m.revisions)
    assert stream.generations == [3]


def test_a_watch_starts_after_the_given_position(client: Client) -> None:
    start = client.fetch().head
    client.create("a")
    client.create("b")
    stream = client.watch(start.position)
    assert (stream.opened.position, stream.opened.generation) == (start.position, 1)
    first = stream.next()
    assert [r.generation for r in first.revisions] == [2, 3]  # all missing changes are in one message


def test_a_watch_starts_after_the_given_revision(client: Client) -> None:
    start = client.fetch().head
    encoded = client.create("a")
    client.create("b")
    assert client.watch(revision=start.revision).until(lambda m: m.revisions).revisions[0].generation == 2
    assert client.watch(revision=encoded.outcomes[0].revision).until(lambda m: m.revisions).revisions[0].generation == 3


def test_a_position_and_a_revision_exclude_each_other(client: Client) -> None:
    start = client.fetch().head
    error, _ = expect_error(lambda: Stream(client.stub.Watch(pb.WatchRequest(position=start.position, revision=1))))
    assert isinstance(error, InvalidInput)
    error, _ = expect_error(lambda: client.watch(revision=-1))
    assert isinstance(error, InvalidInput)


def test_with_many_streams_changes_are_sent_in_batches(agents: Agents) -> None:
    agents.set_limits(max_unbatched_streams=0, combine=1.5, heartbeat=60.0)
    client = agents.add()
    stream = client.watch()
    for number in range(10):
        client.create(f"db{number}")
    sizes = []
    while stream.generations[-1:] != [11]:
        sizes.append(len(stream.next().revisions))
    assert max(sizes) >= 2, "every change was sent in a message of its own"
    assert stream.generations == list(range(2, 12))


def test_with_few_streams_changes_are_sent_at_once(agents: Agents) -> None:
    agents.set_limits(combine=60.0, heartbeat=120.0)
    client = agents.add()
    stream = client.watch()
    client.create("metrics")
    assert stream.next().revisions[0].generation == 2


def test_a_revision_is_encoded_once_for_all_streams(agents: Agents, monkeypatch: pytest.MonkeyPatch) -> None:
    encoded: list[int] = []
    encode = watchcache.encode_revision

    def encode_and_count(*args: object) -> bytes:
        encoded.append(1)
        return encode(*args)  # type: ignore[arg-type]

    monkeypatch.setattr(watchcache, "encode_revision", encode_and_count)
    client = agents.add()
    streams = open_watches(client, 30)
    before = len(encoded)
    client.create("metrics")
    for stream in streams:
        stream.until(lambda m: m.revisions)
        assert stream.generations == [2]
    assert len(encoded) == before + len(agents.stores)


def test_an_idle_stream_gets_heartbeats(agents: Agents) -> None:
    agents.set_limits(heartbeat=0.2)
    client = agents.add()
    stream = client.watch()
    for _ in range(3):
        heartbeat = stream.next()
        assert not heartbeat.revisions
        assert not heartbeat.records
        assert heartbeat.position == stream.opened.position
        assert (heartbeat.generation, heartbeat.revision) == (1, stream.opened.revision)
        assert heartbeat.freshness.live
        assert heartbeat.freshness.source == pb.Freshness.ETCD
    agents.links[0].disconnect()
    stale = stream.until(lambda m: not m.freshness.live)
    older = stream.until(lambda m: m.freshness.age > stale.freshness.age)
    assert older.position == stream.opened.position
    agents.links[0].reconnect()
    stream.until(lambda m: m.freshness.live)


def test_a_position_before_the_log_gets_a_snapshot(agents: Agents) -> None:
    agents.set_limits(log_entries=4, piece_bytes=1000)
    client = agents.add()
    copy = ClientCopy(client)
    for number in range(10):
        client.create(f"db{number}")
    stream = client.watch(copy.position)
    assert not stream.opened.position, "the client has no valid position before it has the snapshot"
    messages = [stream.next()]
    while not messages[-1].complete:
        messages.append(stream.next())
    assert [p.lagged for p in messages] == [True] + [False] * (len(messages) - 1)
    assert len(messages) > 2
    assert not any(p.position for p in messages[:-1])
    for message in messages:
        copy.apply(message)
    assert copy.equals(agents.stores[0])
    client.create("later")
    copy.apply(stream.until(lambda m: m.revisions))
    assert stream.generations == [12]
    assert copy.equals(agents.stores[0])


def test_a_slow_client_gets_a_snapshot_and_costs_no_memory(agents: Agents) -> None:
    agents.set_limits(log_bytes=200_000, piece_bytes=20_000, heartbeat=0.2)
    client = agents.add()
    fast_stream = client.watch()
    # With such a small window, gRPC soon makes the agent wait for this client, which does not read.
    slow_client = agents.client(options=(("grpc.http2.lookahead_bytes", 1024), ("grpc.http2.bdp_probe", 0)))
    copy = ClientCopy(slow_client)
    stream = slow_client.watch(copy.position)
    log = agents.served[0].server._watch_cache.log
    store = agents.stores[0]
    database = store.create_database("metrics")
    assert database
    filler = b"x" * 40_000
    key = store.keyspace.absolute(b"state/zz-later-version")
    for number in range(60):
        # A large record that only a later version knows, in a valid commit with the generation.
        mark = agents.links[0].read(store.keyspace.absolute(keys.GENERATION), deadline=time.monotonic() + SECONDS)
        puts = (Put(key, filler + b"%d" % number), Put(store.keyspace.absolute(keys.GENERATION), mark.kvs[0].value))
        agents.links[0].transact(Transaction((), puts), deadline=time.monotonic() + SECONDS)
    wait_until(lambda: store.snapshot().generation == 62, "the agent has all commits")
    fast_stream.until(lambda m: m.generation == 62)
    assert log.bytes <= 200_000
    while True:
        message = stream.next()
        copy.apply(message)
        if message.generation == 62 and not message.records:
            break
    assert stream.lags >= 1
    assert copy.equals(store)


@pytest.mark.long
def test_a_watch_resumed_at_another_agent_loses_and_repeats_nothing(agents: Agents) -> None:
    clients = [agents.add(), agents.add()]
    copy = ClientCopy(clients[0])
    generations: list[int] = []
    may_write = threading.Semaphore(0)  # so that the writer cannot finish before the first change of agents

    def write() -> None:
        for number in range(30):
            assert may_write.acquire(timeout=SECONDS)
            clients[0].create(f"db{number}")

    writer = threading.Thread(target=write)
    writer.start()
    rounds = 0
    while not generations or generations[-1] != 31:
        may_write.release(6)
        stream = clients[rounds % 2].watch(copy.position)
        rounds += 1
        copy.apply(stream.until(lambda m: m.revisions))
        generations += stream.generations
        assert not stream.lags
        stream.cancel()
    writer.join(SECONDS)
    assert generations == list(range(2, 32))
    assert rounds > 2
    assert copy.equals(agents.stores[0])


def test_an_agent_without_etcd_refuses_to_resume_a_newer_position(agents: Agents) -> None:
    agents.set_limits(patience=0.3)
    first, second = agents.add(), agents.add()
    agents.links[1].disconnect()
    encoded = first.create("metrics")
    for open_watch in (
        lambda: second.watch(encoded.position),
        lambda: second.watch(revision=encoded.outcomes[0].revision),
    ):
        error, _ = expect_error(open_watch)
        assert isinstance(error, AgentBehind)


def test_a_client_ahead_of_the_snapshot_gets_no_lower_revision(agents: Agents) -> None:
    agents.set_limits(heartbeat=0.2)
    client = agents.add()
    start = client.fetch().head
    for _ in range(3):
        put = Transaction((), (Put(b"/elsewhere", b"1"),))
        agents.links[0].transact(put, deadline=time.monotonic() + SECONDS)
    stream = client.watch(revision=start.revision + 3)
    assert stream.opened.revision == start.revision + 3
    assert stream.next().revision == start.revision + 3
    client.create("metrics")
    stream.until(lambda m: m.revisions)
    assert stream.generations == [2]
    assert stream.lags == 0


def test_after_a_restore_of_etcd_clients_get_a_snapshot(agents: Agents) -> None:
    client = agents.add()
    backup = agents.cluster.save()
    copy = ClientCopy(client)
    stream = client.watch(copy.position)
    client.create("lost")
    copy.apply(stream.until(lambda m: m.revisions))
    before = copy.position
    agents.cluster.restore(backup)
    while not stream.lags:
        copy.apply(stream.next())
    while copy.position == before:
        copy.apply(stream.next())
    assert copy.equals(agents.stores[0])
    assert agents.stores[0].snapshot().find_database("lost") is None
    now, then = decode_position(copy.position), decode_position(before)
    assert now is not None
    assert then is not None
    assert now.epoch != then.epoch
    # Positions from before the restore belong to another history, whatever their revision: the client needs a snapshot.
    assert client.fetch(before).kind == pb.FetchResponse.SNAPSHOT
    again = client.watch(before)
    again.until(lambda m: m.complete)
    assert again.lags == 1
    assert again.position == copy.position


def test_a_start_beyond_etcds_revision_gets_a_snapshot(client: Client) -> None:
    start = client.fetch().head
    at = decode_position(start.position)
    assert at is not None
    for stream in (client.watch(encode_position(Position(at.epoch, 10_000))), client.watch(revision=10_000)):
        message = stream.until(lambda m: m.complete)
        assert stream.lags == 1
        assert message.position == start.position


def test_changes_that_the_agent_has_missed_are_marked_as_joined(agents: Agents) -> None:
    client = agents.add()
    other = agents.add()
    stream = client.watch()
    agents.links[0].disconnect()
    encoded = [other.create(f"db{number}").outcomes[0].revision for number in range(3)]
    agents.cluster.compact(agents.cluster.revision)
    agents.links[0].reconnect()
    message = stream.until(lambda m: m.revisions)
    assert [r.joined for r in message.revisions] == [True]
    assert message.revisions[0].generation == 4
    assert message.generation == 4
    # The joined changes are not enough for a client in the middle of them: it needs a snapshot.
    inside = client.watch(revision=encoded[0])
    inside.until(lambda m: m.complete)
    assert inside.lags == 1
    before = client.watch(revision=stream.opened.revision)
    assert before.until(lambda m: m.revisions).revisions[0].joined
    assert before.lags == 0


def test_cancelled_streams_are_not_counted(agents: Agents, client: Client) -> None:
    streams = open_watches(client, 5)
    server = agents.served[0]
    assert server.info.streams == 5
    for stream in streams:
        stream.cancel()
    wait_until(lambda: server.info.streams == 0, "all streams have ended")
    assert server.server._watch_cache.stream_count == 0
    abrupt = agents.client()
    abrupt.watch()
    abrupt.channel.close()
    wait_until(lambda: server.info.streams == 0, "the stream has ended")
    client.create("metrics")  # must not fail without streams


def test_a_shutdown_ends_streams_with_an_error_and_they_can_resume(agents: Agents, client: Client) -> None:
    stream = client.watch()
    position = stream.position
    serving = agents.served[0]
    serving.stop(grace=SECONDS)
    failure = stream.failure()
    assert failure.code() is grpc.StatusCode.UNAVAILABLE  # type: ignore[attr-defined]
    assert isinstance(error_from_status(status_of(failure)), Unavailable)
    assert info_of(failure).metadata["incident"]
    serving.start()
    with Client(serving.address) as again:
        resumed = again.watch(position)
        again.create("metrics")
        resumed.until(lambda m: m.revisions)
        assert resumed.generations == [2]


def test_with_a_real_etcd(etcd_store: MetaStore) -> None:
    from etcdmeta.testing.stores import serve_agent

    with serve_agent(etcd_store) as agent, Client(agent.address) as client:
        copy = ClientCopy(client)
        stream = client.watch(copy.position)
        for number in range(5):
            etcd_store.create_database(f"db{number}")
        while stream.generations[-1:] != [6]:
            copy.apply(stream.next())
        assert stream.generations == [2, 3, 4, 5, 6]
        assert copy.equals(etcd_store)
