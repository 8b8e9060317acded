"""Notices that a node has started with an older image of its disk, by counting its starts there and in etcd."""

from __future__ import annotations

import asyncio
import logging

from etcdmeta.commands.damage import CountStart
from etcdmeta.copies.context import DamageGate, JobContext
from etcdmeta.copies.healing import mark_own_copies
from etcdmeta.copies.job import NodeJob, Sleep, Urgency
from etcdmeta.model.snapshot import Snapshot
from etcdmeta.store.listeners import Publication

log = logging.getLogger(__name__)

_OLD_DISK = "the disk is older than the node's last start"


class StartCount(NodeJob):
    """Has one step, which is repeated until it succeeds. Through an older agent, that is after the agent's upgrade."""

    NAME = "counting the node's start"

    def __init__(self, context: JobContext, gate: DamageGate) -> None:
        super().__init__(context)
        self._gate = gate
        self._starts = 0
        """The number on the disk, once this start is counted there."""

    def notice(self, _publication: Publication) -> Urgency:
        return Urgency.NONE

    async def step(self) -> Sleep:
        """The disk comes first, so that its number is never below that in etcd unless it is an older image."""
        if not self._starts:
            self._starts = await asyncio.to_thread(self._count_on_disk)
        command = CountStart(node_id=self._context.node_id, starts=self._starts)
        await asyncio.to_thread(self._context.commits.execute, command)
        return Sleep()

    def _count_on_disk(self) -> int:
        context = self._context
        snapshot = context.read_as_member()
        if self._gate.has_missed_a_start(snapshot):
            log.error("%s, so node %d does not trust its copies", _OLD_DISK, context.node_id)
            mark_own_copies(context, snapshot, self._find_copies_in_use(snapshot), _OLD_DISK)
            snapshot = context.read_as_member()
            for shard_id in self._find_copies_in_use(snapshot):
                self._gate.report_damage(shard_id, _OLD_DISK)
        return self._gate.count_start(snapshot)

    def _find_copies_in_use(self, snapshot: Snapshot) -> list[int]:
        return [shard.id for _, shard, owner in snapshot.shards_of(self._context.node_id) if owner.in_write_set]
