"""Finds the shards whose owners must still pull after a loss or a restore, and says why a holder cannot be asked."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator

from etcdmeta.model.doubts import find_doubt_after_loss
from etcdmeta.model.entities import Shard
from etcdmeta.model.holders import list_lacking_owners
from etcdmeta.model.leftover_files_rules import find_discarded, find_released
from etcdmeta.model.moves import describe_down
from etcdmeta.model.snapshot import Snapshot
from etcdmeta.records.codec import parse_group
from etcdmeta.records.group_patterns import has_holders
from etcdmeta.records.pb import records_pb2 as pb


def list_shards_with_holders(snapshot: Snapshot) -> Iterator[Shard]:
    """The live shards in which the record of an owner names holders. Only their groups are decoded."""
    for value, _, _, database_id, policy_id in snapshot.tables.groups.values():
        if not has_holders(value) or snapshot.tables.policy(database_id, policy_id) is None:
            continue
        group = parse_group(value)
        if not group.HasField("deleted_at"):
            yield from (snapshot.shard(shard.id) for shard in group.shards if _waits(shard))


def _waits(shard: pb.Shard) -> bool:
    return any(owner.holders or owner.lacks_points for owner in shard.owners)


def find_doubts_after_losses(snapshot: Snapshot) -> dict[int, set[int]]:
    """By node id, the shards of which its copy is in doubt after a loss or a restore."""
    found: dict[int, set[int]] = defaultdict(set)
    for shard in list_shards_with_holders(snapshot):
        for owner in shard.intact_owners():
            if find_doubt_after_loss(snapshot, shard, owner):
                found[owner.node_id].add(shard.id)
    return found


def find_unpulled_files(snapshot: Snapshot, node_id: int) -> set[int]:
    """The shards whose owners have not pulled from this node, also if it is removed by now."""
    unpulled = {shard.id for shard in list_shards_with_holders(snapshot) if list_lacking_owners(shard, node_id)}
    return unpulled.difference(find_discarded(snapshot, node_id), find_released(snapshot, node_id))


def describe_absent_holder(snapshot: Snapshot, shard: Shard, holder_id: int) -> str:
    """Why no owner can pull from this node now, and what changes that."""
    capabilities, owner = snapshot.capabilities(holder_id), shard.owner(holder_id)
    if not capabilities.is_up:
        return f"{describe_down(snapshot, holder_id)}, and must be started"
    if capabilities.impairment and not (capabilities.serves_reads and capabilities.is_reachable):
        return f"node {holder_id} must be mended ({capabilities.impairment.summary})"
    if owner is None and holder_id in shard.damaged_holders:
        return f"the leftover files of node {holder_id} are damaged"
    if owner is not None and owner.damage:
        return f"the copy on node {holder_id} is damaged, and must heal first"
    remedy = "be upgraded" if owner is None else "serve the shard first"
    return f"node {holder_id} does not support pulls, and must {remedy}"
