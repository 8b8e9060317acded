"""Which shards have the points of a time range, and which owners can be asked for them."""

from __future__ import annotations

import random
from typing import NamedTuple

from etcdmeta.commands.base import require_readable_range
from etcdmeta.errors import InvalidTime, ShardUnavailable
from etcdmeta.model.entities import Shard, ShardGroup, ShardOwner, StorageProblemKind
from etcdmeta.model.snapshot import Snapshot
from etcdmeta.model.times import AnyTime, format_time, to_time
from etcdmeta.records import keys
from etcdmeta.replication.tickets import Destination, make_destination, require_trusted


class ShardRead(NamedTuple):
    """A shard to read. Each of the ``owners`` has all its points: ask them in this order until one answers.

    Those that are down, or whose storage hangs, come last. Damaged ones follow only if no intact owner is live.
    """

    group: ShardGroup
    shard: Shard
    owners: tuple[Destination, ...]


def find_shards(
    snapshot: Snapshot, database: str, policy: str, start: AnyTime, end: AnyTime, local_node: int | None
) -> list[ShardRead]:
    """See `Router.shards_between`."""
    low, high = to_time(start), to_time(end)
    if low > high:
        raise InvalidTime(
            f"the range ends at {format_time(high)}, before its start at {format_time(low)}",
            value=high,
            rule="a range includes its start and excludes its end",
            remedy="exchange the two times",
        )
    require_trusted(snapshot)
    view = snapshot.policy(database, policy)
    require_readable_range(snapshot, *keys.groups_range(view.database.id, view.id), "cannot find all shards")
    groups = view.groups_between(low, high - 1) if low < high else ()
    return [_find_owners(snapshot, group, shard, local_node) for group in groups for shard in group.shards]


def _find_owners(snapshot: Snapshot, group: ShardGroup, shard: Shard, local_node: int | None) -> ShardRead:
    # The gate of a damaged owner refuses reads while an intact one is live.
    owners = shard.intact_owners() if shard.intact_owners(snapshot) else shard.serving_owners()
    if not owners:
        raise ShardUnavailable(
            f"no node serves shard {shard.id}",
            value=shard.id,
            rule="a read without this shard would be incomplete",
            remedy=f"`etcdmeta shard explain {shard.id}` shows what it needs",
        )
    ranked = sorted(owners, key=lambda owner: _rank(snapshot, owner, local_node))
    return ShardRead(group, shard, tuple(make_destination(snapshot, group, shard, owner.node_id) for owner in ranked))


class _Rank(NamedTuple):
    """Owners are asked in the order of their ranks, in which False comes first."""

    is_damaged: bool
    hangs: bool
    is_down: bool
    is_remote: bool
    lot: float


def _rank(snapshot: Snapshot, owner: ShardOwner, local_node: int | None) -> _Rank:
    """An owner that is down may only have lost its lease, and still answer. For the local one, that is certain."""
    node_id = owner.node_id
    is_remote = node_id != local_node
    is_down = snapshot.is_live(node_id) is False if is_remote else bool(snapshot.database_problem(node_id))
    return _Rank(
        is_damaged=bool(owner.damage),
        hangs=snapshot.storage_problem(node_id, StorageProblemKind.HANGS) is not None,
        is_down=is_down,
        is_remote=is_remote,
        lot=random.random(),
    )
