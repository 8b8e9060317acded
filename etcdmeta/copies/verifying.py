"""Verifies the shards of a node, in the background and on request.

A shard is verified when each of its owners has pushed it: step 5 of "Checked copies" in schemas/README.md. This is the
part of one node. `VerificationSchedule` says which shard is next, and `VerificationReports` what is committed.
"""

from __future__ import annotations

import asyncio
import logging
import math
from collections.abc import Callable, Collection
from contextlib import suppress
from dataclasses import dataclass
from typing import NamedTuple

from etcdmeta.commands.verification import AnswerVerification, pack_finding
from etcdmeta.copies.context import JobContext
from etcdmeta.copies.job import NodeJob, Sleep, Urgency
from etcdmeta.copies.retries import choose_pause
from etcdmeta.copies.shard_copies import find_obstacle
from etcdmeta.copies.sharing import OnProgress, ShareOutcome, ShareResult, Sharing
from etcdmeta.copies.verification_news import VerificationNews
from etcdmeta.copies.verification_progress import find_progress_period
from etcdmeta.copies.verification_reports import VerificationReports
from etcdmeta.copies.verification_schedule import Cause, OwnShard
from etcdmeta.errors import ConfigurationInvalid, EtcdMetaError, StoreClosed
from etcdmeta.model.durations import SECOND
from etcdmeta.model.entities import Shard
from etcdmeta.model.verification_record import (
    MAX_ANSWERED_DIFFERENCES,
    MAX_ANSWERED_PROBLEMS,
    Finding,
    Verification,
    VerificationAnswer,
)
from etcdmeta.replication.marks import format_reason
from etcdmeta.store.listeners import Publication
from etcdmeta.throttle import Throttle

log = logging.getLogger(__name__)

DEFAULT_VERIFY_EVERY_SECONDS = 7 * 24 * 3600.0
_MAX_PERIOD_SECONDS = 100 * 365 * 24 * 3600.0
_REST_PER_WORK = 4.0
_LATE_REST_PER_WORK = 1.0
_MAX_REST_SECONDS = 60.0
_REQUEST_ATTEMPTS = 3
_LASTING_FAILURES = 7
"""After so many failures of a shard in a row, it is reported. With the default period they take 16 to 32 s."""


def check_period(seconds: float | None) -> None:
    """Raises `ConfigurationInvalid` unless this is a valid ``verify_every``."""
    if seconds is not None and not seconds > 0:
        raise ConfigurationInvalid(
            f"invalid period of verification: {seconds} s",
            value=seconds,
            rule="it is greater than 0",
            remedy="leave it out to verify all shards within a week",
        )


class Verifying(NodeJob):
    """Shares the node's shards with their other owners. A step verifies one shard, or answers one request."""

    NAME = "verification"

    def __init__(self, context: JobContext, sharing: Sharing, period: float | None) -> None:
        super().__init__(context)
        period_ns = None if period is None else int(min(period, _MAX_PERIOD_SECONDS) * SECOND)
        self._sharing = sharing
        self._times = context.times
        self._clock = context.clock
        self._monotonic = context.monotonic
        self._news = VerificationNews(
            context.node_id, period_ns, context.clock, context.times.first_retry, context.threads
        )
        self._reports = VerificationReports(context, self._news, period_ns)
        self._is_loaded = False
        self._longest_rest = min(_MAX_REST_SECONDS, (period or 0.0) / 10)
        self._paused_until = -math.inf
        self._failures = 0
        """Of all shards, in a row."""
        self._answered: tuple[int, int] | None = None
        """The epoch and the number of the last request. Its answer may have been refused."""
        self._listing: _FileListing | None = None

    def notice(self, publication: Publication) -> Urgency:
        return self._news.note(publication)

    def on_failure(self) -> None:
        self._is_loaded = False

    async def step(self) -> Sleep:
        if not self._is_loaded:
            # A snapshot from the cache file could lack the newest shards.
            await self._news.load(await self._context.threads.run(self._context.store.read_consistent))
            self._is_loaded = True
        await self._news.apply()
        own, cause = self._news.schedule.find_due(self._clock.now()) or (None, None)
        if (record := self._find_request()) is not None:
            await self._answer(record)
        elif self._reports.is_due(cause):
            await self._reports.report_times()
        elif own is None or cause is None:
            return Sleep(self._find_idle_seconds())
        elif self._is_obstructed(own, cause):
            self._news.schedule.put_aside(own)
        elif (pause := self._paused_until - self._monotonic()) > 0 and cause is not Cause.FORCED_CHANGE:
            return Sleep(min(pause, self._times.check))
        else:
            await self._verify(own, cause)
        return Sleep(0)

    def _find_idle_seconds(self) -> float:
        next_time, check = self._news.schedule.find_next_time(), self._times.check
        return check if next_time is None else min(check, (next_time - self._clock.now()) / SECOND)

    def _is_obstructed(self, own: OwnShard, cause: Cause) -> bool:
        if own.shard.find_running_copy() is not None and cause is not Cause.FORCED_CHANGE:
            return True
        snapshot = self._news.snapshot
        group = own.shard.group
        is_hidden = snapshot.tables.policy(group.database_id, group.policy_id) is None  # an import is loading it
        return is_hidden or bool(find_obstacle(snapshot, own.shard))

    # --- In the background

    async def _verify(self, own: OwnShard, cause: Cause) -> None:
        schedule, changes = self._news.schedule, own.changes
        throttle = Throttle(self._choose_rest_per_work(own, cause), longest=self._longest_rest, clock=self._monotonic)
        rests = _Rests(throttle)

        def must_yield() -> bool:
            if self._find_request() is not None or not self._is_unchanged(own, changes):
                return True
            _, next_cause = schedule.find_due(self._clock.now()) or (own, cause)
            return next_cause is Cause.FORCED_CHANGE and cause is not Cause.FORCED_CHANGE

        shared = await self._share(own.shard.id, rests.on_progress, must_yield, on_yield=rests.end)
        if shared is None:
            return
        self._failures = self._failures + 1 if shared.problem else 0
        pause = throttle.end_work()
        if self._failures:
            pause = max(pause, choose_pause(self._failures, first=0.01, longest=self._times.longest_commit_pause))
        self._paused_until = self._monotonic() + min(pause, self._longest_rest)
        if shared.is_noted and not shared.problem and cause in (Cause.FORCED_CHANGE, Cause.START):
            self._reports.report_after_batch(cause)

    def _choose_rest_per_work(self, own: OwnShard, cause: Cause) -> float:
        if cause is Cause.FORCED_CHANGE:
            return 0.0  # reads lack points until this is done
        return _LATE_REST_PER_WORK if self._news.schedule.is_late(own, self._clock.now()) else _REST_PER_WORK

    # --- On request

    def _find_request(self) -> Verification | None:
        """The node's record, if it has a request that is not answered yet."""
        snapshot = self._news.snapshot
        record = snapshot.verification(self._context.node_id)
        if record is None or not record.request or self._answered == (snapshot.position.epoch, record.request):
            return None
        answer = record.answer
        return None if answer is not None and answer.request == record.request and answer.is_finished else record

    async def _answer(self, record: Verification) -> None:
        """Returns early if the request is replaced."""
        answer = _Answer.resume(record, self._news.snapshot.position.epoch)
        sent, sent_at = answer.to_command(), self._monotonic()
        period = self._times.progress

        def is_replaced() -> bool:
            current = self._find_request()
            is_same_epoch = self._news.snapshot.position.epoch == answer.epoch
            return current is None or current.request != record.request or not is_same_epoch

        async def show_progress(rows: int = 0) -> None:
            nonlocal sent, sent_at, period
            answer.compared_rows += rows
            if self._monotonic() - sent_at < period:
                return
            period = find_progress_period(self._context.store.latest(), self._times.progress)
            if self._monotonic() - sent_at >= period and (command := answer.to_command()) != sent:
                sent, sent_at = command, self._monotonic()
                await self._reports.try_to_commit(command)

        self._listing = None
        for shard_id in record.requested_shards[answer.done :]:
            await show_progress()
            shared = await self._share_on_request(shard_id, show_progress, is_replaced)
            if shared is None or is_replaced():
                return
            answer.add(shard_id, shared)
        await self._reports.report_times()  # first, so that the caller finds them when it has the answer
        await self._reports.report_answer(answer.to_command())
        self._answered = answer.epoch, record.request

    async def _share_on_request(
        self, shard_id: int, on_progress: OnProgress, is_replaced: Callable[[], bool]
    ) -> _Shared | None:
        """Tries again if the owners have changed meanwhile, which is also what makes a route stale."""
        sent: list[Finding] = []
        attempts = 0
        while True:
            before = self._news.snapshot.find_shard(shard_id)
            shared = await self._share(shard_id, on_progress, is_replaced, is_requested=True)
            if shared is None:
                return None
            attempts += 1
            if not (shared.problem and attempts < _REQUEST_ATTEMPTS and await self._has_changed(shard_id, before)):
                return shared._replace(findings=[*sent, *shared.findings])
            sent += [finding for finding in shared.findings if finding.is_repair]

    async def _has_changed(self, shard_id: int, before: Shard | None) -> bool:
        try:
            await self._context.threads.run(self._context.store.read_consistent)
        except StoreClosed:
            raise
        except EtcdMetaError as error:
            log.debug("cannot check whether the owners have changed: %s", error.message)
        await self._news.apply()
        return self._news.snapshot.find_shard(shard_id) != before

    # --- One shard

    async def _share(
        self,
        shard_id: int,
        on_progress: OnProgress,
        must_yield: Callable[[], bool],
        *,
        on_yield: Callable[[], None] = lambda: None,
        is_requested: bool = False,
    ) -> _Shared | None:
        """Shares a shard, notes the result in the schedule, and reports what was found. None if it had to yield."""
        news = self._news
        epoch, began_at = news.snapshot.position.epoch, self._clock.now()
        own = news.schedule.shards.get(shard_id)
        changes = 0 if own is None else own.changes
        work = asyncio.ensure_future(self._share_if_stored(shard_id, own, is_requested, on_progress))
        outcome = await self._supervise(work, must_yield, on_yield)
        if outcome is None:
            return None
        findings = _make_findings(shard_id, self._clock.now(), outcome)
        is_noted = own is not None and self._is_unchanged(own, changes)
        is_lasting = own is not None and is_noted and self._note(own, outcome, began_at, is_requested)
        for finding in findings:
            if finding.is_repair:
                await self._reports.report_difference(finding, epoch)
            elif is_lasting:
                await self._reports.report_problem(finding, epoch)
        return _Shared(findings, outcome.problem, is_noted)

    async def _share_if_stored(
        self, shard_id: int, own: OwnShard | None, is_requested: bool, on_progress: OnProgress
    ) -> ShareOutcome:
        """A node that does not serve the shard may have no files, and then has nothing to give."""
        if own is None or not own.copy.serves:
            try:
                if shard_id not in await self._list_files():
                    return ShareOutcome(ShareResult())
            except Exception as error:  # noqa: BLE001 - the transfer may raise anything
                return ShareOutcome(ShareResult(), f"cannot list the files: {format_reason(error)}")
        return await self._sharing.share(shard_id, is_requested=is_requested, on_progress=on_progress)

    async def _list_files(self) -> Collection[int]:
        """One listing serves many shards in a row, until the owners of any shard change."""
        groups = self._news.snapshot.tables.groups
        if self._listing is None or self._listing.groups is not groups:
            self._listing = _FileListing(groups, set(await self._context.transfer.shards()))
        return self._listing.shard_ids

    async def _supervise(
        self, work: asyncio.Future[ShareOutcome], must_yield: Callable[[], bool], on_yield: Callable[[], None]
    ) -> ShareOutcome | None:
        """Follows the metadata while ``work`` runs. Cancels it if it does not end soon after it ``must_yield``."""
        work.add_done_callback(lambda _: self.wake())
        try:
            while not work.done() and not must_yield():
                await self.wait_for_news(self._times.check)
                await self._news.apply()
            if not work.done():
                on_yield()
                await asyncio.wait([work], timeout=self._times.finish_verification)
        finally:
            work.cancel()
            await asyncio.wait([work])
        await self._news.apply()
        return None if work.cancelled() else work.result()

    def _is_unchanged(self, own: OwnShard, changes: int) -> bool:
        return self._news.schedule.shards.get(own.shard.id) is own and own.changes == changes

    def _note(self, own: OwnShard, outcome: ShareOutcome, began_at: int, is_requested: bool) -> bool:
        """Returns whether there is a problem that lasts."""
        schedule, now = self._news.schedule, self._clock.now()
        if not outcome.problem:
            schedule.note_success(own, began_at)
            self._reports.note_success(own.shard.id)
            return False
        if any(outcome.result.withheld.values()):
            schedule.note_withheld_rows(own, now)
            return True
        if is_requested:
            return False  # the answer has it
        failures = schedule.note_failure(own, now)
        log.debug("cannot verify shard %d yet: %s", own.shard.id, outcome.problem)
        return failures >= _LASTING_FAILURES


class _Shared(NamedTuple):
    """``is_noted``: the node owns the shard, and nothing has happened meanwhile that needs another verification."""

    findings: list[Finding]
    problem: str
    is_noted: bool


class _FileListing(NamedTuple):
    groups: object
    shard_ids: Collection[int]


def _make_findings(shard_id: int, time: int, outcome: ShareOutcome) -> list[Finding]:
    """One for each owner that got rows or tombstones, then those with the problem."""
    result, problem = outcome.result, outcome.problem
    findings = []
    for node_id in sorted({*result.sent, *result.sent_tombstones}):
        rows, tombstones = result.sent.get(node_id, 0), result.sent_tombstones.get(node_id, 0)
        finding = Finding(shard_id=shard_id, time=time, node_id=node_id, sent_rows=rows, sent_tombstones=tombstones)
        if finding.is_repair:
            findings.append(finding)
    withheld = [
        Finding(shard_id=shard_id, time=time, node_id=node_id, withheld_rows=rows, problem=problem)
        for node_id, rows in result.withheld.items()
        if rows
    ]
    if problem:
        findings += withheld or [Finding(shard_id=shard_id, time=time, problem=problem)]
    return findings


class _Rests:
    """Makes the work on one shard rest whenever it reports progress."""

    def __init__(self, throttle: Throttle) -> None:
        self._throttle = throttle
        self._have_ended = asyncio.Event()

    async def on_progress(self, _rows: int) -> None:
        with suppress(TimeoutError):
            async with asyncio.timeout(self._throttle.end_work()):
                await self._have_ended.wait()
        self._throttle.begin_work()

    def end(self) -> None:
        """What remains of the shard runs at full speed."""
        self._have_ended.set()


@dataclass
class _Answer:
    """A `VerificationAnswer` in the making."""

    node_id: int
    epoch: int
    request: int
    done: int
    compared_rows: int
    sent_rows: int
    failed_shards: list[int]
    differences: list[Finding]
    problems: list[Finding]

    @classmethod
    def resume(cls, record: Verification, epoch: int) -> _Answer:
        """Continues where the node was before a restart."""
        last = record.answer
        if last is None or last.request != record.request:
            last = VerificationAnswer(request=record.request)
        return cls(
            node_id=record.node_id,
            epoch=epoch,
            request=last.request,
            done=last.done,
            compared_rows=last.compared_rows,
            sent_rows=last.sent_rows,
            failed_shards=list(last.failed_shards),
            differences=[finding for finding in last.findings if not finding.problem],
            problems=[finding for finding in last.findings if finding.problem],
        )

    def add(self, shard_id: int, shared: _Shared) -> None:
        self.done += 1
        if shared.problem:
            self.failed_shards.append(shard_id)
        for finding in shared.findings:
            self.sent_rows += finding.sent_rows
            (self.problems if finding.problem else self.differences).append(finding)
        del self.differences[MAX_ANSWERED_DIFFERENCES:], self.problems[MAX_ANSWERED_PROBLEMS:]

    def to_command(self) -> AnswerVerification:
        findings = (*self.differences, *self.problems)
        tombstones = tuple(finding.sent_tombstones for finding in findings)
        return AnswerVerification(
            node_id=self.node_id,
            epoch=self.epoch,
            request=self.request,
            done=self.done,
            compared_rows=self.compared_rows,
            sent_rows=self.sent_rows,
            failed_shards=tuple(self.failed_shards),
            findings=tuple(map(pack_finding, findings)),
            sent_tombstones=tombstones if any(tombstones) else (),
        )
