"""`MarkPauses`: a node that is marked as slow again and again waits longer before it catches up, at all its shards."""

from __future__ import annotations

import logging
import random
from collections.abc import Container, Iterable
from typing import NamedTuple

from etcdmeta.copies.copy_requests import RequestedCopy
from etcdmeta.copies.times import CopyTimes
from etcdmeta.model.catch_up import SLOW_OWNER_REASONS

log = logging.getLogger(__name__)

_GROWTH = 4.0
"""The factor between the pauses of two levels. A pause that only doubles stays shorter than a copy for too long."""
_HIGHEST_LEVEL = 5.0


class _Mark(NamedTuple):
    """``level``: the node's, when it saw the mark."""

    attempt: int
    level: float
    seen_at: float
    due_at: float


class MarkPauses:
    """The node has one *level*, which decides the pause after each new mark. Up to level 1 there is no pause.

    The level rises by one if a shard is marked whose catch-up began after the last rise. So the marks of one outage
    count once at most, however many they are. It falls steadily while no shard with a pause waits or is being copied.
    """

    def __init__(self, node_id: int, times: CopyTimes) -> None:
        self._node_id = node_id
        self._times = times
        self._level = 0.0
        self._updated_at = 0.0
        self._marks: dict[int, _Mark] = {}
        """By shard id, until the shard has caught up."""
        self._tried: set[int] = set()
        """The shards whose catch-up has begun since the last rise."""

    def update(self, waiting: Iterable[RequestedCopy], running: Container[int], now: float) -> None:
        """``waiting``: all the node's shards that must catch up. ``running``: the ids of those that do."""
        if not any(mark.level for mark in self._marks.values()):
            self._level = max(0.0, self._level - (now - self._updated_at) / self._times.quiet_per_level)
        self._updated_at = now
        slow = {
            copy.shard.id: copy.attempt for copy in waiting if copy.owner(self._node_id).reason in SLOW_OWNER_REASONS
        }
        marks = self._marks = {
            shard_id: mark
            for shard_id, mark in self._marks.items()
            if shard_id in running or slow.get(shard_id) == mark.attempt
        }
        new = slow.keys() - marks.keys()
        if new & self._tried:
            self._raise_level()
        for shard_id in new:
            due_at = now + self._find_pause() * random.uniform(0.5, 1.0)
            marks[shard_id] = _Mark(slow[shard_id], self._level, now, due_at)

    def note_try(self, shard_id: int) -> None:
        self._tried.add(shard_id)

    def is_pausing(self, shard_id: int, now: float) -> bool:
        return shard_id in self._marks and now < self._marks[shard_id].due_at

    def has_paused_briefly(self, shard_id: int, now: float) -> bool:
        """Whether the shard was marked as slow, and has waited as long as one may that refuses writes."""
        return shard_id in self._marks and now >= self._marks[shard_id].seen_at + self._times.urgent_retry

    def _raise_level(self) -> None:
        self._level = min(self._level + 1, _HIGHEST_LEVEL)
        self._tried.clear()
        if self._level >= 2:
            message = "node %d is marked again and again, and may be overloaded: it waits up to %.0f s to catch up"
            log.warning(message, self._node_id, self._find_pause())

    def _find_pause(self) -> float:
        if self._level <= 1:
            return 0.0
        return min(self._times.longest_retry, self._times.first_retry * float(_GROWTH ** (self._level - 1)))
