"""Encodes the shard map of ``node.proto``: a snapshot, or its difference from an earlier one."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from functools import cache, lru_cache, partial
from itertools import starmap
from typing import NamedTuple

from etcdmeta.agent.service.read_gaps import Gap, Gaps, PolicyKey
from etcdmeta.commands.base import find_unreadable_keys
from etcdmeta.model.changed_groups import find_groups_of_changed_policies
from etcdmeta.model.doubts import find_report
from etcdmeta.model.entities import ShardOwner, find_min_copies
from etcdmeta.model.names import text_to_bytes
from etcdmeta.model.snapshot import PolicyView, Snapshot
from etcdmeta.model.states import OwnerStatus
from etcdmeta.model.successors import list_deleted_successors
from etcdmeta.model.tables import PolicyTable, Tables
from etcdmeta.records import keys
from etcdmeta.records.codec import decode_owner, parse_group, summarise_group
from etcdmeta.records.pb import records_pb2
from etcdmeta.replication.tickets import find_count_revision, find_return_revision
from etcdmeta.rpc.pb import node_pb2 as pb


class MapSource(NamedTuple):
    """All that a map is made of."""

    snapshot: Snapshot
    gaps: Gaps


def map_version(snapshot: Snapshot) -> pb.MapVersion:
    version = pb.MapVersion(generation=snapshot.generation, revision=snapshot.revision)
    if snapshot.cluster is not None:
        version.cluster_id, version.epoch = snapshot.cluster.cluster_id, snapshot.cluster.epoch
    return version


def encode_update(
    before: MapSource | None, after: MapSource, groups: set[int] | None, piece_bytes: int
) -> Iterator[bytes]:
    """The messages of an update, without its last one. Both snapshots must have the same quarantined records.

    ``groups``: the ids of the groups whose records differ, if they are known. Finding them is slow in a large cluster.
    """
    piece = bytearray()
    for entry in _changed_entries(before, after, groups):
        piece += entry.SerializeToString()  # concatenated protobuf messages are one message
        if len(piece) >= piece_bytes:
            yield bytes(piece)
            piece.clear()
    if piece:
        yield bytes(piece)


def _changed_entries(sent: MapSource | None, source: MapSource, groups: set[int] | None) -> Iterator[pb.ShardMapUpdate]:
    before, after = None if sent is None else sent.snapshot, source.snapshot
    old, new = Tables() if before is None else before.tables, after.tables
    if before is None:
        yield pb.ShardMapUpdate(replace=True)
    node_ids = {*new.nodes.keys_that_differ(old.nodes), *new.liveness.keys_that_differ(old.liveness)}
    counted = {*new.starts.keys_that_differ(old.starts), *new.verifications.keys_that_differ(old.verifications)}
    for node_id in node_ids | counted:
        node = _node(after, node_id)
        if before is None or node != _node(before, node_id):
            yield pb.ShardMapUpdate(nodes=[node])
    groups = set(new.groups.keys_that_differ(old.groups) if groups is None else groups)
    replicas_of = cache(partial(_replicas, after))
    for database_id in {*new.databases.keys_that_differ(old.databases), *_find_changed_gaps(sent, source)}:
        had, has = _policies(sent, database_id), _policies(source, database_id)
        changed = [policy for policy in has.values() if policy != had.get(policy.id)]
        yield pb.ShardMapUpdate(policies=changed, removed_policies=had.keys() - has.keys())
        for policy_id in had.keys() & has.keys():
            if before is not None and _replicas(before, database_id, policy_id) != replicas_of(database_id, policy_id):
                groups.update(new.databases[database_id].policies[policy_id].live_group_ids())  # for `min_copies`
            tables = (each.databases[database_id].policies[policy_id] for each in (old, new))
            groups.update(_find_changed_left_out(*tables))
    groups.update(find_groups_of_changed_policies(old, new))
    for group_id in groups:
        yield _group_entry(after, group_id, replicas_of)


def _find_changed_gaps(sent: MapSource | None, source: MapSource) -> set[int]:
    """The ids of their databases."""
    old, new = {} if sent is None else sent.gaps, source.gaps
    return set() if old is new else {key.database_id for key in {*old, *new} if old.get(key) != new.get(key)}


def _find_changed_left_out(old: PolicyTable, new: PolicyTable) -> Iterator[int]:
    """The ids of the truncated groups whose deleted successors may differ. Their own records do not show that."""
    changed = set(old.deleted) ^ set(new.deleted) if new.truncated and old.deleted is not new.deleted else ()
    return (
        group_id for low, high, _ in changed for start, end, group_id in new.truncated if start < high and low < end
    )


def _replicas(snapshot: Snapshot, database_id: int, policy_id: int) -> int:
    return snapshot.database_by_id(database_id).policy_by_id(policy_id).replicas


def _node(snapshot: Snapshot, node_id: int) -> pb.MapNode:
    node = snapshot.find_node(node_id)
    host = "" if node is None else text_to_bytes(node.host).decode(errors="replace")
    report = find_report(snapshot, node_id)
    return pb.MapNode(
        id=node_id,
        host=host,
        down=snapshot.is_live(node_id) is False,
        starts_revision=find_count_revision(snapshot, node_id),
        live_revision=find_return_revision(snapshot, node_id),
        crash_revision=0 if report is None else report.asked_revision,
    )


def _policies(source: MapSource | None, database_id: int) -> dict[int, pb.MapPolicy]:
    if source is None or (table := source.snapshot.tables.databases.get(database_id)) is None or table.info is None:
        return {}
    return {
        policy.id: _policy(source.snapshot, policy, source.gaps.get(PolicyKey(database_id, policy.id), ()))
        for policy in source.snapshot.database_by_id(database_id).policies()
    }


def _policy(snapshot: Snapshot, policy: PolicyView, gaps: Sequence[Gap]) -> pb.MapPolicy:
    """A group that cannot be decoded may have points of any time, so no gap limits the reads that fail."""
    is_unreadable = bool(find_unreadable_keys(snapshot, *keys.groups_range(policy.database.id, policy.id)))
    return pb.MapPolicy(
        id=policy.id,
        database=text_to_bytes(policy.database.name),
        name=text_to_bytes(policy.name),
        is_default=policy.is_default,
        duration=policy.duration,
        incomplete=is_unreadable or bool(gaps),
        gaps=[] if is_unreadable else [pb.MapPolicy.Gap(**gap._asdict()) for gap in gaps],
    )


def _group_entry(snapshot: Snapshot, group_id: int, replicas_of: Callable[[int, int], int]) -> pb.ShardMapUpdate:
    """Builds no models, because a whole map can have a million groups."""
    row = snapshot.tables.groups.get(group_id)
    if (
        row is None
        or snapshot.tables.policy(row[3], row[4]) is None
        or (group := summarise_group(stored := parse_group(row[0]))).is_deleted
    ):
        return pb.ShardMapUpdate(removed_groups=[group_id])
    entry = pb.ShardMapUpdate()
    shards = entry.groups.add(
        id=group_id, policy_id=row[4], start=group.start, end=group.end, write_end=group.effective_end, revision=row[1]
    ).shards
    if group.is_truncated:
        policy = snapshot.database_by_id(row[3]).policy_by_id(row[4])
        for span in list_deleted_successors(policy, snapshot.group(group_id)):
            entry.groups[0].left_out.add(start=span.start, end=span.end)
    replicas = replicas_of(row[3], row[4])
    for shard in stored.shards[:]:
        facts = [
            (o.node_id, o.status, o.attempt, o.has_served, o.catch_up_attempt, bool(o.damage), o.damage_accepted)
            for o in shard.owners[:]
        ]
        owners, min_copies, sources = _owners(replicas, *facts)
        added = shards.add(id=shard.id, token=shard.last_attempt, owners=owners, min_copies=min_copies)
        if sources or shard.data_losses or shard.HasField("restore_doubt"):
            added.pull_sources.extend(sorted({*sources, *_list_holders(shard)}))
    return entry


def _list_holders(shard: records_pb2.Shard) -> list[int]:
    """The nodes for which `list_lacking_owners` finds an owner."""
    owners = (decode_owner(stored) for stored in shard.owners if stored.holders)
    return [node_id for owner in owners if owner.in_write_set for node_id in owner.holders]


@lru_cache(maxsize=4096)
def _owners(
    replicas: int, *facts: tuple[int, str, int, bool, int, bool, bool]
) -> tuple[list[pb.MapOwner], int, list[int]]:
    """The owners of a shard, its ``min_copies``, and the marked owners that pass an open pull."""
    found = list(starmap(_owner, facts))
    marked = [owner.node_id for record, owner in found if record.has_fallen_behind and not owner.damaged]
    return [owner for _, owner in found], find_min_copies([record for record, _ in found], replicas), marked


@lru_cache(maxsize=4096)
def _owner(
    node_id: int, stored_status: str, attempt: int, has_served: bool, catch_up: int, is_damaged: bool, is_accepted: bool
) -> tuple[ShardOwner, pb.MapOwner]:
    status = stored_status or OwnerStatus.ACTIVE
    owner = ShardOwner(
        node_id=node_id, status=status, attempt=attempt, has_served=has_served, catch_up_attempt=catch_up
    )
    return owner, pb.MapOwner(
        node_id=node_id,
        serves=owner.serves,
        takes_writes=owner.in_write_set,
        attempt=attempt,
        damaged=is_damaged,
        damage_accepted=is_accepted,
    )
