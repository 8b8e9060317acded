"""`Pulling`: ends the doubt that follows a crash (schemas/README.md, "Copies in doubt"). It commits nothing."""

from __future__ import annotations

import logging
import math
from collections.abc import Hashable

from etcdmeta.copies.context import DoubtKeeper, JobContext
from etcdmeta.copies.doubt_reports import DoubtReporting
from etcdmeta.copies.job import NodeJob, Sleep, Urgency
from etcdmeta.copies.pull_plans import Pull, PullPlanner
from etcdmeta.copies.pull_tries import PullTries
from etcdmeta.copies.shard_tasks import ShardTasks
from etcdmeta.copies.transfer_calls import pull_shard
from etcdmeta.errors import ConfigurationInvalid
from etcdmeta.store.listeners import Publication
from etcdmeta.throttle import Throttle

log = logging.getLogger(__name__)

_LONGEST_REST_SECONDS = 5.0


class Pulling(NodeJob):
    """Pulls ``at_once`` shards at a time. While the node has no doubts, it only renews `Doubts.since`."""

    NAME = "pulling the shards in doubt"

    def __init__(
        self, context: JobContext, keeper: DoubtKeeper, reporting: DoubtReporting, tries: PullTries, at_once: int
    ) -> None:
        super().__init__(context)
        times = context.times
        self._keeper = keeper
        self._doubts = keeper.doubts
        self._reporting = reporting
        self._tries = tries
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

    def notice(self, publication: Publication) -> Urgency:
        reports, self._seen_reports = self._seen_reports, publication.snapshot.tables.starts
        if not self._doubts:
            return Urgency.NONE
        return Urgency.USUAL if reports is self._seen_reports else Urgency.SOON  # Reads may wait for an answer.

    async def step(self) -> Sleep:
        context = self._context
        await self._renew()
        self._log_turn()
        self._tries.forget_solved_problem()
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
        """A pull that would end the doubt is optional, because the pulls from all partners can replace it."""
        context, shard_id = self._context, pull.shard_id
        before = context.store.latest()
        pulling = pull_shard(context, before, shard_id, pull.source, ends_doubt=pull.ends_doubt)

        def is_needed() -> bool:
            return pull in self._planner.list_pulls(shard_id)

        if await self._tries.run(shard_id, pull.source, pulling, is_needed, is_optional=pull.ends_doubt):
            self._planner.note_success(pull, before)
