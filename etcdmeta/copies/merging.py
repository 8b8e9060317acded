"""Merges the copies of shards after a restore, so that each serving owner has the points of all nodes.

`merge_copies` asks the nodes and waits for them. In each node, `ShardMerger` pulls from the other nodes with the
database's transfer. Requests and results are in the nodes' file reports, so either side can be interrupted.
"""

from __future__ import annotations

import asyncio
import logging
import math
from collections import deque
from collections.abc import Callable, Iterator, Mapping

from etcdmeta import clock
from etcdmeta.commands.hold import HoldCluster, ReportMerge, RequestMerge
from etcdmeta.copies.cancellation import cancel_all
from etcdmeta.copies.context import JobContext
from etcdmeta.copies.copy_failure import describe_source_failure
from etcdmeta.copies.copy_kinds import MERGE_ATTEMPT, find_copy_rules
from etcdmeta.copies.file_inventory import FileInventory, is_restore_news
from etcdmeta.copies.job import NodeJob, Sleep, Urgency
from etcdmeta.copies.transfer_calls import merge_shard
from etcdmeta.errors import Refused, WaitTimedOut
from etcdmeta.model.files_after_restore_record import FileReport, MergeState
from etcdmeta.model.files_after_restore_rules import MergeStatus, MergeStep, is_merging, merge_status, merge_steps
from etcdmeta.model.health import format_seconds
from etcdmeta.model.snapshot import Snapshot
from etcdmeta.seconds import check_optional_seconds, check_seconds
from etcdmeta.store import MetaStore
from etcdmeta.store.listeners import Publication
from etcdmeta.store.preparation import before_commit

log = logging.getLogger(__name__)

PATIENCE_SECONDS = 30.0
MAX_STEPS_IN_COMMAND = 50_000
"""With ids of any size, such a command stays below the 4 MiB that an agent accepts."""
_POLL_SECONDS = 0.2
"""How often the operator's side reads the reports."""


# --- The operator's side


def merge_copies(
    store: MetaStore,
    *,
    report: Callable[[MergeStatus], None] = lambda _status: None,
    patience: float = PATIENCE_SECONDS,
    timeout: float | None = None,
) -> MergeStatus:
    """Give each serving owner the points of all nodes that have files of its shard from before the restore.

    Returns when no node can do any more; check ``is_complete``. Another call does only what is left. A cluster that
    was released is held again. ``report`` gets the progress. A node that is silent for ``patience`` seconds counts as
    one that does not answer.

    Raises `Refused`, and `WaitTimedOut` after ``timeout`` seconds; the nodes continue then.
    """
    check_optional_seconds(timeout)
    check_seconds(patience, "patience")
    deadline = math.inf if timeout is None else clock.monotonic() + timeout
    with before_commit():
        epoch = require_mergeable(store.read_consistent())
    store.execute(HoldCluster(epoch=epoch))
    asked: set[int] = set()
    last_heard: dict[int, tuple[FileReport | None, float]] = {}
    while True:
        snapshot = store.read_consistent()
        if snapshot.position.epoch != epoch or not snapshot.is_held:
            raise Refused("the cluster was released or restored during the merge", remedy="run the merge again")
        new = {node.id for node in snapshot.nodes() if node.uses_gate and snapshot.file_report(node.id)} - asked
        for node_id in sorted(new):
            store.execute(RequestMerge(node_id=node_id, epoch=epoch))
        asked |= new
        if new:
            continue
        now = clock.monotonic()
        last_heard = {n: heard for n, heard in last_heard.items() if heard[0] == snapshot.file_report(n)}
        silent = {node_id for node_id, (_, since) in last_heard.items() if now - since >= patience}
        status = merge_status(snapshot, silent)
        last_heard = {n: last_heard.get(n, (snapshot.file_report(n), now)) for n in status.awaited | silent}
        report(status)
        if not status.awaited:
            return status
        if now >= deadline:
            raise WaitTimedOut(
                f"only {status.done} of {status.total} copies are merged so far",
                remedy="the nodes continue; `etcdmeta cluster merge` waits for them again",
            )
        clock.sleep(_POLL_SECONDS)


def require_mergeable(snapshot: Snapshot) -> int:
    """Returns the epoch. Raises `Refused` if a merge could do harm."""
    if snapshot.cluster is None or snapshot.cluster.epoch_start is None:
        raise Refused(
            "there is nothing to merge: the cluster was not restored, or by an older version",
            rule="older versions use shard ids again, so files with the same id may be of different shards",
        )
    if not any(node.uses_gate for node in snapshot.nodes()):
        raise Refused(
            "cannot merge: no node uses the gate",
            rule="without the gate, a copy replaces the files of a shard instead of adding to them",
            remedy="compare the copies with the tools of the database, then run `etcdmeta cluster release`",
        )
    return snapshot.cluster.epoch


# --- The node's side


class ShardMerger(NodeJob):
    """Does the steps of the merge whose target is this node, ``at_once`` at a time, while the cluster is held."""

    NAME = "merging"

    def __init__(self, context: JobContext, inventory: FileInventory, at_once: int) -> None:
        super().__init__(context)
        self._inventory = inventory
        self._at_once = at_once
        self._idle_at: object = None
        """The state of the cluster in which the node had nothing to do."""
        context.reservations.on_release(self.wake)

    def notice(self, publication: Publication) -> Urgency:
        changes, node_id = publication.changes, self._context.node_id
        if not changes:
            return Urgency.USUAL  # anything may have changed
        return Urgency.AT_ONCE if any(is_restore_news(change, node_id) for change in changes) else Urgency.NONE

    async def step(self) -> Sleep:
        snapshot = self._context.store.latest()
        if not snapshot.is_held:
            return Sleep()
        report = await self._context.threads.run(snapshot.file_report, self._context.node_id)
        if report is None or not report.merge:
            return Sleep()
        # Finding the steps reads all shards, so it is not repeated for the routine reports of other nodes.
        tables = snapshot.tables
        live = set(filter(snapshot.is_live, tables.liveness))
        state = (tables.cluster, tables.databases, tables.groups, tables.nodes, tables.file_reports, live)
        if report.merge == MergeState.REQUESTED:
            if (await self._inventory.take()).is_reported:
                await self._report(report.epoch, {})
        elif state != self._idle_at:
            if steps := await self._context.threads.run(self._find_steps, snapshot, report):
                await self._do_steps(report.epoch, steps)
            else:
                self._idle_at = state
        check = self._context.times.check
        return Sleep(check, rest=check)

    def _find_steps(self, snapshot: Snapshot, report: FileReport) -> deque[MergeStep]:
        ended = report.merged | report.failed
        steps = (step for step in merge_steps(snapshot) if step.target == report.node_id and step[:2] not in ended)
        return deque(step for step in steps if is_merging(snapshot, step.source))

    async def _do_steps(self, epoch: int, steps: deque[MergeStep]) -> None:
        """Reports at regular intervals, also if no step has ended, so that the operator hears from the node."""
        results: dict[MergeStep, str] = {}
        workers = [asyncio.ensure_future(self._work(epoch, steps, results)) for _ in range(self._at_once)]
        try:
            while True:
                done, running = await asyncio.wait(workers, timeout=self._context.times.progress)
                await self._report(epoch, {step: results.pop(step) for step in list(results)})
                for worker in done:
                    worker.result()
                if not running:
                    return
        finally:
            await cancel_all(workers)

    async def _work(self, epoch: int, steps: deque[MergeStep], results: dict[MergeStep, str]) -> None:
        while steps:
            step = steps.popleft()
            while self._is_wanted(epoch, step):
                with self._context.reservations.hold(step.shard_id) as is_reserved:
                    if is_reserved:
                        await self._do_step(epoch, step, results)
                        break
                await self.wait_for_news(self._context.times.check)
            await asyncio.sleep(0)  # All remaining steps may be unwanted, and then nothing else here waits.

    async def _do_step(self, epoch: int, step: MergeStep, results: dict[MergeStep, str]) -> None:
        task = asyncio.ensure_future(self._merge(step))
        try:
            while not task.done() and self._is_wanted(epoch, step):
                await asyncio.wait([task], timeout=self._context.times.check)
            if task.done():
                results[step] = "the transfer was cancelled" if task.cancelled() else task.result()
        finally:
            task.cancel()
            await asyncio.wait([task])

    async def _merge(self, step: MergeStep) -> str:
        """Returns why that failed, or ""."""
        name, began_at = f"merging shard {step.shard_id} from node {step.source}", clock.monotonic()
        log.info("%s", name)
        try:
            await merge_shard(self._context, step)
        except asyncio.CancelledError:
            log.info("%s has ended unfinished: it was interrupted", name)
            raise
        except Exception as error:  # noqa: BLE001 - the transfer may raise anything
            reason = describe_source_failure(error)
            log.warning("%s failed: %s", name, reason)
            return reason
        rules, duration = find_copy_rules(None, MERGE_ATTEMPT), format_seconds(clock.monotonic() - began_at)
        log.log(rules.log_level, "%s has finished after %s: %s", name, duration, rules.outcome)
        return ""

    def _is_wanted(self, epoch: int, step: MergeStep) -> bool:
        snapshot = self._context.store.latest()
        return snapshot.is_held and snapshot.position.epoch == epoch and snapshot.is_live(step.source) is not False

    async def _report(self, epoch: int, results: Mapping[MergeStep, str]) -> None:
        for command in merge_reports(self._context.node_id, epoch, results):
            # A report of 100,000 shards can take longer than the default timeout of a store.
            await self._context.threads.run(self._context.commits.execute, command, timeout=PATIENCE_SECONDS)


def merge_reports(node_id: int, epoch: int, results: Mapping[MergeStep, str]) -> Iterator[ReportMerge]:
    """The commands that report steps, and at least one. ``results``: why each step has failed, or ""."""
    steps = list(results)
    for begin in range(0, len(steps) or 1, MAX_STEPS_IN_COMMAND):
        part = steps[begin : begin + MAX_STEPS_IN_COMMAND]
        failed = [step for step in part if results[step]]
        yield ReportMerge(
            node_id=node_id,
            epoch=epoch,
            merged=tuple((step.shard_id, step.source) for step in part if not results[step]),
            failed=tuple((step.shard_id, step.source) for step in failed),
            failure=next((f"shard {step.shard_id} from n{step.source}: {results[step]}" for step in failed), ""),
        )
