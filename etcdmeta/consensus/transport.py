"""`Transport`: gRPC calls and watches on several servers of the same kind, which are etcd's members or agents.

`Transport.call` sends a request to one server, once. `Transport.call_any` is for requests that may be repeated: it
tries one server after the other until the deadline.

`etcdmeta.consensus.etcd.transport` and `etcdmeta.consensus.agent.transport` add what differs: methods, authentication,
and how errors are converted into exceptions.
"""

from __future__ import annotations

import math
import os
import random
import threading
import time
from abc import ABC, abstractmethod
from functools import cache
from typing import TYPE_CHECKING, Any, ClassVar, NamedTuple

import grpc

from etcdmeta.consensus.base import WAITS_FOR_CONNECTION, Ambiguous
from etcdmeta.consensus.channels import (
    ClientTls,
    Endpoint,
    EndpointPicker,
    could_not_connect,
    drop_traceback,
    may_be_tls_fault,
    open_channel,
)
from etcdmeta.consensus.grpc_gevent import prepare_for_green_threads
from etcdmeta.consensus.grpc_threads import starting_call
from etcdmeta.consensus.interrupts import uninterrupted
from etcdmeta.consensus.tls_probe import TlsProbes
from etcdmeta.errors import (
    EtcdMetaError,
    ForkedProcess,
    InvalidAddress,
    LimitReached,
    StoreClosed,
    Unavailable,
    WaitTimedOut,
)
from etcdmeta.model.backoff import backoff_delay
from etcdmeta.model.outages import combine_failures
from etcdmeta.supervision import Supervisor

if TYPE_CHECKING:
    from collections.abc import Callable, Generator, Iterator, Mapping, Sequence

    from etcdmeta.records.transaction import RawWatchResponse

Metadata = tuple[tuple[str, str], ...]

SMALL_CALL_TIMEOUT = 2.0
"""Seconds for which `Transport.call_any` waits for one server if the answer is small and there are other servers."""
MAX_CALL_TIMEOUT = 600.0
"""Maximum seconds for one call, even if the caller allows more, because agents refuse longer deadlines."""
_TRY_NEXT = (Unavailable, LimitReached, WaitTimedOut)
"""Errors that another server may not have."""


class ServerChannel(NamedTuple):
    """A gRPC channel to one server. ``stub`` has the methods of the service.

    ``tls_stamp``: `ClientTls.stamp` when the channel was opened.
    """

    channel: Any
    stub: Any
    tls_stamp: tuple[tuple[int, int], ...]


@cache
def _grpc_process_id() -> int:
    """The process that connected first. gRPC's threads run only there: in its forks, new channels hang or crash."""
    return os.getpid()


class Transport(ABC):
    """The channels to all servers. Thread-safe, but cannot be used in a forked process.

    ``addresses``: the address of each server, by its endpoint as callers write it.
    """

    service: ClassVar[str]
    """``etcd`` or ``the agents``, for error messages."""
    server: ClassVar[str]
    """``etcd member`` or ``agent``."""
    remedy: ClassVar[str]
    """What to do if no server answers."""

    def __init__(self, addresses: Mapping[str, Endpoint], tls: ClientTls) -> None:
        prepare_for_green_threads()
        self.endpoints = tuple(addresses)
        self.picker = EndpointPicker(self.endpoints)
        self.streams: set[GrpcWatchStream] = set()
        """The watches that have not ended."""
        self.supervisor = Supervisor()
        self._addresses = dict(addresses)
        self._tls = tls
        self._tls_probes = TlsProbes(tls, self.server)
        self._pid = _grpc_process_id()
        self._lock = threading.Lock()
        self._channels: dict[str, ServerChannel] = {}
        self._retired_channels: list[ServerChannel] = []
        self._last_errors: dict[str, EtcdMetaError] = {}
        """The latest error of each server that has not answered since."""
        self._closed = threading.Event()
        self.check_usable()

    # --- what the two kinds of service supply

    @abstractmethod
    def make_stub(self, channel: Any) -> Any:
        """The methods of the service on a gRPC channel."""

    @abstractmethod
    def metadata(self, method: str, endpoint: str) -> Metadata:
        """The metadata of a call to one server."""

    @abstractmethod
    def to_exception(self, error: grpc.RpcError, endpoint: str, *, repeatable: bool) -> Exception:
        """The exception for a failed call. `Ambiguous` if it is not repeatable and may have had an effect."""

    def least_timeout(self) -> float:
        """The seconds that a server gets before the next one is tried, even if that leaves no time for the others."""
        return 0.0

    def preferred_endpoints(self) -> tuple[str, ...]:
        """The servers to try, best first."""
        return tuple(self.picker.best_first(time.monotonic()))

    # --- calls

    @uninterrupted
    def call(self, endpoint: str, method: str, request: Any, deadline: float, *, repeatable: bool = True) -> Any:
        """Sends a request to one server, once. ``method`` is a method of the stub.

        ``repeatable``: False for a request that must not be executed twice. Then every exception except `Ambiguous`
        means that it had no effect.
        """
        try:
            response = self.start_call(endpoint, method, request, deadline)
        except grpc.RpcError as error:
            drop_traceback(error)
            raise self.record_failure(error, endpoint, repeatable=repeatable, deadline=deadline) from error
        self.record_answer(endpoint)
        return response

    @uninterrupted
    def start_call(self, endpoint: str, method: str, request: Any, deadline: float) -> Any:
        """Returns the response of a unary method, or the iterator of a streaming one.

        Raises `grpc.RpcError` if the request was sent and failed, and an `EtcdMetaError` if it was certainly not sent.
        """
        channel, timeout = self.channel(endpoint), deadline - time.monotonic()
        if timeout <= 0:
            raise self._deadline_passed(endpoint, self._last_errors.get(endpoint))
        call = getattr(channel.stub, method)
        try:
            with starting_call(channel.channel):
                return call(request, timeout=min(timeout, MAX_CALL_TIMEOUT), metadata=self.metadata(method, endpoint))
        except ValueError as error:  # raised by gRPC if the channel is closed
            self.check_usable()
            raise Unavailable(f"the channel to {endpoint} was closed", value=endpoint) from error

    @uninterrupted
    def call_any(
        self, method: str, request: Any, deadline: float, *, small: bool = True, endpoint: str | None = None
    ) -> Any:
        """Sends a request that may be repeated to one server after the other, until one answers.

        Raises a refusal at once. At the deadline it raises `Unavailable` with the latest error of each server.
        ``small``: the answer is small, so that no server gets more than `SMALL_CALL_TIMEOUT` seconds. ``endpoint``:
        only this server is asked, once.
        """
        self.check_usable()
        if endpoint is not None:
            try:
                return self.call(endpoint, method, request, deadline)
            except Unavailable:
                self.check_usable()  # raises `StoreClosed` if the transport was closed during the call
                raise
        return self.try_each(lambda endpoint, until: self.call(endpoint, method, request, until), deadline, small=small)

    @uninterrupted
    def try_each(
        self, attempt: Callable[[str, float], Any], deadline: float, *, small: bool, wait_for_connection: bool = True
    ) -> Any:
        """Calls ``attempt(endpoint, deadline)`` for one server after the other, until one answers.

        ``wait_for_connection``: False gives up after one round if there was no connection to any server.
        """
        reasons: dict[str, EtcdMetaError] = {}
        rounds = 0
        wait_for_connection = wait_for_connection and WAITS_FOR_CONNECTION.get()
        try:
            while True:
                for endpoint, until in self._split_time(deadline, small=small):
                    self.check_usable()
                    try:
                        return attempt(endpoint, until)
                    except _TRY_NEXT as reason:
                        self.check_usable()
                        # The last attempt may have had next to no time. Its timeout must not hide the real cause.
                        if endpoint not in reasons or time.monotonic() < until:
                            reasons[endpoint] = reason
                rounds += 1
                delay = backoff_delay(rounds, random.random(), first=0.1, maximum=1.0)
                if (
                    time.monotonic() + delay >= deadline
                    or not self.may_repeat()
                    or not (wait_for_connection or any(map(_was_connected, reasons.values())))
                ):
                    raise self._all_failed(reasons or dict(self._last_errors))
                self.pause(delay)
        finally:
            reasons.clear()  # the errors refer to this frame: see `etcdmeta.consensus.channels.drop_traceback`

    def _split_time(self, deadline: float, *, small: bool) -> Iterator[tuple[str, float]]:
        """Yields each server with its deadline.

        The remaining time is divided among the servers not tried yet, so that a silent one does not use it all.
        """
        order = self.preferred_endpoints()
        for position, endpoint in enumerate(order):
            now = time.monotonic()
            if now >= deadline:
                return
            timeout = (deadline - now) / (len(order) - position)
            if small and len(order) > 1:
                timeout = min(timeout, SMALL_CALL_TIMEOUT)
            yield endpoint, min(deadline, now + max(timeout, self.least_timeout()))

    def pause(self, seconds: float) -> None:
        """Waits for this time. Raises `StoreClosed` as soon as the transport is closed."""
        self._closed.wait(seconds)
        self.check_usable()

    def may_repeat(self) -> bool:
        """Whether servers that have failed may be tried again."""
        return True

    def explain_failure(
        self, error: grpc.RpcError, endpoint: str, *, repeatable: bool, deadline: float = math.inf
    ) -> Exception:
        """`to_exception`, unless TLS is the cause. Finding that out takes a moment, at most until ``deadline``."""
        exception = self.to_exception(error, endpoint, repeatable=repeatable)
        if type(exception) is Unavailable and may_be_tls_fault(error):
            return self._tls_probes.find_error(self._addresses[endpoint], endpoint, deadline) or exception
        return exception

    def record_failure(
        self, error: grpc.RpcError, endpoint: str, *, repeatable: bool = True, deadline: float = math.inf
    ) -> Exception:
        """Converts the error of a call into an exception, and remembers whether the server is reachable."""
        exception = self.explain_failure(error, endpoint, repeatable=repeatable, deadline=deadline)
        if not isinstance(exception, Ambiguous | Unavailable | LimitReached):
            self.record_answer(endpoint)  # it answered with a refusal
            return exception
        self.picker.mark_failed(endpoint, time.monotonic())
        self._last_errors[endpoint] = (
            Unavailable(str(exception), value=endpoint) if isinstance(exception, Ambiguous) else exception
        )
        return exception

    def record_answer(self, endpoint: str) -> None:
        self.picker.mark_good(endpoint, time.monotonic())
        self._last_errors.pop(endpoint, None)

    def _deadline_passed(self, endpoint: str, last_error: EtcdMetaError | None) -> Unavailable:
        """The error if there was no time to send a request. ``last_error`` may be the cause."""
        return Unavailable(
            f"the deadline passed before {endpoint} could be asked"
            + (f"; its last error: {last_error.message}" if last_error else ""),
            value=endpoint,
            rule="the caller sets the deadline",
            remedy=(last_error.remedy if last_error else None) or f"give more time with --timeout; {self.remedy}",
        )

    def _all_failed(self, reasons: Mapping[str, EtcdMetaError]) -> EtcdMetaError:
        """Combines the latest error of each server that was tried. If there is only one, returns that error."""
        if not reasons:
            return self._deadline_passed(self.service, None)
        return combine_failures(reasons, self.server, self.remedy)

    # --- channels

    def add_address(self, endpoint: str, address: Endpoint) -> None:
        """Allows calls that name this endpoint. It gets no other calls before `use_endpoints`."""
        self._addresses[endpoint] = address

    def use_endpoints(self, endpoints: Sequence[str]) -> None:
        """Replaces the servers in use. Closes the channels to all others, because gRPC would reconnect for ever."""
        self.picker.use_endpoints(endpoints)
        self.endpoints = tuple(endpoints)
        with self._lock:
            unused = {name: self._channels.pop(name) for name in self._channels.keys() - set(endpoints)}
        for name, channel in unused.items():
            channel.channel.close()
            self._last_errors.pop(name, None)

    def give_up(self, endpoint: str, *, instead: str) -> None:
        """Ends all calls and watches at a server as if they had timed out, and prefers another server."""
        self.picker.mark_failed(endpoint, time.monotonic())
        self.record_answer(instead)
        with self._lock:
            channel = self._channels.pop(endpoint, None)
        if channel is not None:
            channel.channel.close()
        for stream in tuple(self.streams):
            if stream.endpoint == endpoint:
                stream.give_up()

    def watched_endpoints(self) -> set[str]:
        """The servers at which a watch is open."""
        return {stream.endpoint for stream in tuple(self.streams)}

    def check_usable(self) -> None:
        """Raises `ForkedProcess` in a forked process, and `StoreClosed` after `close`."""
        if os.getpid() != self._pid:
            raise ForkedProcess(
                f"cannot use {self.service}: a connection was opened before this process was forked",
                rule="gRPC does not work in the fork of a process that has used it",
                remedy="fork before the first store is opened, or use multiprocessing's start method 'spawn'",
            )
        if self._closed.is_set():
            raise StoreClosed(f"the connection to {self.service} is closed")

    def channel(self, endpoint: str) -> ServerChannel:
        """The shared channel to a server. Raises `ConfigurationInvalid`, `InvalidAddress`, `StoreClosed`.

        Opens a new channel if the latest call failed and a certificate file has changed since the old one was opened.
        """
        with self._lock:
            self.check_usable()
            channel = self._channels.get(endpoint)
            if (
                channel is not None
                and channel.tls_stamp
                and self.picker.has_failed(endpoint)
                and channel.tls_stamp != self._tls.stamp()
            ):
                # Closed together with the others, because calls of other threads may still use it.
                self._retired_channels.append(self._channels.pop(endpoint))
                channel = None
            if channel is None:
                channel = self._channels[endpoint] = self.open_channel(endpoint)
            return channel

    def open_channel(self, endpoint: str) -> ServerChannel:
        """Opens a separate channel, which the caller must close. Raises `ConfigurationInvalid`, `InvalidAddress`."""
        self.check_endpoint(endpoint)
        tls_stamp = self._tls.stamp()
        channel = open_channel(self._addresses[endpoint], self._tls)
        return ServerChannel(channel, self.make_stub(channel), tls_stamp)

    def check_endpoint(self, endpoint: str) -> None:
        """Raises `InvalidAddress` if the endpoint is not one of the configured endpoints."""
        if endpoint not in self._addresses:
            raise InvalidAddress(
                f"{endpoint} is not one of this connection's endpoints", value=endpoint, rule=", ".join(self.endpoints)
            )

    @uninterrupted
    def close(self) -> None:
        """Ends all calls and watches, and closes the channels. Does nothing in a forked process."""
        if os.getpid() != self._pid or self._closed.is_set():
            return
        for stream in tuple(self.streams):
            stream.cancel()
        self._closed.set()
        self._tls_probes.close()
        with self._lock:
            channels = [*self._channels.values(), *self._retired_channels]
            self._channels.clear()
            self._retired_channels.clear()
        for channel in channels:
            channel.channel.close()
        self._last_errors.clear()  # the errors refer to frames that refer to this object


def _was_connected(reason: EtcdMetaError) -> bool:
    """Whether there was a connection to the server that gave this error."""
    return not isinstance(reason.__cause__, grpc.RpcError) or not could_not_connect(reason.__cause__)


class GrpcWatchStream(ABC):
    """Implements `etcdmeta.consensus.base.WatchStream`. May be iterated once, by one thread.

    Each watch has a gRPC channel of its own. So one that is refused or loses its connection does not affect the others.
    The channel's pings detect a dead server within 8 seconds.
    """

    def __init__(self, transport: Transport, endpoint: str) -> None:
        """Raises `InvalidAddress`, `StoreClosed`."""
        transport.check_usable()
        transport.check_endpoint(endpoint)
        self.endpoint = endpoint
        self._transport = transport
        self._lock = threading.Lock()
        self._cancelled = False
        self._is_given_up = False
        self._call: Any = None
        transport.streams.add(self)

    def __iter__(self) -> Iterator[RawWatchResponse]:
        """Blocks until the next response. Ends after `cancel`. Raises an `EtcdMetaError` if the watch fails."""
        try:
            self._transport.check_usable()
            yield from self._responses()
        except EtcdMetaError:
            if not self._cancelled:
                raise
        finally:
            self._transport.streams.discard(self)

    @uninterrupted
    def cancel(self) -> None:
        """Ends the iteration, without an error. May be called from any thread, and repeatedly."""
        self._cancelled = True
        self._end_call()

    def give_up(self) -> None:
        """Ends the iteration with `Unavailable`, because the server is silent. May be called from any thread."""
        self._is_given_up = True
        self._end_call()

    def _end_call(self) -> None:
        with self._lock:
            call = self._call
        if call is not None:
            call.cancel()

    @abstractmethod
    def _responses(self) -> Iterator[RawWatchResponse]:
        """The responses that the follower gets."""

    @abstractmethod
    def _open(self, stub: Any) -> Any:
        """Starts the gRPC call."""

    def _messages(self) -> Generator[Any, None, None]:
        """The messages of one gRPC call. The caller must close the generator, which ends the call."""
        channel = self._transport.open_channel(self.endpoint)
        try:
            # Opened without holding the lock: a garbage collection inside of gRPC may wait for another channel, and
            # `cancel` would have to wait, too.
            with starting_call(channel.channel):
                call = self._open(channel.stub)
            with self._lock:
                self._call = call
            if self._cancelled:  # `cancel` was called before it could see the call
                call.cancel()
                return
            yield from call
        except grpc.RpcError as error:
            drop_traceback(error)
            if not self._cancelled:
                raise self._transport.explain_failure(error, self.endpoint, repeatable=True) from error
        finally:
            with self._lock:
                self._call = None
            channel.channel.close()
            del channel  # a kept error refers to this frame, and must not keep the channel: see `drop_traceback`
        if not self._cancelled:
            raise Unavailable(f"{self.endpoint} ended the watch", value=self.endpoint)
