"""`AnswerMemory`: lets queries with large answers wait for each other.

Nobody knows the size of an answer in advance. So each query begins at once, and reports its size as that grows. If it
finds no room, it gives up all that it has, waits until it is the only large one, and begins again. A waiting query thus
holds neither memory nor a thread, and no two queries can wait for each other.

The place of a query is in the context of its tasks and threads. So a storage need not pass it on.
"""

from __future__ import annotations

import asyncio
import threading
import traceback
from collections.abc import Awaitable, Callable, Hashable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from typing import TypeVar

T = TypeVar("T")

SMALL_BYTES = 2_000_000
"""An answer up to this size never waits."""
SHARED_BYTES = 10_000_000
"""Of all larger answers together. One that is alone may have any size."""

_current_place: ContextVar[Place | None] = ContextVar("place", default=None)


class NoRoom(Exception):
    """Ends the first attempt of a query. `Place.run` catches it."""


class AnswerMemory:
    """Belongs to one event loop, but any thread may report sizes.

    The asker of a query keeps its place while it waits for the owners. So askers and owners must not share one object.
    """

    def __init__(self, shares: int = 1) -> None:
        """The larger answers may have ``shares`` times `SHARED_BYTES` together."""
        self._shares = shares
        self._lock = threading.Lock()
        self._large: dict[Place, int] = {}
        self._sole: Place | None = None
        """The one that has waited. Until it leaves, no other may become large, so it always finds room."""
        self._waiting = 0
        self._turn = asyncio.Lock()
        self._has_changed = asyncio.Event()

    @property
    def is_crowded(self) -> bool:
        """Whether a new query would find no room for a large answer."""
        return self._waiting > 0 or self._sole is not None

    @contextmanager
    def open_place(self) -> Iterator[Place]:
        """For one query, until its answer is no longer needed."""
        place = Place(self, asker=_current_place.get())
        token = _current_place.set(place)
        try:
            yield place
        finally:
            place.close()
            _current_place.reset(token)

    def try_to_resize(self, place: Place, size: int) -> bool:
        with self._lock:
            is_large = place in self._large
            if size <= SMALL_BYTES and not is_large:
                return True
            if not is_large and self.is_crowded:
                return False
            others = sum(held for other, held in self._large.items() if other is not place)
            if others and others + size > self._shares * SHARED_BYTES and size > self._large.get(place, 0):
                return False
            self._large[place] = size
            return True

    def is_awaited(self, place: Place) -> bool:
        return place in self._large and self._waiting > 0

    def vacate(self, place: Place) -> None:
        with self._lock:
            self._large.pop(place, None)
            if self._sole is place:
                self._sole = None
        self._has_changed.set()

    async def wait_until_alone(self, place: Place) -> None:
        """In the order of the calls."""
        self._waiting += 1
        try:
            self.vacate(place)
            async with self._turn:
                while not self._try_to_be_alone(place):
                    self._has_changed.clear()
                    await self._has_changed.wait()
        finally:
            self._waiting -= 1

    def _try_to_be_alone(self, place: Place) -> bool:
        with self._lock:
            if self._large:
                return False
            self._sole, self._large[place] = place, 0
            return True


class Place:
    """The memory of one query. ``asker``: the place of its asker, if this is one of an owner on the same node."""

    def __init__(self, memory: AnswerMemory, asker: Place | None) -> None:
        self._memory = memory
        self._asker = asker
        self._lock = threading.Lock()
        self._sizes: dict[Hashable, int] = {}
        self._has_found_no_room = False
        self._is_closed = False

    @property
    def keeps_others_waiting(self) -> bool:
        return self._memory.is_awaited(self)

    async def run(self, work: Callable[[], Awaitable[T]]) -> T:
        """Calls ``work`` a second time if it has found no room."""
        try:
            return await work()
        except Exception as error:  # A storage may have turned `NoRoom` into an error of its own.
            if not self._has_found_no_room:
                raise
            traceback.clear_frames(error.__traceback__)  # Otherwise they would stay until the next garbage collection.
        self._forget_sizes()
        await self._memory.wait_until_alone(self)
        return await work()

    def report(self, holder: Hashable, size: int) -> int:
        """See `report_memory`."""
        with self._lock:
            if not size:
                self._sizes.pop(holder, None)
                return sum(self._sizes.values())
            if self._is_closed:
                raise NoRoom
            self._sizes[holder] = size
            total = sum(self._sizes.values())
            if self._asker is not None:  # It need not wait for the whole answer to learn that it has no room for it.
                self._asker.report(self, total)
            if not self._memory.try_to_resize(self, total):
                self._has_found_no_room = True
                raise NoRoom
            return total

    def close(self) -> None:
        """A thread that still works for the query gets `NoRoom` from now on."""
        self._is_closed = True
        self._forget_sizes()
        self._memory.vacate(self)

    def _forget_sizes(self) -> None:
        with self._lock:
            self._sizes.clear()
            if self._asker is not None:
                self._asker.report(self, 0)


def report_memory(holder: Hashable, size: int) -> int:
    """Says how many bytes of the current query's answer ``holder`` has now. Returns those of all its holders.

    Raises `NoRoom`, except for the size 0. A query without a place is not limited.
    """
    place = _current_place.get()
    return size if place is None else place.report(holder, size)


async def run_with_room(work: Callable[[], Awaitable[T]]) -> T:
    """`Place.run` for the current query."""
    place = _current_place.get()
    return await (work() if place is None else place.run(work))
