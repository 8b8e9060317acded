"""`MemberWatchdog`: finds a frozen member of etcd within a second (failure mode F7, schemas/README.md).

A timeout cannot do that: one that is short enough would also end the calls to an etcd that is only busy, and repeating
them would add to its load. So members are compared with each other. When a call has waited for a moment, all members
get the same small read. If one of them serves it and another gives no answer at all, the silent one is given up. If all
are slow, or none has a majority, the call keeps its time, later calls get more, and the comparisons become rarer.

Agents are not compared like that. A client leaves a frozen agent only after its usual timeouts.
"""

from __future__ import annotations

import logging
import math
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from queue import Empty, SimpleQueue
from typing import Any, NamedTuple, Protocol

import grpc

from etcdmeta.consensus.interrupts import uninterrupted
from etcdmeta.consensus.transport import ServerChannel
from etcdmeta.errors import EtcdMetaError, StoreClosed
from etcdmeta.green_threads import make_queue
from etcdmeta.supervision import Supervisor

log = logging.getLogger("etcdmeta.members")

OVERDUE_SECONDS = 0.2
"""The members are compared when a call has waited for this time."""
FIRST_ANSWER_SECONDS = 0.5
"""If no member serves the read in this time, none is judged. It is also the least time between two comparisons."""
GRACE_SECONDS = 0.4
"""A member is silent if it has not answered this long after the first one that served the read."""
_MAX_PAUSE_SECONDS = 3.0
"""Between two comparisons, while no member serves the read."""
_SLOW_SECONDS = 10.0
"""The members count as slow for this time after such a comparison, unless a later one is served."""
_JOIN_TIMEOUT_SECONDS = 2.0
_NAME = "looking for frozen members of etcd"

SERVED_CODES = frozenset(
    {
        grpc.StatusCode.OK,
        # etcd asks the majority before it looks at the user, so the read needs no sign-in to prove that.
        grpc.StatusCode.INVALID_ARGUMENT,
        grpc.StatusCode.PERMISSION_DENIED,
        grpc.StatusCode.UNAUTHENTICATED,
    }
)


class Members(Protocol):
    """What the watchdog needs of a transport."""

    endpoints: tuple[str, ...]
    supervisor: Supervisor

    def open_channel(self, endpoint: str) -> ServerChannel: ...

    def start_probe(self, channel: ServerChannel) -> Any:
        """Starts a linearizable read that waits for a connection, and returns gRPC's future."""

    def has_served(self, endpoint: str, probe: Any) -> bool:
        """Judges a future of `start_probe` that is done."""

    def give_up(self, endpoint: str, *, instead: str) -> None:
        """Ends all calls and watches at a member, and prefers another one."""

    def watched_endpoints(self) -> set[str]:
        """The members at which a watch is open."""

    def pause(self, seconds: float) -> None:
        """Raises `StoreClosed` as soon as the transport is closed."""


class _Call(NamedTuple):
    endpoint: str
    sent_at: float


class MemberWatchdog:
    """Observes the calls of one transport. Thread-safe. Its thread starts with the first call that has a choice."""

    def __init__(self, members: Members) -> None:
        self._members = members
        self._calls: dict[object, _Call] = {}
        self._channels: dict[str, ServerChannel] = {}
        """Connections of its own, because on a shared one the answer could be stuck behind a large page of a list."""
        self._slow_since = self._slow_until = -math.inf
        self._is_idle = True
        self._wakeups: SimpleQueue[None] = make_queue()
        self._first_call = threading.Lock()
        self._thread: threading.Thread | None = None

    @contextmanager
    def observing(self, endpoint: str) -> Iterator[None]:
        """The block waits for an answer of this member."""
        key = object()
        try:
            if len(self._members.endpoints) > 1:
                self._calls[key] = _Call(endpoint, time.monotonic())
                if self._is_idle:
                    self._wake()
            yield
        finally:
            self._calls.pop(key, None)

    def slow_seconds(self) -> float:
        """For how long the comparisons have found no member that serves a read in time. 0 if etcd is not slow."""
        now = time.monotonic()
        return now - self._slow_since if now < self._slow_until else 0.0

    def join(self) -> None:
        """Waits for the thread. To be called after the transport was closed."""
        self._wakeups.put(None)
        if self._thread is not None and self._thread.is_alive():
            self._thread.join(_JOIN_TIMEOUT_SECONDS)

    def _wake(self) -> None:
        self._is_idle = False
        self._wakeups.put(None)
        if self._first_call.acquire(blocking=False):
            # Since Python 3.13, a thread whose start has failed cannot be started again.
            self._thread = threading.Thread(target=self._run, name="etcdmeta-watchdog", daemon=True)
            try:
                uninterrupted(self._thread.start)()
            except RuntimeError as error:  # The call can do without the thread, and the next one tries again.
                self._members.supervisor.note_failure(_NAME, error)
                self._is_idle = True
                self._first_call.release()

    def _run(self) -> None:
        with suppress(StoreClosed):
            self._members.supervisor.run(_NAME, self._watch_calls, self._members.pause)

    def _watch_calls(self) -> None:
        try:
            while True:
                self._members.pause(self._step())
        finally:
            self._close_channels()

    def _step(self) -> float:
        """Compares the members if a call is overdue. Returns the seconds until the next step."""
        now = time.monotonic()
        oldest = min((call.sent_at for call in self._calls.copy().values()), default=None)
        if oldest is not None and now >= oldest + OVERDUE_SECONDS:
            self._give_up_silent_members()
            return max(0.0, now + self._comparison_interval() - time.monotonic())
        self._close_channels()
        if oldest is not None:
            return oldest + OVERDUE_SECONDS - now
        self._wait_for_call()
        return OVERDUE_SECONDS  # so that frequent calls do not wake this thread each time

    def _comparison_interval(self) -> float:
        """Short during an election. It grows if etcd stays slow, because the reads of all clients add to its load."""
        return min(_MAX_PAUSE_SECONDS, max(FIRST_ANSWER_SECONDS, self.slow_seconds() / 6))

    def _wait_for_call(self) -> None:
        self._is_idle = True
        if not self._calls:  # a call that begins after this check sees the flag
            self._wakeups.get()
        self._is_idle = False

    def _give_up_silent_members(self) -> None:
        serving, silent = self._compare()
        if serving is None:
            now = time.monotonic()
            if now >= self._slow_until:
                self._slow_since = now
            self._slow_until = now + _SLOW_SECONDS
            return
        self._slow_until = -math.inf
        in_use = {call.endpoint for call in self._calls.copy().values()} | self._members.watched_endpoints()
        for endpoint in silent & in_use:
            log.info("etcd at %s does not answer, but %s does: its calls and watches are ended", endpoint, serving)
            self._members.give_up(endpoint, instead=serving)

    def _compare(self) -> tuple[str | None, set[str]]:
        """The first member that serves a read, or None; and the members that have not answered it."""
        answers: SimpleQueue[tuple[str, Any]] = make_queue()
        probes = self._start_probes(answers)
        serving, silent = None, set(probes)
        deadline = time.monotonic() + FIRST_ANSWER_SECONDS
        with suppress(Empty):
            while silent:
                endpoint, done = answers.get(timeout=max(0.0, deadline - time.monotonic()))
                silent.remove(endpoint)
                if serving is None and self._members.has_served(endpoint, done):
                    serving, deadline = endpoint, time.monotonic() + GRACE_SECONDS
        for probe in probes.values():
            probe.cancel()
        return serving, silent

    def _start_probes(self, answers: SimpleQueue[tuple[str, Any]]) -> dict[str, Any]:
        probes = {}
        for endpoint in self._members.endpoints:
            try:
                if endpoint not in self._channels:
                    self._channels[endpoint] = self._members.open_channel(endpoint)
            except EtcdMetaError as error:  # a certificate file is just being replaced
                log.debug("cannot check whether etcd at %s answers: %s", endpoint, error.message)
                continue
            probes[endpoint] = probe = self._members.start_probe(self._channels[endpoint])
            probe.add_done_callback(lambda done, endpoint=endpoint: answers.put((endpoint, done)))
        return probes

    def _close_channels(self) -> None:
        while self._channels:
            self._channels.popitem()[1].channel.close()
