"""What a policy's shard size leads to, and why it cannot work, in sentences. Commands and `health` share them."""

from __future__ import annotations

import math
from collections.abc import Iterator
from typing import Final

from etcdmeta.commands.group import choose_new_owners
from etcdmeta.model import group_lengths
from etcdmeta.model.byte_sizes import format_exact_size
from etcdmeta.model.durations import DAY, Duration
from etcdmeta.model.entities import RetentionPolicy
from etcdmeta.model.group_lengths import choose_length, find_growth
from etcdmeta.model.names import format_policy, format_size, list_some, pluralize
from etcdmeta.model.node_preferences import NodePreferences
from etcdmeta.model.shard_growth import OVERSIZE_FACTOR, list_oversized, list_unmeasured, select_overdue
from etcdmeta.model.shares import MAX_OWNERS_PER_GROUP, MAX_SHARDS_PER_GROUP
from etcdmeta.model.snapshot import PolicyView, Snapshot
from etcdmeta.quoting import quote_arguments

PRACTICAL_SHARDS: Final = 100_000
"""The most shards that a cluster should have, because every process holds the metadata of all of them."""
_YEAR: Final = 365 * DAY
_MAX_WARNINGS: Final = 3


def describe_shard_size(
    snapshot: Snapshot, database: str, settings: RetentionPolicy, existing: PolicyView | None, now: int
) -> list[str]:
    """Returns the notices of a command that leaves a policy with these settings. ``existing``: None for a new one."""
    if not settings.shard_size:
        return []
    name = format_policy(database, settings.name)
    growth = None if existing is None else find_growth(existing, now)
    notices = [_describe_forecast(name, settings, growth, count_new_shards(snapshot, settings, now))]
    if existing is not None:
        notices += _find_obstacles(existing, settings, growth, now)
    return notices


def warn_of_shard_sizes(snapshot: Snapshot, now: int) -> list[str]:
    """Returns a warning for each policy whose shard size cannot be kept, as far as the snapshot shows that."""
    policies = [policy for database in snapshot.databases() for policy in database.policies() if policy.shard_size]
    warnings = list(filter(None, (_warn_of_policy(policy, now) for policy in policies)))
    if (more := len(warnings) - _MAX_WARNINGS) > 0:
        others = pluralize(more, "other policy", "other policies")
        warnings[_MAX_WARNINGS:] = [f"the shard size of {others} cannot be kept either"]
    return warnings


def describe_accepted_shards(policy: PolicyView) -> list[str]:
    """Returns the notice of a command that changes a policy, and so ends the warning of its oversized shards."""
    problem = _describe_oversized(policy)
    return [f"{problem}; no screen warns of that from now on"] if problem else []


# --- How many shards there will be


def count_new_shards(snapshot: Snapshot, settings: RetentionPolicy, now: int) -> int:
    if settings.shards_per_group or not any(node.takes_shards for node in snapshot.nodes()):
        return settings.shards_per_group or 1
    unmatched = NodePreferences(snapshot.nodes()).find_unmatched(settings)
    return len(choose_new_owners(snapshot, settings.replicas, 0, {}, now, unmatched))


def _count_kept_shards(settings: RetentionPolicy, length: int, shard_count: int) -> int:
    """Returns the shards that a policy has with groups of this length. If it keeps data forever, those of a year."""
    groups_per_window = math.ceil(settings.group_duration / length)
    windows = (settings.duration or _YEAR) / settings.group_duration
    return math.ceil(windows * groups_per_window) * shard_count


def _describe_forecast(name: str, settings: RetentionPolicy, growth: float | None, shard_count: int) -> str:
    length = Duration(choose_length(settings, growth, shard_count) if growth else group_lengths.LEAST_LENGTH)
    forecast = f"{name} has shown no growth yet; its shard groups can be as short as {length.influxql()}"
    if growth:
        forecast = f"at its recent growth, new shard groups of {name} last up to {length.influxql()}"
    shards = _count_kept_shards(settings, length, shard_count)
    period = f"in {settings.duration.influxql()}" if settings.duration else "a year"
    forecast += f", which makes about {pluralize(shards, 'shard')} {period}"
    if shards > PRACTICAL_SHARDS:
        forecast += f"; a cluster should have at most about {PRACTICAL_SHARDS:,}"
    return forecast


# --- Why the size is not kept


def _warn_of_policy(policy: PolicyView, now: int) -> str:
    """Returns at most one warning. An obstacle comes first, because it would make further shards too large."""
    obstacle = next(_find_obstacles(policy, policy.record, find_growth(policy, now), now), "")
    if obstacle or not (problem := _describe_oversized(policy)):
        return obstacle
    policy_name, shard_size = format_policy(policy.database.name, policy.name), format_exact_size(policy.shard_size)
    accept = f"etcdmeta rp alter {quote_arguments(policy_name, options=f'--shard-size {shard_size}')}"
    return f"{problem}, as after a jump in the load or a backfill; no shard can be divided, so accept it: `{accept}`"


def _describe_oversized(policy: PolicyView) -> str:
    if not (sizes := list_oversized(policy)):
        return ""
    return (
        f"{format_policy(policy.database.name, policy.name)} has {pluralize(len(sizes), 'shard')} "
        f"({list_some(sorted(sizes))}) of up to {format_size(max(sizes.values()))}, over {OVERSIZE_FACTOR} times its "
        f"shard size of {format_size(policy.shard_size)}"
    )


def _find_obstacles(policy: PolicyView, settings: RetentionPolicy, growth: float | None, now: int) -> Iterator[str]:
    name = format_policy(policy.database.name, settings.name)
    if growth is None:
        if any(select_overdue(policy.snapshot, list_unmeasured(policy), now)):
            yield (
                f"the shard size of {name} has no effect, because no node has reported the sizes of its shards; "
                "`etcdmeta help lifecycle` says which nodes do"
            )
        return
    shortest_group = growth * group_lengths.LEAST_LENGTH
    if shortest_group <= settings.shard_size:  # This spares most policies the placement of a group.
        return
    shard_count = count_new_shards(policy.snapshot, settings, now)
    if shortest_group / shard_count > settings.shard_size:
        yield _describe_fast_growth(name, settings, shortest_group, shard_count)


def _describe_fast_growth(policy_name: str, settings: RetentionPolicy, shortest_group: float, shard_count: int) -> str:
    """Returns the warning for shards that exceed the size even in the shortest groups, with its advice.

    ``shortest_group``: the bytes that all shards of such a group get together.
    """
    least = Duration(group_lengths.LEAST_LENGTH)
    problem = (
        f"shards of {policy_name} exceed its shard size of {format_size(settings.shard_size)}: they grow by "
        f"{format_size(round(shortest_group / shard_count))} in {least.influxql()}, the least length of a group"
    )
    needed = math.ceil(shortest_group / group_lengths.PLANNED_FILL / settings.shard_size)
    fits_group = needed <= MAX_SHARDS_PER_GROUP and needed * settings.replicas <= MAX_OWNERS_PER_GROUP
    if not fits_group or _count_kept_shards(settings, least, needed) > PRACTICAL_SHARDS:
        return f"{problem}; choose a larger size, because enough shards per group would be too many for a cluster"
    command = f"etcdmeta rp alter {quote_arguments(policy_name, options=f'--shards-per-group {needed}')}"
    return f"{problem}; choose a larger size, or give new groups more shards: `{command}`"
