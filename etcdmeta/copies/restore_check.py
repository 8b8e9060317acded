"""`RestoreCheck`: compares what a node knows with restored metadata (schemas/README.md, "Files after a restore")."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection, Iterator

from etcdmeta.commands.restore_doubts import DoubtShard, RecallNode, is_from_before_restore
from etcdmeta.model.epochs import ClusterState
from etcdmeta.model.files_after_restore_record import FileReport, UnlistedRange
from etcdmeta.model.leftover_files_record import Leftovers
from etcdmeta.model.restore_doubts import is_merging
from etcdmeta.model.shard_notes import Place, ShardNote
from etcdmeta.model.snapshot import Snapshot
from etcdmeta.replication.noting import describe_member, list_members
from etcdmeta.replication.shard_notes import ShardNotes, read_note, read_notes

MAX_UNLISTED_RANGES = 1_000
"""With the longest names, they take half of a record."""


class RestoreCheck:
    """Works out what the node must tell the cluster. It changes nothing.

    - ``lost``: the last snapshot that this process has had before the restore. It also has the shards of other nodes.
    - ``with_files``: the shards of which the node has files.
    """

    def __init__(
        self, snapshot: Snapshot, node_id: int, notes: ShardNotes, lost: Snapshot | None, with_files: Collection[int]
    ) -> None:
        cluster = snapshot.cluster
        assert cluster is not None
        is_same_cluster = lost is not None and lost.cluster and lost.cluster.cluster_id == cluster.cluster_id
        self._snapshot = snapshot
        self._state = ClusterState(cluster, snapshot.generation)
        self._node_id = node_id
        self._notes = notes
        self._lost = lost if is_same_cluster else None
        self._with_files = with_files
        self._known = self._gather_notes()

    def _gather_notes(self) -> dict[int, ShardNote]:
        known = {note.shard_id: note for note in self._notes.list_all()}
        if (lost := self._lost) is None:
            return known
        groups = self._snapshot.tables.groups
        changed = (i for i, (value, *_) in lost.tables.groups.items() if groups.get(i, (b"",))[0] != value)
        for seen in (note for group_id in changed for note in read_notes(lost, group_id)):
            note = known.get(seen.shard_id)
            if note is None:
                known[seen.shard_id] = seen
            elif _is_behind(note, seen):
                known[seen.shard_id] = note._replace(owners=seen.owners, seen=seen.seen)
        return known

    def list_recalls(self) -> list[RecallNode]:
        """The commands for the nodes whose records are missing or too old. That can include this node."""
        own = describe_member(self._snapshot, self._snapshot.node(self._node_id))
        members = [*self._notes.members, *([] if self._lost is None else list_members(self._lost)), own]
        recalls = (RecallNode.of(member, self._state.cluster.epoch) for member in dict.fromkeys(members))
        return [recall for recall in recalls if not recall.is_done(self._snapshot)]

    # --- Shards that the metadata has

    def list_doubts(self, unexplained: Collection[int]) -> Iterator[DoubtShard]:
        """``unexplained``: the shards that are in doubt if the node has files of them, but no note."""
        owned = {shard.id for _, shard, _ in self._snapshot.shards_of(self._node_id)} if self._notes.forgotten else ()
        for shard_id in sorted({*self._known, *unexplained, *owned}, reverse=True):
            current = read_note(self._snapshot, shard_id)
            if current is None or not is_from_before_restore(self._state.cluster, shard_id):
                continue
            note = self._known.get(shard_id)
            if note is not None and (_is_other_shard(note, current) or self._was_merged_earlier(note)):
                continue
            later = note if note is not None and self._is_later(note, current) else None
            is_freed = self._has_freed(current)
            owns_freed = is_freed and current.owners is not None and current.owners.includes(self._node_id)
            if later or owns_freed or (shard_id in unexplained and not self._has_sound_note(shard_id)):
                yield self._make_doubt(shard_id, later, is_freed=is_freed)

    def _has_sound_note(self, shard_id: int) -> bool:
        return self._notes.find(shard_id) is not None and not self._notes.is_damaged

    def _is_later(self, note: ShardNote, current: ShardNote) -> bool:
        assert current.owners is not None
        return note.is_later_than(current.owners, self._state)

    def _has_freed(self, current: ShardNote) -> bool:
        """Whether the node has deleted its files, and not before the restored state."""
        note = self._notes.find(current.shard_id)
        if note is None:
            return self._has_forgotten(current)
        is_past = note.ended is None and note.owners not in (None, current.owners) and not self._is_later(note, current)
        return note.is_freed and not is_past

    def _was_merged_earlier(self, note: ShardNote) -> bool:
        """Whether the owners have pulled for this note after an earlier restore, while the node was down."""
        shard = self._snapshot.shard(note.shard_id)
        doubt = shard.restore_doubt
        if doubt is None or doubt.epoch == self._state.cluster.epoch or not note.is_covered_by(doubt):
            return False
        has_ended_since = note.ended is not None and note.ended.epoch != note.seen.epoch
        return not has_ended_since and not is_merging(self._snapshot, shard)

    def _has_forgotten(self, current: ShardNote) -> bool:
        """Whether the node has deleted both files and note. It notes each shard that it serves."""
        if current.shard_id > self._notes.forgotten or current.shard_id in self._with_files:
            return False
        return current.owners is not None and self._node_id in current.owners.serving

    def _make_doubt(self, shard_id: int, later: ShardNote | None, *, is_freed: bool) -> DoubtShard:
        has_files, has_note = shard_id in self._with_files, self._notes.find(shard_id) is not None
        doubt = DoubtShard(
            shard_id=shard_id,
            node_id=self._node_id,
            epoch=self._state.cluster.epoch,
            has_files=has_files,
            is_freed=is_freed,
            is_empty=has_note and not (has_files or is_freed),
        )
        if later is None or later.owners is None:
            return doubt
        known = {
            "known_epoch": later.seen.epoch,
            "known_generation": later.seen.generation,
            "known_serving": tuple(sorted(later.owners.serving)),
            "known_owners": tuple(node_id for node_id, _, _ in later.owners.statuses),
        }
        return doubt.model_copy(update=known)

    # --- Shards that it lacks

    def find_unlisted(self, report: FileReport) -> tuple[UnlistedRange, ...]:
        """The ranges of the kept shards that the restore has lost."""
        cluster, listed = self._state.cluster, self._snapshot.tables.shards
        if cluster.epoch_start is not None and cluster.epoch_start.is_move:
            return ()
        highest = max((i for i in listed if is_from_before_restore(cluster, i)), default=0)
        by_place: dict[Place, list[int]] = defaultdict(list)
        for note in filter(None, map(self._known.get, report.kept)):
            if note.place is None:
                continue
            if note.shard_id in listed:
                is_lost = _is_other_shard(note, read_note(self._snapshot, note.shard_id))
            else:
                is_lost = not note.was_deleted_in(self._state, highest)
            if is_lost:
                by_place[self._resolve_policy(note.place)].append(note.shard_id)
        ranges = [UnlistedRange(**place._asdict(), shards=tuple(ids)) for place, ids in sorted(by_place.items())]
        if len(ranges) > MAX_UNLISTED_RANGES:
            ranges = _join(ranges, "policy_id", "database", "policy")
        return tuple(ranges if len(ranges) <= MAX_UNLISTED_RANGES else _join(ranges))

    def find_unnoted(self, report: FileReport) -> tuple[int, ...]:
        """The kept shards that the restore may have lost, without a note of their range.

        The restored list of the node's leftover files has those that were dropped before the backup.
        """
        snapshot, row = self._snapshot, self._snapshot.tables.leftovers.get(self._node_id)
        earlier = None if row is None else snapshot.decode(Leftovers, row, self._node_id)
        unknown = set(report.kept).difference(snapshot.tables.shards, earlier.shard_ids if earlier else ())
        return tuple(sorted(i for i in unknown if i not in self._known or self._known[i].place is None))

    def _resolve_policy(self, place: Place) -> Place:
        """Leaves the id only if the metadata has the policy."""
        database = self._snapshot.find_database(place.database)
        is_listed = database is not None and self._snapshot.tables.policy(database.id, place.policy_id) is not None
        return place if is_listed else place._replace(policy_id=0)


def _is_behind(note: ShardNote, seen: ShardNote) -> bool:
    """Whether the node would have replaced its note, had it had the time."""
    is_served = seen.owners is not None and bool(seen.owners.serving)
    return is_served and note.seen.epoch == seen.seen.epoch and note.seen < seen.seen and not note.is_unsettled


def _is_other_shard(note: ShardNote, current: ShardNote | None) -> bool:
    """Whether a restore has handed out the id again."""
    return current is not None and bool(note.place and current.place and not note.place.is_same(current.place))


def _join(ranges: Collection[UnlistedRange], *kept_fields: str) -> list[UnlistedRange]:
    """Joins the ranges that agree in these fields, with the gaps between them."""
    groups: dict[tuple[object, ...], list[UnlistedRange]] = defaultdict(list)
    for each in ranges:
        groups[tuple(getattr(each, name) for name in kept_fields)].append(each)
    return [
        UnlistedRange.model_validate(
            dict(zip(kept_fields, values, strict=True))
            | {"start": min(each.start for each in group), "end": max(each.end for each in group)}
            | {"shards": [shard_id for each in group for shard_id in each.shards]}
        )
        for values, group in groups.items()
    ]
