"""Commands that create or delete a single shard group, and the rules for new groups: their time range and their owners.

Commands that work on many groups at once are in `etcdmeta.commands.group_maintenance`.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Any, ClassVar

from etcdmeta.commands.auto_replicas import adjust_for_new_group
from etcdmeta.commands.base import (
    Command,
    CommandContext,
    PreparedTransaction,
    TransactionBuilder,
    require_readable_range,
    unchanged,
)
from etcdmeta.errors import NodesRequired
from etcdmeta.model.entities import DiskUsage, Node, RetentionPolicy, ShardGroup, Zone
from etcdmeta.model.group_lengths import GroupPlanner
from etcdmeta.model.node_preferences import ALL_MATCH, NodePreferences, Unmatched, count_owners_by_pool
from etcdmeta.model.probes import find_unconfirmed_nodes
from etcdmeta.model.retention import group_window
from etcdmeta.model.returning import are_all_returning, find_returning_nodes
from etcdmeta.model.shares import weight_of
from etcdmeta.model.snapshot import PolicyView, Snapshot
from etcdmeta.model.states import OwnerStatus
from etcdmeta.model.timeline import Timeline
from etcdmeta.model.times import MIN_TIME, check_time, format_time
from etcdmeta.placement.new_groups import (
    choose_group_owners,
    nodes_in_emptiest_zones,
    nodes_with_room,
    usable_nodes,
    without_failing_nodes,
    without_full_nodes,
)
from etcdmeta.quoting import quote_text
from etcdmeta.records import keys
from etcdmeta.records.codec import encode_record


class CreateShardGroup(Command):
    """Creates the shard group of a retention policy that contains the time ``at``.

    An empty ``policy`` means the default policy of the database.

    If a group for that time exists, nothing changes. So if many clients ask for the same group at once, one of them
    creates it, and all get the same ``group_id``.

    Compares: ``mod(rp/P/info)``; the groups that could overlap (see `add_group`); ``mod(node/N)`` of each owner; for
    the default policy also ``mod(db/D/info)``; for replicas that follow fewer than three nodes, that none changed.
    Writes: ``group``; ``rp/P/info`` if such replicas are outdated.
    Result: ``group_id``.
    Errors: `DatabaseNotFound`, `PolicyNotFound`, `InvalidTime`, `NodesRequired`, `RecordUnreadable`.
    Source: InfluxDB 1.x, CreateShardGroup.
    """

    NAME: ClassVar[str] = "create shard group"

    database: str
    policy: str = ""
    at: int

    def prepare(self, context: CommandContext) -> PreparedTransaction:
        check_time(self.at)
        snapshot = context.snapshot
        policy = snapshot.policy(self.database, self.policy)
        existing = policy.group_id_at(self.at)
        if existing is not None:
            return unchanged(
                f"shard group {existing} of {_policy_name(policy)} already contains {format_time(self.at)}",
                {"group_id": existing},
                [
                    f"shard {shard.id} has no owners, so its points have no place: `etcdmeta shard repair {shard.id}`"
                    for shard in snapshot.group(existing).shards
                    if not shard.owners
                ],
            )
        builder = TransactionBuilder()
        if not self.policy:
            builder.require_mod_revision(keys.database_info(policy.database.id), policy.database.mod_revision)
        group = add_group(builder, context, policy, self.at, OwnerChooser(snapshot, context.now))
        require_nodes_unchanged(builder, snapshot, owner_node_ids(group))
        notices = []
        if not Timeline(policy, context.now).keeps(self.at):
            notices.append(f"{_policy_name(policy)} does not keep data of that age: retention will delete the group")
        return builder.build(_describe_new_group(policy, group), {"group_id": group.id}, notices=notices)


class DeleteShardGroup(Command):
    """Marks a shard group as deleted.

    The group accepts no points any more. Its nodes delete the files after a grace period. If the group is already
    marked, nothing changes.

    The record stays until `PruneShardGroups` deletes it. So range compares notice the change (invariant I1,
    schemas/README.md), and readers can distinguish a deleted group from one that never existed, as in InfluxDB.

    Compares: ``mod(group)``.
    Writes: ``group`` with the time of deletion; deletes the progress of copies in the group.
    Result: ``group_id``, ``deleted_at``.
    Errors: `GroupNotFound`.
    """

    NAME: ClassVar[str] = "delete shard group"
    KEPT_IN_LEDGER: ClassVar[bool] = True

    group_id: int

    def prepare(self, context: CommandContext) -> PreparedTransaction:
        group = context.snapshot.group(self.group_id)
        result = {"group_id": group.id, "deleted_at": group.deleted_at}
        if group.is_deleted:
            return unchanged(f"shard group {group.id} is already deleted", result)
        deleted = group.model_copy(update={"deleted_at": context.now})
        builder = TransactionBuilder()
        update_group(builder, deleted)
        delete_copy_progress(builder, group)
        return builder.build(
            f"marked shard group {group.id} as deleted: {format_time(group.start)} to {format_time(group.end)}",
            {**result, "deleted_at": context.now},
        )


# --- A new group: its time range, its owners, and the compares that keep groups from overlapping.
#
# The group durations of a policy divide time into windows, as in InfluxDB: weeks, for example. A new group for time t
# gets the window that contains t, without the parts that live groups already cover. If the policy has a shard size, it
# may get only a part of that (`etcdmeta.model.group_lengths`). Two clients can then choose different parts.
#
# Why the compares are enough. Let the snapshot have revision r, and let the window be [w, v). The transaction must not
# commit if another client committed an overlapping group after r:
#
# - ``mod(rp/P/info)`` did not change. So all groups that were created since r used the same group duration, and each
#   lies inside one of the same windows. A group that overlaps the new group [start, end) is therefore in [w, v).
# - The range compare covers all group keys that start in [w, end). A group of this window that starts at or after
#   ``end`` does not overlap. Any other one was put after r, and fails the compare.
# - Other commands can extend a group (`UntruncateShardGroups`) or create one outside these windows (an import). They
#   write ``rp/P/info``, and so they fail the first compare.
# - Groups from before a change of the group duration are in the snapshot. One of them may start before w and reach into
#   the window, or have reached into it before it was truncated. Then the range begins at the start of that group, so
#   that a change of the group fails the compare.
# - A deleted group only makes room. A range compare does not notice a delete (I1), but the new group is then just
#   shorter than it could be.
#
# The range begins at w even if no group starts there: another client may be creating a group there at this moment.

MAX_NODE_COMPARES = 32
"""If a transaction depends on more nodes, it compares all nodes as one range, to stay within the limits (I5)."""


def add_group(
    builder: TransactionBuilder,
    context: CommandContext,
    policy: PolicyView,
    time: int,
    chooser: OwnerChooser,
    *,
    is_successor: bool = False,
) -> ShardGroup:
    """Adds a new group for ``time`` to a transaction, and returns it. For ``is_successor``, see `GroupPlanner`.

    Compares ``mod(rp/P/info)`` and the groups that could overlap, as explained above. The caller must also call
    `require_nodes_unchanged`, once for all groups of the transaction.

    Raises `InvalidTime`, `NodesRequired`, `RecordUnreadable` and `IdsNotReserved`.
    """
    snapshot, database_id = context.snapshot, policy.database.id
    window_start, _ = group_window(time, policy.group_duration)
    compare_from = min([window_start, *(group.start for group in policy.groups_between(window_start, window_start))])
    if snapshot.unreadable:
        # A quarantined group may start up to one group duration earlier and still cover this time.
        earliest = max(compare_from - policy.group_duration, MIN_TIME)
        span = keys.groups_starting_between(database_id, policy.id, earliest, policy.find_gap(time).end)
        require_readable_range(snapshot, *span, _cannot_create(policy))
    if not any(node.takes_shards for node in snapshot.nodes()):
        raise NodesRequired(
            _cannot_create(policy),
            value=0,
            rule="a shard group needs at least one node that is joined and not draining",
            remedy="add a node; `etcdmeta node join --help` shows how",
        )
    record = adjust_for_new_group(builder, snapshot, policy.record)
    owners = chooser.choose(record, is_old=False)
    chosen = GroupPlanner(policy, context.now, len(owners)).choose_range(time, is_successor=is_successor)
    is_old = policy.record.is_old(chosen.end, context.now)
    if is_old:  # The range stays as it is, even if these nodes give the group another number of shards.
        owners = chooser.choose(record, is_old=True)
    chooser.count(policy.record, owners, is_old=is_old)
    ids = context.ids.take(group=1, shard=len(owners))
    fields: dict[str, Any] = {
        "id": ids["group"][0],
        "database_id": database_id,
        "policy_id": policy.id,
        "start": chosen.start,
        "end": chosen.end,
        "shards": tuple(
            {
                "id": shard_id,
                "owners": tuple(
                    {"node_id": node_id, "status": OwnerStatus.ACTIVE, "since": context.now} for node_id in node_ids
                ),
            }
            for shard_id, node_ids in zip(ids["shard"], owners, strict=True)
        ),
    }
    group = ShardGroup.model_validate(fields)
    span = keys.groups_starting_between(database_id, policy.id, compare_from, chosen.end)
    builder.require_mod_revision(keys.policy_info(database_id, policy.id), policy.mod_revision)
    builder.require_unchanged_range(*span, snapshot.revision)
    builder.put(group_key(group), encode_record(group))
    return group


class OwnerChooser:
    """Chooses the owners of the new groups of one transaction. Each group adds to the load that the next one sees."""

    def __init__(self, snapshot: Snapshot, now: int) -> None:
        self._snapshot, self._now = snapshot, now
        self._preferences = NodePreferences(snapshot.nodes())
        self._loads = count_owners_by_pool(snapshot, self._preferences, now)

    def choose(self, policy: RetentionPolicy, *, is_old: bool) -> tuple[tuple[int, ...], ...]:
        """Returns the owners of each shard of the policy's next group."""
        unmatched = self._preferences.find_unmatched(policy, is_old=is_old)
        load = self._loads[unmatched]
        return choose_new_owners(self._snapshot, policy.replicas, policy.shards_per_group, load, self._now, unmatched)

    def count(self, policy: RetentionPolicy, shards: Iterable[Iterable[int]], *, is_old: bool) -> None:
        """Adds the owners of a new group to the load."""
        load = self._loads[self._preferences.find_unmatched(policy, is_old=is_old)]
        for owners in shards:
            load.update(owners)


def choose_new_owners(
    snapshot: Snapshot,
    replicas: int,
    shards_per_group: int,
    load: Mapping[int, int],
    now: int,
    unmatched: Unmatched = ALL_MATCH,
) -> tuple[tuple[int, ...], ...]:
    """Returns the owners of each shard of a new group. At least one node must take shards.

    ``load``: the owners per node in the policy's pool. Liveness and disks are only preferences, so they are not
    compared (I3). Neither are the labels of the nodes that get no shard.
    """
    zones = _find_usable_nodes(snapshot, replicas, load, now, unmatched)
    matching = {node: zone for node, zone in zones.items() if node not in unmatched}
    others = {node: zone for node, zone in zones.items() if node in unmatched}
    missing = replicas - len(matching)
    if missing <= 0 or not others or not matching:
        return _divide_among(snapshot, matching or others, replicas, shards_per_group, load)
    others = nodes_in_emptiest_zones(others, matching.values(), missing)
    # Each matching node owns every shard, so the automatic number of shards is 1.
    other_owners = _divide_among(snapshot, others, missing, shards_per_group or 1, load)
    return tuple((*matching, *owners) for owners in other_owners)


def _find_usable_nodes(
    snapshot: Snapshot, replicas: int, load: Mapping[int, int], now: int, unmatched: Unmatched
) -> dict[int, Zone]:
    """Returns the zone of each joined node that is not down, impaired, unconfirmed or full, or that replicas need."""
    nodes = [node for node in snapshot.nodes() if node.takes_shards]
    zones = {node.id: node.zone() for node in nodes}
    capabilities = {node: snapshot.capabilities(node) for node in zones}
    down = {node for node, can in capabilities.items() if not can.is_up} - find_returning_nodes(snapshot, now)
    impaired = {node for node, can in capabilities.items() if can.is_up and not can.takes_new_shards}
    relative_load = {node.id: load.get(node.id, 0) / weight_of(node) for node in nodes}

    usable = usable_nodes(zones, down, replicas, relative_load, unmatched=unmatched)
    usable = usable_nodes(usable, impaired, replicas, relative_load, unmatched=unmatched)
    if not are_all_returning(snapshot, now):  # A node that has just returned is no worse than one that is expected.
        usable = usable_nodes(usable, find_unconfirmed_nodes(snapshot), replicas, relative_load, unmatched=unmatched)
    usable = without_full_nodes(usable, _find_disks(snapshot, usable), replicas, unmatched)
    if unmatched:  # As in plans, a sound node comes before a matching one whose copies keep failing.
        usable = without_failing_nodes(usable, _find_failing_nodes(snapshot), replicas)
    return usable


def _divide_among(
    snapshot: Snapshot, zones: Mapping[int, Zone], copies: int, shards: int, load: Mapping[int, int]
) -> tuple[tuple[int, ...], ...]:
    """Returns ``copies`` owners for each shard, from the nodes in ``zones``. With 0 ``shards``, it chooses how many."""
    zones = nodes_with_room(zones, _find_disks(snapshot, zones), copies)
    zones = without_failing_nodes(zones, _find_failing_nodes(snapshot), copies)
    weights = {node.id: weight_of(node) for node in snapshot.nodes()}
    return choose_group_owners(zones, copies, snapshot.generation, load, weights, shards)


def _find_disks(snapshot: Snapshot, node_ids: Iterable[int]) -> dict[int, DiskUsage]:
    return {node: disk for node in node_ids if (disk := snapshot.disk_usage(node))}


def _find_failing_nodes(snapshot: Snapshot) -> set[int]:
    return {node.id for node in snapshot.nodes() if node.copies_failed_at}


def require_nodes_unchanged(builder: TransactionBuilder, snapshot: Snapshot, node_ids: set[int]) -> None:
    """Compares nodes that get new owners: they must not have begun to drain or to be removed since the snapshot."""
    if len(node_ids) > MAX_NODE_COMPARES:
        # The range compare works because removed nodes are marked, not deleted (I1).
        builder.require_unchanged_range(*keys.NODES_RANGE, snapshot.revision)
        return
    for node_id in sorted(node_ids):
        require_node_unchanged(builder, snapshot, node_id)


def require_node_unchanged(builder: TransactionBuilder, snapshot: Snapshot, node_id: int) -> Node:
    """Compares ``mod(node/N)``, and returns the node. Raises `NodeNotFound`."""
    node = snapshot.node(node_id)
    builder.require_mod_revision(keys.node(node_id), node.mod_revision)
    return node


# --- Helpers for all commands that change groups


def update_group(builder: TransactionBuilder, group: ShardGroup) -> None:
    """Writes a changed copy of a group. Compares ``mod(group)``, so that no other change is lost."""
    builder.update(group_key(group), group)


def delete_copy_progress(builder: TransactionBuilder, group: ShardGroup) -> None:
    """Deletes the progress of all copies in a group. That tells the copying nodes to stop."""
    for shard in group.shards:
        for owner in shard.owners:
            if owner.status == OwnerStatus.COPYING:
                builder.delete(keys.progress(group.database_id, group.policy_id, shard.id, owner.node_id))


def group_key(group: ShardGroup) -> bytes:
    return keys.group(group.database_id, group.policy_id, group.start, group.id)


def owner_node_ids(group: ShardGroup) -> set[int]:
    """Returns the ids of all nodes that own a shard of the group."""
    return {owner.node_id for shard in group.shards for owner in shard.owners}


def _describe_new_group(policy: PolicyView, group: ShardGroup) -> str:
    shards, nodes = len(group.shards), len(owner_node_ids(group))
    return (
        f"created shard group {group.id} of {_policy_name(policy)}, {format_time(group.start)} to "
        f"{format_time(group.end)}, {shards} shard{'s' * (shards != 1)} on {nodes} node{'s' * (nodes != 1)}"
    )


def _cannot_create(policy: PolicyView) -> str:
    return f"cannot create a shard group of {_policy_name(policy)}"


def _policy_name(policy: PolicyView) -> str:
    return f"{quote_text(policy.database.name)}.{quote_text(policy.name)}"
