"""Creates the shard groups that points lack, in few transactions."""

from __future__ import annotations

from collections.abc import Callable, Sequence

from etcdmeta.commands.group import CreateShardGroup
from etcdmeta.errors import CommandTooLarge, PointsRefused
from etcdmeta.model.clocks import limit_by_peer_clocks, peer_clocks
from etcdmeta.model.retention import group_window, is_expired
from etcdmeta.model.routing import MissingGroup
from etcdmeta.model.snapshot import Snapshot
from etcdmeta.model.times import format_time, to_time
from etcdmeta.store import MetaStore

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
            start += size


def check_group_is_allowed(snapshot: Snapshot, missing: MissingGroup, now: int) -> None:
    """Raises `InvalidTime` and `PointsRefused`."""
    to_time(missing.at)  # it refuses seconds that were taken for nanoseconds
    if is_beyond_retention(snapshot, missing, now):
        policy = snapshot.policy(missing.database, missing.policy).name
        raise PointsRefused(
            f"points beyond retention policy {policy!r}, such as that of {format_time(missing.at)}",
            value=missing.at,
            rule="retention would delete them at once",
            remedy="check the precision of the times, or use a policy that keeps data for longer",
        )


def is_beyond_retention(snapshot: Snapshot, missing: MissingGroup, now: int) -> bool:
    """Like the service that deletes groups, this does not trust ``now`` if the clocks of the nodes are earlier."""
    policy = snapshot.policy(missing.database, missing.policy)
    _, end = group_window(missing.at, policy.group_duration)
    if not is_expired(end, policy.duration, now):
        return False
    clocks = peer_clocks(snapshot, 0)
    return not clocks or is_expired(end, policy.duration, limit_by_peer_clocks(now, clocks))
