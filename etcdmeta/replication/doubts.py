"""`Doubts`: which copies of a node are in doubt now. Its gate reads them, and its jobs change them."""

from __future__ import annotations

import threading
from collections.abc import Collection, Hashable, Mapping
from typing import NamedTuple

from etcdmeta.model.entities import ShardGroup


class DoubtedCopy(NamedTuple):
    """``pulled``: the owners from which it has pulled. A pull counts only for the ``origin`` at its start."""

    shard_id: int
    origin: Hashable
    pulled: frozenset[int] = frozenset()


class Doubts:
    """Begins with all copies in doubt, or with none. Any thread may use it.

    Until `list_shards`, the node may decide by an old cache, which lacks the marks of other owners. So what it learns
    about a shard in that time holds only while the shard's group is unchanged.

    - ``since``: the node's disk has all points that it had confirmed before this time.
    - ``reported_at``: the revision from which etcd shows the doubts of this start. None until it does.
    - ``problem``: why the last pull has failed.
    - ``changes``: rises with each change of a copy.
    """

    def __init__(self, since: int, *, has_all_shards: bool) -> None:
        self.since = since
        self.has_all_shards = has_all_shards
        self.reported_at = None if has_all_shards else 0
        self.problem = ""
        self.changes = 0
        self._copies: dict[int, DoubtedCopy] = {}
        self._ended_early: dict[int, Hashable] = {}
        """The origins of the doubts that have ended before `list_shards`."""
        self._changed = threading.Condition()

    def __bool__(self) -> bool:
        return self.has_all_shards or bool(self._copies)

    def find(self, group: ShardGroup, shard_id: int) -> DoubtedCopy | None:
        with self._changed:
            return self._find(shard_id, group.mod_revision)

    def list_copies(self) -> list[DoubtedCopy]:
        """While ``has_all_shards``, that leaves out those which have pulled from nobody."""
        with self._changed:
            return list(self._copies.values())

    def list_shards(self, group_revisions: Mapping[int, int]) -> None:
        """Limits the doubt to the node's shards in a current snapshot. The values are their groups' mod revisions."""
        with self._changed:
            found = filter(None, (self._find(*item) for item in group_revisions.items()))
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

    def wait_for_change(self, changes: int, timeout: float) -> None:
        """Blocks while ``self.changes`` has this value."""
        with self._changed:
            self._changed.wait_for(lambda: self.changes != changes, timeout)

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
