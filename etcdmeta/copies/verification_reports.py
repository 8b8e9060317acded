"""What a verifying node commits, and when. Each commit reaches every cache, so a node that finds nothing makes few."""

from __future__ import annotations

import logging
from collections.abc import Sequence

from etcdmeta.commands.base import Command
from etcdmeta.commands.verification import AnswerVerification, ReportFinding, ReportVerified
from etcdmeta.copies.context import JobContext
from etcdmeta.copies.verification_news import VerificationNews
from etcdmeta.copies.verification_schedule import Cause, VerificationSchedule
from etcdmeta.errors import EtcdMetaError, InvalidInput
from etcdmeta.model.cluster_size import ClusterSize
from etcdmeta.model.durations import HOUR, MINUTE, SECOND
from etcdmeta.model.report_schedule import Pace, ReportSchedule
from etcdmeta.model.verification_record import MAX_RECORDED_FINDINGS, Finding, VerifiedSpan, format_rows_and_tombstones
from etcdmeta.model.verification_results import find_current_record, summarise_times

log = logging.getLogger(__name__)

_REPORTS_PER_PERIOD = 24


class VerificationReports:
    """Commits differences at once, lasting problems once, and the times of all shards seldom."""

    def __init__(self, context: JobContext, news: VerificationNews, period: int | None) -> None:
        self._context = context
        self._news = news
        self._clock = context.clock
        self._longest_interval = max(MINUTE, (period or 0) // _REPORTS_PER_PERIOD)
        self._interval = min(HOUR, self._longest_interval)
        self._schedule = ReportSchedule()
        self._unreported_since: int | None = None
        """When the first shard was verified whose time is not reported yet."""
        self._awaits_batch = False
        self._solved: set[int] = set()
        self._not_before = 0

    # --- Findings

    async def report_difference(self, finding: Finding, epoch: int) -> None:
        sent = format_rows_and_tombstones(finding.sent_rows, finding.sent_tombstones)
        log.warning("shard %d: node %d lacked %s, which it has now", finding.shard_id, finding.node_id, sent)
        await self._commit(self._make_command(finding, epoch))

    async def report_answer(self, answer: AnswerVerification) -> None:
        await self._commit(answer)

    async def report_problem(self, finding: Finding, epoch: int) -> None:
        """Does nothing if the problem is known, or if so many are that this one would only push out another."""
        self._solved.discard(finding.shard_id)
        problems = self._find_recorded_problems()
        # The text does not count, because it may differ at each attempt.
        known = {(each.shard_id, each.node_id, each.withheld_rows) for each in problems}
        if (finding.shard_id, finding.node_id, finding.withheld_rows) in known:
            return
        if len(problems) < MAX_RECORDED_FINDINGS and self._clock.now() >= self._not_before:
            log.warning("cannot verify shard %d: %s", finding.shard_id, finding.problem)
            await self._try_or_wait(self._make_command(finding, epoch))

    def _make_command(self, finding: Finding, epoch: int) -> ReportFinding:
        return ReportFinding(
            node_id=self._context.node_id,
            epoch=epoch,
            shard_id=finding.shard_id,
            at=finding.time,
            lacking=finding.node_id,
            sent_rows=finding.sent_rows,
            withheld_rows=finding.withheld_rows,
            problem=finding.problem,
            sent_tombstones=finding.sent_tombstones,
        )

    def _find_recorded_problems(self) -> list[Finding]:
        record = find_current_record(self._context.store.latest(), self._context.node_id)
        return [] if record is None else [finding for finding in record.findings if finding.problem]

    def _find_solved(self) -> set[int]:
        """A problem is also over if the node no longer owns the shard."""
        with_problems = {finding.shard_id for finding in self._find_recorded_problems()}
        return {i for i in with_problems if i in self._solved or i not in self._news.schedule.shards}

    # --- Times

    def note_success(self, shard_id: int) -> None:
        if self._unreported_since is None and self._news.schedule.shards[shard_id].verified_at is not None:
            self._unreported_since = self._clock.now()
        if any(finding.shard_id == shard_id for finding in self._find_recorded_problems()):
            self._solved.add(shard_id)

    def report_after_batch(self, cause: Cause) -> None:
        """Somebody may be waiting for these times, so they are reported when no shard is due for such a cause.

        In a large cluster a start is routine, because all nodes may start at once.
        """
        if cause is Cause.FORCED_CHANGE or not ClusterSize.of(self._context.store.latest()).delays_reports:
            self._awaits_batch = self._unreported_since is not None

    def is_due(self, next_cause: Cause | None) -> bool:
        """``next_cause``: that of the shard which is due now. None if the node is idle."""
        now = self._clock.now()
        if now < self._not_before:
            return False
        has_batch_ended = next_cause not in (Cause.FORCED_CHANGE, Cause.START)
        if has_batch_ended and (self._awaits_batch or self._find_solved()):
            return True
        if self._unreported_since is None:
            return False
        if pace := self._find_pace_in_turns():
            return self._schedule.is_due(self._context.monotonic(), pace)
        if next_cause is not None:
            return now - self._unreported_since >= self._interval
        record = find_current_record(self._context.store.latest(), self._context.node_id)
        return record is None or now - record.reported_at >= self._interval

    def _find_pace_in_turns(self) -> Pace | None:
        context = self._context
        size = ClusterSize.of(context.store.latest())
        period = max(self._interval / SECOND, size.report_period(context.times.size_period))
        return size.pace_in_turns(context.node_id, min(period, self._longest_interval / SECOND))

    async def report_times(self) -> None:
        """Commits when each shard was verified, and which problems are solved, if any of that is new."""
        now = self._clock.now()  # before the snapshot, so that an owner that begins to serve later is not covered
        await self._news.apply()
        snapshot, solved = self._news.snapshot, self._find_solved()
        if self._unreported_since is None and not solved:
            return
        limit = ClusterSize.of(self._context.store.latest()).max_verified_spans
        spans = await self._context.threads.run(_summarise_schedule, self._news.schedule, limit)
        command = ReportVerified(
            node_id=self._context.node_id,
            epoch=snapshot.position.epoch,
            revision=snapshot.revision,
            at=now,
            spans=tuple((span.first_shard, span.last_shard, span.time) for span in spans),
            solved=tuple(sorted(solved)),
        )
        if await self._try_or_wait(command):
            self._unreported_since, self._awaits_batch = None, False
            self._solved.clear()
            self._schedule.note_report(self._context.monotonic())

    # --- Committing

    async def _try_or_wait(self, command: Command) -> bool:
        """After a failure, no such report is tried for a minute."""
        is_committed = await self.try_to_commit(command)
        self._not_before = 0 if is_committed else self._clock.now() + MINUTE
        return is_committed

    async def try_to_commit(self, command: Command) -> bool:
        """Tries once to commit a report that a later one makes up for. Returns whether that has succeeded."""
        outcome = await self._context.threads.run(self._context.commits.try_once, command)
        return not isinstance(outcome, EtcdMetaError)

    async def _commit(self, command: Command) -> None:
        """For reports that must not get lost. The news are applied meanwhile, so that they do not pile up."""
        try:
            await self._context.commits.commit(command, after_pause=self._news.apply)
        except InvalidInput as error:  # If the step failed, the node would verify the same shards again and again.
            log.warning("%s has failed: %s", command.NAME, error.message)


def _summarise_schedule(schedule: VerificationSchedule, limit: int) -> Sequence[VerifiedSpan]:
    return summarise_times(sorted((shard_id, own.verified_at) for shard_id, own in schedule.shards.items()), limit)
