"""When a node of a small cluster commits the sizes of its copies. Nothing here reads a clock.

Each commit reaches every cache, and stays in the ledger. So a node that is written to reports once in a period. It
also has an allowance of early reports, which grows by one in each period. Whatever its writes are, it therefore makes
at most two reports a period in the long run. In a large cluster it waits for its `ReportTurn` instead.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import NamedTuple

from etcdmeta.copies.times import CopyTimes

MAX_ALLOWANCE = 100
"""Enough to follow a load of an hour into an empty node."""
_LARGE_FRACTION = 0.05
_KEPT_FOR_LARGE_CHANGES = 70
_KEPT_FOR_THEIR_ENDS = 10


class SizeChange(NamedTuple):
    """How the sizes on a node's disk differ from the reported ones."""

    shard_ids: frozenset[int] = frozenset()
    is_large: bool = False


def compare_sizes(reported: Mapping[int, int], actual: Mapping[int, int]) -> SizeChange:
    """A change is large if it has a twentieth of the node's bytes, or if a copy with bytes has come or gone."""
    shard_ids = frozenset(shard_id for shard_id, _ in reported.items() ^ actual.items())
    pairs = [(reported.get(shard_id, 0), actual.get(shard_id, 0)) for shard_id in shard_ids]
    has_come_or_gone = any(bool(old) != bool(new) for old, new in pairs)
    changed_bytes = sum(abs(new - old) for old, new in pairs)
    return SizeChange(shard_ids, has_come_or_gone or changed_bytes > _LARGE_FRACTION * sum(actual.values()))


class SizeSchedule:
    """``now`` is in seconds."""

    def __init__(self, times: CopyTimes) -> None:
        self._times = times
        self._reported_at: float | None = None
        self._allowance = float(MAX_ALLOWANCE)
        """As of the last report."""

    def take_turn(self, now: float, *, is_large: bool, is_at_rest: bool) -> bool:
        """Whether to report a change now. ``is_at_rest``: the sizes have stopped changing."""
        if self._reported_at is not None:
            waited = now - self._reported_at
            period = self._times.size_period
            allowance = min(MAX_ALLOWANCE, self._allowance + waited / period)
            if waited < period:
                allowance -= 1
                if waited < self._times.progress or allowance < _find_reserve(is_large=is_large, is_at_rest=is_at_rest):
                    return False
            self._allowance = allowance
        self._reported_at = now
        return True


def _find_reserve(*, is_large: bool, is_at_rest: bool) -> int:
    """How much of the allowance an early report must leave to more important ones."""
    if is_large:
        return 0 if is_at_rest else _KEPT_FOR_THEIR_ENDS
    return _KEPT_FOR_LARGE_CHANGES if is_at_rest else MAX_ALLOWANCE
