"""The unary methods of the agent's service, gRPC reflection and the health service."""

from __future__ import annotations

import json
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from typing import TYPE_CHECKING, Any

import grpc
import pytest
from grpc_health.v1 import health_pb2, health_pb2_grpc
from grpc_reflection.v1alpha import reflection_pb2, reflection_pb2_grpc

from etcdmeta.agent.authorization import Access, Right
from etcdmeta.agent.service import calls
from etcdmeta.agent.service.dispatcher import SERVICE_NAME
from etcdmeta.agent.status import AgentInfo
from etcdmeta.commands.database import CreateDatabase, DropDatabase
from etcdmeta.errors import (
    AgentBehind,
    ClusterRestored,
    CommandTooLarge,
    DatabaseNotFound,
    InvalidInput,
    OperationIdReused,
    OutcomeUnknown,
    PermissionDenied,
    Unavailable,
    UnknownCommand,
    UnreadableRequest,
)
from etcdmeta.model.snapshot import Position
from etcdmeta.records import keys
from etcdmeta.rpc.errors import COMPACT_REVISION_KEY, COMPACTED_REASON, FUTURE_REVISION_REASON
from etcdmeta.rpc.pb import agent_pb2 as pb
from etcdmeta.rpc.position import decode_position, encode_position
from etcdmeta.store import new_operation_id
from etcdmeta.testing import local_store
from etcdmeta.testing.stores import serve_agent
from tests.agent.client import SECONDS, Client, expect_error, in_background, info_of, wait_until

if TYPE_CHECKING:
    from etcdmeta.store import MetaStore
    from tests.agent.conftest import Agents


def key(relative: bytes) -> bytes:
    return b"/etcdmeta/default/" + relative


# --- Execute


def test_a_repeated_execute_commits_once_and_returns_the_same(agents: Agents, client: Client) -> None:
    operation = new_operation_id()
    first = client.execute(CreateDatabase(name="metrics"), ids=[operation])
    repeated = client.execute(CreateDatabase(name="metrics"), ids=[operation])
    other = agents.add().execute(CreateDatabase(name="metrics"), ids=[operation])
    assert first.outcomes[0].changed
    for response in (repeated, other):
        expected, outcome = first.outcomes[0], response.outcomes[0]
        assert (expected.operation_id, expected.generation, expected.revision) == (
            operation,
            outcome.generation,
            outcome.revision,
        )
        assert (expected.changed, json.loads(expected.result)) == (
            outcome.changed,
            json.loads(outcome.result),
        )
        assert expected.summary == outcome.summary
    assert agents.stores[0].snapshot().generation == 2


def test_simultaneous_executes_at_two_agents_commit_once(agents: Agents) -> None:
    clients = [agents.add(), agents.add()]
    operation = new_operation_id()

    def send(number: int) -> pb.ExecuteResponse:
        return clients[number % 2].execute(CreateDatabase(name="metrics"), ids=[operation])

    with ThreadPoolExecutor(6) as pool:
        responses = list(pool.map(send, range(6)))
    assert len({(a.outcomes[0].revision, a.outcomes[0].generation) for a in responses}) == 1
    assert agents.stores[0].snapshot().generation == 2


def test_after_an_execute_the_agents_snapshot_has_the_change(agents: Agents, client: Client) -> None:
    made = client.create("metrics")
    at = decode_position(made.position)
    assert at is not None
    assert at.revision >= made.outcomes[0].revision
    assert made.generation == made.outcomes[0].generation == 2
    assert client.fetch(made.position).kind == pb.FetchResponse.CURRENT
    assert agents.stores[0].snapshot().find_database("metrics") is not None


def test_all_commands_of_an_execute_are_one_transaction(agents: Agents, client: Client) -> None:
    done = client.execute(CreateDatabase(name="a"), CreateDatabase(name="b"))
    assert {o.generation for o in done.outcomes} == {2}
    error, _ = expect_error(lambda: client.execute(CreateDatabase(name="c"), DropDatabase(name="none")))
    assert isinstance(error, DatabaseNotFound)
    assert agents.stores[0].snapshot().find_database("c") is None


def test_a_refusal_has_the_error_class_and_the_operation_id(client: Client) -> None:
    operation = new_operation_id()
    error, raw = expect_error(lambda: client.execute(DropDatabase(name="none"), ids=[operation]))
    assert isinstance(error, DatabaseNotFound)
    assert error.value == "none"
    assert raw.code() is grpc.StatusCode.NOT_FOUND
    assert info_of(raw).metadata["operationId"] == operation


def test_the_same_id_for_another_command_is_refused(client: Client) -> None:
    operation = new_operation_id()
    client.execute(CreateDatabase(name="a"), ids=[operation])
    error, _ = expect_error(lambda: client.execute(CreateDatabase(name="b"), ids=[operation]))
    assert isinstance(error, OperationIdReused)


@pytest.mark.parametrize(
    ("ids", "kind"),
    [([], UnreadableRequest), (["nonsense"], InvalidInput), (["twice", "twice"], InvalidInput), (101, CommandTooLarge)],
)
def test_operations_are_checked(client: Client, ids: Any, kind: type[Exception]) -> None:
    if ids == 101:
        ids = [new_operation_id() for _ in range(101)]
    elif ids == ["twice", "twice"]:
        ids = [new_operation_id()] * 2
    commands = [CreateDatabase(name=f"d{number}") for number in range(len(ids))]
    error, _ = expect_error(lambda: client.execute(*commands, ids=ids or None))
    assert isinstance(error, kind)


def test_an_unknown_command_is_refused(client: Client) -> None:
    operation = pb.Operation(id=new_operation_id(), command=pb.Command(name="make coffee"))
    request = pb.ExecuteRequest(operations=[operation])
    error, _ = expect_error(lambda: client.stub.Execute(request, timeout=SECONDS))
    assert isinstance(error, UnknownCommand)


def test_the_history_has_the_actor_the_agent_and_the_certificate(agents: Agents) -> None:
    class Certificate:
        def check(self, method: str, context: object) -> Access:
            return Access("etl.example", frozenset(Right), sees_secrets=True)

    client = agents.add(facts=AgentInfo(node_id=3), authorise=Certificate())
    client.execute(CreateDatabase(name="a"), actor="alice@db1 via root")
    client.execute(CreateDatabase(name="b"), actor="")
    actors = [entry.actor for entry in agents.stores[0].history(limit=2)]
    assert actors == ["alice@db1 via root via n3, etl.example", "unknown via n3, etl.example"]
    for actor in ("x" * 201, "two\nlines"):
        error, _ = expect_error(lambda: client.execute(CreateDatabase(name="c"), actor=actor))  # noqa: B023
        assert isinstance(error, InvalidInput)


@pytest.mark.long
def test_an_agent_with_older_data_than_its_caller_refuses_to_execute(agents: Agents) -> None:
    agents.set_limits(patience=0.3)
    first, second = agents.add(), agents.add()
    agents.links[1].disconnect()
    made = first.create("metrics")
    error, _ = expect_error(lambda: second.execute(DropDatabase(name="metrics"), position=made.position))
    assert isinstance(error, AgentBehind)
    agents.links[1].reconnect()
    wait_until(lambda: second.status().state == "live", "the agent gets changes again")
    agents.stores[1].read_consistent()
    assert second.execute(DropDatabase(name="metrics"), position=made.position).outcomes[0].changed


def test_a_caller_with_data_of_another_history_may_not_write(client: Client) -> None:
    start = client.fetch().head
    elsewhere = encode_position(Position(77, start.revision))
    error, _ = expect_error(lambda: client.execute(CreateDatabase(name="a"), position=elsewhere))
    assert isinstance(error, ClusterRestored)
    before_the_first_commit = encode_position(Position(0, start.revision))
    assert client.execute(CreateDatabase(name="a"), position=before_the_first_commit).outcomes[0].changed


def test_an_execute_without_etcd_is_refused_in_time(agents: Agents, client: Client) -> None:
    agents.links[0].disconnect()
    error, _ = expect_error(lambda: client.execute(CreateDatabase(name="metrics"), once=True))
    assert isinstance(error, Unavailable)


def test_the_agent_resolves_an_unknown_outcome(agents: Agents, client: Client) -> None:
    agents.links[0].lose_answer()
    assert client.create("metrics").outcomes[0].changed
    assert agents.stores[0].snapshot().generation == 2


# --- Conclude, VerifyPassword, PruneLedger


def test_conclude_returns_the_outcome_of_an_operation(client: Client) -> None:
    operation = new_operation_id()
    done = client.execute(CreateDatabase(name="metrics"), ids=[operation]).outcomes[0]
    found = client.stub.Conclude(pb.ConcludeRequest(operation_id=operation), timeout=SECONDS).outcome
    assert (found.generation, found.revision, found.summary) == (done.generation, done.revision, done.summary)
    unknown = new_operation_id()
    error, _ = expect_error(lambda: client.stub.Conclude(pb.ConcludeRequest(operation_id=unknown), timeout=SECONDS))
    assert isinstance(error, OutcomeUnknown)
    assert error.operation_id == unknown


def test_passwords_are_verified(agents: Agents, client: Client) -> None:
    agents.stores[0].create_user("ada", "correct horse")

    def ask(user: str, password: str) -> bool:
        request = pb.VerifyPasswordRequest(user=user, password=password)
        return bool(client.stub.VerifyPassword(request, timeout=SECONDS).correct)

    assert ask("ada", "correct horse")
    assert not ask("ada", "battery staple")
    assert not ask("eve", "correct horse")


def test_the_ledger_is_pruned(client: Client) -> None:
    client.create("metrics")
    assert client.stub.PruneLedger(pb.PruneLedgerRequest(), timeout=SECONDS).forgotten == 0


# --- Read


def read(client: Client, start: bytes, **more: Any) -> pb.ReadResponse:
    response: pb.ReadResponse = client.stub.Read(pb.ReadRequest(key=start, **more), timeout=SECONDS)
    return response


def test_read_returns_what_etcd_has(agents: Agents, client: Client) -> None:
    client.create("metrics")
    response = read(client, key(b""), range_end=key(b"secret/"))
    expected = agents.links[0].read(key(b""), range_end=key(b"secret/"), deadline=time.monotonic() + SECONDS)
    assert [(r.key, r.value, r.mod_revision, r.version) for r in response.kvs] == [
        (kv.key, kv.value, kv.mod_revision, kv.version) for kv in expected.kvs
    ]
    assert response.header.revision == agents.cluster.revision
    assert read(client, key(keys.GENERATION)).kvs[0].version == 2
    limited = read(client, key(b"state/"), range_end=key(b"state0"), limit=2, keys_only=True)
    assert len(limited.kvs) == 2
    assert limited.more
    assert not limited.kvs[0].value


def test_a_large_read_is_split(client: Client, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(calls, "MAX_READ_BYTES", 300)
    client.create("metrics")
    found, start, revision = [], key(b"state/"), 0
    while True:
        response = read(client, start, range_end=key(b"state0"), revision=revision)
        found += [r.key for r in response.kvs]
        if not response.more:
            break
        start, revision = found[-1] + b"\0", response.header.revision
    monkeypatch.undo()
    assert found == [r.key for r in read(client, key(b"state/"), range_end=key(b"state0")).kvs]


def test_other_clusters_and_secrets_cannot_be_read(client: Client) -> None:
    for start, end in [
        (key(b"secret/0000000000000001"), b""),
        (key(b""), key(b"zzz")),
        (key(b"secret"), key(b"secret/1")),
        (key(b"lead/"), key(b"secret/0")),
        (key(b"secret/5"), key(b"secret/6")),
        (b"/etcdmeta/other/state/cluster", b""),
        (b"/etcdmeta/", b"/etcdmeta0"),
        (key(b"state/"), b"\0"),
        (key(b"state/"), b"/etcdmeta/other"),
        (b"", b""),
    ]:
        error, _ = expect_error(lambda: read(client, start, range_end=end))  # noqa: B023
        assert isinstance(error, PermissionDenied), (start, end)


def test_the_ranges_next_to_the_secrets_can_be_read(client: Client) -> None:
    read(client, key(b""), range_end=key(b"secret/"))
    read(client, key(b"secret0"), range_end=key(b"zzz"))


def test_a_recent_generation_record_can_be_read_without_etcd(agents: Agents, client: Client) -> None:
    start = client.fetch().head
    made = client.create("metrics").outcomes[0]
    before = [read(client, key(keys.GENERATION), revision=r).kvs[0] for r in (start.revision, made.revision)]
    agents.links[0].disconnect()
    after = [read(client, key(keys.GENERATION), revision=r).kvs[0] for r in (start.revision, made.revision)]
    assert after == before
    assert [r.version for r in after] == [1, 2]
    error, _ = expect_error(lambda: read(client, key(keys.GENERATION)))  # a read of the current value needs etcd
    assert isinstance(error, Unavailable)
    agents.links[0].reconnect()
    from_etcd = agents.links[0].read(key(keys.GENERATION), revision=start.revision, deadline=time.monotonic() + SECONDS)
    assert from_etcd.kvs[0].value == before[0].value
    assert from_etcd.kvs[0].mod_revision == before[0].mod_revision


def test_exceptions_of_the_strategy_have_their_own_reasons(agents: Agents, client: Client) -> None:
    client.create("metrics")
    agents.cluster.compact(agents.cluster.revision)
    for revision, reason in ((1, COMPACTED_REASON), (10_000, FUTURE_REVISION_REASON)):
        with pytest.raises(grpc.RpcError) as caught:
            read(client, key(keys.CLUSTER), revision=revision)
        assert caught.value.code() is grpc.StatusCode.OUT_OF_RANGE  # type: ignore[attr-defined]
        info = info_of(caught.value)
        assert info.reason == reason
        assert info.domain == "etcdmeta"
        assert info.metadata["incident"]
        found = info.metadata.get(COMPACT_REVISION_KEY)
        assert found == (str(agents.cluster.revision) if reason == COMPACTED_REASON else None)


# --- Status


def test_status_describes_the_agent(agents: Agents, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(AgentInfo, "live_agents", lambda _: ("a:1", "b:2"))
    client = agents.add(facts=AgentInfo(version="1.2", host="db1:8088", node_id=4))
    stream = client.watch()
    status = client.status()
    snapshot = agents.stores[0].snapshot()
    assert snapshot.cluster is not None
    assert (status.version, status.host, status.node_id, status.participates) == ("1.2", "db1:8088", 4, True)
    assert (status.cluster, status.cluster_id) == ("default", snapshot.cluster.cluster_id)
    assert (status.generation, status.revision) == (1, snapshot.revision)
    assert decode_position(status.position) == snapshot.position
    assert (status.state, status.problem, status.streams, status.requests) == ("live", "", 1, 0)
    assert (status.freshness.source, status.freshness.source_address) == (pb.Freshness.ETCD, "local")
    assert list(status.agents) == ["a:1", "b:2"]
    assert list(status.etcd_endpoints) == ["local"]
    assert status.address == agents.served[0].address
    assert status.counters == agents.stores[0].counters()
    agents.links[0].disconnect()
    wait_until(lambda: client.status().problem, "the status has a problem")
    stream.cancel()


# --- reflection, health


def test_reflection_describes_the_service(client: Client) -> None:
    stub = reflection_pb2_grpc.ServerReflectionStub(client.channel)
    requests = [
        reflection_pb2.ServerReflectionRequest(list_services=""),
        reflection_pb2.ServerReflectionRequest(file_containing_symbol=SERVICE_NAME),
    ]
    services, file = stub.ServerReflectionInfo(iter(requests), timeout=SECONDS)
    names = {service.name for service in services.list_services_response.service}
    assert names == {
        SERVICE_NAME,
        "etcdmeta.agent.v1.DataNode",
        "grpc.health.v1.Health",
        "grpc.reflection.v1alpha.ServerReflection",
    }
    assert file.file_descriptor_response.file_descriptor_proto


def test_the_health_service_reports_serving_once_there_is_a_snapshot() -> None:
    from etcdmeta.consensus.local import LocalCluster, LocalStrategy
    from etcdmeta.store import MetaStore

    check = health_pb2.HealthCheckRequest
    states = health_pb2.HealthCheckResponse
    link = LocalStrategy(LocalCluster())
    link.disconnect()
    with MetaStore(link) as store, serve_agent(store) as serving, Client(serving.address) as client:
        stub = health_pb2_grpc.HealthStub(client.channel)
        for service in ("", SERVICE_NAME):
            assert stub.Check(check(service=service), timeout=SECONDS).status == states.NOT_SERVING
        with pytest.raises(grpc.RpcError) as caught:
            stub.Check(check(service="unheard"), timeout=SECONDS)
        assert caught.value.code() is grpc.StatusCode.NOT_FOUND
        error, _ = expect_error(client.fetch)  # refused, because there is no data yet
        assert isinstance(error, Unavailable)
        first_watch, second_watch, unknown = (
            stub.Watch(check(service=name), timeout=60) for name in (SERVICE_NAME, SERVICE_NAME, "unheard")
        )
        assert next(first_watch).status == next(second_watch).status == states.NOT_SERVING
        assert next(unknown).status == states.SERVICE_UNKNOWN
        first_watch.cancel()
        link.reconnect()
        assert next(second_watch).status == states.SERVING
        assert stub.Check(check(service=SERVICE_NAME), timeout=SECONDS).status == states.SERVING


# --- stopping


def test_a_shutdown_waits_for_requests_in_progress(agents: Agents, client: Client) -> None:
    strategy = agents.links[0]
    original = strategy.transact
    writing, may_continue = threading.Event(), threading.Event()

    def write_slowly(*args: Any, **kwargs: Any) -> Any:
        writing.set()
        may_continue.wait(SECONDS)
        return original(*args, **kwargs)

    strategy.transact = write_slowly  # type: ignore[method-assign]
    running = in_background(lambda: client.create("metrics"))
    next(running)
    assert writing.wait(SECONDS)
    wait_until(lambda: len(agents.served[0].info.requests) == 1, "the agent counts the request")
    stopping = in_background(lambda: agents.served[0].stop(grace=SECONDS) or "stopped")
    next(stopping)
    may_continue.set()
    assert next(running).outcomes[0].changed
    assert next(stopping) == "stopped"


def test_with_a_real_etcd(etcd_store: MetaStore) -> None:
    with serve_agent(etcd_store) as agent, Client(agent.address) as client:
        operation = new_operation_id()
        responses = [client.execute(CreateDatabase(name="metrics"), ids=[operation]) for _ in range(2)]
        assert len({(a.outcomes[0].generation, a.outcomes[0].revision) for a in responses}) == 1
        mark = etcd_store.keyspace.absolute(keys.GENERATION)
        assert read(client, mark).kvs[0].version == 2
        with pytest.raises(grpc.RpcError) as caught:
            read(client, mark, revision=2**40)
        assert info_of(caught.value).reason == FUTURE_REVISION_REASON


def test_a_port_that_is_in_use_is_refused(agents: Agents, client: Client) -> None:
    from etcdmeta.errors import ConfigurationInvalid

    with (
        local_store() as store,
        pytest.raises(ConfigurationInvalid, match="cannot listen"),
        serve_agent(store, listen=agents.served[0].address),
    ):
        pass
