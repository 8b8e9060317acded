"""`Retries`: when a job may try again what has failed."""

from __future__ import annotations

import math
import random
from collections.abc import Callable, Hashable, Iterator
from typing import Generic, NamedTuple, TypeVar

from etcdmeta.model.backoff import backoff_delay

K = TypeVar("K")


def choose_pause(failures: int, first: float, longest: float) -> float:
    """Seconds to wait after so many failures in a row. They about double from ``first``, and never exceed ``longest``.

    The pause is partly random, so that nodes which have failed together do not try again together.
    """
    pause = backoff_delay(failures, random.uniform(0.5, 1.0), first=first, maximum=longest)
    return min(max(first, pause), longest)


class Retry(NamedTuple):
    """``circumstances``: any value that the job has noted with the last failure, to see later what has changed."""

    failures: int
    due_at: float
    circumstances: Hashable


class Retries(Generic[K]):
    """The recent failures of one job, usually by shard id. It has no clock: the job passes the time, in seconds.

    ``longest`` is the longest pause. A job may change it.
    """

    def __init__(self, first: float, longest: float) -> None:
        self.longest = longest
        self._first = first
        self._retries: dict[K, Retry] = {}

    def __len__(self) -> int:
        return len(self._retries)

    def __iter__(self) -> Iterator[K]:
        return iter(self._retries)

    def copy(self) -> Retries[K]:
        other: Retries[K] = Retries(self._first, self.longest)
        other._retries = self._retries.copy()
        return other

    def take_from(self, other: Retries[K], key: K) -> None:
        """Adopts the failures that ``other`` has noted for the key."""
        self._retries[key] = other._retries[key]

    def get(self, key: K) -> Retry | None:
        return self._retries.get(key)

    def note_failure(self, key: K, now: float, circumstances: Hashable = None) -> Retry:
        """Counts a failure, and begins its pause."""
        last = self.get(key)
        return self._begin_pause(key, 1 if last is None else last.failures + 1, now, circumstances)

    def restart_pause(self, key: K, now: float, circumstances: Hashable) -> None:
        """Begins the pause of the last failure again."""
        self._begin_pause(key, self._retries[key].failures, now, circumstances)

    def is_pausing(self, key: K, now: float) -> bool:
        retry = self.get(key)
        return retry is not None and now < retry.due_at

    def find_due(self, now: float) -> list[K]:
        """Those whose pause has ended, in the order in which it did."""
        due = [key for key, retry in self._retries.items() if retry.due_at <= now]
        return sorted(due, key=lambda key: self._retries[key].due_at)

    def seconds_to_next(self, now: float) -> float:
        """Until the next pause ends. Infinite if none is running."""
        return min((retry.due_at - now for retry in self._retries.values() if now < retry.due_at), default=math.inf)

    def forget(self, key: K) -> None:
        self._retries.pop(key, None)

    def keep_only(self, is_kept: Callable[[K, Retry], bool]) -> None:
        self._retries = {key: retry for key, retry in self._retries.items() if is_kept(key, retry)}

    def _begin_pause(self, key: K, failures: int, now: float, circumstances: Hashable) -> Retry:
        due_at = now + choose_pause(failures, self._first, self.longest)
        retry = self._retries[key] = Retry(failures, due_at, circumstances)
        return retry
