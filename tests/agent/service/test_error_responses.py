"""Every failure is answered in one form, with an incident id that is also in the log. Internal details are not sent."""

from __future__ import annotations

import logging
from typing import TYPE_CHECKING, Any

import grpc
import pytest
from google.rpc import code_pb2

from etcdmeta.agent.authorization import peer_address
from etcdmeta.agent.service.dispatcher import SERVICE_NAME
from etcdmeta.errors import (
    Defect,
    EtcdMetaError,
    MessageTooLarge,
    OutcomeUnknown,
    PermissionDenied,
    Unauthenticated,
    Unavailable,
    UnreadableRequest,
    UnsupportedVersion,
    WrongCluster,
)
from etcdmeta.rpc.errors import error_from_status, grpc_code, iter_error_classes
from etcdmeta.rpc.pb import agent_pb2 as pb
from tests.agent.client import SECONDS, Client, expect_error, info_of, status_of, wait_until
from tests.sizes import soak

if TYPE_CHECKING:
    from tests.agent.conftest import Agents, Incidents

METHODS = [method.name for method in pb.DESCRIPTOR.services_by_name["Metadata"].methods]
STREAMS = {method.name for method in pb.DESCRIPTOR.services_by_name["Metadata"].methods if method.server_streaming}


class FailingJoin:
    """Replaces `etcdmeta.agent.join.join_node`, and raises ``error``."""

    error: BaseException = Defect("")

    def __call__(self, *_: object, **__: object) -> pb.JoinResponse:
        raise self.error


@pytest.fixture
def failing_join(monkeypatch: pytest.MonkeyPatch) -> FailingJoin:
    join = FailingJoin()
    monkeypatch.setattr("etcdmeta.agent.service.calls.join_node", join)
    return join


def send_raw(client: Client, path: str, message: bytes, *, stream: bool = False) -> Any:
    if stream:
        return list(client.channel.unary_stream(path)(message, timeout=SECONDS))
    return client.channel.unary_unary(path)(message, timeout=SECONDS)


@pytest.mark.long
def test_clients_get_every_error_as_it_was_raised(
    client: Client, failing_join: FailingJoin, incidents: Incidents
) -> None:
    classes = list(dict.fromkeys(iter_error_classes()))
    assert len(classes) > 50
    for cls in classes:
        arguments = {"operation_id": "0192-x"} if issubclass(cls, OutcomeUnknown) else {}
        sent = failing_join.error = cls("what was wrong", value=42, rule="the rule", remedy="the way out", **arguments)
        error, raised = expect_error(lambda: client.stub.Join(pb.JoinRequest(), timeout=SECONDS))
        assert type(error) is cls
        assert (error.message, error.value) == ("what was wrong", 42)
        assert (error.rule, error.remedy) == ("the rule", "the way out")
        assert getattr(error, "operation_id", None) == getattr(sent, "operation_id", None)
        assert raised.code().value[0] == grpc_code(sent)
        assert raised.details() == "what was wrong"
        info = info_of(raised)
        assert (info.domain, info.reason) == ("etcdmeta", cls.reason)
        record = incidents.find(info.metadata["incident"])
        assert cls.reason in record.getMessage()
        assert (record.levelno == logging.ERROR) == (grpc_code(sent) == code_pb2.INTERNAL)
    incidents.expected = sum(grpc_code_of_class(cls) == code_pb2.INTERNAL for cls in classes)


def grpc_code_of_class(cls: type[EtcdMetaError]) -> int:
    return grpc_code(cls("", **({"operation_id": ""} if issubclass(cls, OutcomeUnknown) else {})))


@pytest.mark.parametrize(
    "error", [ValueError("hunter2"), soak(KeyError("hunter2")), soak(AssertionError()), RecursionError()]
)
def test_details_of_a_defect_are_logged_and_not_sent(
    client: Client, failing_join: FailingJoin, incidents: Incidents, error: Exception
) -> None:
    failing_join.error = error
    incidents.expected = 1
    typed, raised = expect_error(lambda: client.stub.Join(pb.JoinRequest(), timeout=SECONDS))
    assert type(typed) is Defect
    assert raised.code() is grpc.StatusCode.INTERNAL
    assert "hunter2" not in status_of(raised).SerializeToString().decode("latin-1")
    assert "Traceback" not in str(raised)
    record = incidents.find(info_of(raised).metadata["incident"])
    assert record.exc_info is not None
    assert record.exc_info[1] is error
    assert client.status().state == "live"  # the agent still works


@pytest.mark.long
def test_invalid_requests_are_refused(client: Client) -> None:
    for method in METHODS:
        for garbage in (b"\xff\xff\xff", b"\x0a\x7fshort", b"\x08"):
            error, raised = expect_error(
                lambda: send_raw(client, f"/{SERVICE_NAME}/{method}", garbage, stream=method in STREAMS)  # noqa: B023
            )
            assert isinstance(error, UnreadableRequest), method
            assert raised.code() is grpc.StatusCode.INVALID_ARGUMENT, method
            assert info_of(raised).metadata["incident"], method


def test_requests_for_another_cluster_are_refused(client: Client) -> None:
    for method in METHODS:
        request = pb.DESCRIPTOR.pool.FindServiceByName(SERVICE_NAME).methods_by_name[method].input_type
        cls = getattr(pb, request.name)
        message = cls(cluster="elsewhere").SerializeToString()
        error, _ = expect_error(
            lambda: send_raw(client, f"/{SERVICE_NAME}/{method}", message, stream=method in STREAMS)  # noqa: B023
        )
        assert isinstance(error, WrongCluster), method
        assert error.value == "elsewhere", method


@pytest.mark.parametrize(
    "path",
    [
        f"/{SERVICE_NAME}/Teleport",
        "/etcdmeta.agent.v2.Metadata/Fetch",
        soak("/etcdserverpb.KV/Range"),
        soak("/nonsense"),
        soak("/"),
    ],
)
@pytest.mark.parametrize("stream", [False, True])
def test_unknown_methods_services_and_versions_are_refused(client: Client, path: str, stream: bool) -> None:
    error, raised = expect_error(lambda: send_raw(client, path, b"whatever", stream=stream))
    assert isinstance(error, UnsupportedVersion)
    assert raised.code() is grpc.StatusCode.UNIMPLEMENTED
    assert info_of(raised).metadata["incident"]


def test_requests_that_are_too_large_are_refused(agents: Agents) -> None:
    agents.set_limits(max_request_bytes=1000)
    client = agents.add()
    error, _ = expect_error(lambda: send_raw(client, f"/{SERVICE_NAME}/Status", b"\0" * 1001))
    assert isinstance(error, MessageTooLarge)
    assert error.value == 1001
    assert "1000" in (error.rule or "")
    with pytest.raises(grpc.RpcError) as caught:  # refused by gRPC itself
        send_raw(client, f"/{SERVICE_NAME}/Status", b"\0" * 2001)
    assert caught.value.code() is grpc.StatusCode.RESOURCE_EXHAUSTED  # type: ignore[attr-defined]


def test_the_authorizer_is_asked_before_the_request_is_read(agents: Agents) -> None:
    class DenyAll:
        def check(self, method: str, context: object) -> str:
            raise (
                PermissionDenied("no", value=method)
                if method == "Status"
                else Unauthenticated("no certificate", value=method)
            )

    client = agents.add(authorise=DenyAll())
    for method in METHODS:
        cls = PermissionDenied if method == "Status" else Unauthenticated
        error, _ = expect_error(
            lambda: send_raw(client, f"/{SERVICE_NAME}/{method}", b"\xff", stream=method in STREAMS)  # noqa: B023
        )
        assert type(error) is cls
        assert error.value == method


def test_if_the_authorizer_fails_the_call_is_refused(agents: Agents, incidents: Incidents) -> None:
    class BrokenAuthorizer:
        def check(self, method: str, context: object) -> str:
            raise RuntimeError("the rules are gone")

    incidents.expected = 1
    error, _ = expect_error(agents.add(authorise=BrokenAuthorizer()).status)
    assert type(error) is Defect


def test_a_defect_ends_a_stream_with_an_error(agents: Agents, client: Client, incidents: Incidents) -> None:
    stream = client.watch()
    incidents.expected = 1
    watch_cache = agents.served[0].server._watch_cache

    def fail(offset: int) -> Any:
        raise ZeroDivisionError("hunter2")

    watch_cache.log.batch_after = fail  # type: ignore[method-assign]
    failure = stream.failure()
    assert type(error_from_status(status_of(failure))) is Defect
    assert "hunter2" not in str(failure)
    wait_until(lambda: agents.served[0].info.streams == 0, "the stream has ended")


def test_after_an_encoding_error_clients_get_a_snapshot(
    agents: Agents, client: Client, incidents: Incidents, monkeypatch: pytest.MonkeyPatch
) -> None:
    from etcdmeta.agent.service import watchcache

    encode = watchcache.encode_revision

    def fail(*args: Any) -> bytes:
        raise ZeroDivisionError

    incidents.expected = 1
    stream = client.watch()
    monkeypatch.setattr(watchcache, "encode_revision", fail)
    agents.stores[0].create_database("a")
    stream.until(lambda m: m.complete)
    monkeypatch.setattr(watchcache, "encode_revision", encode)
    agents.stores[0].create_database("b")
    stream.until(lambda m: m.revisions)
    assert (stream.lags, stream.generations) == (1, [3])


def test_cancelled_calls_are_not_logged_as_errors(agents: Agents, client: Client, incidents: Incidents) -> None:
    start = client.fetch().head
    calls = [client.stub.Fetch(pb.FetchRequest(position=start.position, wait=True), timeout=60) for _ in range(5)]
    wait_until(lambda: agents.served[0].info.streams == 5, "all calls are open")
    for call in calls:
        call.cancel()
    wait_until(lambda: agents.served[0].info.streams == 0, "all calls have ended")
    assert not [r for r in incidents.records if "incident" in r.getMessage()]


def test_a_deadline_that_passes_at_the_agent_is_not_a_defect(agents: Agents, client: Client) -> None:
    agents.links[0].disconnect()
    with pytest.raises(grpc.RpcError) as caught:
        client.stub.Read(pb.ReadRequest(key=b"/etcdmeta/default/state/cluster"), timeout=0.5)
    assert caught.value.code() in {  # type: ignore[attr-defined]
        grpc.StatusCode.UNAVAILABLE,
        grpc.StatusCode.DEADLINE_EXCEEDED,
    }


def test_a_stopping_agent_refuses_calls(agents: Agents, client: Client) -> None:
    client.status()
    watch_cache = agents.served[0].server._watch_cache
    watch_cache.is_closing = True
    try:
        error, _ = expect_error(client.status)
        assert isinstance(error, Unavailable)
        assert "shutting down" in error.message
    finally:
        watch_cache.is_closing = False


@pytest.mark.parametrize(
    ("peer", "address"),
    [
        ("ipv4:127.0.0.1:4711", "127.0.0.1"),
        ("ipv6:%5B::1%5D:4711", "::1"),
        ("ipv6:[fe80::1%25eth0]:1", "fe80::1%25eth0"),
        ("unix:/run/agent.sock", "unix:/run/agent.sock"),
        ("", "unknown"),
    ],
)
def test_the_port_is_removed_from_a_client_address(peer: str, address: str) -> None:
    assert peer_address(peer) == address
