"""`ExpiredShardCheck`: reports the shards that restored metadata lists, although their files were deleted for size."""

from __future__ import annotations

from etcdmeta.copies.context import DamageGate, JobContext
from etcdmeta.copies.job import NodeJob, Sleep, Urgency
from etcdmeta.model.damage import DELETED_FOR_SIZE
from etcdmeta.model.leftover_files_rules import find_leftovers
from etcdmeta.model.snapshot import Snapshot
from etcdmeta.records.keys import RecordKind
from etcdmeta.replication.expired_shards import ExpiredShards
from etcdmeta.store.listeners import Publication


class ExpiredShardCheck(NodeJob):
    """Tells the gate that such a shard is damaged, before a request needs it. `Healing` then reports the damage."""

    NAME = "looking for shards that were deleted for size"

    def __init__(self, context: JobContext, gate: DamageGate, expired: ExpiredShards) -> None:
        super().__init__(context)
        self._gate = gate
        self._expired = expired

    def notice(self, publication: Publication) -> Urgency:
        if not self._expired:
            return Urgency.NONE
        kinds = {kind for kind, _ in (change.ref for change in publication.changes)}
        return Urgency.USUAL if kinds & {RecordKind.CLUSTER, RecordKind.GROUP} else Urgency.NONE

    async def step(self) -> Sleep:
        if self._expired:
            await self._context.threads.run(self._report)
        return Sleep(rest=self._context.times.check)

    def _report(self) -> None:
        snapshot = self._context.store.latest()
        if snapshot.has_unaccepted_restore or not self._find_owned(snapshot):
            return
        # An old cache can still show the groups as live.
        for shard_id in self._find_owned(self._context.read_as_member()):
            self._gate.report_damage(shard_id, DELETED_FOR_SIZE)

    def _find_owned(self, snapshot: Snapshot) -> set[int]:
        """Returns the expired shards that the node owns in live groups, unless the gate knows of their damage."""
        # The damage is read first, because a salvage forgets the expired shard before it ends the damage.
        damaged = self._gate.damaged_shards()
        shard_ids = self._expired.list_ids().difference(damaged)
        return shard_ids.difference(find_leftovers(snapshot, self._context.node_id, shard_ids))
