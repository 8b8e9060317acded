"""How every gRPC status code and every important message of etcd is converted into an exception."""

from __future__ import annotations

from typing import Any

import grpc
import pytest

from etcdmeta import errors
from etcdmeta.consensus.base import Ambiguous, Compacted, FutureRevision
from etcdmeta.consensus.etcd import errors as etcd_errors

Code = grpc.StatusCode


class RpcError(grpc.RpcError):
    def __init__(self, code: Any, message: str | None = "") -> None:
        super().__init__()
        self._code, self._message = code, message

    def code(self) -> Any:
        return self._code

    def details(self) -> str | None:
        return self._message


BARE_CODES = {
    Code.INVALID_ARGUMENT: errors.InvalidInput,
    Code.PERMISSION_DENIED: errors.PermissionDenied,
    Code.UNAUTHENTICATED: errors.Unauthenticated,
    Code.FAILED_PRECONDITION: errors.Unavailable,
    Code.OUT_OF_RANGE: errors.InvalidInput,
}


@pytest.mark.parametrize("code", [code for code in Code if code is not Code.OK])
@pytest.mark.parametrize("message", ["", None, "an unknown message"])
def test_transaction_is_ambiguous_unless_the_code_is_definite(code: Any, message: str | None) -> None:
    expected = BARE_CODES.get(code, Ambiguous)
    assert type(etcd_errors.call_error(RpcError(code, message), "h:1", repeatable=False)) is expected


@pytest.mark.parametrize("code", [code for code in Code if code is not Code.OK])
def test_idempotent_call_is_never_ambiguous(code: Any) -> None:
    expected = BARE_CODES.get(code, errors.NotEtcd if code is Code.UNIMPLEMENTED else errors.Unavailable)
    assert type(etcd_errors.call_error(RpcError(code, ""), "h:1", repeatable=True)) is expected


DEFINITE = [
    (Code.INVALID_ARGUMENT, "etcdserver: too many operations in txn request", errors.CommandTooLarge),
    (Code.INVALID_ARGUMENT, "etcdserver: duplicate key given in txn request", errors.InvalidInput),
    (Code.INVALID_ARGUMENT, "etcdserver: request is too large", errors.RecordTooLarge),
    (
        Code.RESOURCE_EXHAUSTED,
        "grpc: received message larger than max (3000019 vs. 2097152)",
        errors.RecordTooLarge,
    ),
    (
        Code.INVALID_ARGUMENT,
        "etcdserver: authentication failed, invalid user ID or password",
        errors.Unauthenticated,
    ),
    (Code.UNAUTHENTICATED, "etcdserver: invalid auth token", errors.Unauthenticated),
    (Code.INVALID_ARGUMENT, "etcdserver: revision of auth store is old", errors.Unauthenticated),
    (Code.INVALID_ARGUMENT, "etcdserver: user name is empty", errors.Unauthenticated),
    (Code.PERMISSION_DENIED, "etcdserver: permission denied", errors.PermissionDenied),
    (Code.NOT_FOUND, "etcdserver: requested lease not found", errors.Fenced),
    (Code.OUT_OF_RANGE, "etcdserver: too large lease TTL", errors.InvalidInput),
    (Code.OUT_OF_RANGE, "etcdserver: mvcc: required revision has been compacted", Compacted),
    (Code.OUT_OF_RANGE, "etcdserver: mvcc: required revision is a future revision", FutureRevision),
    (Code.FAILED_PRECONDITION, "etcdserver: not leader", errors.Unavailable),
    (Code.INVALID_ARGUMENT, "etcdserver: key is not provided", errors.InvalidInput),
]


@pytest.mark.parametrize(("code", "message", "expected"), DEFINITE)
def test_definite_errors_are_the_same_for_all_calls(code: Any, message: str, expected: type) -> None:
    for repeatable in (True, False):
        found = etcd_errors.call_error(RpcError(code, message), "h:1", repeatable=repeatable)
        assert type(found) is expected
        if isinstance(found, errors.EtcdMetaError):
            assert "h:1" in found.message
            assert "etcdserver" not in str(found)


def test_a_transaction_that_exceeds_the_quota_may_be_committed() -> None:
    error = RpcError(Code.RESOURCE_EXHAUSTED, "etcdserver: mvcc: database space exceeded")
    assert type(etcd_errors.call_error(error, "h:1", repeatable=True)) is errors.NoSpace
    found = etcd_errors.call_error(error, "h:1", repeatable=False)
    assert isinstance(found, Ambiguous)
    assert isinstance(found.refusal, errors.NoSpace)


def test_a_transaction_without_a_connection_was_not_sent() -> None:
    error = RpcError(Code.UNAVAILABLE, "failed to connect to all addresses; last error: Connection refused")
    assert type(etcd_errors.call_error(error, "h:1", repeatable=False)) is errors.Unavailable


AMBIGUOUS = [
    (Code.UNAVAILABLE, "etcdserver: no leader"),
    (Code.UNAVAILABLE, "etcdserver: leader changed"),
    (Code.UNAVAILABLE, "etcdserver: request timed out"),
    (Code.UNAVAILABLE, "etcdserver: request timed out, possibly due to previous leader failure"),
    (Code.UNAVAILABLE, "etcdserver: request timed out, possibly due to connection lost"),
    (Code.UNAVAILABLE, "etcdserver: server stopped"),
    (Code.UNAVAILABLE, "etcdserver: unhealthy cluster"),
    (Code.UNAVAILABLE, "Socket closed"),
    (Code.RESOURCE_EXHAUSTED, "etcdserver: too many requests"),
    (Code.RESOURCE_EXHAUSTED, "CLIENT: Received message larger than max (5 vs. 4)"),
    (Code.DATA_LOSS, "etcdserver: corrupt cluster"),
    (Code.CANCELLED, "Channel closed!"),
    (Code.UNKNOWN, "Stream removed"),
    (Code.INTERNAL, "Received RST_STREAM with error code 2"),
    (Code.UNIMPLEMENTED, "unknown service etcdserverpb.KV"),
    (Code.DEADLINE_EXCEEDED, "Deadline Exceeded"),
]


@pytest.mark.parametrize(("code", "message"), AMBIGUOUS)
def test_other_messages_are_ambiguous_for_a_transaction(code: Any, message: str) -> None:
    assert type(etcd_errors.call_error(RpcError(code, message), "h:1", repeatable=False)) is Ambiguous
    found = etcd_errors.call_error(RpcError(code, message), "h:1", repeatable=True)
    assert isinstance(found, errors.Unavailable)
    assert found.value == "h:1"
    assert "h:1" in found.message


CONNECT = "failed to connect to all addresses; last error: "
MESSAGES = [
    (
        f"{CONNECT}INTERNAL: ipv4:127.0.0.1:1: Failed parsing HTTP/2 "
        "(Expected SETTINGS frame as the first frame, got frame type 80) "
        "(Trying to connect an http1.x server (HTTP status 400))",
        errors.NotEtcd,
        "h:1 is an HTTP/1 server, not etcd",
    ),
    (
        f"{CONNECT}UNAVAILABLE: ipv4:127.0.0.1:1: Failed parsing HTTP/2 "
        "(Expected SETTINGS frame as the first frame, got frame type 241)",
        errors.NotEtcd,
        "h:1 is another kind of server, not etcd",
    ),
    (
        f"{CONNECT}UNKNOWN: ipv4:127.0.0.1:1: Failed to connect to remote host: Connection refused",
        errors.Unavailable,
        "h:1 refused the connection",
    ),
    (f"{CONNECT}UNAVAILABLE: Socket closed", errors.Unavailable, "h:1 closed the connection immediately"),
    (
        f"{CONNECT}UNAVAILABLE: ipv4:127.0.0.1:1: Handshake read failed (Endpoint closing)",
        errors.Unavailable,
        "h:1 accepts connections but does not answer: is it paused or overloaded?",
    ),
    ("etcdserver: no leader", errors.Unavailable, "h:1: no leader"),
]


@pytest.mark.parametrize(("message", "kind", "text"), MESSAGES)
def test_error_messages(message: str, kind: type, text: str) -> None:
    found = etcd_errors.call_error(RpcError(Code.UNAVAILABLE, message), "h:1", repeatable=True)
    assert type(found) is kind
    assert isinstance(found, errors.EtcdMetaError)
    assert found.message == text


@pytest.mark.parametrize(
    ("reason", "expected"),
    [
        ("", errors.Unavailable),
        ("etcdserver: permission denied", errors.PermissionDenied),
        ("rpc error: code = PermissionDenied desc = etcdserver: permission denied", errors.PermissionDenied),
        ("etcdserver: invalid auth token", errors.Unauthenticated),
        ("etcdserver: no leader", errors.Unavailable),
    ],
)
def test_every_cancelled_watch_has_an_error(reason: str, expected: type) -> None:
    assert type(etcd_errors.cancelled_watch_error(reason, "h:1")) is expected


def test_new_token_is_requested_only_if_it_can_help() -> None:
    assert etcd_errors.needs_new_token(Code.UNAUTHENTICATED, "etcdserver: invalid auth token")
    assert etcd_errors.needs_new_token(Code.INVALID_ARGUMENT, "etcdserver: revision of auth store is old")
    assert etcd_errors.needs_new_token(Code.INVALID_ARGUMENT, "etcdserver: user name is empty")
    assert not etcd_errors.needs_new_token(Code.INVALID_ARGUMENT, "etcdserver: authentication failed")
    assert not etcd_errors.needs_new_token(Code.PERMISSION_DENIED, "etcdserver: permission denied")
    assert not etcd_errors.needs_new_token(Code.UNAVAILABLE, "etcdserver: invalid auth token")
