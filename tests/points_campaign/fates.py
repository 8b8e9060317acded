"""Decides which values must stay and which must be gone, after writes and deletions that may have failed.

It knows no versions, and uses no code of the nodes. Each value is sent only once, so a line names one write.
"""

import threading
import time
from typing import NamedTuple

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


class Conditions(NamedTuple):
    """What has held since the first write of a `KeyHistory`.

    ``are_clocks_right``: all versions are the times of their requests. ``are_copies_complete``: no fault without a
    trace has hidden rows or tombstones from their owner.
    """

    are_clocks_right: bool
    are_copies_complete: bool

    @property
    def can_order(self):
        """Whether the cluster has any way to tell if a write came before or after a deletion."""
        return self.are_clocks_right or self.are_copies_complete


class KeyHistory:
    """Follows keys that only one lane writes and deletes. It reports to `Fates`, and to the `PointLog` ``log``."""

    def __init__(self, fates, log):
        self._fates, self._log = fates, log
        self._possible = set()
        """The values that were sent, and are not known to be deleted."""
        self._acknowledged = set()
        self._with_own_versions = set()
        self._failed_deletions = []
        """Their selections. Each may still take effect, but only up to the version that it had when it failed."""
        self._unanswered_deletions = []
        self._unanswered_keys = set()
        """A paused node may begin a request long after its client has given up, and then chooses a new version."""

    def begin_write(self, points):
        self._fates.release(_with_keys(self._possible, keys_of(points)))
        self._possible |= points

    def end_write(self, points, outcome, conditions, racing=frozenset(), *, has_own_versions=False):
        """Returns the points that must stay. ``racing``: those that a concurrent deletion has selected."""
        if has_own_versions:
            self._with_own_versions |= points
        if outcome is Outcome.NO_ANSWER:
            self._unanswered_keys |= keys_of(points)
        if outcome is not Outcome.OK:
            return set()
        self._acknowledged |= points
        certain = points - racing - self._find_threatened(points, conditions)
        self._log.expect(certain)
        return certain

    def begin_deletion(self, selection):
        self._fates.release(selection.filter(self._possible))

    def end_deletion(self, selection, outcome, conditions):
        """Returns the points that must be gone. Call it before the `end_write` of a concurrent write."""
        if outcome is Outcome.NO_ANSWER:
            self._unanswered_deletions.append(selection)
        elif outcome in (Outcome.ERROR, Outcome.BUSY):
            self._failed_deletions.append(selection)
        if outcome is not Outcome.OK or not conditions.can_order:
            return set()
        deleted = selection.filter(self._acknowledged & self._possible)
        self._possible -= deleted
        self._fates.forbid(deleted)
        return deleted

    def _find_threatened(self, points, conditions):
        """Those that an earlier request may overwrite or delete."""
        if not conditions.can_order:
            return points
        keys, selections = set(self._unanswered_keys), list(self._unanswered_deletions)
        if not conditions.are_clocks_right:
            # Automatic versions are above those of acknowledged writes, whatever the clocks say.
            outdone = set() if points & self._with_own_versions else self._acknowledged - self._with_own_versions
            keys |= keys_of(self._possible - points - outdone)
            selections += self._failed_deletions
        return _with_keys(points, keys).union(*(selection.filter(points) for selection in selections))


def keys_of(points):
    return {parse_point(point).key for point in points}


def _with_keys(points, keys):
    return {point for point in points if parse_point(point).key in keys}
