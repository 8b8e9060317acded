"""Which shard groups have expired, and for which of them that is routine.

A clock alone cannot tell an outage from a jump of time. The groups of a policy can, because they are only created for
the times of real points. An expiry is routine if all of this holds:

- The policy has a group for the last hour: its writers agree with the clock.
- Newer groups cover the policy's duration. Up to a day may be missing, as after an outage. So if the clocks of the
  writers are wrong, too, routine deletes data about a day early, however far they have jumped.
- The group had not expired yet when the policy was last changed, which may have been a mistake.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final, NamedTuple

from etcdmeta.model.durations import DAY, HOUR
from etcdmeta.model.entities import ShardGroup
from etcdmeta.model.max_size import GroupSize, PolicyUsage, measure_usage
from etcdmeta.model.names import pluralize
from etcdmeta.model.retention import FOREVER, is_expired
from etcdmeta.model.snapshot import PolicyView, Snapshot
from etcdmeta.model.times import MIN_TIME

MIN_CAP: Final = 10
CAP_PER_CENT: Final = 5
MAX_GAP: Final = DAY
OVERDUE_AFTER: Final = 2 * HOUR
"""Four passes of the retention service."""


class Expiry(NamedTuple):
    """The ids of the expired groups, oldest first."""

    routine: list[int]
    unusual: list[int]


def expired_groups(snapshot: Snapshot, now: int) -> Iterator[tuple[PolicyView, ShardGroup]]:
    """Yields the live groups whose data is older than their policy keeps it, each with its policy."""
    for database in snapshot.databases():
        for policy in database.policies():
            if policy.duration == FOREVER:
                continue
            for group in policy.groups_between(MIN_TIME, max(MIN_TIME, now - policy.duration)):
                if is_expired(group.end, policy.duration, now):
                    yield policy, group


def count_overdue_groups(snapshot: Snapshot, now: int) -> int:
    """The number of live groups that expired more than two hours ago, by age or by size. 0 while retention keeps up."""
    overdue = {group.id for _, group in expired_groups(snapshot, now - OVERDUE_AFTER)}
    for policy in snapshot.policies_with_max_size():
        overdue.update(group.id for group in find_overdue_excess(measure_usage(policy, now), now))
    return len(overdue)


def find_overdue_excess(usage: PolicyUsage, now: int) -> list[GroupSize]:
    """The groups that exceed the max size even without those that have taken the points of the last two hours."""
    return usage.ended_by(now - OVERDUE_AFTER).find_excess()


def cap_reached_message(left: int, cap: int) -> str:
    """The message for the operator if ``left`` expired groups exceed the cap."""
    return (
        f"retention has not deleted {pluralize(left, 'expired shard group')} yet, because one pass deletes at most "
        f"{cap}; if they should be deleted, `etcdmeta group delete --expired` does so now"
    )


def max_groups_per_pass(snapshot: Snapshot) -> int:
    """The cap: how many groups one pass may mark as deleted beyond the routine."""
    groups = sum(policy.group_count() for database in snapshot.databases() for policy in database.policies())
    return max(MIN_CAP, groups * CAP_PER_CENT // 100)


def classify_expired(snapshot: Snapshot, now: int) -> Expiry:
    """Divides the expired groups by the rules above. Reads all groups of the policies that have an expired one."""
    policies, expired = {}, []
    for policy, group in expired_groups(snapshot, now):
        policies[policy.id] = policy
        expired.append((group.end, group.id))
    routine = {group_id for policy in policies.values() for group_id in _may_expire_routinely(policy, now)}
    expiry = Expiry([], [])
    for _, group_id in sorted(expired):
        (expiry.routine if group_id in routine else expiry.unusual).append(group_id)
    return expiry


def _may_expire_routinely(policy: PolicyView, now: int) -> Iterator[int]:
    if not any(policy.groups_between(now - HOUR, now)):
        return
    groups, duration = list(policy.groups_between(MIN_TIME, now)), policy.duration
    # A policy does not store when it was changed. That was before the end of the group that was current then.
    changed_by = max((g.end for g in groups if g.create_revision <= policy.mod_revision), default=MIN_TIME)
    covered = 0
    for group in reversed(groups):
        if covered + MAX_GAP >= duration and not is_expired(group.end, duration, changed_by):
            yield group.id
        covered += min(group.effective_end, now) - group.start
