"""`EtcdTransport`: calls to etcd's members, with the token of a user if etcd requires one."""

from __future__ import annotations

import logging
import threading
import time
from contextlib import suppress
from functools import partial
from types import SimpleNamespace
from typing import TYPE_CHECKING, Any

import grpc

from etcdmeta.consensus.base import Ambiguous, Compacted, FutureRevision
from etcdmeta.consensus.channels import RECENT_ANSWER_SECONDS, ClientTls, Endpoint, code_and_message, drop_traceback
from etcdmeta.consensus.etcd import errors
from etcdmeta.consensus.etcd.guard import EtcdGuard
from etcdmeta.consensus.etcd.http_status import read_http_status
from etcdmeta.consensus.etcd.messages import rpc
from etcdmeta.consensus.etcd.tokens import HAS_LEADER, PROBE_REQUEST, SUSPICIOUS_SILENCE, TokenKeeper
from etcdmeta.consensus.etcd.watchdog import SERVED_CODES, MemberWatchdog
from etcdmeta.consensus.grpc_threads import starting_call
from etcdmeta.consensus.interrupts import uninterrupted
from etcdmeta.consensus.transport import Metadata, ServerChannel, Transport
from etcdmeta.errors import AccessRefused, EtcdMetaError, Fenced, PermissionDenied, Unavailable
from etcdmeta.model.outages import TRY_AGAIN

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Sequence

    from etcdmeta.consensus.base import MemberStatus
    from etcdmeta.consensus.etcd.password import Password

log = logging.getLogger("etcdmeta.follower")

_METHODS_WITHOUT_LEADER = frozenset({"txn", "status", "local_range"})
"""Methods that are sent without `HAS_LEADER`. A transaction may wait for an election, and a member can report its
status and its own data without a leader."""
_METHODS_ABOUT_ONE_MEMBER = frozenset({"status", "alarm"})
"""These examine a member, so no other one could answer instead. They are sent with the present token, because a new
sign-in needs a majority."""
SLOW_CALL_TIMEOUT = 5.0
"""Seconds for a small call to a member that is slow, but not frozen."""
TOKEN_RENEWALS = 3
"""For one request. The next token may come from another thread and member, and a member refuses a token until it has
applied the sign-in (etcd's issue 18437)."""
_REFUSALS_OF_ONE_ETCD = (AccessRefused, Compacted, Fenced, FutureRevision)
"""Another etcd could answer otherwise. An error has no header that would show which etcd has sent it."""
_ANY_WATCH = rpc.WatchRequest(create_request=rpc.WatchCreateRequest(key=b"\0"))


class EtcdTransport(Transport):
    """The channels to all members of an etcd cluster.

    If there is a user, the transport signs in and sends the token with each call. A token is valid on every member.
    etcd3 passes it to gRPC as call credentials, which newer versions of gRPC refuse on a channel without TLS. Plain
    metadata works on both.
    """

    service, server = "etcd", "etcd member"
    remedy = TRY_AGAIN

    def __init__(self, endpoints: Sequence[Endpoint], tls: ClientTls, user: str | None, password: Password) -> None:
        super().__init__({str(endpoint): endpoint for endpoint in endpoints}, tls)
        self._user = user
        self.guard = EtcdGuard(self)
        self.watchdog = MemberWatchdog(self)
        self.tokens = TokenKeeper(self, self.watchdog, user, password)

    @property
    def signed_in_user(self) -> str | None:
        """The user whose password etcd has accepted. None before that, and if etcd's authentication is off."""
        return self._user if self.tokens.token else None

    @property
    def has_user(self) -> bool:
        return bool(self._user)

    def make_stub(self, channel: Any) -> Any:
        lease, read, watch = rpc.LeaseStub(channel), rpc.KVStub(channel).Range, rpc.WatchStub(channel).Watch
        return SimpleNamespace(
            range=read,
            local_range=read,
            range_stream=channel.unary_stream(
                "/etcdserverpb.KV/RangeStream", rpc.RangeRequest.SerializeToString, rpc.RangeStreamResponse.FromString
            ),
            # Takes a serialized request, because the size of the request was checked before.
            txn=channel.unary_unary("/etcdserverpb.KV/Txn", None, rpc.TxnResponse.FromString),
            authenticate=rpc.AuthStub(channel).Authenticate,
            grant_lease=lease.LeaseGrant,
            keep_alive=partial(_first_response, lease.LeaseKeepAlive),
            revoke_lease=lease.LeaseRevoke,
            status=rpc.MaintenanceStub(channel).Status,
            alarm=rpc.MaintenanceStub(channel).Alarm,
            member_list=rpc.ClusterStub(channel).MemberList,
            watch=partial(_open_stream, watch),
            identify=partial(_first_response, watch),
        )

    def metadata(self, method: str, endpoint: str) -> Metadata:  # noqa: ARG002 - the same for all members
        if method == "identify":
            return ()
        token = (("token", self.tokens.token),) if self.tokens.token else ()
        return token if method in _METHODS_WITHOUT_LEADER else (*token, HAS_LEADER)

    def to_exception(self, error: grpc.RpcError, endpoint: str, *, repeatable: bool) -> Exception:
        return errors.call_error(error, endpoint, repeatable=repeatable)

    def call(self, endpoint: str, method: str, request: Any, deadline: float, *, repeatable: bool = True) -> Any:
        if method in _METHODS_ABOUT_ONE_MEMBER:
            return self._examine(self.start_call, endpoint, method, request, deadline)
        self.check_usable()
        self.check_etcd(endpoint, deadline)  # The watchdog must not take the wait for the member's silence.
        try:
            with self.watchdog.observing(endpoint):
                return super().call(endpoint, method, request, deadline, repeatable=repeatable)
        except _REFUSALS_OF_ONE_ETCD:
            if len(self.endpoints) > 1:
                self.check_etcd(endpoint, deadline, self.read_etcd_id(endpoint, deadline))
            raise

    def check_etcd(self, endpoint: str, deadline: float, etcd_id: int | None = None) -> None:
        """Raises `Unavailable` for another etcd than ours. ``etcd_id``: from a response; None before a request."""
        try:
            if etcd_id is None:
                self.guard.check_endpoint(endpoint, deadline)
            else:
                self.guard.check_response(endpoint, etcd_id, deadline)
        except Unavailable:
            self.picker.mark_failed(endpoint, time.monotonic())
            raise

    def read_etcd_id(self, endpoint: str, deadline: float) -> int:
        """Opens a watch, because etcd answers that with a header even without a leader and without a token."""
        response = self._examine(super().start_call, endpoint, "identify", _ANY_WATCH, deadline)
        if not response.header.cluster_id:  # etcd's gRPC proxy has answered itself
            response = self.read_locally(endpoint, self.guard.cluster_key or PROBE_REQUEST.key, deadline)
        return int(response.header.cluster_id)

    def read_locally(self, endpoint: str, key: bytes, deadline: float) -> Any:
        """What the member itself has, whichever etcd it belongs to."""
        if self.guard.choice.ids.get(endpoint) != self.guard.choice.etcd_id:
            self.tokens.doubt(self.tokens.token, [endpoint])  # It could wait for the index in another etcd's token.
        request = rpc.RangeRequest(key=key, serializable=True)
        return self._examine(self._send_with_token, endpoint, "local_range", request, deadline)

    @uninterrupted
    def _examine(self, send: Callable[..., Any], endpoint: str, method: str, request: Any, deadline: float) -> Any:
        """An answer does not make the member the one that gets the next transaction, because it may have no leader."""
        try:
            return send(endpoint, method, request, deadline)
        except grpc.RpcError as error:
            drop_traceback(error)
            exception = self.explain_failure(error, endpoint, repeatable=True, deadline=deadline)
            if isinstance(exception, Unavailable):
                self.picker.mark_failed(endpoint, time.monotonic())
            raise exception from error

    @uninterrupted
    def read_http_status(self, endpoint: str, deadline: float) -> MemberStatus | None:
        """See `read_http_status`."""
        return read_http_status(self._addresses[endpoint], self._tls, deadline)

    def least_timeout(self) -> float:
        """While all members are slow, another one would be no faster, and a repeated request adds to their load."""
        return SLOW_CALL_TIMEOUT if self.watchdog.slow_seconds() else 0.0

    def start_probe(self, channel: ServerChannel) -> Any:
        """Starts a linearizable read that waits for a connection, and returns gRPC's future. It has no deadline."""
        with starting_call(channel.channel):
            return channel.stub.range.future(PROBE_REQUEST, metadata=(HAS_LEADER,), wait_for_ready=True)

    def has_served(self, endpoint: str, probe: Any) -> bool:
        """Whether a finished probe shows that the member has a majority, and belongs to our etcd."""
        etcd_id = probe.result().header.cluster_id if probe.code() is grpc.StatusCode.OK else 0
        return probe.code() in SERVED_CODES and self.guard.choice.find_refusal(endpoint, etcd_id) is None

    def start_call(self, endpoint: str, method: str, request: Any, deadline: float) -> Any:
        """Only for unary methods. Returns only responses of our etcd."""
        self.check_etcd(endpoint, deadline)
        response = self._send_with_token(endpoint, method, request, deadline)
        try:
            self.check_etcd(endpoint, deadline, response.header.cluster_id)
        except EtcdMetaError as error:
            if method == "txn":  # That etcd may yet turn out to be ours.
                raise Ambiguous(error.message) from error
            raise
        return response

    def _send_with_token(self, endpoint: str, method: str, request: Any, deadline: float) -> Any:
        """Repeats a request if etcd refused the token.

        Such a request had no effect, because etcd checks the token before it proposes a change, and again before it
        applies it.
        """
        token = self.tokens.token
        if not (token and method in _METHODS_ABOUT_ONE_MEMBER):
            token = self.tokens.get(endpoint, deadline)
        for _ in range(TOKEN_RENEWALS):
            sent_at = time.monotonic()
            try:
                return super().start_call(endpoint, method, request, deadline)
            except grpc.RpcError as error:
                if token and time.monotonic() - sent_at >= SUSPICIOUS_SILENCE:
                    self.tokens.doubt(token, [endpoint])
                if not self._user or not errors.needs_new_token(*code_and_message(error), had_token=bool(token)):
                    raise
                drop_traceback(error)
            token = self.tokens.get(endpoint, deadline, refused=token)
        return super().start_call(endpoint, method, request, deadline)

    def stream_range(self, endpoint: str, request: Any, deadline: float) -> Iterator[Any]:
        """The key-values of a range in chunks, none of them empty. They may end at any key, without an error.

        Members before etcd 3.7 and etcd's gRPC proxy send nothing. The caller reads the rest with ``range``, and learns
        of a lasting error there.
        """
        call = self._send_with_token(endpoint, "range_stream", request, deadline)

        @uninterrupted
        def receive() -> Any:
            # Only the wait is observed. The time that the caller spends on a chunk says nothing about the member.
            with self.watchdog.observing(endpoint):
                return next(call, None)

        try:
            while (chunk := receive()) is not None:
                self.check_etcd(endpoint, deadline, chunk.range_response.header.cluster_id)
                if chunk.range_response.kvs:
                    yield chunk.range_response.kvs
        except grpc.RpcError as error:
            drop_traceback(error)
            log.debug("RangeStream at %s ended early: %s", endpoint, code_and_message(error)[1])
        finally:
            uninterrupted(call.cancel)()

    def ready_member(self, deadline: float) -> str:
        """A member to send a transaction to: one that has answered just now, or in the last seconds.

        If no member has answered recently, this does a linearizable read. It fails on members without a quorum, and
        then raises `Unavailable`: a definite error, because the transaction was not sent yet.
        """
        self.check_usable()
        # A member that has answered while etcd was slow has a quorum, and the read would use the transaction's time.
        within = max(RECENT_ANSWER_SECONDS, min(self.watchdog.slow_seconds(), 2 * SLOW_CALL_TIMEOUT))
        recently_reached = self.picker.recently_reached(time.monotonic(), within)
        if recently_reached is not None:
            return recently_reached

        request = rpc.RangeRequest(key=self.guard.cluster_key or PROBE_REQUEST.key, count_only=True)

        def probe(endpoint: str, until: float) -> str:
            with suppress(PermissionDenied):  # the user may not read this key, but the member answered with a quorum
                self.call(endpoint, "range", request, until)
            return endpoint

        ready: str = self.try_each(probe, deadline, small=True, wait_for_connection=False)
        return ready


def _open_stream(method: Any, request: Any, **options: Any) -> Any:
    """Starts a bidirectional call with one request, and keeps our side open until the call ends.

    A member would also answer after our side has ended, but ``etcd grpc-proxy`` cancels the call then.
    """
    ended = threading.Event()

    def requests() -> Iterator[Any]:
        yield request
        ended.wait()

    call = method(requests(), **options)
    if not call.add_callback(ended.set):  # it has already ended
        ended.set()
    return call


def _first_response(method: Any, request: Any, **options: Any) -> Any:
    """Uses a bidirectional method like a unary one. Raises `grpc.RpcError`, `Unavailable`."""
    call = _open_stream(method, request, **options)
    try:
        return next(call)
    except StopIteration:
        raise Unavailable("etcd ended the call without an answer") from None
    finally:
        call.cancel()
