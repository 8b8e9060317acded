"""What a damaged owner may still do. The gate, the commands and the node's services decide by these rules."""

from __future__ import annotations

from typing import Final

from etcdmeta.model.doubts import find_doubt
from etcdmeta.model.entities import Shard, ShardOwner
from etcdmeta.model.snapshot import Snapshot

DELETED_FOR_SIZE: Final = "its files were deleted for the max size of its policy"
"""The reason for the damage of a copy that restored metadata lists, although the node has deleted it for size."""
GIVES_NO_ROWS: Final = "the copy is damaged, and gives no rows"
"""The start of the error message of a push that would fail again on each retry."""


def has_other_intact_copy(shard: Shard, node_id: int, snapshot: Snapshot | None = None) -> bool:
    """Whether an undamaged owner on another node serves the shard. With ``snapshot``, it must be a source now.

    A pull from this node does not count against that, because nobody waits for it once its damage is recorded.
    """
    others = [other for other in shard.intact_owners(snapshot) if other.node_id != node_id]
    doubts = (None if snapshot is None else find_doubt(snapshot, shard, other) for other in others)
    return any(doubt is None or ({node_id}.issuperset(doubt.sources) and not doubt.is_binding) for doubt in doubts)


def may_confirm_writes(shard: Shard, node_id: int) -> bool:
    """Whether a damaged owner may still confirm writes, because it has the last serving copy.

    Otherwise a router would mark the intact owner when that is silent, and leave only the damaged one.
    """
    owner = shard.owner(node_id)
    return owner is not None and owner.serves and not has_other_intact_copy(shard, node_id)


def must_step_back(snapshot: Snapshot, shard: Shard, owner: ShardOwner) -> bool:
    """Whether a damaged owner must be marked now.

    A serving one stays while no intact owner is a source, because it can still answer the reads that avoid the damage.
    """
    if owner.serves:
        return has_other_intact_copy(shard, owner.node_id, snapshot)
    return owner.in_write_set


def may_salvage(snapshot: Snapshot, shard: Shard, owner: ShardOwner) -> bool:
    """Whether a node may remove the damaged parts of its copy: an owner can replace them, or they were given up."""
    if owner.in_write_set:
        return owner.serves and owner.damage_accepted
    return has_other_intact_copy(shard, owner.node_id, snapshot)
