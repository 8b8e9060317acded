"""What a copy in doubt may do (schemas/README.md, "Copies in doubt"). Gates, jobs, planners and screens all ask here.

After a crash, a gate passes what its own node has pulled. All others take that from the node's report, which can be
seconds behind. After a loss or a restore, it is in the record of the owner.
"""

from __future__ import annotations

from collections.abc import Collection, Container, Iterator
from typing import NamedTuple

from etcdmeta.model.entities import Shard, ShardOwner
from etcdmeta.model.holders import list_complete_holders, list_holders
from etcdmeta.model.snapshot import Snapshot
from etcdmeta.model.starts_record import DoubtReport
from etcdmeta.model.states import NodeState

_FIRST_SCHEMA_VERSION = 2


class Doubt(NamedTuple):
    """The ids of the nodes from which a copy in doubt must still pull.

    While there are ``sources``, it answers no read, and is no source itself. The ``absent`` ones cannot be asked now.
    After a restore, it mostly refuses for these, too. Then it ``is_binding``, and no read passes without etcd either.
    """

    sources: tuple[int, ...]
    absent: tuple[int, ...]
    is_binding: bool = False

    @property
    def refuses(self) -> bool:
        return bool(self.sources) or self.is_binding


def find_report(snapshot: Snapshot, node_id: int) -> DoubtReport | None:
    """None if the node knows no doubt. A node that was rolled back to 0.7.0 may have left a report behind."""
    report = find_stored_report(snapshot, node_id)
    liveness = None if report is None else snapshot.liveness(node_id)
    return report if liveness is None or liveness.schema_version >= _FIRST_SCHEMA_VERSION else None


def find_stored_report(snapshot: Snapshot, node_id: int) -> DoubtReport | None:
    """Like `find_report`, but also for a node with an agent of 0.7.0, whose database may be newer."""
    record = snapshot.node_starts(node_id)
    return None if record is None else record.doubts


def list_awaited_nodes(snapshot: Snapshot) -> list[int]:
    """The ids of the nodes that can report their files after the restore, and have not. All shards wait for them."""
    cluster = snapshot.cluster
    return [] if cluster is None or not cluster.epochs else snapshot.derive(_list_awaited_nodes)


def _list_awaited_nodes(snapshot: Snapshot) -> list[int]:
    unreported = snapshot.derive_from_file_reports(_list_unreported_nodes)
    return [node_id for node_id, has_gate in unreported.items() if has_gate and find_report(snapshot, node_id)]


def pulls_after_restore(snapshot: Snapshot, node_id: int) -> bool:
    """A database in another language does that even if it knows no doubt, because its agent sends the pulls."""
    report, liveness = snapshot.file_report(node_id), snapshot.liveness(node_id)
    if report is not None and report.is_checked:
        return liveness is None or liveness.schema_version >= _FIRST_SCHEMA_VERSION
    return find_report(snapshot, node_id) is not None


def is_unreported(snapshot: Snapshot, node_id: int) -> bool:
    """Whether a restore may have lost changes, and the node has not reported its files since."""
    return node_id in snapshot.derive_from_file_reports(_list_unreported_nodes)


def _list_unreported_nodes(snapshot: Snapshot) -> dict[int, bool]:
    """By node id, whether it uses the gate."""
    start = None if snapshot.cluster is None else snapshot.cluster.epoch_start
    if start is None or start.is_move:
        return {}
    return {node.id: node.uses_gate for node in snapshot.nodes() if snapshot.file_report(node.id) is None}


def list_reports(snapshot: Snapshot) -> Iterator[tuple[int, DoubtReport]]:
    """The nodes that have copies in doubt, each with its report."""
    for node_id in snapshot.tables.starts:
        if (report := find_report(snapshot, node_id)) is not None and report.has_doubts:
            yield node_id, report


def find_reported_pulls(snapshot: Snapshot, shard_id: int, node_id: int) -> frozenset[int] | None:
    """The nodes from which a copy in doubt has pulled. None if its node reports no doubt about it."""
    report = find_report(snapshot, node_id)
    return None if report is None else report.find_pulled(shard_id)


def list_partners(snapshot: Snapshot, shard: Shard, node_id: int) -> list[ShardOwner]:
    """The other owners that may have points which this node lacks: those that serve, or have before their mark."""
    others = (owner for owner in shard.owners if owner.node_id != node_id and (owner.serves or owner.has_fallen_behind))
    return [
        owner for owner in others if (node := snapshot.find_node(owner.node_id)) and node.state != NodeState.REMOVED
    ]


def judge_doubt(snapshot: Snapshot, shard: Shard, node_id: int, pulled: Container[int]) -> Doubt | None:
    """For a copy in doubt that has pulled from these nodes. None if nobody is left to ask."""
    awaited = [owner for owner in list_partners(snapshot, shard, node_id) if owner.node_id not in pulled]
    sources = {owner.node_id for owner in awaited if _can_be_asked(snapshot, owner)}
    absent = {owner.node_id for owner in awaited} - sources
    return Doubt(tuple(sorted(sources)), tuple(sorted(absent))) if awaited else None


def _can_be_asked(snapshot: Snapshot, owner: ShardOwner) -> bool:
    """A damaged owner, and a marked one whose gate knows no pulls, can give their points only after a catch-up.

    That needs a source, so a copy in doubt must not wait for them.
    """
    if owner.damage or snapshot.is_live(owner.node_id) is False:
        return False
    return owner.serves or find_report(snapshot, owner.node_id) is not None


def find_doubt(snapshot: Snapshot, shard: Shard, owner: ShardOwner) -> Doubt | None:
    """The doubt about a serving owner's copy, whatever its cause."""
    after_crash = find_doubt_after_crash(snapshot, shard, owner)
    after_loss = find_doubt_after_loss(snapshot, shard, owner)
    if after_crash is None or after_loss is None:
        return after_crash or after_loss
    sources = {*after_crash.sources, *after_loss.sources}
    absent = {*after_crash.absent, *after_loss.absent} - sources
    return Doubt(tuple(sorted(sources)), tuple(sorted(absent)), after_loss.is_binding)


def find_doubt_after_loss(
    snapshot: Snapshot, shard: Shard, owner: ShardOwner, pulled: Collection[int] = ()
) -> Doubt | None:
    """The doubt that follows a `DataLoss` or a restore. ``pulled``: holders whose pulls are not committed yet.

    After a loss it is None for an owner whose node knows no doubt, because that would never pull.
    """
    if not owner.serves:
        return None
    if (awaited := list_awaited_nodes(snapshot)) and _uses_gate(snapshot, owner.node_id):
        return Doubt((), tuple(awaited), is_binding=True)
    if not (owner.holders or owner.lacks_points):
        return None
    if shard.restore_doubt is not None and _uses_gate(snapshot, owner.node_id):
        return _find_doubt_after_restore(snapshot, shard, owner, pulled)
    if find_report(snapshot, owner.node_id) is None:
        return None
    doubt = _sort_holders(snapshot, shard, owner, pulled)
    return doubt if doubt.sources or doubt.absent else None


def _find_doubt_after_restore(
    snapshot: Snapshot, shard: Shard, owner: ShardOwner, pulled: Collection[int]
) -> Doubt | None:
    doubt = _sort_holders(snapshot, shard, owner, pulled)
    awaits_return = any(_gives_points_later(snapshot, shard, node_id) for node_id in doubt.absent)
    lacks_points = owner.lacks_points and set(pulled).isdisjoint(list_complete_holders(snapshot, shard, owner))
    if doubt.sources or awaits_return or lacks_points:
        return doubt._replace(is_binding=True)
    return doubt if doubt.absent else None


def _sort_holders(snapshot: Snapshot, shard: Shard, owner: ShardOwner, pulled: Collection[int]) -> Doubt:
    """Divides the holders from which the owner has not pulled into sources and absent ones."""
    holders = [node_id for node_id in list_holders(snapshot, shard, owner) if node_id not in pulled]
    sources = tuple(node_id for node_id in holders if _can_give_points(snapshot, shard, node_id))
    return Doubt(sources, tuple(node_id for node_id in holders if node_id not in sources))


def _uses_gate(snapshot: Snapshot, node_id: int) -> bool:
    node = snapshot.find_node(node_id)
    return node is not None and node.uses_gate


def _gives_points_later(snapshot: Snapshot, shard: Shard, holder_id: int) -> bool:
    """Whether an absent holder needs only to return. A damaged owner needs a source, so nobody must wait for it."""
    return not _is_damaged(shard, holder_id) and find_report(snapshot, holder_id) is not None


def _is_damaged(shard: Shard, holder_id: int) -> bool:
    owner = shard.owner(holder_id)
    return holder_id in shard.damaged_holders if owner is None else bool(owner.damage)


def exports_for_merge(snapshot: Snapshot, shard: Shard, holder_id: int) -> bool:
    """Whether the holder's gate exports its files for the `MERGE_TOKEN`, even if it knows no pulls."""
    return snapshot.is_held and shard.restore_doubt is not None and _uses_gate(snapshot, holder_id)


def _can_give_points(snapshot: Snapshot, shard: Shard, holder_id: int) -> bool:
    """A loss often begins with a broken disk. Its node may stay live, and no read must wait for that one."""
    capabilities = snapshot.capabilities(holder_id)
    if not (capabilities.serves_reads and capabilities.is_reachable) or _is_damaged(shard, holder_id):
        return False
    owner = shard.owner(holder_id)
    if owner is not None and owner.serves:
        return True
    return find_report(snapshot, holder_id) is not None or exports_for_merge(snapshot, shard, holder_id)


def find_doubt_after_crash(snapshot: Snapshot, shard: Shard, owner: ShardOwner) -> Doubt | None:
    """As the owner's node has reported it."""
    pulled = find_reported_pulls(snapshot, shard.id, owner.node_id) if owner.serves else None
    return None if pulled is None else judge_doubt(snapshot, shard, owner.node_id, pulled)


def must_pull_first(snapshot: Snapshot, shard: Shard, owner: ShardOwner) -> bool:
    """Whether the owner refuses reads and copies because of a doubt."""
    doubt = find_doubt(snapshot, shard, owner)
    return doubt is not None and doubt.refuses


def list_sources(snapshot: Snapshot, shard: Shard) -> tuple[ShardOwner, ...]:
    """The owners that can be read and copied now: the intact ones that are not down, and need not pull first."""
    return tuple(owner for owner in shard.intact_owners(snapshot) if not must_pull_first(snapshot, shard, owner))


def is_beyond_doubt(snapshot: Snapshot, shard: Shard, owner: ShardOwner) -> bool:
    """Whether one pull from this owner ends the doubt of another, as far as the metadata shows."""
    has_crashed = find_reported_pulls(snapshot, shard.id, owner.node_id) is not None
    return owner.has_intact_copy and not has_crashed and find_doubt_after_loss(snapshot, shard, owner) is None
