"""Shard groups, as items."""

from __future__ import annotations

from collections.abc import Iterable

from etcdmeta.model.entities import Shard, ShardGroup
from etcdmeta.model.health import can_catch_up
from etcdmeta.model.names import format_policy
from etcdmeta.model.snapshot import Snapshot
from etcdmeta.model.times import MAX_TIME, format_time
from etcdmeta.report.items import Id, Item, OptionalText, Time
from etcdmeta.report.listing import Column, Listing


class GroupItem(Item, kind="ShardGroupList", plural="shard groups"):
    """``expires``: when the retention policy allows the data to be deleted for its age; null: never.

    ``exceededMaxSizeBytes``: the max size of its policy, if the group was deleted for that; null otherwise.
    """

    id: Id
    database: str
    policy: str
    start: Time
    end: Time
    expires: Time | None
    truncated_at: Time | None
    deleted_at: Time | None
    shards: list[GroupShardItem]
    revision: int
    exceeded_max_size_bytes: int | None = None


class GroupOwnerItem(Item):
    """A node that holds a shard. ``host`` is null if the node no longer exists.

    ``catchingUp``: the owner is failed or copying only because it missed writes, and fetches them by itself.
    ``damage``: why the node has found its copy damaged; null if it has not, or if the copy has healed.
    """

    node_id: Id
    host: str | None
    status: str
    source: Id | None
    attempt: int
    since: Time | None
    reason: str
    catching_up: bool = False
    damage: OptionalText = None


class GroupShardItem(Item):
    """``lastAttempt``: number of the latest copy attempt."""

    id: Id
    last_attempt: int
    owners: list[GroupOwnerItem]


def make_group_listing(snapshot: Snapshot, groups: Iterable[ShardGroup]) -> Listing[GroupItem]:
    return Listing(
        GroupItem,
        [make_group_item(snapshot, group) for group in groups],
        columns=(
            Column("GROUP", lambda item: item.id, right=True),
            Column("POLICY", lambda item: format_policy(item.database, item.policy)),
            Column("START", lambda item: format_time(item.start)),
            Column("END", lambda item: format_time(item.end), drop_priority=1),
            Column("SHARDS", lambda item: len(item.shards), right=True),
            Column("STATE", format_group_state),
            Column("EXPIRES", lambda item: item.expires and format_time(item.expires), wide=True),
            Column("SHARD IDS", lambda item: ",".join(str(shard.id) for shard in item.shards), wide=True),
            Column("REVISION", lambda item: item.revision, wide=True, right=True),
        ),
        csv_cells={"shards": lambda item: ",".join(str(shard.id) for shard in item.shards)},
    )


def make_group_item(snapshot: Snapshot, group: ShardGroup) -> GroupItem:
    database = snapshot.database_by_id(group.database_id)
    policy = database.policy_by_id(group.policy_id)
    return GroupItem.of(
        group,
        database=database.name,
        policy=policy.name,
        expires=min(group.end + policy.duration, MAX_TIME) if policy.duration else None,
        shards=[_make_shard_item(snapshot, shard) for shard in group.shards],
        revision=group.mod_revision,
        exceeded_max_size_bytes=group.exceeded_max_size or None,
    )


def _make_shard_item(snapshot: Snapshot, shard: Shard) -> GroupShardItem:
    owners = []
    for owner in shard.owners:
        node = snapshot.find_node(owner.node_id)
        owners.append(
            GroupOwnerItem.of(owner, host=node.host if node else None, catching_up=can_catch_up(shard, owner))
        )
    return GroupShardItem.of(shard, owners=owners)


def format_group_state(item: GroupItem) -> str:
    if item.deleted_at is not None:
        cause = " for size" if item.exceeded_max_size_bytes else ""
        return f"deleted {format_time(item.deleted_at)}{cause}"
    if item.truncated_at is not None:
        return f"truncated {format_time(item.truncated_at)}"
    return "live"
