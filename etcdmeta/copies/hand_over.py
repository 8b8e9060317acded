"""Gives the owners of a shard the rows of a former owner, before that one deletes its files."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Collection, Hashable, Mapping

from etcdmeta.commands.leftovers import ReportHandOver
from etcdmeta.copies.cancellation import cancel_once
from etcdmeta.copies.context import JobContext
from etcdmeta.copies.sharing import ShareOutcome, ShareResult, Sharing
from etcdmeta.errors import EtcdMetaError
from etcdmeta.model.entities import DataLoss, Shard
from etcdmeta.model.moves import find_live_shard
from etcdmeta.model.snapshot import Snapshot

log = logging.getLogger(__name__)


class HandOver:
    """``problems``: by shard id, why the last attempt has failed. ``on_problem`` is called when one is new."""

    def __init__(self, context: JobContext, sharing: Sharing, on_problem: Callable[[], None]) -> None:
        self.problems: dict[int, str] = {}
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
                chosen[shard_id] = hash((shard, liveness, shard_id in due))
        return chosen

    def forget_others(self, shard_ids: Collection[int], chosen: Collection[int]) -> None:
        """``shard_ids``: all that will need a hand-over. Those that run although they are not ``chosen`` are ended."""
        self.problems = {i: problem for i, problem in self.problems.items() if i in chosen}
        self._answered_losses = {i: loss for i, loss in self._answered_losses.items() if i in shard_ids}
        for shard_id, task in self._running.items():
            if shard_id not in chosen:
                cancel_once(task)

    async def give(self, shard_id: int) -> Shard | None:
        """Returns the shard as it was before, if its owners have all rows now. Otherwise None."""
        found = find_live_shard(self._context.store.latest(), shard_id)
        if found is None:
            return None
        _, shard = found
        task = self._running[shard_id] = asyncio.ensure_future(self._sharing.share(shard_id))
        try:
            outcome = await task
        finally:
            del self._running[shard_id]
        await asyncio.to_thread(self._tell_history, shard_id, outcome.result.sent)
        if outcome.problem:
            self._note_problem(shard_id, outcome.problem, outcome.result)
            return None
        self.problems.pop(shard_id, None)
        if shard.data_losses:
            self._answered_losses[shard_id] = shard.data_losses[-1]
        return shard

    def _note_problem(self, shard_id: int, problem: str, result: ShareResult) -> None:
        if any(result.withheld.values()):
            problem += f"; `etcdmeta shard verify {shard_id}` sends them"
        if problem != self.problems.get(shard_id):
            log.warning("the files of shard %d stay, because they cannot be handed over: %s", shard_id, problem)
            self.problems[shard_id] = problem
            self._on_problem()

    def _tell_history(self, shard_id: int, sent: Mapping[int, int]) -> None:
        context, pairs = self._context, tuple((node_id, rows) for node_id, rows in sorted(sent.items()) if rows)
        if not pairs:
            return
        outcome = context.commits.try_once(ReportHandOver(shard_id=shard_id, node_id=context.node_id, sent=pairs))
        if isinstance(outcome, EtcdMetaError):
            rows = sum(sent.values())
            log.warning("handed over %d rows of shard %d, but cannot record that: %s", rows, shard_id, outcome.message)
        else:
            log.warning("%s", outcome.summary)
