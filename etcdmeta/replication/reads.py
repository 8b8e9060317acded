"""Which shards have the points of a time range, and which owners can be asked for them."""

from __future__ import annotations

import random
from typing import NamedTuple

from etcdmeta.commands.base import require_readable_range
from etcdmeta.errors import InvalidTime, ShardUnavailable
from etcdmeta.model.entities import Shard, ShardGroup
from etcdmeta.model.snapshot import Snapshot
from etcdmeta.model.times import AnyTime, format_time, to_time
from etcdmeta.records import keys
from etcdmeta.replication.tickets import Destination, make_destination, require_trusted


class ShardRead(NamedTuple):
    """A shard to read. Each of the ``owners`` has all its points: ask them in this order until one answers."""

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
    nodes = [owner.node_id for owner in shard.intact_owners(snapshot) or shard.serving_owners(snapshot)]
    if not nodes:
        raise ShardUnavailable(
            f"no node serves shard {shard.id}",
            value=shard.id,
            rule="a read without this shard would be incomplete",
            remedy=f"`etcdmeta shard explain {shard.id}` shows what it needs",
        )
    nodes.sort(key=lambda node_id: (node_id != local_node, random.random()))
    return ShardRead(group, shard, tuple(make_destination(snapshot, group, shard, node_id) for node_id in nodes))
