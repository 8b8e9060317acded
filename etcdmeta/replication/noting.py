"""`Noting`: when a node's notes follow the metadata, and when they must keep what a restore has lost."""

from __future__ import annotations

from functools import partial

from etcdmeta.cache.state import FollowerState
from etcdmeta.model.changed_groups import find_changed_groups
from etcdmeta.model.doubts import find_stored_report, list_awaited_nodes
from etcdmeta.model.entities import Node
from etcdmeta.model.epochs import ClusterState
from etcdmeta.model.restore_doubts import is_merging
from etcdmeta.model.shard_notes import Commit, Member, ShardNote
from etcdmeta.model.snapshot import Snapshot
from etcdmeta.model.tables import Tables
from etcdmeta.records.group_parts import read_shard_ids
from etcdmeta.records.group_patterns import has_holders
from etcdmeta.records.keys import RecordKind, parse_key
from etcdmeta.replication.shard_notes import ShardNotes, read_note, read_notes
from etcdmeta.store import MetaStore


def is_check_due(snapshot: Snapshot, node_id: int) -> bool:
    """Whether the node must still compare its notes with restored metadata."""
    if snapshot.cluster is None or snapshot.cluster.epoch_start is None:
        return False
    report = snapshot.file_report(node_id)
    return report is None or not report.is_checked


def must_report_files_first(snapshot: Snapshot, node_id: int) -> bool:
    """A node that joins or is upgraded after a restore reports its files before its doubts, so nobody awaits it."""
    return is_check_due(snapshot, node_id) and find_stored_report(snapshot, node_id) is None


class Noting:
    """Changes the `ShardNotes` of a node. All methods block. Only one thread may `follow`."""

    def __init__(self, store: MetaStore, node_id: int, notes: ShardNotes) -> None:
        self.notes = notes
        self.has_open_work = True
        """Whether `follow` has something to do even if no group or node changes."""
        self._store = store
        self._node_id = node_id
        self._followed: Snapshot | None = None
        self._held_back: set[int] = set()
        """The groups with notes that are later than the metadata."""

    def note_owned(self, *shard_ids: int) -> None:
        """Saves the owners of these shards. Call it before the node stores their points."""
        snapshot = self._store.latest()
        for current in filter(None, (read_note(snapshot, shard_id) for shard_id in shard_ids)):
            if self._can_note(snapshot, current.shard_id):
                self.notes.change(current.shard_id, partial(self._follow_shard, snapshot, current))
        if not all(map(self.notes.is_saved, shard_ids)):
            self.notes.save()

    def _can_note(self, snapshot: Snapshot, shard_id: int) -> bool:
        """Like `_can_follow`. But no note is harmed by a later state of its own epoch, or if there is none yet.

        Files from before a restore stay without a note until they are checked.
        """
        cluster, note = snapshot.cluster, self.notes.find(shard_id)
        if cluster is None or snapshot.has_unaccepted_restore:
            return False
        if note is not None:
            return note.seen.epoch == cluster.epoch or self._can_follow(snapshot)
        is_new = cluster.epoch_start is not None and 0 < cluster.epoch_start.highest_shard < shard_id
        return is_new or not is_check_due(snapshot, self._node_id)

    def note_freed(self, shard_id: int) -> bool:
        """Notes that the node is about to delete the files of a shard. Returns whether the note is saved."""
        snapshot = self._store.latest()
        if snapshot.cluster is None:
            return False
        current = read_note(snapshot, shard_id)

        def edit(note: ShardNote | None) -> ShardNote:
            if current is None:
                return _end(snapshot, note or ShardNote(shard_id))._replace(is_freed=True)
            followed = self._follow_shard(snapshot, current, note) if self._can_follow(snapshot) else None
            return (followed or note or current)._replace(is_freed=True)

        self.notes.change(shard_id, edit)
        return self.notes.save()

    def follow(self) -> None:
        """Brings the notes up to date, at a cost that follows the changes since the last call."""
        snapshot = self._store.latest()
        can_follow = self._can_follow(snapshot)
        if can_follow:
            self._follow_groups(snapshot)
            self._follow_members(snapshot)
            self._followed = snapshot
        is_saved = self.notes.save()
        if can_follow and is_saved and not self._held_back:
            self.notes.replace_damaged_file()
        self.has_open_work = bool(self._held_back) or not (can_follow and is_saved)

    def _can_follow(self, snapshot: Snapshot) -> bool:
        """Whether the notes may take this state. It must not be an earlier epoch, or an unchecked restore."""
        if snapshot.cluster is None or snapshot.has_unaccepted_restore:
            return False
        is_same_epoch = self._followed is not None and self._followed.position.epoch == snapshot.position.epoch
        is_current = is_same_epoch or self._store.freshness().state is FollowerState.LIVE
        return is_current and not is_check_due(snapshot, self._node_id)

    def _follow_groups(self, snapshot: Snapshot) -> None:
        before = self._followed
        if before is None or not _is_comparable(before, snapshot):
            group_ids = find_changed_groups(Tables(), snapshot.tables) | self._held_back
            may_have_ended = {note.shard_id for note in self.notes.list_all()}
        else:
            group_ids = find_changed_groups(before.tables, snapshot.tables)
            if self._held_back and _may_have_ended_merges(before, snapshot):
                group_ids |= self._held_back
            rows = filter(None, map(before.tables.groups.get, group_ids))
            may_have_ended = {i for value, *_ in rows for i in read_shard_ids(value) if self.notes.find(i)}
            may_have_ended |= _list_unlisted(before, self._node_id)
        for group_id in group_ids:
            self._held_back.discard(group_id)
            may_have_ended -= self._follow_group(snapshot, group_id)
        if not may_hide_shards(snapshot):
            for shard_id in may_have_ended - _list_unlisted(snapshot, self._node_id):
                self.notes.change(shard_id, lambda note: note and _end(snapshot, note))

    def _follow_group(self, snapshot: Snapshot, group_id: int) -> set[int]:
        """Returns the ids of the live shards that it has looked at."""
        if (row := snapshot.tables.groups.get(group_id)) is None:
            return set()
        wanted = {i for i in read_shard_ids(row[0]) if self.notes.find(i)}
        wanted.update(snapshot.find_owned_shards(row, self._node_id))
        live = read_notes(snapshot, group_id, wanted) if wanted else []
        for current in live:
            self.notes.change(current.shard_id, partial(self._follow_shard, snapshot, current))
            if _must_hold_back(snapshot, current.shard_id):
                self._held_back.add(group_id)
        return {current.shard_id for current in live}

    def _follow_shard(self, snapshot: Snapshot, current: ShardNote, note: ShardNote | None) -> ShardNote | None:
        """The note that replaces this one. None if it stays."""
        assert current.owners is not None
        is_owner = current.owners.includes(self._node_id)
        if note is None:
            return current
        if _is_ahead(note, current.seen) or not current.owners.serving:  # The last state in which one did says more.
            return None
        if _must_hold_back(snapshot, note.shard_id):  # The same backup may be restored again, or the restore undone.
            return note._replace(is_unsettled=True) if is_owner else None
        followed = current._replace(is_freed=note.is_freed and not is_owner)
        is_same = followed._replace(seen=note.seen) == note and _has_led_to(snapshot, note.seen)
        return None if is_same else followed

    def _follow_members(self, snapshot: Snapshot) -> None:
        tables, before = snapshot.tables, self._followed
        if before is None or tables.nodes is not before.tables.nodes or tables.starts is not before.tables.starts:
            self.notes.set_members(list_members(snapshot))


def list_members(snapshot: Snapshot) -> list[Member]:
    return [describe_member(snapshot, node) for node in snapshot.nodes() if node.uses_gate]


def describe_member(snapshot: Snapshot, node: Node) -> Member:
    can_report = find_stored_report(snapshot, node.id) is not None
    return Member(node.id, node.host, node.reports_liveness, can_report, node.identity_hash.hex())


def may_hide_shards(snapshot: Snapshot) -> bool:
    """Whether a record that cannot be decoded makes shards look as if they did not exist."""
    kinds = (RecordKind.DATABASE, RecordKind.POLICY, RecordKind.GROUP)
    return any(parse_key(key)[0] in kinds for key in snapshot.unreadable)


def _is_comparable(before: Snapshot, now: Snapshot) -> bool:
    """Whether the groups that differ are all that can change a note."""
    return before.position.epoch == now.position.epoch and before.unreadable == now.unreadable


def _list_unlisted(snapshot: Snapshot, node_id: int) -> set[int]:
    """The ids of the node's unlisted shards. They end only when an operator releases their files."""
    report = snapshot.file_report(node_id)
    return {shard_id for each in report.kept_unlisted for shard_id in each.shards} if report else set()


def _must_hold_back(snapshot: Snapshot, shard_id: int) -> bool:
    if snapshot.cluster is None or not snapshot.cluster.epochs:
        return False
    value, *_ = snapshot.row_of_shard(shard_id)
    if has_holders(value) and is_merging(snapshot, snapshot.shard(shard_id)):
        return True
    return bool(list_awaited_nodes(snapshot)) and snapshot.shard(shard_id).restore_doubt is not None


def _may_have_ended_merges(before: Snapshot, now: Snapshot) -> bool:
    """Whether `_must_hold_back` may have changed for a group that has not, as when a holder was given up."""
    old, new = before.tables, now.tables
    is_same = old.nodes is new.nodes and old.file_reports is new.file_reports and old.leftovers is new.leftovers
    return not is_same or list_awaited_nodes(before) != list_awaited_nodes(now)


def _is_ahead(note: ShardNote, now: Commit) -> bool:
    """Whether the note comes from a newer snapshot of the same epoch."""
    return any(each is not None and each.epoch == now.epoch and each > now for each in (note.seen, note.ended))


def _has_led_to(snapshot: Snapshot, commit: Commit) -> bool:
    assert snapshot.cluster is not None
    return ClusterState(snapshot.cluster, snapshot.generation).has_commit(*commit)


def _end(snapshot: Snapshot, note: ShardNote) -> ShardNote:
    assert snapshot.cluster is not None
    now = Commit(snapshot.cluster.epoch, snapshot.generation)
    is_noted = note.ended is not None and _has_led_to(snapshot, note.ended)
    return note if is_noted or _is_ahead(note, now) else note._replace(ended=now)
