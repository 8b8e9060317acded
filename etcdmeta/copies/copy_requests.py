"""What the metadata requests of a database node: which shards to copy.

An owner with status copying requests a copy. Nothing else does: the progress record only shows how far a copy is, and
may be missing.
"""

from __future__ import annotations

import threading
from dataclasses import dataclass
from itertools import chain

from etcdmeta.cache.changes import Change
from etcdmeta.model.catch_up import is_left_to_plan, is_unwanted_copy
from etcdmeta.model.doubts import list_sources
from etcdmeta.model.entities import Shard, ShardGroup, ShardOwner
from etcdmeta.model.moves import uses_gate
from etcdmeta.model.snapshot import Snapshot
from etcdmeta.model.states import OwnerStatus
from etcdmeta.records.keys import RecordKind
from etcdmeta.store import MetaStore
from etcdmeta.store.listeners import Publication

CopyKey = tuple[int, int, int, int]
"""Identifies a copy: shard id, attempt, source node, and the epoch, because attempts repeat after a restore."""


@dataclass(frozen=True)
class RequestedCopy:
    """A copy that the node should make.

    ``source`` is the node to copy from, 0 if unknown. ``since`` is when the copy was requested (nanoseconds since
    1970). ``progress_revision`` is the create revision of its progress record, 0 if there is none.
    """

    shard: Shard
    group: ShardGroup
    source: int
    attempt: int
    since: int
    progress_revision: int
    epoch: int = 0
    is_catch_up: bool = False

    @property
    def key(self) -> CopyKey:
        return self.shard.id, self.attempt, self.source, self.epoch

    def owner(self, node_id: int) -> ShardOwner:
        """The owner that should make the copy."""
        owner = self.shard.owner(node_id)
        assert owner is not None  # its status is the request
        return owner


class RequestedCopies:
    """Keeps track of the copies that are requested of a node or, with another ``status``, of those that have failed.

    The first call of `find_all` scans all shard groups. Later calls only look at those that were changed since.
    Thread-safe.
    """

    def __init__(self, store: MetaStore, node_id: int, status: OwnerStatus = OwnerStatus.COPYING) -> None:
        self._status = status
        self._store = store
        self._node_id = node_id
        self._search_lock = threading.Lock()
        """A search takes the changes, so a second one at the same time would miss them."""
        self._lock = threading.Lock()
        self._must_scan_all = True
        self._changed_groups: set[int] = set()
        self._shard_ids: dict[int, list[int]] = {}
        """Of the copies that the last search has found, by the id of their group."""

    def on_publication(self, publication: Publication) -> bool:
        """Called by the store for each new snapshot (`StoreInternals.tap`). Returns whether it may concern a copy.

        While the node has such copies, any change may. Otherwise only one that brings the first does.
        """
        must_scan_all = publication.joined or not publication.changes
        changes = () if must_scan_all else publication.changes
        changed = {int(change.ref[1][3]) for change in changes if self._is_about_copy(change)}
        with self._lock:
            self._must_scan_all |= must_scan_all
            self._changed_groups |= changed
            is_search_due = self._must_scan_all or bool(self._changed_groups)
        # In this order, because a search takes the changes first, and stores what it has found last.
        return is_search_due or self._search_lock.locked() or bool(self._shard_ids)

    def _is_about_copy(self, change: Change) -> bool:
        kind, _ = change.ref
        rows = filter(None, change.rows) if kind is RecordKind.GROUP else ()
        return any(change.snapshot.find_owned_shards(row, self._node_id, self._status) for row in rows)

    def find_all(self) -> list[RequestedCopy]:
        """Returns the requested copies, oldest first. This can take long, so call it in a thread."""
        with self._search_lock:
            with self._lock:
                must_scan_all, self._must_scan_all = self._must_scan_all, False
                changed_groups, self._changed_groups = self._changed_groups, set()
            try:
                return self._find(must_scan_all, changed_groups)
            except Exception:
                with self._lock:
                    self._must_scan_all = True  # the changes were taken, and not followed
                raise

    def _find(self, must_scan_all: bool, changed_groups: set[int]) -> list[RequestedCopy]:
        snapshot = self._store.latest()  # after taking the changes, so that it contains all of them
        groups = snapshot.tables.groups
        shard_ids = {} if must_scan_all else dict(self._shard_ids)
        for group_id in groups if must_scan_all else changed_groups:
            row = groups.get(group_id)
            shard_ids.pop(group_id, None)
            if row is not None and (owned := snapshot.find_owned_shards(row, self._node_id, self._status)):
                shard_ids[group_id] = owned
        candidates = chain.from_iterable(shard_ids.values())
        found = (find_requested_copy(snapshot, self._node_id, shard_id, self._status) for shard_id in candidates)
        copies = [copy for copy in found if copy is not None]
        self._shard_ids = {copy.group.id: shard_ids[copy.group.id] for copy in copies if copy.group.id in shard_ids}
        return sorted(copies, key=lambda copy: (copy.since, copy.shard.id))


def find_requested_copy(
    snapshot: Snapshot, node_id: int, shard_id: int, status: OwnerStatus = OwnerStatus.COPYING
) -> RequestedCopy | None:
    """The copy that the node should make of this shard, or None."""
    group = snapshot.find_group_of_shard(shard_id)
    shard = None if group is None or group.is_deleted else group.shard(shard_id)
    owner = None if shard is None else shard.owner(node_id)
    if group is None or shard is None or owner is None or owner.status != status:
        return None
    row = snapshot.tables.progress.get((shard_id, node_id))
    progress_revision = 0 if row is None else row[2]
    return RequestedCopy(
        shard,
        group,
        owner.source or 0,
        owner.attempt,
        owner.since or 0,
        progress_revision,
        snapshot.position.epoch,
        owner.is_catching_up,
    )


def is_useless(snapshot: Snapshot, copy: RequestedCopy, node_id: int) -> bool:
    """Whether the copy would bring another shard to a node that is being emptied."""
    return is_unwanted_copy(snapshot.find_node(node_id), copy.owner(node_id))


def replacement_source(snapshot: Snapshot, copy: RequestedCopy, node_id: int) -> int:
    """Another node to copy the shard from, if the source is down, damaged, in doubt, unusable or does not serve.

    0 if the source is still usable, or if there is no other one.
    """
    sources = {other.node_id for other in list_sources(snapshot, copy.shard)}
    others = sorted(sources - {copy.source, node_id})
    working = [other for other in others if snapshot.capabilities(other).is_source]
    if copy.source not in sources:
        return next(iter(working or others), 0)
    # Without the gate, a source may have points that the others lack, and its storage may answer again soon.
    is_unusable = not snapshot.capabilities(copy.source).is_source
    if working and is_unusable and all(uses_gate(snapshot, source) for source in sources):
        return working[0]
    return 0


def is_copied_by_plan(snapshot: Snapshot, copy: RequestedCopy, node_id: int) -> bool:
    """Whether an active plan moves the shard to this node. Then the plan retries the copy if it fails."""
    return is_left_to_plan(snapshot, copy.shard.id, copy.owner(node_id))
