"""Gives the owners of a shard the rows of a former owner, before that one deletes its files."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Collection, Hashable, Mapping
from typing import NamedTuple

from etcdmeta.commands.leftovers import ReportHandOver
from etcdmeta.copies.cancellation import cancel_once
from etcdmeta.copies.context import JobContext
from etcdmeta.copies.sharing import ShareOutcome, ShareResult, Sharing
from etcdmeta.errors import EtcdMetaError
from etcdmeta.model.doubted_shards import list_pulling
from etcdmeta.model.entities import DataLoss, Shard
from etcdmeta.model.moves import find_live_shard
from etcdmeta.model.snapshot import Snapshot
from etcdmeta.model.verification_record import format_rows_and_tombstones

log = logging.getLogger(__name__)


class Failure(NamedTuple):
    """The last attempt for a ``shard``, as that was then. See `ShareOutcome`."""

    shard: Shard
    problem: str
    gave_intact_rows: bool


class HandOver:
    """Runs the hand-overs of a node, and remembers why they have failed.

    ``failures``: by shard id. ``on_problem`` is called when one is new.
    """

    def __init__(self, context: JobContext, sharing: Sharing, on_problem: Callable[[], None]) -> None:
        self.failures: dict[int, Failure] = {}
        self._context = context
        self._sharing = sharing
        self._on_problem = on_problem
        self._running: dict[int, asyncio.Task[ShareOutcome]] = {}
        self._answered_losses: dict[int, DataLoss] = {}
        """By shard id, the latest loss after which the owners have got this node's rows."""

    def choose(self, snapshot: Snapshot, shard_ids: Collection[int], due: Collection[int]) -> dict[int, Hashable]:
        """Those of the shards that must be handed over now, each with a value that changes with its owners.

        These are the ``due`` ones, and those whose owners are known to lack points. Any thread may call this.
        """
        chosen: dict[int, Hashable] = {}
        for shard_id in sorted(shard_ids):
            shard = snapshot.shard(shard_id)
            has_new_loss = bool(shard.data_losses) and shard.data_losses[-1] != self._answered_losses.get(shard_id)
            if has_new_loss or shard_id in due:
                liveness = tuple(snapshot.is_live(owner.node_id) for owner in shard.owners)
                chosen[shard_id] = hash((shard, liveness, *list_pulling(snapshot, shard), shard_id in due))
        return chosen

    def forget_others(self, shard_ids: Collection[int], chosen: Collection[int]) -> None:
        """``shard_ids``: all that will need a hand-over. Those that run although they are not ``chosen`` are ended."""
        self.failures = {i: failure for i, failure in self.failures.items() if i in chosen}
        self._answered_losses = {i: loss for i, loss in self._answered_losses.items() if i in shard_ids}
        for shard_id, task in self._running.items():
            if shard_id not in chosen:
                cancel_once(task)

    async def give(self, shard_id: int) -> Shard | None:
        """Hands a shard over. Returns it as it was before, if its owners have all rows now. Otherwise None."""
        found = find_live_shard(self._context.store.latest(), shard_id)
        if found is None:
            return None
        _, shard = found
        self._note_owners(shard)
        task = self._running[shard_id] = asyncio.ensure_future(self._sharing.share(shard_id))
        try:
            outcome = await task
        finally:
            del self._running[shard_id]
        await self._context.threads.run(self._tell_history, shard_id, outcome.result)
        if outcome.problem:
            self._note_failure(shard, outcome)
            return None
        self.failures.pop(shard_id, None)
        if shard.data_losses:
            self._answered_losses[shard_id] = shard.data_losses[-1]
        return shard

    def _note_owners(self, shard: Shard) -> None:
        """Withdraws ``gave_intact_rows`` if the shard has changed since the last attempt.

        New owners may lack the rows that the attempt has given.
        """
        failure = self.failures.get(shard.id)
        if failure is not None and failure.gave_intact_rows and failure.shard != shard:
            self.failures[shard.id] = failure._replace(gave_intact_rows=False)
            self._on_problem()

    def _note_failure(self, shard: Shard, outcome: ShareOutcome) -> None:
        problem = outcome.problem
        if any(outcome.result.withheld.values()):
            problem += f"; `etcdmeta shard verify {shard.id}` sends them"
        last = self.failures.get(shard.id)
        failure = self.failures[shard.id] = Failure(shard, problem, outcome.gave_intact_rows)
        if last is None or last.problem != problem:
            log.warning("the files of shard %d stay, because they cannot be handed over: %s", shard.id, problem)
        if failure != last:
            self._on_problem()

    def _tell_history(self, shard_id: int, result: ShareResult) -> None:
        context = self._context
        report = ReportHandOver(
            shard_id=shard_id,
            node_id=context.node_id,
            sent=_list_counts(result.sent),
            sent_tombstones=_list_counts(result.sent_tombstones),
        )
        if not (report.sent or report.sent_tombstones):
            return
        outcome = context.commits.try_once(report)
        if isinstance(outcome, EtcdMetaError):
            gifts = format_rows_and_tombstones(sum(result.sent.values()), sum(result.sent_tombstones.values()))
            log.warning("handed over %s of shard %d, but cannot record that: %s", gifts, shard_id, outcome.message)
        else:
            log.warning("%s", outcome.summary)


def _list_counts(by_node: Mapping[int, int]) -> tuple[tuple[int, int], ...]:
    return tuple((node_id, count) for node_id, count in sorted(by_node.items()) if count)
