"""`ExpiredShardCheck`: reports the shards that restored metadata lists, although their files were deleted for size."""

from __future__ import annotations

from etcdmeta.commands.damage import ReportDamage
from etcdmeta.copies.context import JobContext
from etcdmeta.copies.job import NodeJob, Sleep, Urgency
from etcdmeta.model.damage import DELETED_FOR_SIZE
from etcdmeta.model.leftover_files_rules import find_leftovers
from etcdmeta.model.snapshot import Snapshot
from etcdmeta.records.keys import RecordKind
from etcdmeta.replication.expired_shards import ExpiredShards
from etcdmeta.store.listeners import Publication


class ExpiredShardCheck(NodeJob):
    """Reports a shard as damaged if the node has deleted it for size, and owns it again after a restore."""

    NAME = "looking for shards that were deleted for size"

    def __init__(self, context: JobContext, expired: ExpiredShards) -> None:
        super().__init__(context)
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
            self._report_shard(shard_id)

    def _report_shard(self, shard_id: int) -> None:
        """Reports the damage to the gate, where `Healing` finds it. Without such a gate, it commits the damage."""
        context = self._context
        if context.damage_gate is not None:
            context.damage_gate.report_damage(shard_id, DELETED_FOR_SIZE)
            return
        context.commits.execute(ReportDamage(shard_id=shard_id, node_id=context.node_id, reason=DELETED_FOR_SIZE))
        # No salvage will forget the shard, and a later copy of it must not be called damaged.
        self._expired.remove(shard_id)

    def _find_owned(self, snapshot: Snapshot) -> set[int]:
        """Returns the expired shards that the node owns in live groups, unless the gate knows of their damage."""
        # The damage is read first, because a salvage forgets the expired shard before it ends the damage.
        damaged = self._context.damaged_shards()
        shard_ids = self._expired.list_ids().difference(damaged)
        return shard_ids.difference(find_leftovers(snapshot, self._context.node_id, shard_ids))
