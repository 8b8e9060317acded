"""Which shards a node owns, and at which it must pull after a loss, without decoding all groups after each change."""

from __future__ import annotations

from itertools import chain

from etcdmeta.cache.stored_owners import diff_owners
from etcdmeta.model.entities import Shard, ShardOwner
from etcdmeta.model.holders import list_lacking_owners
from etcdmeta.model.moves import find_live_shard
from etcdmeta.model.persistentmap import EMPTY_MAP, PersistentMap
from etcdmeta.model.snapshot import Snapshot
from etcdmeta.model.states import SERVING_STATUSES, OwnerStatus
from etcdmeta.model.tables import PolicyChildRow, Tables
from etcdmeta.records.codec import decode_owner, parse_group
from etcdmeta.records.group_patterns import has_holders
from etcdmeta.records.pb import records_pb2 as pb


class OwnShards:
    """``all``: the ids of the node's shards in live groups. ``incomplete``: those of its new, unfinished copies."""

    def __init__(self, node_id: int) -> None:
        self.all: set[int] = set()
        self.incomplete: set[int] = set()
        self._node_id = node_id
        self._tables = Tables()

    def follow(self, snapshot: Snapshot) -> None:
        for difference in diff_owners(self._tables, snapshot.tables, self._node_id):
            self.all.discard(difference.shard_id)
            self.incomplete.discard(difference.shard_id)
            if difference.after is not None:
                self.all.add(difference.shard_id)
                if _is_incomplete(difference.after):
                    self.incomplete.add(difference.shard_id)
        self._tables = snapshot.tables


class ShardsWithHolders:
    """Finds the shards at which a node must still pull after a loss or a restore, or is a holder.

    It reads only the groups that have changed. Call its methods in a thread.
    """

    def __init__(self, node_id: int | None) -> None:
        self._node_id = node_id
        self._groups: PersistentMap[int, PolicyChildRow] = EMPTY_MAP
        self._found: dict[int, list[int]] = {}
        """By the id of the group."""

    def find(self, snapshot: Snapshot) -> list[tuple[Shard, ShardOwner]]:
        """Those at which the node must pull, each with its record, the newest first."""
        assert self._node_id is not None
        owned = ((shard, shard.owner(self._node_id)) for shard in self.list_shards(snapshot))
        return [(shard, owner) for shard, owner in owned if owner is not None and (owner.holders or owner.lacks_points)]

    def find_held(self, snapshot: Snapshot) -> list[Shard]:
        """Those of which the node is a holder, and no owner."""
        assert self._node_id is not None
        unowned = (shard for shard in self.list_shards(snapshot) if shard.owner(self._node_id) is None)
        return [shard for shard in unowned if list_lacking_owners(shard, self._node_id)]

    def list_shards(self, snapshot: Snapshot) -> list[Shard]:
        """Those of both kinds. Without a ``node_id``, those of all nodes."""
        groups = snapshot.tables.groups
        for group_id in groups.keys_that_differ(self._groups):
            self._found.pop(group_id, None)
            if (row := groups.get(group_id)) is not None and has_holders(row[0]):
                self._found[group_id] = [shard.id for shard in parse_group(row[0]).shards if self._takes_part(shard)]
        self._groups = groups
        shard_ids = sorted(chain.from_iterable(self._found.values()), reverse=True)
        return [shard for _, shard in filter(None, (find_live_shard(snapshot, i) for i in shard_ids))]

    def _takes_part(self, shard: pb.Shard) -> bool:
        pulling = (owner for owner in shard.owners if owner.holders or owner.lacks_points)
        return any(self._node_id in (None, owner.node_id, *owner.holders) for owner in pulling)


def _is_incomplete(stored: pb.ShardOwner) -> bool:
    if (stored.status or OwnerStatus.ACTIVE) in SERVING_STATUSES:
        return False
    owner = decode_owner(stored)
    return not owner.has_fallen_behind
