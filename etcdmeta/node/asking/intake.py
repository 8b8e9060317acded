"""`Intake`: where the writes of clients wait unparsed for their turn, or are refused because the node is busy."""

from __future__ import annotations

import asyncio
import math
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager, suppress
from contextvars import ContextVar
from itertools import islice

from etcdmeta import clock
from etcdmeta.errors import NodeBusy, Unavailable
from etcdmeta.replication.backlog import MAX_WAIT_SECONDS, Backlog, Entry

MAX_BYTES = 100_000_000
"""Of all requests, whether they arrive, wait or run."""
SMALL_BYTES = 20_000
_LANE_BYTES = (SMALL_BYTES, 4_000_000, math.inf)
"""A request waits only behind those of a similar size, so that a few points never wait behind megabytes."""
_TURNS = 4
"""So many requests of a lane run at a time, so that the node parses while it waits for disks.

More would only wait at the owners, and delay the mark of a dead one: a peer must have stored the same rows first.
"""
_STUCK_SECONDS = 1.0
"""If no request ends for so long, further ones get a turn. A shard that hangs must not stop all the others."""
_MAX_RUNNING_BYTES = 20_000_000
"""Of a lane, with its stuck requests. Parsed points need up to five times the memory of their lines."""

_admitted: ContextVar[AdmittedWrite | None] = ContextVar("admitted", default=None)


def take_admission_time() -> float | None:
    """Returns since when the calling task's request is in the intake with its body, by `clock.monotonic`.

    None outside of `Intake.admit`, and after the first call: only the first write of a request has waited so long.
    """
    write = _admitted.get()
    return None if write is None else write._take_admission_time()  # noqa: SLF001 - routes must not see it


class Intake:
    """Belongs to one event loop."""

    def __init__(self) -> None:
        self.bytes = 0
        # A few clients with very large requests are served, however long each takes.
        self.backlog = Backlog(min_slow=2 * _TURNS)
        self._lanes = {max_bytes: _Lane() for max_bytes in _LANE_BYTES}

    def admit(self, node_id: int, size: int) -> AbstractContextManager[AdmittedWrite]:
        """See `DatabaseNode.admit_write`."""
        write = AdmittedWrite(self, node_id)
        write.require_room(size)
        return write.holding(size)

    def find_lane(self, size: int) -> _Lane:
        return next(lane for max_bytes, lane in self._lanes.items() if size <= max_bytes)


class AdmittedWrite:
    """One request inside ``with node.admit_write(size) as write``. A route need not call any of its methods."""

    def __init__(self, _intake: Intake, node_id: int) -> None:
        # The underscore keeps `Intake` out of the offered API.
        self.size = 0
        self._intake = _intake
        self._node_id = node_id
        self._entry: Entry
        self._is_time_taken = False

    def require_room(self, more_bytes: int) -> None:
        """Raises `NodeBusy`. Small requests are bounded by their number, so that large ones cannot keep them out."""
        is_small = self.size + more_bytes <= SMALL_BYTES
        if self._intake.bytes >= MAX_BYTES and not is_small:
            raise self._refusal(f"its writes have {self._intake.bytes:,} bytes")
        is_new = self.size == 0
        if is_new:
            self._intake.backlog.require_room(self._node_id)

    @contextmanager
    def holding(self, size: int) -> Iterator[AdmittedWrite]:
        """Counts the request during the block, and ends its turn afterwards."""
        self._entry, is_finished = self._intake.backlog.add(), False
        self._count(size)
        _admitted.set(self)
        try:
            yield self
            is_finished = True
        finally:
            self._intake.backlog.remove(self._entry, is_finished=is_finished)
            self._intake.find_lane(self.size).leave(self)
            self._count(-self.size)
            _admitted.set(None)

    @contextmanager
    def arriving(self) -> Iterator[None]:
        """Receive the body in this block. A slow client then does not make the node look slow. Raises `NodeBusy`."""
        backlog = self._intake.backlog
        backlog.remove(self._entry, is_finished=False)
        try:
            yield
            backlog.require_room(self._node_id)
        finally:
            self._entry = backlog.add()

    def grow(self, more_bytes: int) -> None:
        """Counts a part of the body that has arrived. Raises `NodeBusy`."""
        self.require_room(more_bytes)
        self._count(more_bytes)

    def may_pause(self) -> bool:
        """Whether to wait for a client that has stopped sending. It must not use up the room of the others."""
        return self._intake.bytes <= MAX_BYTES // 2

    async def wait_for_turn(self, has_left: Callable[[], bool]) -> None:
        """Waits until the request may be parsed and written.

        Raises `NodeBusy` after too long a wait, and `Unavailable` if the client has left meanwhile.

        The node admits a whole burst, because it cannot know yet how long these requests will take.
        """
        lane = self._intake.find_lane(self.size)
        turn = lane.enter(self)
        while not turn.is_set():
            with suppress(TimeoutError):
                async with asyncio.timeout(_STUCK_SECONDS):
                    await turn.wait()
            if has_left():
                raise Unavailable("the client has disconnected")
            lane.give_turns()
            is_overdue = clock.monotonic() - self._entry.since >= MAX_WAIT_SECONDS
            if is_overdue and lane.is_far_from_turn(self):
                raise self._refusal(f"this write has waited {MAX_WAIT_SECONDS:g} s for earlier ones")

    def _take_admission_time(self) -> float | None:
        was_taken, self._is_time_taken = self._is_time_taken, True
        return None if was_taken else self._entry.since

    def _count(self, more_bytes: int) -> None:
        self.size += more_bytes
        self._intake.bytes += more_bytes

    def _refusal(self, why: str) -> NodeBusy:
        return NodeBusy(
            f"node {self._node_id} is busy: {why}",
            value=self._node_id,
            rule="a node takes only as many writes as it can store in time",
            remedy="write the points again in a second; if this lasts, see `etcdmeta help stress`",
        )


class _Lane:
    """Gives requests their turns, in the order of their arrival."""

    def __init__(self) -> None:
        self._waiting: dict[AdmittedWrite, asyncio.Event] = {}
        self._running: set[AdmittedWrite] = set()
        self._moving: set[AdmittedWrite] = set()
        """Those that run, and are not stuck."""
        self._moved_at = clock.monotonic()

    def enter(self, write: AdmittedWrite) -> asyncio.Event:
        """The event is set when the request has its turn."""
        turn = self._waiting[write] = asyncio.Event()
        self.give_turns()
        return turn

    def leave(self, write: AdmittedWrite) -> None:
        if write in self._running:
            self._moved_at = clock.monotonic()
        self._waiting.pop(write, None)
        self._running.discard(write)
        self._moving.discard(write)
        self.give_turns()

    def is_far_from_turn(self, write: AdmittedWrite) -> bool:
        return write in self._waiting and write not in islice(self._waiting, _TURNS)

    def give_turns(self) -> None:
        if clock.monotonic() - self._moved_at >= _STUCK_SECONDS:
            self._moving.clear()
        while self._waiting:
            write = next(iter(self._waiting))
            if not self._has_room(write):
                return
            self._waiting.pop(write).set()
            self._running.add(write)
            self._moving.add(write)
            self._moved_at = clock.monotonic()

    def _has_room(self, write: AdmittedWrite) -> bool:
        if self._running and _sum_sizes(self._running) + write.size > _MAX_RUNNING_BYTES:
            return False
        # Tiny requests share a turn, because they mostly wait for the network and for disks.
        return len(self._moving) < _TURNS or _sum_sizes(self._moving) < _TURNS * SMALL_BYTES


def _sum_sizes(writes: set[AdmittedWrite]) -> int:
    return sum(write.size for write in writes)
