"""`Pulling`: ends the doubt about a node's copies (schemas/README.md, "Copies in doubt"). It commits nothing."""

from __future__ import annotations

import asyncio
import logging
import math
from collections.abc import Hashable

from etcdmeta.copies.cancellation import fail_if_cancelled_within
from etcdmeta.copies.context import DoubtKeeper, JobContext
from etcdmeta.copies.copy_failure import describe_source_failure
from etcdmeta.copies.doubt_reports import DoubtReporting
from etcdmeta.copies.job import NodeJob, Sleep, Urgency
from etcdmeta.copies.pull_plans import Pull, PullPlanner
from etcdmeta.copies.shard_tasks import ShardTasks
from etcdmeta.copies.transfer_calls import pull_shard
from etcdmeta.errors import ConfigurationInvalid, StoreClosed
from etcdmeta.replication.marks import shorten_reason
from etcdmeta.store.listeners import Publication
from etcdmeta.throttle import Throttle

log = logging.getLogger(__name__)

_LONGEST_REST_SECONDS = 5.0


class Pulling(NodeJob):
    """Pulls ``at_once`` shards at a time. While the node has no doubts, it only renews `Doubts.since`."""

    NAME = "pulling the shards in doubt"

    def __init__(self, context: JobContext, keeper: DoubtKeeper, reporting: DoubtReporting, at_once: int) -> None:
        super().__init__(context)
        times = context.times
        self._keeper = keeper
        self._doubts = keeper.doubts
        self._reporting = reporting
        self._planner = PullPlanner(context, keeper)
        self._throttle = Throttle(times.rest_per_work, longest=_LONGEST_REST_SECONDS)
        self._tasks = ShardTasks(
            "the pull",
            self._pull_shard,
            self.wake,
            context,
            first_pause=times.first_retry,
            longest_pause=times.longest_commit_pause,
            at_once=at_once,
            stall=times.stall,
        )
        context.reservations.on_release(self.wake)  # A copy may have ended, or brought, a doubt.
        self._renew_at = -math.inf
        self._seen_reports: object = None
        self._had_doubts = False
        self._reported_changes = 0
        self._failing: Pull | None = None

    def notice(self, publication: Publication) -> Urgency:
        reports, self._seen_reports = self._seen_reports, publication.snapshot.tables.starts
        if not self._doubts:
            return Urgency.NONE
        return Urgency.USUAL if reports is self._seen_reports else Urgency.SOON  # Reads may wait for an answer.

    async def step(self) -> Sleep:
        context = self._context
        await self._renew()
        self._log_turn()
        self._forget_solved_problem()
        self._throttle.begin_work()
        wanted: dict[int, Hashable] = {}
        if self._doubts:
            wanted = await context.threads.run(self._planner.plan, self._reporting.question)
        await self._tasks.want(wanted)
        self._tell_changes()
        if self._had_doubts:
            return Sleep(context.times.check, rest=self._throttle.end_work())
        return Sleep(self._renew_at - context.monotonic())

    async def close(self) -> None:
        await self._tasks.close()

    async def _renew(self) -> None:
        """Renews `Doubts.since`. A failure is only logged, because an older time merely causes more pulls."""
        context = self._context
        if self._renew_at <= context.monotonic():
            self._renew_at = context.monotonic() + context.times.raise_start_count
            try:
                await context.threads.run(self._keeper.renew)
            except ConfigurationInvalid as error:
                log.info("the time of the disk is not renewed: %s", error.message)

    def _log_turn(self) -> None:
        if bool(self._doubts) != self._had_doubts:
            self._had_doubts = bool(self._doubts)
            state = "has copies in doubt, and pulls from their other owners" if self._doubts else "has no doubts left"
            log.info("node %d %s", self._context.node_id, state)

    def _tell_changes(self) -> None:
        if self._doubts.changes != self._reported_changes:
            self._reported_changes = self._doubts.changes
            self._reporting.wake(Urgency.USUAL if self._doubts else Urgency.AT_ONCE)

    async def _pull_shard(self, shard_id: int) -> None:
        """Tries each pull that the shard needs once."""
        with self._context.reservations.hold(shard_id) as is_reserved:
            tried: set[Pull] = set()
            while is_reserved and (left := [each for each in self._planner.list_pulls(shard_id) if each not in tried]):
                tried.add(left[0])
                await self._try_pull(left[0])

    async def _try_pull(self, pull: Pull) -> None:
        """Gives up if the pull is no longer needed, because a transfer may wait for ever for a node that is gone."""
        context, shard_id = self._context, pull.shard_id
        before = context.store.latest()
        pulling = pull_shard(context, before, shard_id, pull.source, ends_doubt=pull.ends_doubt)
        task = asyncio.ensure_future(fail_if_cancelled_within(pulling))
        try:
            while not task.done() and pull in self._planner.list_pulls(shard_id):
                await asyncio.wait([task], timeout=context.times.check)
            if not task.done():
                return
            task.result()
        except StoreClosed:
            raise
        except Exception as error:  # noqa: BLE001 - the transfer may raise anything
            self._show_failure(pull, describe_source_failure(error))
            return
        finally:
            task.cancel()
            await asyncio.wait([task])
        log.info("node %d has pulled shard %d from node %d", context.node_id, shard_id, pull.source)
        self._doubts.unreached -= {pull.source}
        self._planner.note_success(pull, before)

    def _show_failure(self, pull: Pull, reason: str) -> None:
        """Shows one failing pull at a time, so that many cause one report. A pull that ends a doubt has a fallback."""
        if pull.ends_doubt:
            return
        self._doubts.unreached |= {pull.source}
        if self._failing is None:
            self._failing = pull
            self._doubts.problem = shorten_reason(f"shard {pull.shard_id} from n{pull.source}: {reason}")
            log.warning("pulling will be tried again: %s", self._doubts.problem)
            self._reporting.wake()

    def _forget_solved_problem(self) -> None:
        if self._failing is not None and self._failing not in self._planner.list_pulls(self._failing.shard_id):
            self._failing, self._doubts.problem = None, ""
