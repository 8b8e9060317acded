"""`Doubts`: which copies of a node are in doubt now. Its gate reads them, and its jobs change them."""

from __future__ import annotations

import threading
from collections.abc import Collection, Hashable
from typing import NamedTuple

from etcdmeta.model.doubts import Doubt, find_doubt_after_loss
from etcdmeta.model.entities import Shard, ShardGroup, ShardOwner
from etcdmeta.model.holders import find_last_loss
from etcdmeta.model.snapshot import Snapshot
from etcdmeta.model.start_counts import find_start_count


class DoubtedCopy(NamedTuple):
    """``pulled``: the owners from which it has pulled. A pull counts only for the ``origin`` at its start."""

    shard_id: int
    origin: Hashable
    pulled: frozenset[int] = frozenset()


class HolderPull(NamedTuple):
    """A pull after a loss. It counts only while the last three fields are unchanged; see `EndPull`."""

    shard_id: int
    holder: int
    epoch: int
    attempt: int
    lost_at: int

    @classmethod
    def of(cls, snapshot: Snapshot, shard: Shard, node_id: int, holder: int) -> HolderPull:
        owner = shard.owner(node_id)
        assert owner is not None
        return cls(shard.id, holder, snapshot.position.epoch, owner.attempt, find_last_loss(shard))


class Doubts:
    """Begins with all copies in doubt, or with none. Any thread may use it.

    Until `list_shards`, the node may decide by an old cache. That can lack a mark of another owner, or the count which
    shows that owner's disk to be an image. So what the node learns in that time holds only while both are unchanged.

    - ``since``: the node's disk has all points that it had confirmed before this time.
    - ``reported_at``: the revision from which etcd shows the doubts of this start. None until it does.
    - ``problem``: why the last pull has failed.
    - ``unreached``: the ids of the nodes from which the last pull has failed.
    - ``uncommitted``: the pulls after a loss that have succeeded, although the metadata may not show that yet.
    - ``changes``: rises with each change of a copy.
    """

    def __init__(self, node_id: int, since: int, *, has_all_shards: bool) -> None:
        self._node_id = node_id
        self.since = since
        self.has_all_shards = has_all_shards
        self.reported_at = None if has_all_shards else 0
        self.problem = ""
        self.unreached: frozenset[int] = frozenset()
        self.uncommitted: set[HolderPull] = set()
        self.changes = 0
        self._copies: dict[int, DoubtedCopy] = {}
        self._ended_early: dict[int, Hashable] = {}
        """The origins of the doubts that have ended before `list_shards`."""
        self._changed = threading.Condition()

    def __bool__(self) -> bool:
        return self.has_all_shards or bool(self._copies)

    def count_listed(self) -> int:
        return len(self._copies)

    def find(self, snapshot: Snapshot, group: ShardGroup, shard: Shard) -> DoubtedCopy | None:
        origin = self._find_origin(snapshot, group, shard) if self.has_all_shards else None
        with self._changed:
            return self._find(shard.id, origin)

    def list_copies(self, snapshot: Snapshot) -> list[DoubtedCopy]:
        """Can look at all shards of the node, so call it in a thread."""
        if self.has_all_shards:
            owned = snapshot.shards_of(self._node_id)
            return list(filter(None, (self.find(snapshot, group, shard) for group, shard, _ in owned)))
        with self._changed:
            return list(self._copies.values())

    def list_shards(self, current: Snapshot) -> None:
        """Limits the doubt to the node's shards in a snapshot from after its start."""
        owned = current.shards_of(self._node_id)
        origins = {shard.id: self._find_origin(current, group, shard) for group, shard, _ in owned}
        with self._changed:
            found = filter(None, (self._find(*item) for item in origins.items()))
            self._copies = {copy.shard_id: copy for copy in found}
            self.has_all_shards = False
            self._ended_early.clear()
            self._note_change()

    def change_pulls(self, copy: DoubtedCopy, added: Collection[int] = (), void: Collection[int] = ()) -> DoubtedCopy:
        """Returns the copy as it is now, or as it was if its doubt is over."""
        with self._changed:
            if (current := self._find_again(copy)) is None:
                return copy
            changed = current._replace(pulled=current.pulled.difference(void).union(added))
            if changed != current:
                self._copies[copy.shard_id] = changed
                self._note_change()
            return changed

    def end(self, copy: DoubtedCopy) -> None:
        with self._changed:
            if self._find_again(copy) is not None:
                self._copies.pop(copy.shard_id, None)
                if self.has_all_shards:
                    self._ended_early[copy.shard_id] = copy.origin
                self._note_change()

    def inherit(self, shard_id: int, pulled: frozenset[int] | None) -> None:
        """For a copy that has just fetched all that its source has. None: there is no doubt about the source."""
        with self._changed:
            if pulled is not None:
                self._copies[shard_id] = DoubtedCopy(shard_id, object(), pulled)
            elif self._copies.pop(shard_id, None) is None:
                return
            self._note_change()

    def note_holder_pull(self, pull: HolderPull) -> None:
        """Lets reads pass before the commit, which a read-only cluster refuses."""
        with self._changed:
            self.uncommitted.add(pull)
            self._note_change()

    def find_recorded(self, snapshot: Snapshot, shard: Shard, owner: ShardOwner) -> Doubt | None:
        """What is left of the doubt about the node's copy after a loss or a restore."""
        pulled = [i for i in owner.holders if HolderPull.of(snapshot, shard, self._node_id, i) in self.uncommitted]
        return find_doubt_after_loss(snapshot, shard, owner, pulled)

    def wait_for_change(self, changes: int, timeout: float) -> None:
        """Blocks while ``self.changes`` has this value."""
        with self._changed:
            self._changed.wait_for(lambda: self.changes != changes, timeout)

    def _find_origin(self, snapshot: Snapshot, group: ShardGroup, shard: Shard) -> Hashable:
        others = (owner.node_id for owner in shard.owners if owner.node_id != self._node_id)
        return group.mod_revision, *(find_start_count(snapshot, node_id) for node_id in others)

    def _find(self, shard_id: int, origin: Hashable) -> DoubtedCopy | None:
        copy = self._copies.get(shard_id)
        if not self.has_all_shards or (copy is not None and copy.origin == origin):
            return copy
        return None if self._ended_early.get(shard_id) == origin else DoubtedCopy(shard_id, origin)

    def _find_again(self, copy: DoubtedCopy) -> DoubtedCopy | None:
        current = self._find(copy.shard_id, copy.origin)
        return current if current is not None and current.origin == copy.origin else None

    def _note_change(self) -> None:
        self.changes += 1
        self._changed.notify_all()
