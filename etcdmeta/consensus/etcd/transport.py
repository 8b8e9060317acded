"""`EtcdTransport`: calls to etcd's members, with the token of a user if etcd requires one."""

from __future__ import annotations

import logging
import threading
import time
from collections import Counter
from contextlib import suppress
from functools import partial
from types import SimpleNamespace
from typing import TYPE_CHECKING, Any

import grpc

from etcdmeta.consensus.channels import ClientTls, Endpoint, code_and_message, drop_traceback
from etcdmeta.consensus.etcd import errors
from etcdmeta.consensus.etcd.messages import rpc
from etcdmeta.consensus.etcd.watchdog import MemberWatchdog
from etcdmeta.consensus.interrupts import uninterrupted
from etcdmeta.consensus.transport import Metadata, ServerChannel, Transport
from etcdmeta.errors import PermissionDenied, Unavailable
from etcdmeta.model.outages import timed_out

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence

log = logging.getLogger("etcdmeta.follower")

_HAS_LEADER = ("hasleader", "true")
"""Metadata that makes a member refuse the call if it has no leader. Otherwise it might never answer."""
_METHODS_WITHOUT_LEADER = frozenset({"txn", "status"})
"""Methods that are sent without `_HAS_LEADER`. A transaction may wait for an election, and a member can report its
status without a leader."""
_METHODS_ABOUT_ONE_MEMBER = frozenset({"status", "alarm"})
"""These examine a member, so no other one could answer instead. They are sent with the present token, because a new
sign-in needs a majority."""
_PROBE_REQUEST = rpc.RangeRequest(key=b"\0", count_only=True)
_SUSPICIOUS_SILENCE = 0.15
"""If a call fails after at least these seconds, the member may be waiting for the index in its token."""
TOKEN_RENEWALS = 3
"""For one request. The next token may come from another thread and member, and a member refuses a token until it has
applied the sign-in (etcd's issue 18437)."""


class EtcdTransport(Transport):
    """The channels to all members of an etcd cluster.

    If there is a user, the transport signs in and sends the token with each call. A token is valid on every member.
    etcd3 passes it to gRPC as call credentials, which newer versions of gRPC refuse on a channel without TLS. Plain
    metadata works on both.

    A simple token contains the raft index of its sign-in. An etcd that was restored from a snapshot does not refuse it,
    but waits for that index (failure mode F17, schemas/README.md). So the token is also renewed after a watch has
    failed, and before the next call to a member that has not answered.
    """

    service, server = "etcd", "etcd member"
    remedy = "a majority of etcd's members must be running and reachable"

    def __init__(self, endpoints: Sequence[Endpoint], tls: ClientTls, user: str | None, password: str | None) -> None:
        super().__init__({str(endpoint): endpoint for endpoint in endpoints}, tls)
        self._user, self._password = user, password
        self._token: str | None = None if user else ""
        """None before the sign-in; empty if none is needed."""
        self._doubted: dict[str, str] = {}
        """For each member, the token that must be renewed before it is sent there again."""
        self._sign_in_locks: dict[str, threading.Lock] = {}
        """One for each member, so that a frozen one does not keep other threads from signing in."""
        self._give_ups: Counter[str] = Counter()
        self.watchdog = MemberWatchdog(self)

    @property
    def signed_in_user(self) -> str | None:
        """The user whose password etcd has accepted. None before that, and if etcd's authentication is off."""
        return self._user if self._token else None

    @property
    def has_user(self) -> bool:
        return bool(self._user)

    def make_stub(self, channel: Any) -> Any:
        lease = rpc.LeaseStub(channel)
        return SimpleNamespace(
            range=rpc.KVStub(channel).Range,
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
            watch=partial(_open_stream, rpc.WatchStub(channel).Watch),
        )

    def metadata(self, method: str) -> Metadata:
        if method == "authenticate":
            return (_HAS_LEADER,)
        token = (("token", self._token),) if self._token else ()
        return token if method in _METHODS_WITHOUT_LEADER else (*token, _HAS_LEADER)

    def to_exception(self, error: grpc.RpcError, endpoint: str, *, repeatable: bool) -> Exception:
        return errors.call_error(error, endpoint, repeatable=repeatable)

    def call(self, endpoint: str, method: str, request: Any, deadline: float, *, repeatable: bool = True) -> Any:
        if method in _METHODS_ABOUT_ONE_MEMBER:
            return super().call(endpoint, method, request, deadline, repeatable=repeatable)
        self.check_usable()
        with self.watchdog.observing(endpoint):
            return super().call(endpoint, method, request, deadline, repeatable=repeatable)

    def start_probe(self, channel: ServerChannel) -> Any:
        """Starts a linearizable read that waits for a connection, and returns gRPC's future. It has no deadline."""
        return channel.stub.range.future(_PROBE_REQUEST, metadata=(_HAS_LEADER,), wait_for_ready=True)

    def start_call(self, endpoint: str, method: str, request: Any, deadline: float) -> Any:
        """Repeats a request if etcd refused the token.

        Such a request had no effect, because etcd checks the token before it proposes a change, and again before it
        applies it.
        """
        token = self._token if method in _METHODS_ABOUT_ONE_MEMBER and self._token else self.sign_in(endpoint, deadline)
        for _ in range(TOKEN_RENEWALS):
            sent_at = time.monotonic()
            try:
                return super().start_call(endpoint, method, request, deadline)
            except grpc.RpcError as error:
                if token and time.monotonic() - sent_at >= _SUSPICIOUS_SILENCE:
                    self._doubted[endpoint] = token
                if not self._user or not errors.needs_new_token(*code_and_message(error), had_token=bool(token)):
                    raise
                drop_traceback(error)
            token = self.sign_in(endpoint, deadline, refused=token)
        return super().start_call(endpoint, method, request, deadline)

    def give_up(self, endpoint: str, *, instead: str) -> None:
        self._give_ups[endpoint] += 1
        super().give_up(endpoint, instead=instead)

    def doubt_token(self) -> None:
        """Renews the token before the next call to any member."""
        if token := self._token:
            self._doubted = dict.fromkeys(self.endpoints, token)

    def sign_in(self, endpoint: str, deadline: float, refused: str | None = None) -> str:
        """Gets a token from this member if there is none yet, or only a refused or doubted one.

        If several threads need a new token from a member, one signs in. Raises an `EtcdMetaError`.
        """
        if self._token is not None and self._token not in (refused, self._doubted.get(endpoint)):
            return self._token
        lock = self._sign_in_locks.setdefault(endpoint, threading.Lock())
        give_ups = self._give_ups[endpoint]
        timeout = max(0.0, min(deadline - time.monotonic(), threading.TIMEOUT_MAX))
        if not lock.acquire(timeout=timeout):
            raise timed_out(f"{endpoint} did not answer the sign-in in time", endpoint)
        try:
            if self._give_ups[endpoint] != give_ups:  # otherwise each waiting thread would try this member in turn
                raise timed_out(f"{endpoint} did not answer in time", endpoint)
            if self._token in (None, refused, self._doubted.get(endpoint)):
                request = rpc.AuthenticateRequest(name=self._user, password=self._password)
                try:
                    self._token = super().start_call(endpoint, "authenticate", request, deadline).token
                except grpc.RpcError as error:
                    # Like etcd's own clients, accept a user although this etcd does not require one.
                    if "authentication is not enabled" not in code_and_message(error)[1]:
                        raise self.record_failure(error, endpoint) from error
                    self._token = ""
                self._doubted = {}  # a new JWT can be equal to the old one
            assert self._token is not None
            return self._token
        finally:
            lock.release()

    def stream_range(self, endpoint: str, request: Any, deadline: float) -> Iterator[Any]:
        """The key-values of a range in chunks, none of them empty. They may end at any key, without an error.

        Members before etcd 3.7 and etcd's gRPC proxy send nothing. The caller reads the rest with ``range``, and learns
        of a lasting error there.
        """
        call = self.start_call(endpoint, "range_stream", request, deadline)
        receive = uninterrupted(lambda: next(call, None))
        try:
            while (chunk := receive()) is not None:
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
        recently_reached = self.picker.recently_reached(time.monotonic())
        if recently_reached is not None:
            return recently_reached

        def probe(endpoint: str, until: float) -> str:
            with suppress(PermissionDenied):  # the user may not read this key, but the member answered with a quorum
                self.call(endpoint, "range", _PROBE_REQUEST, until)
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
