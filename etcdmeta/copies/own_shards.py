"""`OwnShards`: which shards a node owns, without decoding all groups after each change."""

from __future__ import annotations

from etcdmeta.model.persistentmap import EMPTY_MAP, PersistentMap
from etcdmeta.model.snapshot import Snapshot
from etcdmeta.model.states import SERVING_STATUSES
from etcdmeta.model.tables import PolicyChildRow
from etcdmeta.records.group_parts import keep_shards_of


class OwnShards:
    """``all``: the ids of the node's shards in live groups. ``incomplete``: those of its new, unfinished copies."""

    def __init__(self, node_id: int) -> None:
        self.all: set[int] = set()
        self.incomplete: set[int] = set()
        self._node_id = node_id
        self._groups: PersistentMap[int, PolicyChildRow] = EMPTY_MAP

    def follow(self, snapshot: Snapshot) -> None:
        old, new = self._groups, snapshot.tables.groups
        changed = [] if new is old else new.keys_that_differ(old)
        # All removals come first, because after a restore a shard's id can be in another group.
        for row in filter(None, map(old.get, changed)):
            for shard_id in snapshot.find_owned_shards(row, self._node_id):
                self.all.discard(shard_id)
                self.incomplete.discard(shard_id)
        for row in filter(None, map(new.get, changed)):
            self._add_group(snapshot, row)
        self._groups = new

    def _add_group(self, snapshot: Snapshot, row: PolicyChildRow) -> None:
        for shard_id, statuses in snapshot.decoder.group_placements(keep_shards_of(row[0], self._node_id)):
            if self._node_id not in statuses:
                continue
            self.all.add(shard_id)
            if statuses[self._node_id] not in SERVING_STATUSES and not self._has_served(snapshot, row, shard_id):
                self.incomplete.add(shard_id)

    def _has_served(self, snapshot: Snapshot, row: PolicyChildRow, shard_id: int) -> bool:
        shard = snapshot.decode_group(row).shard(shard_id)
        owner = None if shard is None else shard.owner(self._node_id)
        return owner is not None and owner.is_catching_up and owner.has_served
