"""Pushes the rows of a former owner to the owners, before it deletes its files, or if they cannot be pulled."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Collection, Hashable, Mapping
from typing import NamedTuple

from etcdmeta.commands.holders import EndPull
from etcdmeta.commands.leftovers import ReportHandOver
from etcdmeta.copies.cancellation import cancel_once
from etcdmeta.copies.context import JobContext
from etcdmeta.copies.sharing import ShareOutcome, ShareResult, Sharing
from etcdmeta.errors import EtcdMetaError
from etcdmeta.model.doubted_shards import list_pulling
from etcdmeta.model.doubts import find_report
from etcdmeta.model.entities import Shard
from etcdmeta.model.holders import list_lacking_owners
from etcdmeta.model.moves import find_live_shard
from etcdmeta.model.snapshot import Snapshot
from etcdmeta.model.verification_record import format_rows_and_tombstones
from etcdmeta.replication.doubts import HolderPull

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

    def choose(self, snapshot: Snapshot, shard_ids: Collection[int], due: Collection[int]) -> dict[int, Hashable]:
        """Those of the shards that must be handed over now, each with a value that changes with its owners.

        These are the ``due`` ones, and those that no pull can bring after a loss. Any thread may call this.
        """
        chosen: dict[int, Hashable] = {}
        for shard_id in sorted(shard_ids):
            shard = snapshot.shard(shard_id)
            if shard_id in due or (shard.data_losses and self._cannot_be_pulled(snapshot, shard)):
                liveness = tuple(snapshot.is_live(owner.node_id) for owner in shard.owners)
                chosen[shard_id] = hash((shard, liveness, *list_pulling(snapshot, shard), shard_id in due))
        return chosen

    def _cannot_be_pulled(self, snapshot: Snapshot, shard: Shard) -> bool:
        """Whether the files are damaged, or an owner that lacks their points cannot pull."""
        lacking = list_lacking_owners(shard, self._context.node_id)
        has_old_owner = any(find_report(snapshot, owner.node_id) is None for owner in lacking)
        is_old_holder = bool(lacking) and self._context.doubt_keeper is None
        return has_old_owner or is_old_holder or bool(self._context.find_damage(shard.id))

    def forget_others(self, chosen: Collection[int]) -> None:
        """Ends the hand-overs that run although they are not ``chosen``."""
        self.failures = {i: failure for i, failure in self.failures.items() if i in chosen}
        for shard_id, task in self._running.items():
            if shard_id not in chosen:
                cancel_once(task)

    async def give(self, shard_id: int) -> Shard | None:
        """Hands a shard over. Returns it as it was before, if its owners have all rows now. Otherwise None."""
        before = self._context.store.latest()
        found = find_live_shard(before, shard_id)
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
        if outcome.gave_intact_rows or not outcome.problem:
            await self._context.threads.run(end_pulls_from_node, self._context, before, shard_id, only_serving=True)
        if outcome.problem:
            self._note_failure(shard, outcome)
            return None
        self.failures.pop(shard_id, None)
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


def end_pulls_from_node(context: JobContext, snapshot: Snapshot, shard_id: int, *, only_serving: bool = False) -> None:
    """Tells the owners in the snapshot that they need not pull from this node. Blocks, and tries only once."""
    shard = snapshot.shard(shard_id)
    for owner in list_lacking_owners(shard, context.node_id):
        if owner.serves or not only_serving:
            pull = HolderPull.of(snapshot, shard, owner.node_id, holder=context.node_id)
            context.commits.try_once(EndPull(node_id=owner.node_id, **pull._asdict()))


def _list_counts(by_node: Mapping[int, int]) -> tuple[tuple[int, int], ...]:
    return tuple((node_id, count) for node_id, count in sorted(by_node.items()) if count)
