"""Converts errors of calls to agents into the exceptions that a strategy raises.

An agent sends its own errors in the call's trailing metadata (`etcdmeta.rpc.errors`). They are raised here as if the
local store had raised them. An error without this data does not come from an agent: gRPC gave up, or another program
listens at the address. It is `Unavailable` for requests that may be repeated. For the execution of a command it is
`Ambiguous`, unless there was no connection and nothing was sent.
"""

from __future__ import annotations

from typing import Any

import grpc
from google.protobuf.message import DecodeError
from google.rpc import error_details_pb2, status_pb2

from etcdmeta.consensus.base import Ambiguous, Compacted, FutureRevision
from etcdmeta.consensus.channels import code_and_message, connection_error, could_not_connect, wrong_server
from etcdmeta.errors import (
    EtcdMetaError,
    MessageTooLarge,
    PermissionDenied,
    StoreClosed,
    Unauthenticated,
    Unavailable,
    UnsupportedVersion,
)
from etcdmeta.rpc.errors import (
    AMBIGUOUS_REASON,
    COMPACT_REVISION_KEY,
    COMPACTED_REASON,
    DETAILS_KEY,
    FUTURE_REVISION_REASON,
    error_from_status,
)

Code = grpc.StatusCode


def call_error(error: grpc.RpcError, endpoint: str, *, repeatable: bool) -> Exception:
    """The exception for a request that was sent.

    ``repeatable``: False for a command or transaction. Then the exception is `Ambiguous` if it may have been executed.
    """
    from_agent = agent_error(error, endpoint)
    if isinstance(from_agent, Ambiguous) and repeatable:
        return Unavailable(str(from_agent), value=endpoint)
    refusal = from_agent or _refusal(error, endpoint)
    if refusal is not None:
        return refusal
    if repeatable or could_not_connect(error):
        return connection_error(error, endpoint, f"the agent at {endpoint}", "agent")
    return Ambiguous(f"{endpoint}: {error.code().name}: {error.details()}")


def agent_error(error: grpc.RpcError, endpoint: str) -> Exception | None:
    """The error that the agent itself sent. Returns None if the failed call contains none."""
    details = next((value for key, value in error.trailing_metadata() or () if key == DETAILS_KEY), None)
    if details is None:
        return None
    status = status_pb2.Status()
    try:
        status.ParseFromString(details)
    except DecodeError:  # a proxy between this process and the agent has damaged it
        return None
    strategy_exception = _strategy_exception(status, endpoint)
    if strategy_exception is not None:
        return strategy_exception
    from_agent = error_from_status(status)
    if isinstance(from_agent, StoreClosed):  # the agent's store, not the caller's
        return Unavailable(f"the agent at {endpoint} is shutting down", value=endpoint)
    return from_agent


def _strategy_exception(status: Any, endpoint: str) -> Exception | None:
    """Decodes the exceptions of `etcdmeta.consensus.base`, which are not in `etcdmeta.errors`."""
    info = error_details_pb2.ErrorInfo()
    for detail in status.details:
        if detail.Is(info.DESCRIPTOR):
            detail.Unpack(info)
            if info.reason == COMPACTED_REASON:
                text = info.metadata.get(COMPACT_REVISION_KEY, "")
                return Compacted(int(text) if text.isdecimal() else 0)
            if info.reason == FUTURE_REVISION_REASON:
                return FutureRevision(status.message)
            if info.reason == AMBIGUOUS_REASON:
                return Ambiguous(f"{endpoint}: {status.message}")
    return None


def _refusal(error: grpc.RpcError, endpoint: str) -> EtcdMetaError | None:
    """The error if gRPC or a proxy refused the call, so that the agent did not receive it."""
    code, message = code_and_message(error)
    other = wrong_server(error)
    if other is not None:
        return UnsupportedVersion(
            f"{endpoint} is {other}, not an agent of this version",
            value=endpoint,
            rule="an endpoint of agent:// is the address of an agent (port 8188 by default)",
            remedy="check host and port, and the version of the agent",
        )
    if code is Code.RESOURCE_EXHAUSTED and "larger than max" in message:
        return MessageTooLarge(f"the message is larger than {endpoint} accepts", value=endpoint)
    if code is Code.UNAUTHENTICATED:
        return Unauthenticated(f"{endpoint} requires authentication: {message}", value=endpoint)
    if code is Code.PERMISSION_DENIED:
        return PermissionDenied(f"{endpoint} refused: {message}", value=endpoint)
    return None
