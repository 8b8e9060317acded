"""Notices that a node has started with an older image of its disk, by counting its starts there and in etcd."""

from __future__ import annotations

import logging

from etcdmeta.commands.damage import CountStart, CountWithoutPush, RaiseStartCount
from etcdmeta.copies.context import DamageGate, JobContext
from etcdmeta.copies.healing import mark_own_copies
from etcdmeta.copies.job import NodeJob, Sleep, Urgency
from etcdmeta.errors import EtcdMetaError
from etcdmeta.model.cluster_size import ClusterSize
from etcdmeta.model.snapshot import Snapshot
from etcdmeta.replication.gate import OLD_DISK
from etcdmeta.replication.gate_start import read_current
from etcdmeta.store.listeners import Publication

log = logging.getLogger(__name__)

STOP_TIMEOUT_SECONDS = 2.0


class StartCount(NodeJob):
    """Raises the count at the start, and then from time to time if the node has stored rows.

    Each commit is repeated until it succeeds.
    """

    NAME = "raising the node's count of starts"

    def __init__(self, context: JobContext, gate: DamageGate) -> None:
        super().__init__(context)
        self._gate = gate
        self._is_start_counted = False
        self._uncommitted: int | None = None
        """A number that is on the disk, and not yet in etcd."""
        self._counted_changes = 0
        """The result of `JobContext.count_changes` just before the last raise."""

    def notice(self, _publication: Publication) -> Urgency:
        return Urgency.NONE

    async def step(self) -> Sleep:
        context, is_start = self._context, not self._is_start_counted
        if is_start or self._is_raise_due():
            await self._raise_count()
        if context.count_ended_writes is None:
            return Sleep()
        period = context.times.raise_start_count
        pace = ClusterSize.of(context.store.latest()).pace_in_turns(context.node_id, period)
        if is_start and pace and pace.turn:
            return Sleep(pace.turn)  # Nodes that have started together would otherwise always commit together.
        return Sleep(period)

    def prove_stop(self) -> None:
        """Raises the count once more if the node has stored rows, so that each older image is noticed. Blocks.

        Only then may the gate's file say that the node has stopped in order. Call this after the jobs and the writes.
        """
        keeper = self._context.doubt_keeper
        if keeper is None or self._context.count_ended_writes is None:  # A database in another process goes on.
            return
        try:
            if not self._is_raise_due() or self._count_at_stop():
                keeper.prove_stop()
        except EtcdMetaError as error:
            log.info("the stop leaves no proof, so the next start pulls from other owners: %s", error.message)

    def _count_at_stop(self) -> bool:
        """Raises the count with a short timeout, because the program is waiting to stop."""
        store = self._context.store
        self._context.commits.require_fence()
        # Until the start is counted, the cache may be as old as an image of the disk, and a raise would hide that.
        snapshot = store.latest() if self._is_start_counted else read_current(store, STOP_TIMEOUT_SECONDS)
        if self._gate.has_missed_a_start(snapshot):
            return False
        self._commit_raise(self._gate.count_start(snapshot), timeout=STOP_TIMEOUT_SECONDS)
        return True

    def _is_raise_due(self) -> bool:
        return self._uncommitted is not None or self._context.count_changes() != self._counted_changes

    async def _raise_count(self) -> None:
        """Raises the count on the disk, and then in etcd.

        The disk comes first, so that its number is never below that in etcd unless it is an older image.
        """
        if self._uncommitted is None:
            changes = self._context.count_changes()  # rows that are stored from now on need another raise
            self._uncommitted = await self._context.threads.run(self._count_on_disk)
            self._counted_changes = changes
        await self._context.threads.run(self._commit_count, self._uncommitted)
        self._is_start_counted = True
        self._uncommitted = None

    def _commit_count(self, count: int) -> None:
        if self._context.sharing is None or self._is_start_counted:
            self._commit_raise(count)
        else:
            self._commit_start(count)

    def _commit_raise(self, count: int, timeout: float | None = None) -> None:
        context = self._context
        command = CountWithoutPush if context.sharing is None else RaiseStartCount
        context.commits.execute(command(node_id=context.node_id, count=count), timeout=timeout)

    def _commit_start(self, starts: int) -> None:
        context = self._context
        start = CountStart(
            node_id=context.node_id,
            starts=starts,
            checks_files=context.can_check_files,
            deletes_points=context.can_delete_points,
        )
        context.commits.execute(start)

    def _count_on_disk(self) -> int:
        context = self._context
        snapshot = context.read_as_member()
        if self._gate.has_missed_a_start(snapshot):
            log.error("%s, so node %d does not trust its copies", OLD_DISK, context.node_id)
            mark_own_copies(context, snapshot, self._find_copies_in_use(snapshot), OLD_DISK)
            snapshot = context.read_as_member()
            for shard_id in self._find_copies_in_use(snapshot):
                self._gate.report_damage(shard_id, OLD_DISK)
        return self._gate.count_start(snapshot)

    def _find_copies_in_use(self, snapshot: Snapshot) -> list[int]:
        return [shard.id for _, shard, owner in snapshot.shards_of(self._context.node_id) if owner.in_write_set]
