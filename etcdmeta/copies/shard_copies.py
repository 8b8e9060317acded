"""What verification needs to know of each shard. Groups are read as messages, because models need too much memory."""

from __future__ import annotations

from functools import lru_cache
from typing import NamedTuple

from etcdmeta.model.doubted_shards import describe_pulling, list_pulling
from etcdmeta.model.doubts import find_reported_pulls
from etcdmeta.model.moves import describe_down
from etcdmeta.model.snapshot import Snapshot
from etcdmeta.model.states import SERVING_STATUSES, OwnerStatus
from etcdmeta.model.tables import PolicyChildRow
from etcdmeta.records.codec import parse_group
from etcdmeta.records.group_parts import keep_shards_of


class Copy(NamedTuple):
    """An owner of a shard. ``since`` is 0 if its status has never changed.

    ``holder_count`` makes the end of a pull a change of the shard, so that a verification stops waiting for it.
    """

    node_id: int
    attempt: int
    serves: bool
    is_copying: bool
    damage: str
    since: int
    holder_count: int


class GroupFacts(NamedTuple):
    """``end``: from then on the group takes no points."""

    database_id: int
    policy_id: int
    start: int
    end: int
    create_revision: int


class ShardCopies(NamedTuple):
    """A shard of a group that is not deleted. ``lost_at``: the time of its latest `DataLoss`, 0 if it has none."""

    id: int
    group: GroupFacts
    copies: tuple[Copy, ...]
    lost_at: int

    def copy_of(self, node_id: int) -> Copy | None:
        return next((copy for copy in self.copies if copy.node_id == node_id), None)

    def find_running_copy(self) -> Copy | None:
        """No comparison counts while a copy runs, because it may have passed a row that its source lacked then."""
        return next((copy for copy in self.copies if copy.is_copying), None)

    def intact_attempts(self) -> set[tuple[int, int]]:
        """The node id and the attempt of each undamaged serving owner. A comparison is valid while they stay."""
        return {(copy.node_id, copy.attempt) for copy in self.copies if copy.serves and not copy.damage}


def read_shards(row: PolicyChildRow | None, node_id: int | None = None) -> list[ShardCopies]:
    """The shards of a stored group, or at least those of one node. There are none if it is deleted."""
    if row is None:
        return []
    value, _, create_revision, database_id, policy_id = row
    group = parse_group(keep_shards_of(value, node_id))
    if group.HasField("deleted_at"):
        return []
    end = min(group.end, group.truncated_at) if group.HasField("truncated_at") else group.end
    facts = GroupFacts(database_id, policy_id, group.start, end, create_revision)
    shards = []
    for shard in group.shards:
        owners = tuple([(o.node_id, o.attempt, o.status, o.damage, o.since, len(o.holders)) for o in shard.owners])
        lost_at = shard.data_losses[-1].time if shard.data_losses else 0
        shards.append(ShardCopies(shard.id, facts, _make_copies(owners), lost_at))
    return shards


@lru_cache(maxsize=4096)
def _make_copies(owners: tuple[tuple[int, int, str, str, int, int], ...]) -> tuple[Copy, ...]:
    """Most shards have the same owners as many others, and so share this object."""
    return tuple(
        Copy(
            node_id,
            attempt,
            (status or OwnerStatus.ACTIVE) in SERVING_STATUSES,
            status == OwnerStatus.COPYING,
            damage,
            since,
            holder_count,
        )
        for node_id, attempt, status, damage, since, holder_count in owners
    )


def find_obstacle(snapshot: Snapshot, shard: ShardCopies) -> str:
    """Why no node can verify the shard at the moment. Empty if the metadata shows no reason."""
    if snapshot.is_held or snapshot.has_unaccepted_restore:
        return "the cluster is held after a restore"
    serving = [copy for copy in shard.copies if copy.serves]
    if not serving:
        return "no owner serves the shard" if shard.copies else "the shard has no owner"
    for copy in serving:
        if snapshot.is_live(copy.node_id) is False:
            return describe_down(snapshot, copy.node_id)
        if copy.damage:
            return f"the copy on node {copy.node_id} is damaged: {copy.damage}"
    return describe_pulling(shard.id, pulling) if (pulling := find_pulling(snapshot, shard)) else ""


def find_pulling(snapshot: Snapshot, shard: ShardCopies) -> list[int]:
    """See `list_pulling`. It makes a model only of a shard that is reported in doubt, or has had a loss."""
    is_reported = any(find_reported_pulls(snapshot, shard.id, copy.node_id) is not None for copy in shard.copies)
    if not (is_reported or shard.lost_at):
        return []
    found = snapshot.find_shard(shard.id)
    return [] if found is None else list_pulling(snapshot, found)
