"""Creates the shard groups that points lack, in few transactions."""

from __future__ import annotations

import logging
from collections.abc import Callable, Sequence

from etcdmeta.commands.group import CreateShardGroup
from etcdmeta.errors import CommandTooLarge, PointsRefused
from etcdmeta.model.clocks import limit_by_peer_clocks, peer_clocks
from etcdmeta.model.max_size import find_start_by_size
from etcdmeta.model.names import format_size
from etcdmeta.model.retention import FOREVER, group_window
from etcdmeta.model.routing import MissingGroup
from etcdmeta.model.snapshot import PolicyView, Snapshot
from etcdmeta.model.times import MIN_TIME, format_time, guess_other_unit, to_time
from etcdmeta.store import MetaStore

log = logging.getLogger("etcdmeta.replication")

GROUPS_PER_COMMIT = 32


def create_group(store: MetaStore, snapshot: Snapshot, missing: MissingGroup, timeout: Callable[[], float]) -> None:
    """Create the group that points lack in a consistent snapshot.

    Raises the errors of `check_group_is_allowed` and of the store.
    """
    check_group_is_allowed(snapshot, missing, store.internal.clock.now())
    create_groups(store, [missing], timeout)


def create_groups(store: MetaStore, missing: Sequence[MissingGroup], timeout: Callable[[], float]) -> None:
    """``timeout`` is asked before each commit. Raises the errors of the store."""
    commands = [CreateShardGroup(database=each.database, policy=each.policy, at=each.at) for each in missing]
    start, size = 0, min(GROUPS_PER_COMMIT, len(commands))
    while start < len(commands):
        try:
            store.execute_all(commands[start : start + size], timeout=timeout())
        except CommandTooLarge:
            if size == 1:
                raise
            size //= 2
        else:
            _warn_of_other_unit(missing[start : start + size])
            start += size


def _warn_of_other_unit(created: Sequence[MissingGroup]) -> None:
    """Logs a warning if a time that looks like milliseconds or microseconds has created a group.

    Such times are not refused, because they may be meant, and a backup may have them.
    """
    for group in created:
        if unit := guess_other_unit(group.at):
            log.warning(
                "a write has created a shard group for %s in the policy %r of the database %r: its time %d looks like "
                "%s, but counts as nanoseconds; if that is a mistake, delete the points before 1971, and write them "
                "again with their times multiplied by %d, or with the right precision",
                format_time(group.at),
                group.policy,
                group.database,
                group.at,
                unit.name,
                unit.nanoseconds,
            )
            return


def check_group_is_allowed(snapshot: Snapshot, missing: MissingGroup, now: int) -> None:
    """Raises `InvalidTime` and `PointsRefused`."""
    to_time(missing.at)  # it refuses seconds that were taken for nanoseconds
    policy = snapshot.policy(missing.database, missing.policy)
    if missing.at < _find_start_by_age(snapshot, policy, now):
        rule = "retention would delete them at once"
        remedy = "check the precision of the times, or use a policy that keeps data for longer"
    elif missing.at < (start := find_start_by_size(policy, now)):
        rule = f"its max size of {format_size(policy.max_size)} keeps no points before {format_time(start)}"
        remedy = "check the precision of the times, or raise the max size"
    else:
        return
    raise PointsRefused(
        f"points beyond retention policy {policy.name!r}, such as that of {format_time(missing.at)}",
        value=missing.at,
        rule=rule,
        remedy=remedy,
    )


def is_beyond_retention(snapshot: Snapshot, missing: MissingGroup, now: int) -> bool:
    return missing.at < find_retention_start(snapshot, snapshot.policy(missing.database, missing.policy), now)


def find_retention_start(snapshot: Snapshot, policy: PolicyView, now: int) -> int:
    """The earliest time whose new group would be neither expired, nor the next to be deleted for the max size."""
    return max(_find_start_by_age(snapshot, policy, now), find_start_by_size(policy, now))


def _find_start_by_age(snapshot: Snapshot, policy: PolicyView, now: int) -> int:
    """The earliest time whose new group would not be expired.

    Like the service that deletes groups, this does not trust ``now`` if the clocks of the nodes are earlier.
    """
    if policy.duration == FOREVER:
        return MIN_TIME
    if clocks := peer_clocks(snapshot, 0):
        now = limit_by_peer_clocks(now, clocks)
    # A group is kept while its end, which is exclusive, is no older than the duration.
    last_expired_end = max(MIN_TIME, now - policy.duration - 1)
    window_start, _ = group_window(last_expired_end, policy.group_duration)
    # A new group ends where the next one starts. So a time before any of these starts would get an expired one.
    starts = (group.start for group in policy.groups_between(window_start, last_expired_end))
    return max([window_start, *starts])
