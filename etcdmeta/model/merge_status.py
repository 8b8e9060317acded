"""Works out how far the owners are with the pulls after a restore."""

from __future__ import annotations

from collections.abc import Collection, Iterator

from etcdmeta.model.doubts import find_doubt_after_loss, find_report, list_awaited_nodes
from etcdmeta.model.entities import Shard, ShardOwner
from etcdmeta.model.files_after_restore_rules import MergeStatus
from etcdmeta.model.snapshot import Snapshot


def merge_status(snapshot: Snapshot, silent: Collection[int] = ()) -> MergeStatus:
    """``silent``: nodes that have shown no progress in time."""
    problems = dict(_list_node_problems(snapshot))
    awaited = {node.id for node in snapshot.nodes() if node.uses_gate and snapshot.file_report(node.id) is None}
    can_pull, done, total = not list_awaited_nodes(snapshot), 0, 0
    for shard in list_doubted_shards(snapshot):
        for owner in shard.serving_owners():
            total += 1
            doubt = find_doubt_after_loss(snapshot, shard, owner)
            if doubt is None and not owner.damage:
                done += 1
            elif can_pull:
                problems = dict(_list_copy_problems(snapshot, shard, owner)) | problems
                if not owner.damage and doubt is not None and (doubt.sources or not doubt.absent):
                    awaited.add(owner.node_id)
    problems = dict.fromkeys(awaited.intersection(silent), "did not answer") | problems
    return MergeStatus(done, total, dict(sorted(problems.items())), frozenset(awaited.difference(problems)))


def list_doubted_shards(snapshot: Snapshot) -> Iterator[Shard]:
    """The live shards that the last restore has put in doubt, also those whose owners have pulled."""
    epoch = snapshot.cluster.epoch if snapshot.cluster else 0
    encoded = epoch.to_bytes(8, "little")  # Only groups that contain these bytes need to be decoded.
    for row in snapshot.tables.groups.values():
        value, _, _, database_id, policy_id = row
        if encoded in value and snapshot.tables.policy(database_id, policy_id) is not None:
            group = snapshot.decode_group(row)
            shards = () if group.deleted_at is not None else group.shards
            yield from (shard for shard in shards if shard.restore_doubt and shard.restore_doubt.epoch == epoch)


def _list_node_problems(snapshot: Snapshot) -> Iterator[tuple[int, str]]:
    for node in snapshot.nodes():
        report = snapshot.file_report(node.id)
        if report is None and snapshot.is_live(node.id) is False:
            yield node.id, "is down"
        elif not node.uses_gate:
            yield node.id, "does not use the gate"
        elif report is not None and not report.is_checked:
            yield node.id, "must be upgraded"


def _list_copy_problems(snapshot: Snapshot, shard: Shard, owner: ShardOwner) -> Iterator[tuple[int, str]]:
    doubt, report = find_doubt_after_loss(snapshot, shard, owner), find_report(snapshot, owner.node_id)
    if owner.damage:
        yield owner.node_id, f"has a damaged copy of shard {shard.id}"
    elif snapshot.is_live(owner.node_id) is False:
        yield owner.node_id, "is down"
    elif report is not None and report.problem:
        yield owner.node_id, f"could not merge {report.problem}"
    for holder_id in doubt.absent if doubt else ():
        yield holder_id, "is down" if snapshot.is_live(holder_id) is False else f"cannot give shard {shard.id}"
