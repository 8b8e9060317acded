"""`Reservations`: only one task at a time copies, merges, salvages or deletes a shard."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager


class Reservations:
    """The shards on which a task is working. Use it in one event loop."""

    def __init__(self) -> None:
        self._shard_ids: set[int] = set()
        self._listeners: list[Callable[[], None]] = []

    def list_taken(self) -> frozenset[int]:
        return frozenset(self._shard_ids)

    def on_release(self, listener: Callable[[], None]) -> None:
        """Calls ``listener`` whenever a shard becomes free."""
        self._listeners.append(listener)

    def take(self, shard_id: int) -> bool:
        """Returns False if another task has the shard. Otherwise the caller must `release` it."""
        if shard_id in self._shard_ids:
            return False
        self._shard_ids.add(shard_id)
        return True

    def release(self, shard_id: int) -> None:
        self._shard_ids.remove(shard_id)
        self._tell_listeners()

    @contextmanager
    def hold(self, shard_id: int) -> Iterator[bool]:
        """Yields the result of `take`, and releases the shard after the block if it was taken."""
        is_taken = self.take(shard_id)
        try:
            yield is_taken
        finally:
            if is_taken:
                self.release(shard_id)

    @contextmanager
    def hold_free(self, shard_ids: Iterable[int]) -> Iterator[set[int]]:
        """Takes those of the shards that are free for the block, and yields them."""
        taken = set(shard_ids)
        taken -= self._shard_ids
        self._shard_ids |= taken
        try:
            yield taken
        finally:
            self._shard_ids -= taken
            self._tell_listeners()

    def _tell_listeners(self) -> None:
        for listener in self._listeners:
            listener()
