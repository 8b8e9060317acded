"""Every limit of an agent has its own error. Calls below the limit still work."""

from __future__ import annotations

import threading
import time
from dataclasses import replace
from typing import TYPE_CHECKING, Any

import grpc
import pytest

from etcdmeta import MetaStore
from etcdmeta.agent import Agent, AgentConfig, Limits
from etcdmeta.agent.service import streams
from etcdmeta.agent.service.watchcache import RevisionLog
from etcdmeta.errors import (
    ConfigurationInvalid,
    DeadlineInvalid,
    MessageTooLarge,
    TooManyRequests,
    TooManyStreams,
    Unavailable,
)
from etcdmeta.records import keys
from etcdmeta.records.transaction import Put, Transaction
from etcdmeta.rpc.errors import error_from_status
from etcdmeta.rpc.pb import agent_pb2 as pb
from etcdmeta.store.listeners import Publication
from etcdmeta.testing import local_store
from tests.agent.client import SECONDS, Client, expect_error, in_background, status_of, wait_until

if TYPE_CHECKING:
    from etcdmeta.model.snapshot import Snapshot
    from tests.agent.conftest import Agents


def test_each_agent_has_the_limits_of_its_configuration(etcd_cluster, etcd_prefix: str) -> None:
    config = AgentConfig(endpoints=tuple(etcd_cluster.endpoints), cluster=etcd_prefix, listen="127.0.0.1:0")
    with (
        Agent(replace(config, limits=Limits(max_request_bytes=1000))) as strict,
        Agent(config) as usual,
        MetaStore.open(f"agent://{strict.address}", cluster=etcd_prefix) as refused,
        MetaStore.open(f"agent://{usual.address}", cluster=etcd_prefix) as accepted,
    ):
        labels = {f"label{number}": "x" * 60 for number in range(17)}
        accepted.add_node("db-1:8088", labels=labels)
        with pytest.raises(MessageTooLarge, match="at most 1000 bytes"):
            refused.add_node("db-2:8088", labels=labels)


@pytest.mark.parametrize("values", [{"max_requests": 0}, {"heartbeat": 0}, {"log_bytes": -1}])
def test_invalid_limits_are_refused(values: dict[str, int]) -> None:
    with pytest.raises(ConfigurationInvalid, match=next(iter(values))):
        Limits(**values)


def test_requests_of_one_client_are_limited(agents: Agents) -> None:
    agents.set_limits(max_requests_per_client=0)
    client = agents.add()
    error, _ = expect_error(lambda: client.create("metrics"))
    assert isinstance(error, TooManyRequests)
    assert "127.0.0.1" in error.message


def test_streams_of_all_clients_are_limited(agents: Agents) -> None:
    agents.set_limits(max_streams=3)
    client = agents.add()
    watches = [client.watch() for _ in range(3)]
    error, _ = expect_error(client.watch)
    assert isinstance(error, TooManyStreams)
    assert client.create("metrics").outcomes[0].changed  # streams do not count as requests
    watches[0].cancel()
    wait_until(lambda: agents.served[0].info.streams == 2, "the first stream has ended")
    client.watch()


def test_requests_in_progress_are_limited(agents: Agents) -> None:
    agents.set_limits(max_requests=3)
    client = agents.add()
    link, server = agents.links[0], agents.served[0]
    original, may_continue = link.read, threading.Event()
    reading = threading.Semaphore(0)

    def slow(*args: Any, **kwargs: Any) -> Any:
        if threading.current_thread().name.startswith("etcdmeta-request"):
            reading.release()
            may_continue.wait(SECONDS)
        return original(*args, **kwargs)

    link.read = slow  # type: ignore[method-assign]
    request = pb.ReadRequest(key=b"/etcdmeta/default/state/cluster")
    calls = [client.stub.Read.future(request, timeout=SECONDS) for _ in range(3)]
    assert all(reading.acquire(timeout=SECONDS) for _ in calls)
    error, _ = expect_error(lambda: client.stub.Read(request, timeout=SECONDS))
    assert isinstance(error, TooManyRequests)
    assert error.value == 3
    status = client.status()  # not limited, so that a fully loaded agent answers it
    assert (status.state, status.requests) == ("live", 3)
    # The thread of a cancelled request still works, so the request still counts.
    calls[0].cancel()
    stream = client.watch()
    error, _ = expect_error(lambda: client.stub.Read(request, timeout=SECONDS))
    assert isinstance(error, TooManyRequests)
    may_continue.set()
    for call in calls[1:]:
        assert call.result().kvs
    wait_until(lambda: len(server.info.requests) == 0, "all requests have ended")
    assert client.stub.Read(request, timeout=SECONDS).kvs
    stream.cancel()


def test_unary_methods_require_a_deadline_within_the_limit(agents: Agents) -> None:
    agents.set_limits(max_deadline=100)
    client = agents.add()
    for method in ["Read", "Execute", "Conclude", "VerifyPassword", "PruneLedger", "Join", "Leave", "Lease", "Advise"]:
        call, request = getattr(client.stub, method), getattr(pb, f"{method}Request")()
        error, _ = expect_error(lambda: call(request))  # noqa: B023
        assert isinstance(error, DeadlineInvalid), method
        error, _ = expect_error(lambda: call(request, timeout=1000))  # noqa: B023
        assert isinstance(error, DeadlineInvalid), method
        assert isinstance(error.value, int), method
        assert error.value > 100, method
        assert "100 s" in (error.rule or ""), method


def test_status_fetch_and_watch_require_no_deadline(client: Client) -> None:
    assert client.stub.Status(pb.StatusRequest()).state == "live"
    assert list(client.stub.Fetch(pb.FetchRequest()))
    assert next(client.stub.Watch(pb.WatchRequest())).opened


def test_encoded_snapshots_are_limited_and_shared(agents: Agents, monkeypatch: pytest.MonkeyPatch) -> None:
    agents.set_limits(max_encoded_snapshots=1)
    client = agents.add()
    may_continue = threading.Event()
    list_records = streams.list_records

    def slow(snapshot: Snapshot) -> Any:
        may_continue.wait(SECONDS)
        return list_records(snapshot)

    monkeypatch.setattr(streams, "list_records", slow)
    fetches = [in_background(client.fetch) for _ in range(3)]
    for fetch in fetches:
        next(fetch)
    encoded_snapshots = agents.served[0].server._streaming._encoded_snapshots
    wait_until(lambda: [each.readers for each in encoded_snapshots] == [3], "three clients get one snapshot")
    client.create("metrics")
    error, _ = expect_error(client.fetch)  # needs a newer snapshot, for which there is no room
    assert isinstance(error, TooManyRequests)
    may_continue.set()
    assert {next(fetch).head.generation for fetch in fetches} == {1}
    assert client.fetch().head.generation == 2


def test_a_client_that_does_not_read_its_snapshot_is_stopped(agents: Agents) -> None:
    agents.set_limits(piece_bytes=50_000, stall_timeout=0.5)
    agents.add()
    store = agents.stores[0]
    mark = agents.links[0].read(store.keyspace.absolute(keys.GENERATION), deadline=time.monotonic() + SECONDS).kvs[0]
    puts = [Put(store.keyspace.absolute(b"state/zz%03d" % n), b"x" * 20_000) for n in range(50)]
    agents.links[0].transact(Transaction((), (*puts, Put(mark.key, mark.value))), deadline=time.monotonic() + SECONDS)
    assert store.read_consistent().generation == 2
    slow_client = agents.client(options=(("grpc.http2.lookahead_bytes", 1024), ("grpc.http2.bdp_probe", 0)))
    call = slow_client.stub.Fetch(pb.FetchRequest(), timeout=60)
    encoded_snapshots = agents.served[0].server._streaming._encoded_snapshots
    wait_until(lambda: agents.served[0].info.bytes_sent, "the snapshot is being sent")
    wait_until(lambda: not encoded_snapshots, "the agent has released the snapshot")
    assert agents.served[0].info.streams == 1  # gRPC still has a message of it
    with pytest.raises(grpc.RpcError) as caught:
        list(call)
    assert isinstance(error_from_status(status_of(caught.value)), Unavailable)


@pytest.mark.parametrize("bounds", [{"log_bytes": 2000}, {"log_entries": 5}])
def test_the_revision_log_is_limited_by_bytes_and_by_entries(bounds: dict[str, int]) -> None:
    limits = Limits(piece_bytes=1000, **bounds)
    log = RevisionLog(limits)
    with local_store() as store:
        published: list[Publication] = []
        unsubscribe = store.internal.tap(published.append)
        for index in range(30):
            store.create_database(f"db{index}")
        unsubscribe()
    for publication in published:
        log.append(publication)
        assert len(log._entries) <= limits.log_entries
        assert log.bytes <= limits.log_bytes
    newest = published[-1].snapshot
    assert log.offset_at(published[0].snapshot.revision) is None
    assert log.offset_at(newest.revision) == log.end
    in_log = 0
    for publication in published:
        offset = log.offset_at(publication.snapshot.revision)
        if offset is None:
            continue
        in_log += 1
        revisions = []
        while (batch := log.batch_after(offset)) is not None and batch.payload:
            revisions += [r.revision for r in pb.WatchResponse.FromString(batch.payload).revisions]
            offset = batch.offset
        later = [p.snapshot.revision for p in published if p.snapshot.revision > publication.snapshot.revision]
        assert revisions == later
    assert in_log > 2
