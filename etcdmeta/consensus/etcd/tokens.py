"""`TokenKeeper`: the token with which a connection calls an etcd that requires a user (F17, schemas/README.md).

A sign-in costs etcd a bcrypt hash, which it finishes even if the client has given up. If many clients repeated their
sign-ins after a timeout, etcd would soon hash only for calls that have ended. So a connection has one renewal of its
token at a time. It runs in a thread of its own, and outlives the calls that wait for it.

That is not enough for a thousand nodes that need tokens at the same moment. etcd works on all their hashes at once, and
then answers not even pings in time. So a sign-in waits while the member is busy. A client cannot tell that from a slow
network, so it waits no longer than etcd would need for its *competitors*: the clients that may be signing in, too.
Usually it knows of none, and signs in at once.

A simple token contains the raft index of its sign-in. An etcd that was restored from a snapshot does not refuse it, but
waits for that index. So a member's silence casts doubt on the token. A busy member is silent, too, and must not get a
sign-in for that. A renewal therefore first sends the same read with and without a doubted token, and keeps the token if
both are served.
"""

from __future__ import annotations

import math
import random
import threading
import time
from contextlib import suppress
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any

import grpc

from etcdmeta.consensus.channels import code_and_message, drop_traceback
from etcdmeta.consensus.etcd import errors
from etcdmeta.consensus.etcd.messages import rpc
from etcdmeta.consensus.etcd.watchdog import SERVED_CODES, MemberWatchdog
from etcdmeta.consensus.grpc_threads import make_thread_error, starting_call
from etcdmeta.consensus.interrupts import uninterrupted
from etcdmeta.errors import Unavailable
from etcdmeta.model.backoff import backoff_delay
from etcdmeta.model.outages import timed_out

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable

    from etcdmeta.consensus.etcd.password import Password
    from etcdmeta.consensus.transport import Transport

HAS_LEADER = ("hasleader", "true")
"""Metadata that makes a member refuse the call if it has no leader. Otherwise it might never answer."""
PROBE_REQUEST = rpc.RangeRequest(key=b"\0", count_only=True)
_LOCAL_REQUEST = rpc.RangeRequest(key=b"\0", count_only=True, serializable=True)
"""A member answers it without its disk and its peers, so the time of the answer shows whether it lacks CPU."""
SUSPICIOUS_SILENCE = 0.15
"""If a call fails after at least these seconds, the member may be waiting for the index in its token."""

_RENEWAL_SECONDS = 120.0
"""Enough for the hashes of a thousand clients. The watchdog and gRPC's pings end a renewal at a frozen member."""
_DOUBT_SECONDS = 1.0
"""A call waits this long for the renewal of a token that is only doubted. Then it uses that token."""
_BUSY_SECONDS = 0.4
"""A member is busy if a local read takes this much longer than the fastest sign-in, which includes the network."""
_FIRST_DELAY_SECONDS, _MAX_DELAY_SECONDS = 1.0, 20.0
_LEAST_SECONDS_PER_COMPETITOR, _MOST_SECONDS_PER_COMPETITOR = 0.12, 0.36
"""A member that is still busy then is probably busy with other things. Each connection draws its own time, because
they all began to wait together, and the sign-ins of all that are left would make the others lose their leases."""
_UNANSWERED_SECONDS = 3.0
"""A sign-in that fails after this time was not answered. A refused connection or a missing leader shows sooner."""
_LARGEST_CLUSTER = 1000
_JOIN_TIMEOUT_SECONDS = 2.0


@dataclass(slots=True)
class _Renewal:
    endpoint: str
    ended: threading.Event = field(default_factory=threading.Event)
    error: Exception | None = None


class TokenKeeper:
    """Thread-safe."""

    def __init__(self, transport: Transport, watchdog: MemberWatchdog, user: str | None, password: Password) -> None:
        self.token: str | None = None if user else ""
        """None before the sign-in; empty if none is needed."""
        self.competitor_counter: Callable[[], int] | None = None
        """Set while the connection keeps a node live."""
        self._transport = transport
        self._watchdog = watchdog
        self._user, self._password = user, password
        self._doubted: dict[str, str] = {}
        """For each member, the token that must be checked before it is sent there again."""
        self._was_unanswered = False
        """Whether a sign-in has remained unanswered since the last one that succeeded."""
        self._fastest_sign_in = math.inf
        self._lock = threading.Lock()
        self._renewal: _Renewal | None = None

    def doubt(self, token: str | None, endpoints: Iterable[str]) -> None:
        """These members may be waiting for the index in the token."""
        if token:
            self._doubted.update(dict.fromkeys(endpoints, token))

    def get(self, endpoint: str, deadline: float, refused: str | None = None) -> str:
        """The token for a call to this member. Waits for a renewal if there is none, or a refused or doubted one.

        Raises an `EtcdMetaError`.
        """
        token = self.token
        if token is not None and token not in (refused, self._doubted.get(endpoint)):
            return token
        return self._wait_for_token(endpoint, deadline, refused)

    @uninterrupted
    def join(self) -> None:
        """Waits for the renewal. To be called after the transport was closed."""
        if (renewal := self._renewal) is not None:
            renewal.ended.wait(_JOIN_TIMEOUT_SECONDS)

    @uninterrupted
    def _wait_for_token(self, endpoint: str, deadline: float, refused: str | None) -> str:
        now = time.monotonic()
        doubt_deadline = now + min(_DOUBT_SECONDS, (deadline - now) / 2)
        while True:
            with self._lock:
                usable = None if self.token == refused else self.token
                if usable is not None and usable != self._doubted.get(endpoint):
                    return usable
                renewal = self._renewal or self._start_renewal(endpoint, doubted=usable)
            if not self._wait_for(renewal, deadline if usable is None else doubt_deadline):
                if usable is None:
                    raise timed_out(f"{renewal.endpoint} did not answer the sign-in in time", endpoint)
                return usable
            if renewal.error is None:
                assert self.token is not None
                if renewal.endpoint == endpoint:
                    return self.token  # even if it equals the refused one, as a JWT can
            elif renewal.endpoint == endpoint:
                if isinstance(renewal.error, grpc.RpcError):
                    raise self._transport.record_failure(renewal.error, endpoint, deadline=deadline) from renewal.error
                raise renewal.error

    def _wait_for(self, renewal: _Renewal, deadline: float) -> bool:
        with self._watchdog.observing(renewal.endpoint):
            return renewal.ended.wait(max(0.0, min(deadline - time.monotonic(), threading.TIMEOUT_MAX)))

    def _start_renewal(self, endpoint: str, doubted: str | None) -> _Renewal:
        renewal = _Renewal(endpoint)
        thread = threading.Thread(target=self._renew, args=(renewal, doubted), name="etcdmeta-sign-in", daemon=True)
        try:
            thread.start()
        except RuntimeError as error:
            raise make_thread_error() from error
        self._renewal = renewal
        return renewal

    # --- the thread of a renewal

    def _renew(self, renewal: _Renewal, doubted: str | None) -> None:
        try:
            if doubted is None or not self._is_accepted(doubted, renewal.endpoint):
                self.token = self._sign_in(renewal.endpoint)
            self._doubted = {}
        except grpc.RpcError as error:
            drop_traceback(error)
            renewal.error = error
        except Exception as error:  # noqa: BLE001 - raised in the threads that wait
            renewal.error = error
        finally:
            with self._lock:
                self._renewal = None
            renewal.ended.set()

    def _is_accepted(self, token: str, endpoint: str) -> bool:
        """Raises `grpc.RpcError` if the member does not serve a read without the token either."""
        sent_at = time.monotonic()
        with_token = self._send(endpoint, "range", PROBE_REQUEST, ("token", token))
        try:
            refusal = self._send(endpoint, "range", PROBE_REQUEST).exception()
            if refusal is None:
                return False  # authentication may have been turned off, which only a sign-in tells
            if refusal.code() not in SERVED_CODES:
                raise refusal
            with suppress(grpc.FutureTimeoutError):
                error = with_token.exception(timeout=time.monotonic() - sent_at + SUSPICIOUS_SILENCE)
                if error is not None and error.code() not in SERVED_CODES:
                    raise error
                return error is None or not errors.needs_new_token(*code_and_message(error))
            return False
        finally:
            with_token.cancel()

    def _sign_in(self, endpoint: str) -> str:
        while True:
            password = self._password.choose(endpoint)
            try:
                token = self._authenticate(endpoint, password)
            except grpc.RpcError as error:
                if errors.WRONG_PASSWORD not in code_and_message(error)[1]:
                    raise
                drop_traceback(error)
                self._password.note_refusal(
                    endpoint, password, self._count_competitors() * _MOST_SECONDS_PER_COMPETITOR
                )
            else:
                self._password.note_success(password)
                return token

    def _authenticate(self, endpoint: str, password: str) -> str:
        self._wait_while_busy(endpoint)
        sent_at = time.monotonic()
        call = self._send(endpoint, "authenticate", rpc.AuthenticateRequest(name=self._user, password=password))
        error = call.exception()
        seconds = time.monotonic() - sent_at
        # Like etcd's own clients, accept a user although this etcd does not require one.
        if error is not None and "authentication is not enabled" not in code_and_message(error)[1]:
            if seconds >= _UNANSWERED_SECONDS and error.code() not in SERVED_CODES:
                self._was_unanswered = True
            raise error
        self._was_unanswered = False
        self._fastest_sign_in = min(self._fastest_sign_in, seconds)
        return str(call.result().token) if error is None else ""

    def _count_competitors(self) -> int:
        if (count := self.competitor_counter) is not None:
            return count()
        # Agents that start together do not know their cluster yet. Without a wait, they would keep etcd from answering.
        return _LARGEST_CLUSTER if self._was_unanswered else 0

    def _wait_while_busy(self, endpoint: str) -> None:
        """Raises `grpc.RpcError` if the member does not answer."""
        usual_seconds = self._fastest_sign_in if math.isfinite(self._fastest_sign_in) else 0.0
        seconds_for_each = random.uniform(_LEAST_SECONDS_PER_COMPETITOR, _MOST_SECONDS_PER_COMPETITOR)
        end = time.monotonic() + self._count_competitors() * seconds_for_each
        busy_answers = 0
        while (sent_at := time.monotonic()) < end:
            refusal = self._send(endpoint, "range", _LOCAL_REQUEST).exception()
            if refusal is not None and refusal.code() not in SERVED_CODES:
                raise refusal
            if time.monotonic() - sent_at <= usual_seconds + _BUSY_SECONDS:
                return
            busy_answers += 1
            delay = backoff_delay(busy_answers, random.random(), first=_FIRST_DELAY_SECONDS, maximum=_MAX_DELAY_SECONDS)
            self._transport.pause(min(delay, max(0.0, end - time.monotonic())))

    def _send(self, endpoint: str, method: str, request: Any, *metadata: tuple[str, str]) -> Any:
        """Returns gRPC's future."""
        channel = self._transport.channel(endpoint)
        call = getattr(channel.stub, method)
        try:
            with starting_call(channel.channel):
                return call.future(request, timeout=_RENEWAL_SECONDS, metadata=(*metadata, HAS_LEADER))
        except ValueError as error:  # raised by gRPC if the channel is closed
            self._transport.check_usable()
            raise Unavailable(f"the channel to {endpoint} was closed", value=endpoint) from error
