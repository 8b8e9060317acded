"""`GroupPlanner`: which time a new shard group gets.

A *gap* is the free time around a point, within its slot. A policy without a size gives a new group the whole gap. With
a shard size or a max size, it gets a part. No rule changes a group afterwards, because a router that has lost etcd
would not know of it. So each length errs on the short side.

All times are in nanoseconds.
"""

from __future__ import annotations

from functools import cached_property
from heapq import nlargest
from itertools import chain
from typing import Final

from etcdmeta.model.durations import WEEK
from etcdmeta.model.entities import RetentionPolicy
from etcdmeta.model.retention import MIN_DURATION, YEAR_ONE
from etcdmeta.model.size_page import CopySize
from etcdmeta.model.snapshot import PolicyView
from etcdmeta.model.timeindex import Span, TimeRange

LEAST_LENGTH = MIN_DURATION
"""The shortest length that is planned.

It limits the number of shards if the size is tiny, or a report is wrong. Tests with real nodes replace it. The other
times of this module are multiples or fractions of it, and their comments assume an hour.
"""

_ROUND_LENGTHS: Final = (1, 2, 3, 6, 12, 24, 48, 72, 168, 336, 672)
"""1, 2, 3, 6 and 12 hours; 1, 2 and 3 days; 1, 2 and 4 weeks."""
PLANNED_FILL: Final = 0.5
"""A new group is planned for this part of the size, so that the load can double."""
_RECENT_GROUPS: Final = 3
_DAY: Final = 24
MAX_EXTRA_GROUPS: Final = 500
"""The most new groups in ten minutes before a backfill gets whole slots, and the most groups far ahead."""
GROUPS_IN_MAX_SIZE: Final = 10
"""The number of full groups that make up the max size of a policy without a shard size."""


def find_growth(policy: PolicyView, now: int) -> float | None:
    """Returns the bytes per nanosecond of the fastest recent group. None if no group has a known size.

    These are at least three of known size, and all of the last week, so that no quiet weekend plans Monday's group.
    Each counts as if all its shards were as large as its largest, and as having lasted at least an hour, because the
    first bytes of a shard are mostly overhead.
    """
    rates: list[float] = []
    for span in policy.spans_until(now):
        if len(rates) >= _RECENT_GROUPS and span.end <= now - WEEK:
            break
        if measured := _measure_group(policy, span, now):
            rates.append(measured[0] / max(measured[1], LEAST_LENGTH))
    return max(rates, default=None)


def _find_surge(policy: PolicyView, now: int) -> float:
    """Returns the growth that the latest group may have reached by now. An unknown size counts as 0.

    Its average hides a load that has jumped just before its end. So whatever it has beyond the growth of the group
    before it counts as written within an hour, or in a long group, where chance adds more, within a 24th.
    """
    measured = (_measure_group(policy, span, now) or (0, 1) for span in policy.spans_until(now))
    (size, elapsed), (size_before, length_before) = next(measured, (0, 1)), next(measured, (0, 1))
    usual = size_before / length_before
    return usual + max(0, size - usual * elapsed) / max(LEAST_LENGTH, elapsed / 24)


def _measure_group(policy: PolicyView, span: Span, now: int) -> tuple[int, int] | None:
    """Returns the bytes with which a group counts, and for how long it has taken points. None if they are unknown."""
    size = policy.snapshot.derive_from_group_sizes(span.id, _count_largest_copy_for_all)
    return None if size is None else (size, min(span.end, now) - span.start)


def _count_largest_copy_for_all(shards: list[list[CopySize]]) -> int | None:
    return max(copy.bytes for copy in chain(*shards)) * len(shards) if any(shards) else None


def choose_length(policy: RetentionPolicy, growth: float | None, shard_count: int) -> int:
    """Returns the longest round length that keeps the shards of a new group at half the size, or the whole slot.

    Retention by size deletes whole groups, so without a shard size, these must be small beside the max size.
    """
    group_size = policy.shard_size * shard_count or policy.max_size / GROUPS_IN_MAX_SIZE
    if not (group_size and growth) or policy.group_duration <= (longest := PLANNED_FILL * group_size / growth):
        return policy.group_duration
    fitting = (factor * LEAST_LENGTH for factor in _ROUND_LENGTHS if factor * LEAST_LENGTH <= longest)
    return max(fitting, default=LEAST_LENGTH)


class GroupPlanner:
    """Plans the groups of a policy at the time ``now``. ``shard_count``: that of a new group; 0 estimates it."""

    def __init__(self, policy: PolicyView, now: int, shard_count: int = 0) -> None:
        self.policy = policy
        self._horizon = now + _DAY * LEAST_LENGTH
        """The times from then on are *far ahead*. A client with a wrong time zone stays before it."""
        self._now = now
        self._shard_count = shard_count

    def choose_range(self, time: int, *, is_successor: bool = False) -> TimeRange:
        """Returns the range of a new group for a time that has none. Raises `InvalidTime`.

        ``is_successor``: the group is created in advance to follow another one, and not for a point. Points ahead
        only double the latest group that has begun, so that they reserve no long one before the load is known.
        """
        gap = self.policy.find_gap(time)
        if not self.policy.record.has_short_groups:
            return gap
        this_hour = self._now - self._now % LEAST_LENGTH
        if time < this_hour:
            past = TimeRange(gap.start, min(gap.end, this_hour))
            return past if self._is_flooded else _cut_round(past, time, self._backfill_length)
        if time >= self._horizon and not is_successor:  # The load of that time is unknown.
            return _cut_round(gap, time, LEAST_LENGTH)
        last = next(self.policy.spans_until(time), None)
        begun = last if is_successor else next(self.policy.spans_until(self._now), None)
        longest: int = LEAST_LENGTH
        if last and begun and self.policy.snapshot.group(begun.id).created_at < begun.end:  # It was no backfill.
            longest = max(longest, min(_double(last), _double(begun), self._present_length))
        return _cut_evenly(TimeRange(max(gap.start, this_hour), gap.end), time, longest)

    @cached_property
    def _present_length(self) -> int:
        return self._fit(max(find_growth(self.policy, self._now) or 0, _find_surge(self.policy, self._now)))

    @cached_property
    def _backfill_length(self) -> int:
        """The length of a group in the past. It is at most a day if the growth was seen only for a short time."""
        growth, day = find_growth(self.policy, self._now), _DAY * LEAST_LENGTH
        if not growth:
            return day
        return min(self._fit(growth), max(day, _double(next(self.policy.spans_until(self._now))) // day * day))

    @cached_property
    def _is_flooded(self) -> bool:
        """Whether groups come faster than real data fills them, as with one request that spans years."""
        newest = nlargest(MAX_EXTRA_GROUPS, self.policy.group_ids())
        since = self._now - LEAST_LENGTH // 6
        return len(newest) == MAX_EXTRA_GROUPS and self.policy.snapshot.group(newest[-1]).created_at > since

    def _fit(self, growth: float) -> int:
        latest = next(self.policy.spans_until(self._now), None)
        estimate = self.policy.shards_per_group or (self.policy.snapshot.group(latest.id).shard_count if latest else 1)
        return choose_length(self.policy.record, growth, self._shard_count or estimate)


def _double(span: Span) -> int:
    """Returns twice the length. A begun hour counts in full, or slots of 90 minutes would stay divided for ever."""
    return -2 * ((span.start - span.end) // LEAST_LENGTH) * LEAST_LENGTH


def _cut_round(gap: TimeRange, time: int, length: int) -> TimeRange:
    """Returns the part of a gap around ``time`` that lies in one round range, such as a day."""
    start = time - (time - YEAR_ONE) % length
    return TimeRange(max(gap.start, start), min(gap.end, start + length))


def _cut_evenly(gap: TimeRange, time: int, longest: int) -> TimeRange:
    """Divides a gap into the fewest parts of whole hours that are at most ``longest``, and returns that of ``time``.

    Equal parts leave no short rest at the end of a slot, from which the lengths would have to double again. Of two,
    the longer comes last, so that a whole slot can follow it.
    """
    start = gap.start
    while gap.end - start > longest:
        hours = -((start - gap.end) // LEAST_LENGTH)
        parts = -(-hours // (longest // LEAST_LENGTH))
        if time < (end := start + min(-(-hours // parts), hours // 2) * LEAST_LENGTH):
            return TimeRange(start, end)
        start = end
    return TimeRange(start, gap.end)
