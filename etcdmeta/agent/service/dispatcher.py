"""Receives all calls of the agent's gRPC service, checks them, and passes them to the methods that implement them.

The `Dispatcher` limits the calls of each client. For the agent's own service it then checks, in this order: the
caller's rights, whether the agent is shutting down, whether agents forward
the call in a circle, the request's size and encoding, the name of the cluster, and the deadline.

Every failure, including an unexpected exception, is answered with ``google.rpc.Status`` and an incident id that is also
in the agent's log. A call that its client has cancelled is not a failure.
"""

from __future__ import annotations

import asyncio
import logging
import math
import secrets
import time
from collections.abc import Awaitable, Callable, Hashable, Iterator, Mapping
from concurrent.futures import Future
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Any, NoReturn, ParamSpec, TypeVar

import grpc
from google.protobuf.message import DecodeError, Message
from google.protobuf.message_factory import GetMessageClass
from google.rpc import code_pb2, error_details_pb2, status_pb2

from etcdmeta.agent.authorization import FULL_ACCESS, Access, CertificateAuthorizer, client_name
from etcdmeta.agent.limits import Limits
from etcdmeta.agent.node_tokens import NodeTokens, list_tokens
from etcdmeta.agent.rules import Right
from etcdmeta.agent.service.hidden_secrets import hide_secrets
from etcdmeta.agent.service.watchcache import WatchCache
from etcdmeta.agent.status import AgentInfo
from etcdmeta.commands.join import JoinNode
from etcdmeta.commands.node import AddNode
from etcdmeta.consensus.base import Ambiguous, Compacted, DelegatingStrategy, FutureRevision
from etcdmeta.errors import (
    AccessRefused,
    DeadlineInvalid,
    EtcdMetaError,
    LimitReached,
    MessageTooLarge,
    PermissionDenied,
    TooManyRequests,
    TooManyStreams,
    Unavailable,
    UnreadableRequest,
    UnsupportedVersion,
    WrongCluster,
)
from etcdmeta.rpc.errors import (
    AMBIGUOUS_REASON,
    COMPACT_REVISION_KEY,
    COMPACTED_REASON,
    DETAILS_KEY,
    ERROR_DOMAIN,
    FUTURE_REVISION_REASON,
    error_to_status,
)
from etcdmeta.rpc.forwarding import MAX_HOPS, ForwardedCall, escape_address, forwarding, is_from_agent, read_via
from etcdmeta.rpc.pb import agent_pb2 as pb
from etcdmeta.rpc.pb import node_pb2
from etcdmeta.store import MetaStore
from etcdmeta.store.operations import ACTING_FOR
from etcdmeta.threads import Threads

log = logging.getLogger("etcdmeta.agent")

SERVICE_NAME = "etcdmeta.agent.v1.Metadata"
_SERVICES = (*pb.DESCRIPTOR.services_by_name.values(), *node_pb2.DESCRIPTOR.services_by_name.values())
SERVICE_NAMES = tuple(service.full_name for service in _SERVICES)
_SCHEMAS = {method.name: method for service in _SERVICES for method in service.methods}
_NAMES_BY_PATH = {f"/{method.containing_service.full_name}/{name}": name for name, method in _SCHEMAS.items()}

P = ParamSpec("P")
T = TypeVar("T")
M = TypeVar("M", bound=Message)

Method = Callable[["Call", Any], Awaitable[Message | None]]
"""Implements a method of the service. Gets the call and the request. A unary method returns its response, a streaming
one writes to the call."""
StandardMethod = Callable[[grpc.aio.ServicerContext], Awaitable[None]]
"""Implements a method of gRPC's standard services, which every client may call. Reads and writes by itself."""

_STREAMING_METHODS = frozenset(name for name, method in _SCHEMAS.items() if method.server_streaming) | {
    "/grpc.health.v1.Health/Watch",
    "/grpc.reflection.v1alpha.ServerReflection/ServerReflectionInfo",
}
_ANY_DEADLINE = frozenset({"Watch", "WatchShardMap", "WatchTasks", "Status"})

RESPONSE_MARGIN_SECONDS = 0.1
"""An agent answers this long before the caller's deadline, so that the answer arrives in time. If the deadline is
short, the margin is a fifth of the remaining time."""


@dataclass(frozen=True, slots=True)
class Call:
    """One call of a client, as the methods see it."""

    dispatcher: Dispatcher
    context: grpc.aio.ServicerContext
    method: str
    client: str
    """Identifies the client: see `etcdmeta.agent.authorization.client_name`."""
    access: Access
    deadline: float
    """Monotonic seconds; infinite if the client has set no deadline."""
    via: tuple[str, ...]
    """Addresses of the agents that forwarded the call, first to last."""
    needs_whole_records: bool
    """For another agent and for a recovery. Both would pass on a record without its secrets as if it were complete."""

    @property
    def actor_suffix(self) -> str:
        """The end of the actor in the history: this agent, and the name in the caller's certificate.

        A caller can claim to be "x via y" itself, so only the part after the last " via " is reliable.
        """
        return f" via {self.dispatcher.info.name}" + (f", {self.access.name}" if self.access.name else "")

    def deadline_within(self, seconds: float = math.inf) -> float:
        """Time by which the method must finish, in monotonic seconds: the caller's deadline less a margin for the
        answer, and at most ``seconds`` from now."""
        now = time.monotonic()
        left = self.deadline - now
        return now + min(seconds, max(0.0, left - min(RESPONSE_MARGIN_SECONDS, left / 5)))

    def remaining_seconds(self) -> float:
        """Seconds until `deadline_within`."""
        return self.deadline_within() - time.monotonic()

    async def run_in_thread(self, work: Callable[P, T], *args: P.args, **kwargs: P.kwargs) -> T:
        """Runs blocking work in a thread. Raises `TooManyRequests` instead of waiting for a free one."""

        def run() -> T:
            with forwarding(ForwardedCall(self.via, self.deadline_within())):
                return work(*args, **kwargs)

        return await asyncio.wrap_future(self.dispatcher.submit(run, self.client))

    async def commit_in_thread(self, work: Callable[P, T], *args: P.args, **kwargs: P.kwargs) -> T:
        """Like `run_in_thread`. The history names the calling database as the author of the work's commands."""

        def run() -> T:
            before = ACTING_FOR.set(f"database{self.actor_suffix}")
            try:
                return work(*args, **kwargs)
            finally:
                ACTING_FOR.reset(before)

        return await self.run_in_thread(run)

    def write(self, message: bytes) -> Awaitable[None]:
        """Sends a message. Waits until gRPC has accepted it, which can take as long as the client does not read.

        Raises an error if the client of a stream has lost its access.
        """
        if self.access.confirm is not None:
            self.access.confirm()
        if not self.access.sees_secrets:
            message = self._hide_secrets(message)
        # Returns gRPC's awaitable as it is: another coroutine would cost too much at tens of thousands of calls a
        # second.
        self.dispatcher.info.bytes_sent += len(message)
        written: Awaitable[None] = self.context.write(message)
        return written

    def _hide_secrets(self, message: bytes) -> bytes:
        hidden = hide_secrets(self.method, message)
        if hidden is not None and self.needs_whole_records:
            raise PermissionDenied(
                f"{self.client} may only read, and a subscription has a token",
                value=self.client,
                rule="an agent and a recovery need the tokens of subscriptions, which only nodes and admins see",
                remedy="use the certificate of a node or an admin, or one with the right to execute",
            )
        return hidden or message

    async def write_chunk(self, message: bytes) -> None:
        """Sends one chunk of a snapshot. Raises `ReaderStalled` if the client does not read.

        Watches do not need this function: they hold only one message in memory, so they may wait for a slow client.
        """
        pending = asyncio.ensure_future(self.write(message))
        try:
            await asyncio.wait_for(asyncio.shield(pending), self.dispatcher.limits.stall_timeout)
        except TimeoutError:
            raise ReaderStalled(pending) from None


class ReaderStalled(Exception):
    """A client does not read the snapshot that it is being sent."""

    def __init__(self, pending_write: asyncio.Future[None]) -> None:
        super().__init__("the client does not read")
        self.pending_write = pending_write


class Dispatcher(grpc.GenericRpcHandler):  # type: ignore[misc]  # grpc has no types
    """gRPC's handler for all methods of all services; see the module's description. Belongs to one event loop."""

    def __init__(
        self,
        methods: Mapping[str, Method],
        standard_methods: Mapping[str, StandardMethod],
        store: MetaStore,
        watch_cache: WatchCache,
        info: AgentInfo,
        authorizer: CertificateAuthorizer,
        tokens: NodeTokens | None,
        limits: Limits,
    ) -> None:
        """``methods``: by their names in the schema, for example ``Fetch``. ``standard_methods``: by their paths, for
        example ``/grpc.health.v1.Health/Check``. ``tokens``: if clients need one."""
        self._methods = methods
        self._standard_methods = standard_methods
        self._store = store
        self._watch_cache = watch_cache
        self.info = info
        self.limits = limits
        self._authorizer = authorizer
        self._tokens = tokens
        self._threads = Threads("request", self.limits.max_requests, are_kept=True)
        self._log_throttle = LogThrottle()

    # --- limits

    def submit(self, work: Callable[[], T], client: str) -> Future[T]:
        """Starts work in a thread. Raises `TooManyRequests`."""
        running = self.info.requests
        clients = list(running.copy().values())  # a copy, because threads remove their entries
        own = clients.count(client), self.limits.max_requests_per_client
        _check_limits(TooManyRequests, client, "requests", (len(clients), self.limits.max_requests), own)
        future = self._threads.submit(work)
        running[future] = client
        future.add_done_callback(running.pop)
        return future

    @contextmanager
    def _count_call(self, client: str, name: str) -> Iterator[None]:
        """Counts a call while the block runs. Raises `TooManyStreams`."""
        info, is_stream = self.info, name in _STREAMING_METHODS
        streams = info.streams if is_stream else 0, self.limits.max_streams
        _check_limits(
            TooManyStreams, client, "calls", streams, (info.calls[client], self.limits.max_streams_per_client)
        )
        info.calls[client] += 1
        info.streams += is_stream
        try:
            yield
        finally:
            info.streams -= is_stream
            info.calls[client] -= 1
            if not info.calls[client]:
                del info.calls[client]

    def close(self) -> None:
        """Does not wait for threads whose clients are gone. They end at their deadline, or with the store."""
        self._threads.close()
        self._threads.cancel_waiting()

    # --- calls

    def service(self, details: grpc.HandlerCallDetails) -> grpc.RpcMethodHandler:
        """Returns the handler of a method."""
        name = _NAMES_BY_PATH.get(details.method, details.method)

        async def handle(_: Any, context: grpc.aio.ServicerContext) -> None:
            await self._dispatch(name, context)

        # Unary methods are handled as streams, too, which is the same on the wire. For a unary request, gRPC itself
        # would wait for the body without a limit, before any of our code runs.
        return grpc.stream_stream_rpc_method_handler(handle)

    async def _dispatch(self, name: str, context: grpc.aio.ServicerContext) -> None:
        client = client_name(context)
        request: Any = None
        try:
            with self._count_call(client, name):
                if name in self._standard_methods:
                    await self._standard_methods[name](context)
                    return
                method = self._methods.get(name)
                if method is None:
                    raise UnsupportedVersion(
                        "this agent does not have the called method",
                        rule=f"it serves {', '.join(SERVICE_NAMES)}, gRPC's health service and reflection",
                        remedy="upgrade the agent or the client; `etcdmeta agent status` shows the agent's version",
                    )
                access = await self._admit(name, context)
                self._watch_cache.check_open()
                via = self._check_via(context)
                request = await self._receive(name, context)
                if name == "Execute" and adds_node(request) and Right.JOIN not in access.rights:
                    self._authorizer.check("Join", context)  # for its error
                deadline = _check_deadline(name, request, context, self.limits)
                needs_whole = is_from_agent(context.invocation_metadata()) or (name == "Fetch" and request.last_good)
                call = Call(self, context, name, client, access, deadline, via, needs_whole)
                try:
                    response = await method(call, request)
                except ReaderStalled as stalled:
                    # The method has ended, which frees the snapshot. But gRPC sends an error only after the client has
                    # read the pending message. If the client is gone, gRPC's pings notice that and end this call.
                    await stalled.pending_write
                    raise Unavailable(
                        f"the client did not read from this stream for {self.limits.stall_timeout:g} s",
                        rule="a client must read a snapshot without long pauses, because it occupies memory",
                        remedy="ask again",
                    ) from None
                if response is not None:
                    await call.write(response.SerializeToString())
        except (asyncio.CancelledError, grpc.aio.AbortError):
            raise
        except Exception as error:  # logged by _abort
            if context.cancelled() or isinstance(error, grpc.aio.InternalError):
                raise asyncio.CancelledError from error  # the client is gone
            is_known = name in self._methods or name in self._standard_methods
            await self._abort(context, error, name if is_known else "an unknown method", client, request)

    async def _admit(self, name: str, context: grpc.aio.ServicerContext) -> Access:
        if self._tokens is None:
            access = self._authorizer.check(name, context)
        else:  # Clients have no certificates then.
            values = (value for key, value in context.invocation_metadata() or () if key == "authorization")
            access = FULL_ACCESS._replace(confirm=await self._tokens.require(list_tokens(values)))
        # An admin who drops itself must still learn the outcome.
        return access if access.confirm is None or name in _STREAMING_METHODS else access._replace(confirm=None)

    def _check_via(self, context: grpc.aio.ServicerContext) -> tuple[str, ...]:
        """Returns the agents that forwarded the call. Raises `Unavailable` for a circle or too many agents."""
        via = read_via(context.invocation_metadata())
        if not via:
            return ()
        shown = " -> ".join(via)[:200]
        own = self.info.address
        if own and escape_address(own) in via:
            raise Unavailable(
                f"agents forward a call in a circle: {shown} -> {own}",
                value=own,
                rule="an agent that delegates needs an agent that reaches etcd, directly or through another one",
                remedy="find an agent that reaches etcd: `etcdmeta agent status`",
            )
        if len(via) > MAX_HOPS or (isinstance(self._store.strategy, DelegatingStrategy) and len(via) == MAX_HOPS):
            raise Unavailable(
                f"{len(via)} agents have forwarded this call ({shown}), and this agent would forward it again",
                value=len(via),
                rule=f"at most {MAX_HOPS} agents may forward a call",
                remedy="let agents delegate to one that reaches etcd: `etcdmeta agent status` shows which",
            )
        return via

    async def _receive(self, name: str, context: grpc.aio.ServicerContext) -> Any:
        """Reads a request, and checks its cluster."""
        request: Any = await receive(context, GetMessageClass(_SCHEMAS[name].input_type), self.limits)
        if request.cluster not in {"", self._store.cluster_name}:
            raise WrongCluster(
                f"this agent serves the cluster {self._store.cluster_name!r}, not {request.cluster!r}",
                value=request.cluster,
                rule="a request names the agent's cluster, or none",
                remedy="ask an agent of that cluster, or check --cluster",
            )
        return request

    async def _abort(
        self, context: grpc.aio.ServicerContext, error: Exception, method: str, client: str, request: Any
    ) -> NoReturn:
        """Ends a call with an error, and logs it under a new incident id, which the client gets, too.

        An exception that is not an `EtcdMetaError` is a defect. The client gets no details of it; the log has the
        traceback.

        Raises `asyncio.CancelledError` if the client is already gone.
        """
        incident = secrets.token_hex(8)
        status = to_response_status(error, incident=incident, operation_id=_operation_id(request))
        reason = error.reason if isinstance(error, EtcdMetaError) else type(error).__name__
        if status.code == code_pb2.INTERNAL:
            log.error("incident %s: %s for %s failed: %s: %s", incident, method, client, reason, error, exc_info=error)
        else:
            is_repetitive = isinstance(error, _REPETITIVE_ERRORS)
            left_out = self._log_throttle.check((method, type(error).__name__, client)) if is_repetitive else 0
            level = logging.DEBUG if left_out is None else logging.INFO
            more = f" ({left_out} similar refusals were not logged)" if left_out else ""
            log.log(level, "incident %s: %s for %s: %s: %s%s", incident, method, client, reason, error, more)
        try:
            await context.abort(_GRPC_CODES[status.code], status.message, ((DETAILS_KEY, status.SerializeToString()),))
        except grpc.aio.InternalError as gone:  # the deadline has passed, or the connection is closed
            raise asyncio.CancelledError from gone
        raise AssertionError("abort always raises")


def _check_limits(
    error_type: type[LimitReached], client: str, what: str, total: tuple[int, int], own: tuple[int, int]
) -> None:
    """Raises an error if a limit is reached. ``total``, ``own``: count and limit for all clients, and for this one."""
    for owner, (count, maximum) in (("", total), (f" of {client}", own)):
        if count >= maximum:
            raise error_type(
                f"this agent already serves {count} {what}{owner}",
                value=maximum,
                rule=f"an agent serves at most {total[1]} {what}, and at most {own[1]} of one client",
                remedy="try again in a moment, share one stream within a process, or ask another agent",
            )


async def receive(context: grpc.aio.ServicerContext, message_type: type[M], limits: Limits) -> M:
    """Reads the request of a call. Raises `UnreadableRequest` and `MessageTooLarge`."""
    try:
        async with asyncio.timeout(limits.receive):
            raw = await context.read()
    except TimeoutError:
        raise UnreadableRequest(
            f"the request did not arrive completely within {limits.receive:g} s",
            value=limits.receive,
            rule=f"this agent waits {limits.receive:g} s for a request",
            remedy="send the whole request at once",
        ) from None
    if raw is grpc.aio.EOF:
        raise UnreadableRequest(
            "the call contains no request", rule=f"this method takes one {message_type.DESCRIPTOR.full_name}"
        )
    return decode_request(raw, message_type, limits)


def decode_request(raw: bytes, message_type: type[M], limits: Limits) -> M:
    """Raises `UnreadableRequest` and `MessageTooLarge`."""
    if len(raw) > limits.max_request_bytes:
        raise MessageTooLarge(
            f"the request is too large: {len(raw)} bytes",
            value=len(raw),
            rule=f"this agent accepts requests of at most {limits.max_request_bytes} bytes",
            remedy="send fewer commands at once",
        )
    try:
        return message_type.FromString(raw)
    except DecodeError:
        type_name = message_type.DESCRIPTOR.full_name
        raise UnreadableRequest(
            f"cannot decode the request ({len(raw)} bytes) as {type_name}",
            value=len(raw),
            rule=f"this method takes one {type_name}",
        ) from None


def adds_node(request: pb.ExecuteRequest) -> bool:
    """Whether a request contains a command that adds a node to the cluster. That also requires the right to join.

    No other command does: ``init cluster`` adds no node, and accepting a restore or raising the start of the ledger
    repairs an existing cluster.
    """
    return any(operation.command.name in {JoinNode.NAME, AddNode.NAME} for operation in request.operations)


def _check_deadline(name: str, request: Any, context: grpc.aio.ServicerContext, limits: Limits) -> float:
    """Returns the call's deadline in monotonic seconds; infinite without one. Raises `DeadlineInvalid`.

    Watches and Status may have any deadline or none. Fetch needs one only if it waits for changes.
    """
    left: float | None = context.time_remaining()
    is_optional = name in _ANY_DEADLINE or (name == "Fetch" and not request.wait)
    if (left is None and not is_optional) or (
        left is not None and left > limits.max_deadline and name not in _ANY_DEADLINE
    ):
        raise DeadlineInvalid(
            f"the call of {name} has no deadline"
            if left is None
            else f"the deadline of {name} is too long: {left:.0f} s",
            value=None if left is None else round(left),
            rule=f"a call that waits needs a deadline of at most {limits.max_deadline:g} s",
            remedy="set such a deadline (grpcurl: -max-time SECONDS), and repeat the call when it has passed",
        )
    return math.inf if left is None else time.monotonic() + left


def _operation_id(request: Any) -> str:
    """The operation id in a request, to include in errors. Empty without one."""
    if isinstance(request, pb.ExecuteRequest):
        return request.operations[0].id if request.operations else ""
    return getattr(request, "operation_id", "")


# --- Errors.

_REPETITIVE_ERRORS = (Unavailable, LimitReached, TimeoutError, AccessRefused)
"""Errors that all callers get for as long as a problem lasts. The log has only some of them (`LogThrottle`)."""
_GRPC_CODES = {code.value[0]: code for code in grpc.StatusCode}


def to_response_status(error: Exception, *, incident: str, operation_id: str) -> status_pb2.Status:
    """Converts any exception of a method to the status that the client gets."""
    match error:
        case Compacted():
            reason, code, message = COMPACTED_REASON, code_pb2.OUT_OF_RANGE, str(error)
        case FutureRevision():
            reason, code, message = FUTURE_REVISION_REASON, code_pb2.OUT_OF_RANGE, "that revision does not exist yet"
        case Ambiguous():
            reason, code = AMBIGUOUS_REASON, code_pb2.UNKNOWN
            message = "etcd did not confirm whether the write happened"
            if error.refusal is not None:
                message += f": {error.refusal}"
        case TimeoutError() if not isinstance(error, EtcdMetaError):
            late = Unavailable("the call ran out of time", rule="a call must finish before its deadline")
            return error_to_status(late, incident=incident, operation_id=operation_id)
        case _:
            return error_to_status(error, incident=incident, operation_id=operation_id)
    info = error_details_pb2.ErrorInfo(reason=reason, domain=ERROR_DOMAIN, metadata={"incident": incident})
    if isinstance(error, Compacted) and error.compact_revision:
        info.metadata[COMPACT_REVISION_KEY] = str(error.compact_revision)
    status = status_pb2.Status(code=code, message=message)
    status.details.add().Pack(info)
    return status


LOG_INTERVAL_SECONDS = 10.0
"""Similar refusals are logged at most once in this time."""
_MAX_TRACKED_KINDS = 1000


class LogThrottle:
    """Keeps repeated refusals out of the log: while etcd is unreachable or the agent is full, every call is refused."""

    def __init__(self) -> None:
        # Time of the last logged refusal of each kind, and the number of refusals since then.
        self._logged: dict[Hashable, tuple[float, int]] = {}

    def check(self, kind: Hashable) -> int | None:
        """Whether to log a refusal of this kind now.

        Returns None if it must not be logged, otherwise the number of similar refusals that were left out before it.
        """
        now = time.monotonic()
        logged_at, left_out = self._logged.get(kind, (-math.inf, 0))
        if now - logged_at < LOG_INTERVAL_SECONDS:
            self._logged[kind] = logged_at, left_out + 1
            return None
        if len(self._logged) >= _MAX_TRACKED_KINDS:
            self._logged.clear()
        self._logged[kind] = now, 0
        return left_out
