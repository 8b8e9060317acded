"""`NodeJobs`: chooses the jobs of a node, and runs them on the caller's event loop."""

from __future__ import annotations

import asyncio
import logging
import math
from collections.abc import Callable
from contextlib import closing, suppress
from functools import partial

from etcdmeta.copies.cancellation import cancel_all
from etcdmeta.copies.catching_up import CatchingUp
from etcdmeta.copies.context import JobContext
from etcdmeta.copies.copier import Copier
from etcdmeta.copies.copy_requests import RequestedCopies
from etcdmeta.copies.disk_check import DiskCheck
from etcdmeta.copies.doubt_reports import DoubtReporting
from etcdmeta.copies.expired_shard_check import ExpiredShardCheck
from etcdmeta.copies.file_checking import FileChecking
from etcdmeta.copies.file_deletion import FileDeletion
from etcdmeta.copies.file_inventory import FileInventory
from etcdmeta.copies.grace_periods import GraceSaving, UnownedShards
from etcdmeta.copies.healing import Healing
from etcdmeta.copies.holder_pulling import HolderPulling
from etcdmeta.copies.job import NodeJob, Urgency
from etcdmeta.copies.lost_shards import LostShardSearch
from etcdmeta.copies.note_keeping import NoteKeeping
from etcdmeta.copies.pull_tries import PullTries
from etcdmeta.copies.pulling import Pulling
from etcdmeta.copies.size_reporting import SizeReporting
from etcdmeta.copies.start_count import StartCount
from etcdmeta.copies.verifying import Verifying
from etcdmeta.errors import StoreClosed
from etcdmeta.replication.doubts import Doubts
from etcdmeta.store.listeners import Publication
from etcdmeta.threads import run_in_thread

log = logging.getLogger("etcdmeta.copies.copying")


class NodeJobs:
    """All jobs of one node. A `DatabaseNode` runs them on its own loop. `Copying` describes the arguments."""

    def __init__(
        self, context: JobContext, *, at_once: int, grace: float | None, look_every: float, verify_every: float | None
    ) -> None:
        self._context = context
        self._jobs = _make_jobs(context, at_once=at_once, grace=grace, look_every=look_every, verify_every=verify_every)
        self._stopped = asyncio.Event()

    async def run(self) -> None:
        """Runs the jobs until `stop`, or until the store is closed. Call this once."""
        node_id = self._context.node_id
        self._attend(is_attended=True)
        try:
            with closing(self._context.threads):
                await self._run_jobs()
        except StoreClosed:
            log.info("node %d stops copying shards, because the store was closed", node_id)
        finally:
            self._attend(is_attended=False)
        await self._wait_for_threads()

    def stop(self) -> None:
        """Makes `run` interrupt the jobs and return. Call this on its event loop."""
        self._stopped.set()

    async def wait_for_start(self) -> None:
        """Returns when the node has tried once to record its start, on its disk and in etcd."""
        for job in self._jobs:
            if isinstance(job, Pulling | StartCount | DoubtReporting):
                await job.has_stepped.wait()

    def prove_stop(self) -> None:
        """See `StartCount.prove_stop`."""
        for job in self._jobs:
            if isinstance(job, StartCount):
                job.prove_stop()

    def _attend(self, *, is_attended: bool) -> None:
        if self._context.doubt_keeper is not None:
            self._context.doubt_keeper.attend(is_attended)

    async def _wait_for_threads(self) -> None:
        """Waits until the jobs' threads have ended. A cancelled step may still be committing in one of them."""
        await run_in_thread(self._context.threads.join)

    async def _run_jobs(self) -> None:
        unsubscribe = await self._context.supervisor.run_async("starting the node's jobs", self._subscribe)
        tasks: list[asyncio.Task[object]] = [asyncio.ensure_future(job.run()) for job in self._jobs]
        tasks.append(asyncio.ensure_future(self._stopped.wait()))
        try:
            ended, _ = await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
            for task in ended:
                task.result()
        finally:
            await asyncio.gather(cancel_all(tasks), run_in_thread(unsubscribe))

    async def _subscribe(self) -> Callable[[], None]:
        """Returns the function that unsubscribes. Both wait for the cache, which may be publishing a large change."""
        if self._stopped.is_set():
            return lambda: None
        call_on_loop = asyncio.get_running_loop().call_soon_threadsafe  # noqa: TID251 - news comes from a thread
        return await run_in_thread(self._context.store.internal.tap, partial(self._pass_on, call_on_loop))

    def _pass_on(self, call_on_loop: Callable[[Callable[[], None]], object], publication: Publication) -> None:
        """Wakes the jobs that a new snapshot concerns. This never runs on the event loop."""
        for job in self._jobs:
            try:
                urgency = job.notice(publication)
            except Exception as error:  # noqa: BLE001 - the other jobs must get the news
                self._context.supervisor.note_failure(job.NAME, error)
                urgency = Urgency.USUAL
            if urgency is not Urgency.NONE:
                with suppress(RuntimeError):  # The loop has closed before the subscription has ended.
                    call_on_loop(partial(job.wake, urgency))


def _make_jobs(
    context: JobContext, *, at_once: int, grace: float | None, look_every: float, verify_every: float | None
) -> list[NodeJob]:
    """Makes the jobs that the node's gate and transfer allow."""
    requested = RequestedCopies(context.store, context.node_id)
    inventory = FileInventory(context)
    unowned = UnownedShards(context.store, context.node_id, math.inf if grace is None else grace, context.monotonic)
    saving = None
    if context.grace_file is not None and 0 < unowned.grace < math.inf:
        saving = GraceSaving(context, unowned, context.grace_file)
    jobs: list[NodeJob] = []
    reporting = None
    if context.doubt_keeper is not None:
        reporting = DoubtReporting(context, context.doubt_keeper)
        tries = PullTries(context, reporting.doubts, reporting.wake)
        jobs += [Pulling(context, context.doubt_keeper, reporting, tries, at_once), reporting]
        jobs.append(HolderPulling(context, reporting.doubts, tries, at_once))
    elif context.gate is not None:  # It pulls only after a restore.
        doubts = Doubts(context.node_id, 0, has_all_shards=False)
        jobs.append(HolderPulling(context, doubts, PullTries(context, doubts, lambda: None), at_once))
    jobs.append(Copier(context, requested, inventory, at_once, reporting))
    jobs.append(FileDeletion(context, inventory, unowned, saving, look_every))
    if saving is not None:
        jobs.append(saving)
    jobs.append(SizeReporting(context))
    if context.gate is not None:
        jobs.append(CatchingUp(context, requested, at_once))
    if context.noting is not None:
        jobs.append(NoteKeeping(context, context.noting))
    if context.damage_gate is not None:
        jobs.append(Healing(context, context.damage_gate))
        if context.count_ended_writes is not None or context.sharing is not None:  # The agent's stand-in may lack both.
            jobs.append(StartCount(context, context.damage_gate))
        if context.sharing is not None:
            jobs.append(Verifying(context, context.sharing, verify_every))
            if context.can_check_files:
                jobs.append(FileChecking(context, context.damage_gate))
    if context.expired_shards is not None:
        jobs.append(ExpiredShardCheck(context, context.expired_shards))
    if context.searched_shards is not None:
        jobs.append(LostShardSearch(context, context.searched_shards))
    if context.gate_checks is not None:
        jobs.append(DiskCheck(context, context.gate_checks.disk))
    return jobs
