"""Recognises the files of a shard that have points from before its ``DROP SHARD`` (schemas/README.md)."""

from __future__ import annotations

import logging
import math
from collections.abc import Collection, Iterator
from pathlib import Path
from typing import NamedTuple

from etcdmeta.model.persistentmap import PersistentMap
from etcdmeta.model.snapshot import Snapshot
from etcdmeta.model.tables import PolicyChildRow
from etcdmeta.records.codec import parse_group
from etcdmeta.replication.markers import MarkerFolder

log = logging.getLogger(__name__)


class Drop(NamedTuple):
    """The last drop of a shard in a live group. ``attempt`` identifies it. ``owner_ids``: the owners today."""

    shard_id: int
    attempt: int
    owner_ids: frozenset[int]
    has_had_owners_since: bool


class DroppedShards(NamedTuple):
    """``unless_restored``: the metadata shows no owner since the drop, but a restore may have forgotten one."""

    proven: set[int]
    unless_restored: set[int]


def read_drops(group_value: bytes) -> list[Drop]:
    """The dropped shards of a stored group."""
    group = parse_group(group_value)
    return [
        Drop(
            shard_id=shard.id,
            attempt=shard.drop_attempt,
            owner_ids=frozenset(owner.node_id for owner in shard.owners),
            has_had_owners_since=shard.last_attempt > shard.drop_attempt,
        )
        for shard in group.shards
        if shard.drop_attempt and not group.HasField("deleted_at")
    ]


class DroppedFiles:
    """A node's files of a dropped shard have dropped points, unless the node has been an owner since the drop.

    The node notes that beside its files, because the metadata forgets it in a restore, and does not know the files of a
    node that returns under a new id. ``gate_path`` is None if the node has no gate in this process, and so no place for
    such notes. All methods block. Not thread-safe.
    """

    def __init__(self, node_id: int, gate_path: Path | None) -> None:
        self._node_id = node_id
        self._notes = None if gate_path is None else MarkerFolder(gate_path.with_name(f"{gate_path.name}.drops"))
        self._owned_after: dict[int, int] = {}
        """By shard id, the latest drop after which the node was an owner. It also has what the disk has refused."""
        self._groups: PersistentMap[int, PolicyChildRow] | None = None
        self._drops: dict[int, list[Drop]] = {}
        """By the id of the group."""

    def update_notes(self, snapshot: Snapshot, with_files: Collection[int]) -> None:
        """Notes the dropped shards that the node owns, and forgets shards that are gone. Needs no etcd."""
        if self._notes is None:
            return
        drops = list(self._list_drops(snapshot))
        for drop in drops:
            if self._node_id in drop.owner_ids:
                self._note_ownership(self._notes, drop)
        self._remove_notes(self._notes, keep={drop.shard_id for drop in drops}.union(with_files))

    def find(self, snapshot: Snapshot, unowned: Collection[int]) -> DroppedShards:
        """Which of the node's files of these shards are from before a drop."""
        drops = [drop for drop in self._list_drops(snapshot) if drop.shard_id in unowned]
        if self._notes is None:
            return DroppedShards(set(), {drop.shard_id for drop in drops if not drop.has_had_owners_since})
        older = {drop.shard_id for drop in drops if self._read_note(self._notes, drop.shard_id) < drop.attempt}
        return DroppedShards(older, set())

    def _list_drops(self, snapshot: Snapshot) -> Iterator[Drop]:
        """Reads only the groups that have changed since the last call."""
        groups = snapshot.tables.groups
        for group_id in groups if self._groups is None else groups.keys_that_differ(self._groups):
            self._drops.pop(group_id, None)
            if (row := groups.get(group_id)) is not None:
                value, *_ = row
                if drops := read_drops(value):
                    self._drops[group_id] = drops
        self._groups = groups
        return (drop for drops in self._drops.values() for drop in drops)

    def _note_ownership(self, notes: MarkerFolder, drop: Drop) -> None:
        self._owned_after[drop.shard_id] = max(drop.attempt, self._owned_after.get(drop.shard_id, 0))
        if drop.attempt <= _read_file(notes, drop.shard_id) < math.inf:
            return
        try:
            notes.add(drop.shard_id, str(drop.attempt))
        except OSError as error:
            log.warning("cannot note yet that shard %d is from after its drop: %s", drop.shard_id, error.strerror)

    def _read_note(self, notes: MarkerFolder, shard_id: int) -> float:
        return max(self._owned_after.get(shard_id, 0), _read_file(notes, shard_id))

    def _remove_notes(self, notes: MarkerFolder, keep: Collection[int]) -> None:
        try:
            for shard_id in notes.list_ids().difference(keep):
                notes.remove(shard_id)
                self._owned_after.pop(shard_id, None)
        except OSError as error:
            log.info("cannot remove the notes of deleted shards yet: %s", error.strerror)


def _read_file(notes: MarkerFolder, shard_id: int) -> float:
    """0 if there is no note. An unreadable one counts as the newest, because then no point is given up."""
    try:
        return int(notes.read(shard_id))
    except FileNotFoundError:
        return 0
    except (OSError, ValueError):
        return math.inf
