"""Keeps a node's `Leftovers` record up to date, and reads what operators have asked for in it."""

from __future__ import annotations

import math
from collections.abc import Collection, Mapping
from typing import NamedTuple

from etcdmeta import clock
from etcdmeta.commands.leftovers import DiscardShardFiles, ReportLeftovers
from etcdmeta.copies.context import JobContext
from etcdmeta.errors import InvalidInput
from etcdmeta.model.leftover_files_record import Leftovers
from etcdmeta.model.leftover_files_rules import Fate, make_batches

REPORTS_IN_A_ROW = 8
"""After these, there is one report in each interval, so that a long drain does not flood the ledger."""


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
        self._interval = interval
        self._reports_left = float(REPORTS_IN_A_ROW)
        self._counted_at = clock.monotonic()
        self._requested: set[int] = set()
        self._outdated: set[int] = set()
        """Shards whose requests were meant for earlier files. They are not listed until the record has lost those."""

    def allow_reports(self) -> None:
        """An operator may be waiting for the list."""
        self._reports_left = REPORTS_IN_A_ROW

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

    def store(self, epoch: int, record: Leftovers | None, fates: Mapping[int, Fate]) -> None:
        """Replace ``record`` if the list has changed. Raises only `StoreClosed`: the next look tries again."""
        context = self._context
        batches = make_batches({i: fate for i, fate in fates.items() if i not in self._outdated}, self._requested)
        is_current = not batches if record is None else (record.batches, record.grace) == (batches, self._grace)
        if is_current or not self._may_report():
            return
        record = record or Leftovers(node_id=context.node_id, epoch=epoch)
        command = ReportLeftovers.of(record.model_copy(update={"batches": batches, "grace": self._grace}))
        outcome = context.commits.try_once(command)
        if command.gave_intact_rows and isinstance(outcome, InvalidInput):  # An older agent does not know that field.
            context.commits.try_once(command.model_copy(update={"gave_intact_rows": ()}))

    def _may_report(self) -> bool:
        now = clock.monotonic()
        earned = (now - self._counted_at) / self._interval if self._interval > 0 else math.inf
        self._reports_left, self._counted_at = min(REPORTS_IN_A_ROW, self._reports_left + earned), now
        if self._reports_left < 1:
            return False
        self._reports_left -= 1
        return True
