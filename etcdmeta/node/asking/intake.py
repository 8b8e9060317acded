"""`Intake`: admits each write once, or refuses it because the node is busy. Large requests wait here unparsed."""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext
from contextvars import ContextVar

from etcdmeta import clock
from etcdmeta.dataplane.backlogs import Backlogs, Place, Sender
from etcdmeta.errors import Unavailable
from etcdmeta.node.asking.lane import Lane, Turn
from etcdmeta.replication.backlog import MAX_WAIT_SECONDS, make_busy_error

MAX_BYTES = 100_000_000
"""Of all requests, whether they arrive, wait or run."""
SMALL_BYTES = 20_000
_MEDIUM_BYTES = 4_000_000
_TURNS = 4
"""So many requests of a lane run at a time, so that the node parses while it waits for disks.

More would only wait at the owners, and delay the mark of a dead one: a peer must have stored the same rows first.
"""
_SHARED_BYTES = 1_000_000
"""Further requests run while all have less than this together, because only those that run can be joined."""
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
        # A few clients with very large requests are served, however long each takes.
        self.backlogs = Backlogs(min_slow=2 * _TURNS)
        # A request waits only behind those of a similar size. Small ones need no turn: they wait to be joined.
        self._lanes = {
            SMALL_BYTES: Lane(_TURNS, shared_bytes=math.inf, max_bytes=_MAX_RUNNING_BYTES),
            _MEDIUM_BYTES: Lane(_TURNS, shared_bytes=_SHARED_BYTES, max_bytes=_MAX_RUNNING_BYTES),
            math.inf: Lane(_TURNS, max_bytes=_MAX_RUNNING_BYTES),
        }

    def admit(self, node_id: int, size: int, database: str = "") -> AbstractContextManager[AdmittedWrite]:
        """See `DatabaseNode.admit_write`."""
        write = AdmittedWrite(self, node_id, database)
        write.require_room(size)
        return write.holding(size)

    def admit_call(self, node_id: int, sender: Sender, max_wait: float) -> AbstractContextManager[None]:
        """For a small write, or for one batch of a large one. Raises `NodeBusy`, unless its request is admitted."""
        request = _admitted.get()
        if request is not None and request._is_held_by(self):  # noqa: SLF001 - routes must not see it
            return nullcontext()
        self.backlogs.require_room(sender, node_id, max_wait)
        return self.backlogs.holding(sender)

    def find_lane(self, size: int) -> Lane:
        return next(lane for max_bytes, lane in self._lanes.items() if size <= max_bytes)


class AdmittedWrite:
    """One request inside ``with node.admit_write(size) as write``. A route need not call any of its methods."""

    def __init__(self, _intake: Intake, node_id: int, _database: str = "") -> None:
        # The underscore keeps `Intake` out of the offered API.
        self.size = 0
        self._intake = _intake
        self._backlogs = _intake.backlogs
        self._node_id = node_id
        self._sender = Sender(_database, is_small=True)
        self._database = _database
        self._place: Place
        self._turn: Turn | None = None
        self._is_time_taken = False
        self._has_ended = False

    def require_room(self, more_bytes: int) -> None:
        """Raises `NodeBusy`. Small requests are bounded by their number, so that large ones cannot keep them out."""
        sender = self._find_sender(self.size + more_bytes)
        if not sender.is_small:
            self._backlogs.require_bytes(sender, self._node_id, MAX_BYTES)
        is_new = self.size == 0 or sender is not self._sender
        if is_new:
            self._backlogs.require_room(sender, self._node_id)

    @contextmanager
    def holding(self, size: int) -> Iterator[AdmittedWrite]:
        """Counts the request during the block, and ends its turn afterwards."""
        self._count(size)
        self._place, is_finished = self._backlogs.add(self._sender), False
        _admitted.set(self)
        try:
            yield self
            is_finished = True
        finally:
            self._backlogs.remove(self._place, is_finished=is_finished)
            if self._turn is not None:
                self._intake.find_lane(self._turn.size).leave(self._turn)
            self._count(-self.size)
            self._has_ended = True
            _admitted.set(None)

    @contextmanager
    def arriving(self) -> Iterator[None]:
        """Receive the body in this block. A slow client then does not make the node look slow. Raises `NodeBusy`."""
        self._backlogs.remove(self._place, is_finished=False)
        try:
            yield
            self._backlogs.require_room(self._sender, self._node_id)
        finally:
            self._place = self._backlogs.add(self._sender)

    def grow(self, more_bytes: int) -> None:
        """Counts a part of the body that has arrived. Raises `NodeBusy`."""
        self.require_room(more_bytes)
        self._count(more_bytes)

    def may_pause(self) -> bool:
        """Whether to wait for a client that has stopped sending. It must not use up the room of the others."""
        return self._backlogs.bytes <= MAX_BYTES // 2

    async def wait_for_turn(self, has_left: Callable[[], bool]) -> None:
        """Waits until the request may be parsed and written.

        Raises `NodeBusy` after too long a wait, and `Unavailable` if the client has left meanwhile.

        The node admits a whole burst, because it cannot know yet how long these requests will take.
        """
        if self._turn is None:
            self._turn = self._intake.find_lane(self.size).enter(self._database, self.size)
        turn = self._turn
        while not turn.has_begun.is_set():
            lane = self._intake.find_lane(turn.size)
            await lane.wait(turn)
            if has_left():
                raise Unavailable("the client has disconnected")
            is_overdue = clock.monotonic() - self._place.entry.since >= MAX_WAIT_SECONDS
            if is_overdue and lane.is_far(turn):
                why = f"this write has waited {MAX_WAIT_SECONDS:g} s for earlier ones"
                raise make_busy_error(self._node_id, why)

    def _is_held_by(self, intake: Intake) -> bool:
        """A task that a request has started keeps its context, also after the request."""
        return self._intake is intake and not self._has_ended

    def _take_admission_time(self) -> float | None:
        was_taken, self._is_time_taken = self._is_time_taken, True
        return None if was_taken else self._place.entry.since

    def _find_sender(self, size: int) -> Sender:
        has_become_large = self._sender.is_small and size > SMALL_BYTES
        return Sender(self._database) if has_become_large else self._sender

    def _count(self, more_bytes: int) -> None:
        self._backlogs.count_bytes(self._sender, -self.size)
        self.size += more_bytes
        self._sender = self._find_sender(self.size)
        self._backlogs.count_bytes(self._sender, self.size)
