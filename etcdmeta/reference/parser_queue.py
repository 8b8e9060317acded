"""`ParserQueue`: lets bodies wait unparsed, in order, until there is room for their points."""

import asyncio
import time
from collections import deque
from collections.abc import AsyncIterator, Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass

from etcdmeta.errors import NodeBusy, Unavailable
from etcdmeta.node.rows import AnyPoint
from etcdmeta.replication.backlog import MAX_WAIT_SECONDS

_MAX_MOVING_BYTES = 500_000
"""Of the rows that are parsed and on their way.

More would only wait at the owners, and delay the mark of a dead one: a peer must have stored the same rows first.
"""
_MIN_MOVING_BATCHES = 3
"""So many may be on their way whatever their size, so that the node parses while it waits for disks."""
_STUCK_SECONDS = 1.0
"""If no batch ends for so long, they no longer count as moving. A shard that hangs must not stop all the others."""
_MAX_PARSED_BYTES = 50_000_000
"""Of all rows that are parsed and still in use, also the stuck ones."""
_MAX_AHEAD_AFTER_WAIT = 3
"""A request that is so close to its turn is not refused. So a few clients with very large bodies are all served."""


@dataclass(eq=False)
class Batch:
    """Only the last one of a body can be empty. ``size``: of its rows."""

    points: list[AnyPoint]
    size: int
    is_last: bool


@dataclass
class Newcomer:
    """A request that has cost no work yet, so that it can be turned away. ``since``: of ``time.monotonic()``."""

    since: float
    has_left: Callable[[], bool]


class ParserQueue:
    """Parses one batch at a time, in the order of the calls. Belongs to one event loop.

    It parses in a thread, because the event loop must keep answering other nodes. More threads would not be faster:
    they would only take turns with the interpreter lock, and leave less of it for the event loop and the storage.
    """

    def __init__(self) -> None:
        self._thread = ThreadPoolExecutor(1, thread_name_prefix="etcdmeta-parser")
        self._line: deque[asyncio.Event] = deque()
        """The first one has the turn. Its event is set when it gets it, and when a batch ends."""
        self._moving: set[Batch] = set()
        self._parsed_bytes = 0

    @asynccontextmanager
    async def next_batch(self, batches: Iterator[Batch], newcomer: Newcomer | None = None) -> AsyncIterator[Batch]:
        """Waits for room first. The batch is emptied after the block.

        For a ``newcomer`` it raises `NodeBusy` after too long a wait, and `Unavailable` if the client has left.
        """
        place = asyncio.Event()
        self._line.append(place)
        try:
            await self._wait_for_room(place, newcomer)
            batch = await asyncio.wrap_future(self._thread.submit(next, batches))
        finally:
            had_turn = self._has_turn(place)
            self._line.remove(place)
            if had_turn:
                self._wake_first()
        self._moving.add(batch)
        self._parsed_bytes += batch.size
        try:
            yield batch
        finally:
            batch.points.clear()  # the caller and the iterator still refer to it while they wait for their next turn
            self._moving.discard(batch)
            self._parsed_bytes -= batch.size
            self._wake_first()

    async def _wait_for_room(self, place: asyncio.Event, newcomer: Newcomer | None) -> None:
        while not (self._has_turn(place) and self._has_room()):
            place.clear()
            with suppress(TimeoutError):
                async with asyncio.timeout(_STUCK_SECONDS):
                    await place.wait()
            if self._has_turn(place) and not place.is_set():
                self._moving.clear()
            if newcomer is not None:
                self._check_may_stay(place, newcomer)

    def _check_may_stay(self, place: asyncio.Event, newcomer: Newcomer) -> None:
        """The node admits a whole burst, because it cannot know yet how long these requests will take."""
        if newcomer.has_left():
            raise Unavailable("the client has disconnected")
        if time.monotonic() - newcomer.since < MAX_WAIT_SECONDS:
            return
        if self._is_full() or self._line.index(place) > _MAX_AHEAD_AFTER_WAIT:
            raise NodeBusy(
                f"the node is busy: this write has waited {MAX_WAIT_SECONDS:g} s for earlier ones",
                rule="a node takes only as many writes as it can store in time",
                remedy="write the points again in a second; if this lasts, see `etcdmeta help stress`",
            )

    def _has_turn(self, place: asyncio.Event) -> bool:
        return self._line[0] is place

    def _is_full(self) -> bool:
        return self._parsed_bytes >= _MAX_PARSED_BYTES

    def _has_room(self) -> bool:
        if self._is_full():
            return False
        return len(self._moving) < _MIN_MOVING_BATCHES or sum(batch.size for batch in self._moving) < _MAX_MOVING_BYTES

    def _wake_first(self) -> None:
        if self._line:
            self._line[0].set()
