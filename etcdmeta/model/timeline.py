"""`Timeline`: which times a policy takes, and which of them go to the same shard group."""

from __future__ import annotations

from functools import cached_property
from itertools import islice

from etcdmeta.errors import InvalidInput, InvalidTime, PointsRefused
from etcdmeta.model.clocks import limit_by_peer_clocks, peer_clocks
from etcdmeta.model.group_lengths import MAX_EXTRA_GROUPS, GroupPlanner
from etcdmeta.model.max_size import find_start_by_size
from etcdmeta.model.names import format_size
from etcdmeta.model.snapshot import PolicyView
from etcdmeta.model.times import MAX_TIME, MIN_TIME, format_time, to_time


class Timeline(GroupPlanner):
    """The rules for the points of a write that begins at ``now``. A point is judged by its time, and not its group."""

    def __init__(self, policy: PolicyView, now: int) -> None:
        super().__init__(policy, now)
        record = policy.record
        self._start_by_own_clock = now - record.duration if record.duration else MIN_TIME
        self._start_by_size = find_start_by_size(policy, now) if record.max_size else MIN_TIME

    def keeps(self, time: int) -> bool:
        """Whether the time is within the policy's duration and its max size."""
        return time >= self._start_by_size and (time >= self._start_by_own_clock or time >= self._start_by_age)

    @cached_property
    def _start_by_age(self) -> int:
        """The earliest time within the duration. As in retention, the clocks of the nodes count if they are earlier."""
        clocks = peer_clocks(self.policy.snapshot, 0)
        ahead = self._now - limit_by_peer_clocks(self._now, clocks) if clocks else 0
        return max(MIN_TIME, self._start_by_own_clock - ahead)

    def find_end(self, time: int) -> int:
        """Returns up to when the times from this one on have the same group, need the same one, or are too old."""
        if not self.keeps(time):
            return max(self._start_by_age, self._start_by_size)
        if (group := self.policy.group_at(time)) is not None:
            return group.effective_end
        return (self.policy.find_gap(time) if self.is_too_far(time) else self.choose_range(time)).end

    def needs_group(self, time: int) -> bool:
        """Whether the policy takes a point of this time, but has no group for it yet."""
        return self.policy.group_id_at(time) is None and self.find_refusal(time) is None

    def find_refusal(self, time: int) -> InvalidInput | None:
        """Returns why the policy takes no point of this time. None if it does, even if that needs a new group."""
        if self.keeps(time) and self.policy.group_id_at(time) is not None:
            return None
        try:
            to_time(time)  # It refuses seconds that were taken for nanoseconds.
        except InvalidTime as error:
            return error
        if time < self._start_by_size:
            size, start = format_size(self.policy.max_size), format_time(self._start_by_size)
            rule, remedy = f"its max size of {size} keeps no points before {start}", "raise the max size"
        elif not self.keeps(time):
            rule = f"it keeps points for {self.policy.duration.influxql()}"
            remedy = "use a policy that keeps data for longer"
        elif self.is_too_far(time):
            return InvalidTime(
                f"the policy {self.policy.name!r} takes no new shard group as far ahead as {format_time(time)}",
                value=time,
                rule=f"with a shard size or max size, none follows {MAX_EXTRA_GROUPS} groups that are over a day ahead",
                remedy="check the times, delete the groups of wrong ones, or give forecasts a policy without a size",
            )
        else:
            return None
        return PointsRefused(
            f"points beyond retention policy {self.policy.name!r}, such as that of {format_time(time)}",
            value=time,
            rule=rule,
            remedy=f"check the precision of the times, or {remedy}",
        )

    def is_too_far(self, time: int) -> bool:
        """Whether the time lies behind too many groups far ahead. Longer ones would be in the way of the present."""
        return time >= self._horizon and time >= self._farthest

    @cached_property
    def _farthest(self) -> int:
        ahead = self.policy.groups_between(self._horizon, MAX_TIME) if self.policy.record.has_short_groups else ()
        return next((group.end for group in islice(ahead, MAX_EXTRA_GROUPS - 1, None)), MAX_TIME)
