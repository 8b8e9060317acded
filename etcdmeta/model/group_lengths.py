"""The rules for a policy with a shard size: which time a new group gets, and when a full group ends.

A *window* is the time that a group gets without a shard size. With one, a new group gets a part of its window that is
short enough for the recent growth. To truncate each full group instead would not be enough: reads and retention use
the original range of a truncated group, so the present would depend on all earlier groups of the window. A group is
therefore truncated only if its shards grow faster than expected.

All times are in nanoseconds.
"""

from __future__ import annotations

from typing import Final, NamedTuple

from etcdmeta.model.entities import RetentionPolicy
from etcdmeta.model.retention import MIN_DURATION, group_window
from etcdmeta.model.shard_growth import LargestShard, find_largest_shard, measure_growth
from etcdmeta.model.snapshot import PolicyView

LEAST_LENGTH = MIN_DURATION
"""The shortest length of a group.

It limits the number of shards if the size is tiny, or a report is wrong. Tests with real nodes replace it. The other
times of this module are multiples or fractions of it, and their comments assume an hour.
"""

_ROUND_LENGTHS: Final = (1, 2, 3, 6, 12, 24, 48, 72, 168, 336, 672)
"""1, 2, 3, 6 and 12 hours; 1, 2 and 3 days; 1, 2 and 4 weeks."""
PLANNED_FILL: Final = 0.5
"""A new group is planned for this part of the size, so that the load can double before the group is truncated."""
_NEAR_FUTURE: Final = 24
"""Points up to a day ahead get short groups. Otherwise one client with a wrong time zone would make all groups long."""
_TRUNCATION_STEPS: Final = 60
"""A full group ends at the next whole minute, so most writers know of its successor before they need it."""
GROUPS_IN_MAX_SIZE: Final = 10
"""The number of full groups that make up the max size of a policy without a shard size."""


class TimeRange(NamedTuple):
    """The times from ``start`` up to ``end``, which is exclusive."""

    start: int
    end: int


def find_shard_size(policy: RetentionPolicy, shard_count: int) -> int:
    """Returns the bytes at which a shard is full, in a group with so many shards. 0 if it never is.

    Retention by size deletes whole groups, so these must be small in comparison with the max size.
    """
    if policy.shard_size or not policy.max_size:
        return policy.shard_size
    return max(1, policy.max_size // GROUPS_IN_MAX_SIZE // shard_count)


# --- A new group


def find_growth(policy: PolicyView, now: int) -> float | None:
    """Returns the growth of a whole group, in bytes per nanosecond. None if it is unknown."""
    return measure_growth(policy, now, LEAST_LENGTH)


def choose_length(policy: RetentionPolicy, growth: float | None, shard_count: int) -> int:
    """Returns the longest round length that keeps the shards of a new group at half the size, or the whole window."""
    window, shard_size = policy.group_duration, find_shard_size(policy, shard_count)
    if not (shard_size and growth):
        return window
    longest = PLANNED_FILL * shard_size * shard_count / growth
    if window <= longest:
        return window
    fitting = (factor * LEAST_LENGTH for factor in _ROUND_LENGTHS if factor * LEAST_LENGTH <= longest)
    return max(fitting, default=LEAST_LENGTH)


def choose_time_range(
    policy: PolicyView, gap: TimeRange, time: int, *, now: int, shard_count: int, is_successor: bool
) -> TimeRange:
    """Returns the part of a gap that a new group for ``time`` gets. ``gap``: the free time around it in its window.

    Only the groups of the present, of the next day, and successors are short. An earlier or a later point gets all
    of the gap before or after those, because otherwise a single write with few points could need thousands of groups.
    """
    present = time if is_successor else now
    horizon = present + _NEAR_FUTURE * LEAST_LENGTH
    if not policy.record.has_short_groups or gap.end <= present or horizon < gap.start:
        return gap
    length = choose_length(policy.record, find_growth(policy, now), shard_count)
    window_start, _ = group_window(time, policy.group_duration)

    def find_short_range(at: int) -> TimeRange:
        return _find_short_range(gap, at - (at - window_start) % length, length)

    first = find_short_range(max(present, gap.start))
    if time < first.start:
        return TimeRange(gap.start, first.start)
    last = find_short_range(min(horizon, gap.end - 1))
    if time >= last.end:
        return TimeRange(last.end, gap.end)
    return find_short_range(time)


def _find_short_range(gap: TimeRange, round_start: int, length: int) -> TimeRange:
    """Fits a round range into a gap. Neither the result nor a remainder of the gap is shorter than an hour.

    A gap of less than an hour is returned whole.
    """
    start = min(round_start, gap.end - LEAST_LENGTH)
    if start - gap.start < LEAST_LENGTH:
        start = gap.start
    end = max(round_start + length, start + LEAST_LENGTH)
    if gap.end - end < LEAST_LENGTH:
        end = gap.end
    return TimeRange(start, end)


# --- A full group


class Rollover(NamedTuple):
    """A group must end at the time ``at``, because its ``largest`` shard has reached the size."""

    group_id: int
    at: int
    largest: LargestShard


def find_rollover(policy: PolicyView, now: int) -> Rollover | None:
    """Returns where to truncate the group of the present. None if it is not full, or ends by that time anyway."""
    span = next(policy.spans_until(now), None) if policy.record.has_short_groups else None
    if span is None:
        return None
    step = LEAST_LENGTH // _TRUNCATION_STEPS
    at = max(now - now % step + step, span.start + LEAST_LENGTH)
    if at >= span.end:
        return None
    largest = find_largest_shard(policy.snapshot, span.id)
    if largest is None or largest.size < find_shard_size(policy.record, largest.shard_count):
        return None
    return Rollover(span.id, at, largest)
