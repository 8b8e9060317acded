"""Decides which values must stay and which must be gone, after writes and deletions that may have failed.

It knows no versions, and uses no code of the nodes. Each value is sent only once, so a line names one write.
"""

import threading
import time

from tests.points_campaign.clients import Outcome
from tests.points_campaign.questions import parse_point


class Fates:
    """What the checker must know beside the writers' logs. Thread-safe."""

    def __init__(self):
        self._lock = threading.Lock()
        self._released = set()
        self._deleted_at = {}

    def release(self, points):
        """From now on they may be missing. Call it before sending the request that may remove them."""
        with self._lock:
            self._released.update(points)

    def forbid(self, points):
        """No read that begins from now on may have them."""
        with self._lock:
            self._deleted_at |= dict.fromkeys(points, time.monotonic())

    def list_released(self):
        """Call it after reading the points, because the deletions continue."""
        with self._lock:
            return set(self._released)

    def list_deleted(self, before):
        with self._lock:
            return {point for point, deleted_at in self._deleted_at.items() if deleted_at < before}


class KeyHistory:
    """Follows keys that only one lane writes and deletes. It reports to `Fates`, and to the `PointLog` ``log``.

    ``is_complete``: since the first write, no fault without a trace has hidden rows or tombstones from their owner.
    """

    def __init__(self, fates, log):
        self._fates, self._log = fates, log
        self._possible = set()
        """The values that were sent, and are not known to be deleted."""
        self._acknowledged = set()
        self._with_own_versions = set()
        self._failed_deletions = []
        """Their selections. A failed request is concurrent with all later ones."""

    def begin_write(self, points):
        self._fates.release(_with_keys(self._possible, keys_of(points)))
        self._possible |= points

    def end_write(self, points, outcome, *, has_own_versions, is_complete, racing=frozenset()):
        """Returns the points that must stay. ``racing``: those that a concurrent deletion has selected."""
        if has_own_versions:
            self._with_own_versions |= points
        if outcome is Outcome.NODE_DOWN:
            self._possible -= points
        if outcome is not Outcome.OK:
            return set()
        self._acknowledged |= points
        certain = points - racing - self._find_threatened(points, has_own_versions) if is_complete else set()
        self._log.expect(certain)
        return certain

    def begin_deletion(self, selection):
        self._fates.release(selection.filter(self._possible))

    def end_deletion(self, selection, outcome, *, is_complete):
        """Returns the points that must be gone. Call it before the `end_write` of a concurrent write."""
        if outcome not in (Outcome.OK, Outcome.NODE_DOWN):
            self._failed_deletions.append(selection)
        if outcome is not Outcome.OK or not is_complete:
            return set()
        deleted = selection.filter(self._acknowledged & self._possible)
        self._possible -= deleted
        self._fates.forbid(deleted)
        return deleted

    def _find_threatened(self, points, has_own_versions):
        """Those that an earlier request may overwrite or delete. Only automatic versions are ordered."""
        overwritten = set() if has_own_versions else self._acknowledged - self._with_own_versions
        keys = keys_of(self._possible - points - overwritten)
        return _with_keys(points, keys).union(*(selection.filter(points) for selection in self._failed_deletions))


def keys_of(points):
    return {parse_point(point).key for point in points}


def _with_keys(points, keys):
    return {point for point in points if parse_point(point).key in keys}
