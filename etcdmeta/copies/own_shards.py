"""`OwnShards`: which shards a node owns, without decoding all groups after each change."""

from __future__ import annotations

from etcdmeta.cache.stored_owners import diff_owners
from etcdmeta.model.snapshot import Snapshot
from etcdmeta.model.states import SERVING_STATUSES, OwnerStatus
from etcdmeta.model.tables import Tables
from etcdmeta.records.codec import decode_owner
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


def _is_incomplete(stored: pb.ShardOwner) -> bool:
    if (stored.status or OwnerStatus.ACTIVE) in SERVING_STATUSES:
        return False
    owner = decode_owner(stored)
    return not owner.has_fallen_behind
