"""Keeps a node's `Leftovers` record up to date, and reads what operators have asked for in it."""

from __future__ import annotations

import math
from collections.abc import Collection, Mapping, Sequence
from typing import NamedTuple

from etcdmeta import clock
from etcdmeta.commands.leftovers import DiscardShardFiles, ReportLeftovers
from etcdmeta.copies.context import JobContext
from etcdmeta.errors import EtcdMetaError
from etcdmeta.model.cluster_size import ClusterSize
from etcdmeta.model.disks import DiskLevel, level_of
from etcdmeta.model.leftover_files_record import LeftoverBatch, Leftovers
from etcdmeta.model.leftover_files_rules import Fate, Origin, make_batches
from etcdmeta.model.report_schedule import Pace, ReportSchedule

REPORTS_IN_A_ROW = 8
"""After these, there are at most two in each interval, so that a long drain does not flood the ledger."""


class Requests(NamedTuple):
    """See `Leftovers`."""

    due: frozenset[int] = frozenset()
    discarded: frozenset[int] = frozenset()


class LeftoverList:
    """Writes the node's list of leftovers, and reads the requests in it.

    ``grace`` is in nanoseconds, ``interval`` in seconds. Not thread-safe.
    """

    def __init__(self, context: JobContext, grace: int | None, interval: float) -> None:
        self._context = context
        self._grace = grace
        self._schedule = ReportSchedule(interval, allowance=REPORTS_IN_A_ROW - 1)  # The first report is not early.
        self.store_again_at = math.inf
        """When the list is due that the last `store` has held back, by the monotonic clock."""
        self._requested: set[int] = set()
        self._outdated: set[int] = set()
        """Shards whose requests were meant for earlier files. They are not listed until the record has lost those."""

    def allow_reports(self) -> None:
        """An operator may be waiting for the list."""
        self._schedule.refill_allowance()

    def read_requests(self, record: Leftovers | None, leftovers: Collection[int], gained: Collection[int]) -> Requests:
        """The requests that apply to ``leftovers``, which must not be older than the record.

        ``gained``: the shards that the node has owned again since the last call.
        """
        due, discarded = (record.due, record.discarded) if record else ((), ())
        requested = {*due, *discarded}
        self._outdated |= self._requested.intersection(gained) | requested.difference(leftovers)
        self._outdated &= requested
        self._requested = requested
        return Requests(frozenset(due) - self._outdated, frozenset(discarded) - self._outdated)

    def discard(self, epoch: int, shard_ids: Collection[int]) -> None:
        """Tells everybody that the node must not get these shards yet. Raises only `StoreClosed`, as `store` does."""
        context = self._context
        for shard_id in sorted(shard_ids):
            context.commits.try_once(DiscardShardFiles(shard_id=shard_id, node_id=context.node_id, epoch=epoch))

    def store(
        self, epoch: int, record: Leftovers | None, fates: Mapping[int, Fate], origins: Mapping[int, Origin]
    ) -> None:
        """Replace ``record`` if the list has changed. Raises only `StoreClosed`: the next look tries again."""
        context = self._context
        self.store_again_at = math.inf
        batches = make_batches({i: fate for i, fate in fates.items() if i not in self._outdated}, self._requested)
        is_current = not batches if record is None else (record.batches, record.grace) == (batches, self._grace)
        record = record or Leftovers(node_id=context.node_id, epoch=epoch)
        if is_current:
            self._schedule.cancel_turns()
            return
        now = clock.monotonic()
        due_at = self._schedule.find_due_time(now, self._find_turn(record, batches, origins) or Pace())
        if now < due_at:
            self.store_again_at = due_at
            return
        command = ReportLeftovers.of(record.model_copy(update={"batches": batches, "grace": self._grace}))
        if not isinstance(context.commits.try_once(command), EtcdMetaError):
            self._schedule.note_report(clock.monotonic())

    def _find_turn(
        self, record: Leftovers, batches: Sequence[LeftoverBatch], origins: Mapping[int, Origin]
    ) -> Pace | None:
        """A group expires on all its owners at once, and so do their grace periods begin and end. Nobody acts on that.

        An operator may wait for moved shards, for the answer to a request, and for the list of a full disk. One may
        also wait for dropped shards, but a drop concerns all nodes at once. So these have a turn that comes sooner.
        """
        context = self._context
        snapshot = context.store.latest()
        size = ClusterSize.of(snapshot)
        if not size.delays_reports or self._requested:
            return None
        if level_of(snapshot.disk_usage(context.node_id)) not in (None, DiskLevel.BELOW_LOW):
            return None
        moved = {shard_id for shard_id, origin in origins.items() if origin is Origin.MOVED}
        # Deleted files have no origin, and `health` warns of their problem for as long as it is listed.
        moved.update(shard_id for batch in record.batches if batch.problem for shard_id in batch.shards)
        if _find_fates(batches, moved) != _find_fates(record.batches, moved):
            return None
        dropped = {shard_id for shard_id, origin in origins.items() if origin is Origin.DROPPED}
        if _find_fates(batches, dropped.difference(record.shard_ids)):  # those of a pruned group are listed already
            return size.pace_in_turns(context.node_id, size.report_period(context.times.progress), is_soon=True)
        return size.pace_in_turns(context.node_id, size.report_period(context.times.size_period))


def _find_fates(batches: Sequence[LeftoverBatch], shard_ids: Collection[int]) -> dict[int, Fate]:
    """What the batches say about those of the shards that they list."""
    return {
        shard_id: Fate(batch.delete_at, batch.problem, batch.gave_intact_rows)
        for batch in batches
        for shard_id in batch.shards
        if shard_id in shard_ids
    }
