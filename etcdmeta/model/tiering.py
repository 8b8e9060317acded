"""Moving by age: which shards of a policy are due to move to the nodes of its ``move_to``.

A shard is *due* if its group is old, does not expire soon, and has a copy on a node that does not match. So a group
that is not old never moves by itself, wherever it is. That is why a clock that is behind moves no shard back.

`etcdmeta.placement.tiering` plans the moves, and the service ``tiering`` starts them. Times are in nanoseconds.
"""

from __future__ import annotations

from collections.abc import Set
from dataclasses import replace
from typing import Final, NamedTuple

from etcdmeta.model.durations import DAY, MINUTE, Duration
from etcdmeta.model.entities import RetentionPolicy
from etcdmeta.model.max_size import GroupSize, measure_usage
from etcdmeta.model.node_preferences import NodePreferences, count_owners_by_age
from etcdmeta.model.retention import is_expired
from etcdmeta.model.snapshot import PolicyView
from etcdmeta.model.timeindex import Span

TIERING_DELAY: Final = Duration(5 * MINUTE)
"""How long a shard must be due before it moves. A label that is wrong for a moment then moves nothing."""


def format_move_after(age: Duration | None) -> str:
    """Formats the setting for screens and summaries: ``1w``, or ``off``."""
    return age.influxql() if age else "off"


class DueShard(NamedTuple):
    """A shard that should move. ``misplaced``: those of its ``owners`` that do not match. Both have ids of nodes."""

    id: int
    old_since: int
    owners: Set[int]
    misplaced: Set[int]


def find_due_shards(policy: PolicyView, now: int, settings: RetentionPolicy | None = None) -> list[DueShard]:
    """Returns the due shards of a policy, the oldest first. ``settings`` replace those of the policy."""
    snapshot, rule = policy.snapshot, settings or policy.record
    if not rule.has_tiering:
        return []
    unmatched = NodePreferences(snapshot.nodes()).find_unmatched(rule, is_old=True)
    if settings is None:
        owners_of_old_shards = count_owners_by_age(policy, now)[True]
        if unmatched.isdisjoint(owners_of_old_shards):
            return []  # This is the usual case, and it reads none of the old groups.
    due = []
    for span in _find_moving_groups(policy, rule, now):
        value, *_ = snapshot.tables.groups[span.id]
        for shard_id, owners in snapshot.decoder.group_placements(value):
            if misplaced := unmatched.intersection(owners):
                due.append(DueShard(shard_id, span.end + rule.move_after, owners.keys(), misplaced))
    return due


def _find_moving_groups(policy: PolicyView, settings: RetentionPolicy, now: int) -> list[Span]:
    """Returns the old groups that do not expire soon, the oldest first."""
    expiring = find_groups_expiring_soon(policy, now, settings)
    moving = [span for span in policy.spans() if settings.is_old(span.end, now) and span.id not in expiring]
    return sorted(moving)


# --- Groups that expire soon


def find_least_stay(settings: RetentionPolicy) -> Duration:
    """Returns how long a group must still be kept to be worth a move: a day, or one shard duration if that is less."""
    return min(DAY, settings.group_duration)


def find_groups_expiring_soon(policy: PolicyView, now: int, settings: RetentionPolicy | None = None) -> set[int]:
    """Returns the ids of the groups that retention will probably delete within `find_least_stay`.

    ``settings`` replace those of the policy.
    """
    settings = settings or policy.record
    soon = now + find_least_stay(settings)
    by_age = {span.id for span in policy.spans(original=True) if is_expired(span.end, settings.duration, soon)}
    return by_age | _find_expiring_by_size(policy, settings, now)


def _find_expiring_by_size(policy: PolicyView, settings: RetentionPolicy, now: int) -> set[int]:
    """Returns the ids of the groups that the max size deletes soon, if the writes continue at their recent rate."""
    if not settings.max_size:
        return set()
    usage = measure_usage(policy, now, settings.max_size)
    if usage.is_implausible:
        return set()  # Retention deletes nothing then, so the fast disks need the moves all the more.
    since = now - find_least_stay(settings)
    recent_bytes = sum(_count_bytes_since(group, since, now) for group in usage.groups)
    with_room = replace(usage, max_size=max(1, settings.max_size - recent_bytes))
    return {group.id for group in with_room.find_excess()}


def _count_bytes_since(group: GroupSize, since: int, now: int) -> int:
    """Returns the part of a group's bytes that belongs to the time from ``since`` on, if they have come evenly."""
    end = min(group.end, now)
    overlap = end - max(group.start, since)
    return group.settled_bytes * overlap // (end - group.start) if overlap > 0 else 0
