"""Which nodes may have points that the owners of a shard lack after a loss or a restore.

schemas/README.md has the rules, under "After a loss" and "Files after a restore".
"""

from __future__ import annotations

from etcdmeta.model.entities import Shard, ShardOwner
from etcdmeta.model.snapshot import Snapshot
from etcdmeta.model.states import NodeState


def find_last_loss(shard: Shard) -> int:
    """The time of the shard's latest `DataLoss`, which identifies it. 0 if there was none."""
    return shard.data_losses[-1].time if shard.data_losses else 0


def list_holders(snapshot: Snapshot, shard: Shard, owner: ShardOwner) -> list[int]:
    """The ids of the nodes from which the owner must still pull, unless an operator has given up their files."""
    return [node_id for node_id in owner.holders if not is_given_up(snapshot, shard, node_id)]


def list_possible_holders(snapshot: Snapshot, shard: Shard, node_id: int) -> list[int]:
    """What `list_holders` would return after a loss of this node's copy."""
    others = {*shard.former_owners, *(owner.node_id for owner in shard.owners)} - {node_id}
    return sorted(other for other in others if not is_given_up(snapshot, shard, other))


def is_given_up(snapshot: Snapshot, shard: Shard, node_id: int) -> bool:
    """Whether an operator has removed the node, or has discarded or released its files of the shard."""
    node = snapshot.find_node(node_id)
    if node is None or node.state == NodeState.REMOVED:
        return True
    if (report := snapshot.file_report(node_id)) is not None and report.has_released(shard.id):
        return True
    leftovers = snapshot.leftovers(node_id)
    return leftovers is not None and shard.id in leftovers.discarded


def list_complete_holders(snapshot: Snapshot, shard: Shard, owner: ShardOwner) -> list[int]:
    """The ids of the nodes from which one pull would give an owner that ``lacks_points`` all points."""
    if (doubt := shard.restore_doubt) is None:
        return []
    damaged = {*shard.damaged_holders, *shard.salvaged_holders, *(o.node_id for o in shard.owners if o.damage)}

    def has_lost_files(node_id: int) -> bool:
        """A shard that nobody has written has no files. If the node serves, its gate can tell the difference."""
        report, holder = snapshot.file_report(node_id), shard.owner(node_id)
        if report is None or report.has_files(shard.id) or (holder is not None and holder.serves):
            return False
        return bool(doubt.freed) or (report.is_checked and node_id not in doubt.empty)

    others = set(doubt.complete).difference(doubt.freed, damaged, [owner.node_id])
    return sorted(i for i in others if not (is_given_up(snapshot, shard, i) or has_lost_files(i)))


def list_lacking_owners(shard: Shard, holder_id: int) -> list[ShardOwner]:
    """The owners that must still pull from this node. A failed owner need not, because it copies from another one."""
    return [owner for owner in shard.owners if holder_id in owner.holders and owner.in_write_set]


def is_unknown_holder(shard: Shard, node_id: int) -> bool:
    """For a node that has files of the shard: whether a loss may have overlooked them, because nothing names it."""
    is_named = node_id in shard.former_owners and shard.named_loss == find_last_loss(shard)
    return bool(shard.data_losses) and not is_named and shard.owner(node_id) is None


def awaits_pull(shard: Shard, node_id: int) -> bool:
    """For a node that has files of the shard: whether they may have points that its owners have lost."""
    return bool(list_lacking_owners(shard, node_id)) or is_unknown_holder(shard, node_id)
