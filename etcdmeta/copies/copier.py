"""`Copier`: makes the copies that the metadata requests of a node. The docstring of `Copying` has the rules."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Iterable
from contextlib import suppress
from functools import partial

from etcdmeta import clock
from etcdmeta.commands.damage import ReportDamage
from etcdmeta.commands.shard import BeginCopy, CancelCopy, FailOwner, FinishCopy, ForgetFailedCopies
from etcdmeta.copies.cancellation import cancel_all, cancel_once
from etcdmeta.copies.context import JobContext
from etcdmeta.copies.copy_failure import SourceFailed, describe_failure
from etcdmeta.copies.copy_log import CopyLog
from etcdmeta.copies.copy_progress import ProgressReporter
from etcdmeta.copies.copy_requests import (
    CopyKey,
    RequestedCopies,
    RequestedCopy,
    find_requested_copy,
    is_copied_by_plan,
    is_useless,
    replacement_source,
)
from etcdmeta.copies.copy_room import Claim, CopyRoom, Report
from etcdmeta.copies.doubt_reports import DoubtReporting
from etcdmeta.copies.file_inventory import FileInventory
from etcdmeta.copies.headway import Headway, Headways
from etcdmeta.copies.job import NodeJob, Sleep, Urgency
from etcdmeta.copies.retries import Retries, Retry
from etcdmeta.copies.transfer_calls import copy_shard
from etcdmeta.errors import CopyCancelled, EtcdMetaError, StoreClosed, TooStale
from etcdmeta.model.capabilities import Impairment
from etcdmeta.model.doubted_shards import list_pulling
from etcdmeta.model.doubts import find_reported_pulls
from etcdmeta.model.entities import DiskUsage
from etcdmeta.model.names import format_size
from etcdmeta.model.returning import find_returning_nodes
from etcdmeta.model.snapshot import Snapshot
from etcdmeta.store.listeners import Publication

log = logging.getLogger(__name__)


class Copier(NodeJob):
    """Runs a task for each requested copy, ``at_once`` at a time, the oldest requests first."""

    NAME = "copying"

    def __init__(
        self,
        context: JobContext,
        requested: RequestedCopies,
        inventory: FileInventory,
        at_once: int,
        doubt_reporting: DoubtReporting | None = None,
    ) -> None:
        super().__init__(context)
        self._doubt_reporting = doubt_reporting
        self._source_pulls: dict[CopyKey, frozenset[int]] = {}
        """What a source in doubt had pulled at all tries of an attempt, because a try may skip what is compared."""
        self._requested = requested
        self._inventory = inventory
        self._at_once = at_once
        self._running: dict[CopyKey, asyncio.Task[None]] = {}
        self._source_checks: dict[CopyKey, asyncio.Task[None]] = {}
        self._reporters: dict[CopyKey, ProgressReporter] = {}
        """The progress reporter of each attempt. All tries of an attempt share it."""
        self._waiting_for_etcd: set[CopyKey] = set()
        """Copies that wait for etcd to confirm their request, or to commit a change. No step cancels them."""
        self._turn_to_ask = asyncio.Lock()
        """The copies get etcd's answers in the order of their starts, because the oldest must get its room first."""
        self._retries: Retries[CopyKey] = Retries(context.times.first_retry, context.times.longest_retry)
        """Copies that are still requested after their task: it was interrupted, found no room, or had a refused result.

        The circumstances are the node's report of its disk when the task began. More room than then ends the pause.
        """
        self._room = CopyRoom(context)
        self._headways = Headways(context.node_id)
        self._log = CopyLog(context.node_id)
        context.reservations.on_release(self.wake)

    def notice(self, publication: Publication) -> Urgency:
        return Urgency.USUAL if self._requested.on_publication(publication) else Urgency.NONE

    async def step(self) -> Sleep:
        """Cancels the copies that are no longer requested, and starts others."""
        await self._forget_ended_copies()
        requested = await self._context.threads.run(self._list_requested)
        snapshot, now = self._context.store.latest(), clock.monotonic()
        self._log.log_ended(snapshot, requested)
        if self._context.gate is not None and snapshot.has_unaccepted_restore:
            requested = {}  # the gates of the sources would refuse
        self._reporters = {key: reporter for key, reporter in self._reporters.items() if key in requested}
        self._source_pulls = {key: pulled for key, pulled in self._source_pulls.items() if key in requested}
        disk = snapshot.disk_usage(self._context.node_id)
        self._retries.keep_only(lambda key, retry: key in requested and not _has_more_room(disk, retry))
        for key, task in self._running.items():
            if key in requested:
                self._check_running(snapshot, requested[key], task)
            elif key not in self._waiting_for_etcd:
                cancel_once(task)
        self._start_copies(snapshot, requested.values(), now)
        if self._running:
            # The time in which a source may return to etcd ends without any change of the metadata.
            return Sleep(self._context.times.check)
        return Sleep(self._retries.seconds_to_next(now))

    async def close(self) -> None:
        await cancel_all([*self._running.values(), *self._source_checks.values()])
        with suppress(EtcdMetaError):  # The store may be closed.
            self._log.log_ended(self._context.store.latest())
        self._log.log_stop()

    async def _forget_ended_copies(self) -> None:
        """Drops the progress of ended copies. A busy node skips this, because the search can take long."""
        if not self._running:
            for shard_id in await self._context.threads.run(self._headways.find_ended, self._context.store.latest()):
                self._headways.forget(shard_id)

    def _list_requested(self) -> dict[CopyKey, RequestedCopy]:
        return {copy.key: copy for copy in self._requested.find_all()}

    def _find_current(self, snapshot: Snapshot, listed: RequestedCopy) -> RequestedCopy | None:
        """Returns the copy as the snapshot has it, or None if its request has ended since it was listed.

        The news of that end leads to another step.
        """
        copy = find_requested_copy(snapshot, self._context.node_id, listed.shard.id)
        return copy if copy is not None and copy.key == listed.key else None

    def _check_running(self, snapshot: Snapshot, listed: RequestedCopy, task: asyncio.Task[None]) -> None:
        if (copy := self._find_current(snapshot, listed)) is not None:
            self._restart_if_outdated(snapshot, copy, task)

    def _start_copies(self, snapshot: Snapshot, requested: Iterable[RequestedCopy], now: float) -> None:
        for listed in requested:
            if len(self._running) >= self._at_once:
                return
            if listed.key in self._running or self._retries.is_pausing(listed.key, now):
                continue
            copy = self._find_current(snapshot, listed)
            if copy is None:
                return  # The list is outdated, and the next step has a new one.
            self._start_if_free(copy, snapshot.disk_usage(self._context.node_id))

    def _start_if_free(self, copy: RequestedCopy, disk: DiskUsage | None) -> None:
        """An earlier attempt may not have ended yet, or another job may be working on the shard."""
        if self._context.reservations.take(copy.shard.id):
            task = self._running[copy.key] = asyncio.ensure_future(self._run_copy(copy))
            task.add_done_callback(partial(self._on_copy_ended, copy, disk))

    def _on_copy_ended(self, copy: RequestedCopy, disk: DiskUsage | None, task: asyncio.Task[None]) -> None:
        del self._running[copy.key]
        self._waiting_for_etcd.discard(copy.key)
        self._context.reservations.release(copy.shard.id)
        if task.cancelled():
            return
        # The next step forgets it if the request has ended.
        self._retries.note_failure(copy.key, clock.monotonic(), circumstances=disk)
        error = task.exception()
        if error is not None and not isinstance(error, StoreClosed):
            error.add_note(f"in shard {copy.shard.id}")
            self._context.supervisor.note_failure("the copy of a shard", error, retry_in=self._retries.longest)

    # --- The source

    def _restart_if_outdated(self, snapshot: Snapshot, copy: RequestedCopy, running: asyncio.Task[None]) -> None:
        """A cancelled task starts again. Then `_run_copy` cancels the copy or changes its source."""

        async def check_source() -> None:
            try:
                if await self._find_other_source(snapshot, copy) and copy.key not in self._waiting_for_etcd:
                    cancel_once(running)
            finally:
                del self._source_checks[copy.key]

        if copy.key in self._waiting_for_etcd or copy.key in self._source_checks:
            return
        if is_useless(snapshot, copy, self._context.node_id):
            cancel_once(running)
        elif replacement_source(snapshot, copy, self._context.node_id):
            self._source_checks[copy.key] = asyncio.ensure_future(check_source())

    async def _find_other_source(self, snapshot: Snapshot, copy: RequestedCopy) -> int:
        """0 if the copy keeps its source."""
        other_source = replacement_source(snapshot, copy, self._context.node_id)
        return 0 if other_source and await self._may_source_return(snapshot, copy) else other_source

    async def _may_source_return(self, snapshot: Snapshot, copy: RequestedCopy) -> bool:
        """Whether the source may only seem to be down.

        A lapsed lease says nothing about the source while this node, or all nodes, are just returning to etcd.
        """
        source = copy.shard.owner(copy.source)
        if source is None or not source.has_intact_copy or snapshot.capabilities(copy.source).is_up:
            return False
        if copy.source in await self._context.threads.run(find_returning_nodes, snapshot, self._context.clock.now()):
            return True
        if self._context.commits.fence is None:
            return False
        # The node can have its new lease while its cache is still replaying how the old ones lapsed.
        fence = await self._context.threads.run(self._context.commits.fence)
        return fence is None or snapshot.revision < fence.create_revision

    async def _change_source(self, copy: RequestedCopy, other_source: int) -> None:
        """Ends this attempt, and starts a new one from the other source, unless a plan does so."""
        context, shard_id = self._context, copy.shard.id
        snapshot = context.store.latest()
        reason = f"its source, node {copy.source}, {_describe_unusable_source(snapshot, copy)}"
        if await context.threads.run(is_copied_by_plan, snapshot, copy, context.node_id):
            log.info("the copy of shard %d ends: %s; its plan starts a new attempt", shard_id, reason)
            await self._fail_attempt(copy, reason)
        else:
            # In one transaction, so that the copy is always seen as running.
            log.info("the copy of shard %d continues from node %d: %s", shard_id, other_source, reason)
            begin = BeginCopy(shard_id=shard_id, source=other_source, target=context.node_id)
            await self._fail_attempt(copy, reason, begin)

    # --- One attempt

    def _must_ask_etcd(self, snapshot: Snapshot, copy: RequestedCopy) -> bool:
        """Whether the next step would do harm if the cache is old, as it can be after a start."""
        node_id = self._context.node_id
        may_replace_files = self._context.gate is None
        may_end_attempt = is_useless(snapshot, copy, node_id) or replacement_source(snapshot, copy, node_id) != 0
        return may_replace_files or may_end_attempt

    async def _ask_etcd(self, copy: RequestedCopy) -> Snapshot:
        """Waits for a current snapshot, also through an outage."""
        self._waiting_for_etcd.add(copy.key)  # Otherwise each step could start the task again before the answer.
        try:
            async with self._turn_to_ask:
                return await self._context.commits.read_current()
        finally:
            self._waiting_for_etcd.discard(copy.key)

    async def _run_copy(self, listed: RequestedCopy) -> None:
        context, shard_id = self._context, listed.shard.id
        snapshot = context.store.latest()
        if self._must_ask_etcd(snapshot, listed):
            snapshot = await self._ask_etcd(listed)
        copy = self._find_current(snapshot, listed)
        if copy is None:
            return
        if is_useless(snapshot, copy, context.node_id):
            self._waiting_for_etcd.add(copy.key)
            log.info("node %d is being emptied, so it cancels the copy of shard %d", context.node_id, shard_id)
            await context.commits.commit(CancelCopy(shard_id=shard_id, node_id=context.node_id, attempt=copy.attempt))
        elif other_source := await self._find_other_source(snapshot, copy):
            self._waiting_for_etcd.add(copy.key)
            await self._change_source(copy, other_source)
        else:
            await self._copy_and_commit(snapshot, copy)

    def _find_reporter(self, copy: RequestedCopy) -> ProgressReporter:
        context, reporter = self._context, self._reporters.get(copy.key)
        if reporter is None or reporter.cancelled is not None:
            reporter = self._reporters[copy.key] = ProgressReporter(
                context.store,
                copy,
                context.node_id,
                context.clock,
                context.monotonic,
                fence=context.commits.require_fence,
                interval=context.times.progress,
                threads=context.threads,
            )
        return reporter

    async def _copy_and_commit(self, snapshot: Snapshot, copy: RequestedCopy) -> None:
        context, shard_id = self._context, copy.shard.id
        reporter = self._find_reporter(copy)
        claim = Claim.of(snapshot, copy, context.node_id)
        headway = self._headways.begin_try(copy)
        self._log.note_try(copy)
        failure = await self._fetch(snapshot, copy, reporter, claim, headway)
        if damage := context.find_damage(shard_id):
            await self._commit_damage(copy, damage)
        elif failure is None:
            self._headways.forget(shard_id)
            self._log.note_fetched(copy)
            await context.commits.commit(FinishCopy(shard_id=shard_id, node_id=context.node_id, attempt=copy.attempt))
        elif reporter.cancelled is not None:
            log.info("%s", reporter.cancelled.message)
        elif claim.missing:
            await self._report_wait(copy, reporter, claim)
        elif _is_source_in_doubt(context.store.latest(), copy):
            log.info("copying shard %d waits until its source has pulled", shard_id)
        elif headway.has_advanced or headway.has_left_less_work:
            await self._continue_soon(copy, failure, headway)
        elif headway.has_lost_link and clock.monotonic() < headway.advanced_at + context.times.link_outage:
            log.info("copying shard %d waits for its connection: %s", shard_id, describe_failure(copy, failure))
        else:
            await self._commit_failure(copy, failure)

    async def _fetch(
        self, snapshot: Snapshot, copy: RequestedCopy, reporter: ProgressReporter, claim: Claim, headway: Headway
    ) -> BaseException | None:
        """Fetches the shard. Returns why that has failed, or None. Raises `StoreClosed`."""
        context = self._context
        try:
            if not copy.progress_revision:
                # The record was deleted manually, or lost in a restore. The limits of plans count these records.
                await self._context.threads.run(reporter.write, None, None)
            if context.gate is None:
                await self._inventory.require_replaceable(copy.shard.id)
            if not context.find_damage(copy.shard.id):
                inherited = self._note_source_doubt(snapshot, copy)
                await self._copy_within_room(snapshot, copy, reporter, claim, headway)
                await self._inherit_doubt(copy, inherited)
        except StoreClosed:
            raise
        except asyncio.CancelledError as error:
            task = asyncio.current_task()
            if task is None or task.cancelling():
                raise
            return error  # this task was not cancelled, so it comes from within the transfer
        except Exception as error:  # noqa: BLE001 - the transfer may raise anything
            return error
        return None

    def _note_source_doubt(self, snapshot: Snapshot, copy: RequestedCopy) -> frozenset[int] | None:
        """Returns from whom this copy will count as having pulled. None if its source is beyond doubt."""
        pulled = find_reported_pulls(snapshot, copy.shard.id, copy.source)
        if pulled is not None:
            self._source_pulls[copy.key] = self._source_pulls.get(copy.key, pulled) & pulled
        return self._source_pulls[copy.key] | {copy.source} if copy.key in self._source_pulls else None

    async def _inherit_doubt(self, copy: RequestedCopy, pulled: frozenset[int] | None) -> None:
        """Gives the copy its source's doubt. The metadata must show that before it shows that the owner serves."""
        if (reporting := self._doubt_reporting) is not None:
            reporting.doubts.inherit(copy.shard.id, pulled)
            if pulled is not None and not await reporting.report():
                raise TooStale("the node cannot report yet that the copy is in doubt")

    async def _copy_within_room(
        self, snapshot: Snapshot, copy: RequestedCopy, reporter: ProgressReporter, claim: Claim, headway: Headway
    ) -> None:
        has_failures = copy.owner(self._context.node_id).retries > 0

        async def report_progress(done: int | None, total: int | None) -> None:
            nonlocal has_failures
            await reporter.report(done, total)
            # This cannot wait for the end of the try, because a router may end the attempt first.
            if has_failures and headway.has_advanced:
                has_failures = False
                await self._forget_failures(copy)

        async def transfer(report: Report) -> None:
            log.info("copying shard %d from node %d, token %d", copy.shard.id, copy.source, copy.attempt)
            await reporter.report_wait(claim.done, claim.total, missing_bytes=0)
            await copy_shard(self._context, snapshot, copy, report, reporter.note_fraction, headway)

        await self._room.run(claim, transfer, report_progress)

    async def _continue_soon(self, copy: RequestedCopy, failure: BaseException, headway: Headway) -> None:
        """The attempt goes on after the shortest pause. So the node misses no write, and no plan counts a failure."""
        reason = describe_failure(copy, failure)
        log.warning("copying shard %d was interrupted, and continues: %s", copy.shard.id, reason)
        self._retries.forget(copy.key)
        if headway.has_advanced:
            await self._forget_failures(copy)

    async def _forget_failures(self, copy: RequestedCopy) -> None:
        """Resets the owner's count of failures. If that fails, the copy goes on."""
        context = self._context
        current = self._find_current(context.store.latest(), copy)
        if current is not None and current.owner(context.node_id).retries:
            forget = ForgetFailedCopies(shard_id=copy.shard.id, node_id=context.node_id, attempt=copy.attempt)
            await context.threads.run(context.commits.try_once, forget)

    async def _report_wait(self, copy: RequestedCopy, reporter: ProgressReporter, claim: Claim) -> None:
        """The attempt goes on after a pause. Meanwhile its place is free for a smaller copy."""
        with suppress(CopyCancelled):
            if await reporter.report_wait(claim.done, claim.total, claim.missing):
                log.warning("the copy of shard %d waits for %s of space", copy.shard.id, format_size(claim.missing))

    async def _commit_damage(self, copy: RequestedCopy, damage: str) -> None:
        """Only an attempt that begins after the damaged parts were removed can make the copy complete."""
        context = self._context
        await context.commits.commit(ReportDamage(shard_id=copy.shard.id, node_id=context.node_id, reason=damage))
        await self._fail_attempt(copy, "damaged")

    async def _commit_failure(self, copy: RequestedCopy, failure: BaseException) -> None:
        """Plans and screens must name the node that is at fault."""
        reason = describe_failure(copy, failure)
        self._log.log_failure(copy, reason)
        await self._fail_attempt(copy, reason, by_source=isinstance(failure, SourceFailed))

    async def _fail_attempt(self, copy: RequestedCopy, reason: str, *then: BeginCopy, by_source: bool = False) -> None:
        """Commits the failure together with ``then``, or nothing if the attempt has finished.

        An earlier task of this copy may have finished it, although the cache does not show that yet.
        """
        fail = FailOwner(
            shard_id=copy.shard.id,
            node_id=self._context.node_id,
            reason=reason,
            attempt=copy.attempt,
            by_source=by_source,
            unless_finished=True,
        )
        await self._context.commits.commit(fail, *then)


def _has_more_room(disk: DiskUsage | None, retry: Retry) -> bool:
    """A transfer may delete its files when it is stopped. That gives no more room than it had at its start."""
    at_start = retry.circumstances
    return disk is not None and isinstance(at_start, DiskUsage) and disk.free_bytes > at_start.free_bytes


def _is_source_in_doubt(snapshot: Snapshot, copy: RequestedCopy) -> bool:
    shard = snapshot.find_shard(copy.shard.id)
    return shard is not None and copy.source in list_pulling(snapshot, shard)


def _describe_unusable_source(snapshot: Snapshot, copy: RequestedCopy) -> str:
    if _is_source_in_doubt(snapshot, copy):
        return "is in doubt"
    source = copy.shard.owner(copy.source)
    if source is not None and source.damage:
        return "is damaged"
    match snapshot.capabilities(copy.source).impairment:
        case Impairment.STORAGE_HANGS:
            return "hangs"
        case Impairment.DISK_MISSING:
            return "lacks its disk"
        case Impairment.DISK_UNWRITABLE:
            return "cannot write to its disk"
        case Impairment.UNREACHABLE:
            return "is unreachable"
        case _:
            return "is gone"
