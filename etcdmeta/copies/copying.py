"""Copying shards between database nodes. This module is for the developers of a database.

The metadata says which node owns which shard. When a shard is moved, its new owner must copy the shard's files from
another owner. `Copying` follows the metadata and calls the database's own code for that, a `ShardTransfer`::

    class MyTransfer(ShardTransfer):
        async def copy(self, job: CopyJob) -> None:
            async for done, total in self.pull(job.source.host, job.ticket):
                await job.report(done, total)
        ...

    Copying(store, node_id, MyTransfer(), gate=gate, fence=AgentFence(store, node_id, "127.0.0.1:8188")).start()
"""

from __future__ import annotations

import asyncio
import itertools
import logging
import random
import threading
import time
from collections.abc import Awaitable, Callable, Iterator, Mapping, Sequence
from contextlib import AbstractAsyncContextManager, contextmanager, nullcontext
from functools import partial
from typing import Any, Protocol

from etcdmeta.commands.base import Command
from etcdmeta.commands.damage import ReportDamage
from etcdmeta.commands.shard import BeginCopy, CancelCopy, FailOwner, FinishCopy
from etcdmeta.copies.agent_fence import AgentFence
from etcdmeta.copies.catching_up import CatchingUp
from etcdmeta.copies.copy_failure import SourceFailed, commit_failure, describe_failure
from etcdmeta.copies.copy_progress import ProgressReporter
from etcdmeta.copies.copy_requests import (
    CopyKey,
    RequestedCopies,
    RequestedCopy,
    is_copied_by_plan,
    is_useless,
    replacement_source,
)
from etcdmeta.copies.file_deletion import FileDeletion
from etcdmeta.copies.file_inventory import NodeFiles
from etcdmeta.copies.healing import DamageGate, Healing
from etcdmeta.copies.merging import ShardMerger
from etcdmeta.copies.pace import CountWrites, Pace
from etcdmeta.copies.shard_transfer import CopyJob, CopySource, ShardTransfer
from etcdmeta.copies.sharing import ShareJob, ShareResult, Sharing
from etcdmeta.copies.times import DEFAULT_TIMES, MAX_RETRY_DELAY_SECONDS, CopyTimes
from etcdmeta.copies.verifying import DEFAULT_VERIFY_EVERY_SECONDS, Verifying, check_period
from etcdmeta.errors import ConfigurationInvalid, EtcdMetaError, Fenced, NotFound, ReadOnly, Refused, StoreClosed
from etcdmeta.model.backoff import backoff_delay
from etcdmeta.model.files_after_restore_rules import MergeStep
from etcdmeta.model.returning import find_returning_nodes
from etcdmeta.model.snapshot import Snapshot
from etcdmeta.replication.marks import format_reason
from etcdmeta.replication.tickets import MERGE_TOKEN, make_destination
from etcdmeta.store import Fence, MetaStore, SystemClock
from etcdmeta.store.listeners import Publication
from etcdmeta.store.operations import Clock

__all__ = [
    "DEFAULT_GRACE_SECONDS",
    "DEFAULT_MAX_COPIES",
    "DROP_INTERVAL_SECONDS",
    "MAX_RETRY_DELAY_SECONDS",
    "AgentFence",
    "CopyJob",
    "CopySource",
    "Copying",
    "DropGate",
    "ShardTransfer",
    "ShareJob",
    "ShareResult",
    "SourceFailed",
]

log = logging.getLogger(__name__)

DEFAULT_MAX_COPIES = 2
DEFAULT_GRACE_SECONDS = 24 * 3600.0
DROP_INTERVAL_SECONDS = 60.0
_CHECK_SOURCES_SECONDS = 1.0
"""The time in which a source may return to etcd ends without any change of the metadata."""

_CopyReport = Callable[[int | None, int | None], Awaitable[None]]


class _ObservedJob(CopyJob):
    """Notes whether the transfer has looked at the ticket."""

    has_read_ticket = False

    def __getattribute__(self, name: str) -> Any:
        if name in ("ticket", "__dict__", "__reduce_ex__"):  # `vars` and `copy.copy` take the ticket with the rest
            self.has_read_ticket = True
        return super().__getattribute__(name)


class DropGate(Protocol):
    """What `Copying` needs of a `Gate`."""

    node_id: int

    def drop(self, shard_id: int) -> AbstractAsyncContextManager[int]:
        """Keeps all other requests away from a shard while its files are deleted."""


class Copying:
    """Makes the copies that the metadata requests of a node, and deletes the files of shards that it no longer owns.

    It runs from `start` to `stop`, in a thread with an asyncio loop, in which ``transfer`` runs, too.

    - ``gate``: the node's `Gate`. With it, the node also catches up by itself after it has missed writes or has
      reported damage.
    - ``at_once``: how many shards are copied at the same time.
    - ``grace``: seconds until the files of a shard are deleted that the node no longer owns. None keeps them until an
      operator deletes them. After a restore, files that the metadata does not explain are kept until they are released.
    - ``look_every``: seconds between two checks for such files.
    - ``verify_every``: if the transfer can `ShardTransfer.share`, all shards are verified within so many seconds. None
      turns off all verification in the background.
    - ``fence``: returns the liveness of the node, which its commits must compare. While it returns None, commits wait.
      So if another instance of the node has taken over, this one changes and deletes nothing. Use `AgentFence`, or
      ``Agent.fence`` if the agent runs in this process. Without ``fence``, commits compare nothing of this kind.
    - ``clock``, ``monotonic``: for tests. ``times``: only for the tests of etcdmeta.

    Nothing about copies is remembered between runs, because the owners' statuses contain everything:

    - After a crash, the node starts its unfinished copies again.
    - A copy reports its result with the number of its attempt. If there is a newer attempt, the result is ignored.
    - If the node is being emptied, it cancels its copies of shards that it has not served yet.
    - If the source is down and another owner is live, the copy continues from that one, as a new attempt. If the copy
      belongs to an active plan, the plan starts the new attempt, because only one process can keep the plan's limits.
    - Only one task works on a shard at a time: a new attempt waits until the previous one, or a deletion, has ended.
    """

    def __init__(
        self,
        store: MetaStore,
        node_id: int,
        transfer: ShardTransfer,
        *,
        at_once: int = DEFAULT_MAX_COPIES,
        grace: float | None = DEFAULT_GRACE_SECONDS,
        look_every: float = DROP_INTERVAL_SECONDS,
        fence: Callable[[], Fence | None] | None = None,
        clock: Clock | None = None,
        monotonic: Callable[[], float] = time.monotonic,
        gate: DropGate | None = None,
        verify_every: float | None = DEFAULT_VERIFY_EVERY_SECONDS,
        times: CopyTimes = DEFAULT_TIMES,
    ) -> None:
        _check_gate(store, node_id, gate)
        check_period(verify_every)
        self._gate = gate
        self._damage_gate = _as_damage_gate(gate)
        # The gate of a database in another process does not see its writes.
        self._count_writes: CountWrites = getattr(gate, "count_writes", dict)
        self._store = store
        self._node_id = node_id
        self._transfer = transfer
        self._at_once = at_once
        self._fence = fence
        self._clock = clock or SystemClock()
        self._monotonic = monotonic
        self._times = times
        # A transfer need not inherit from `ShardTransfer`, and so may lack its optional parts.
        can_share = self._damage_gate is not None and getattr(transfer, "can_share", False) is True
        sharing = (
            Sharing(store, node_id, transfer.share, self._find_damage, self._count_writes, times) if can_share else None
        )
        files = NodeFiles(
            store,
            node_id,
            transfer.shards,
            self._drop,
            self._reserve,
            self._require_fence,
            gate is not None,
            sharing,
            times,
        )
        self._verifying = None if sharing is None else Verifying(files, sharing, verify_every, self._clock, monotonic)
        self._healing: Healing | None = None
        if self._damage_gate is not None:
            self._healing = Healing(files, self._damage_gate, self._salvage, self._commit)
        self._deletion = FileDeletion(files, grace, look_every, monotonic)
        self._requested_copies = RequestedCopies(store, node_id)
        self._catching_up: CatchingUp | None = None
        self._merger: ShardMerger | None = None
        if gate is not None:
            self._merger = ShardMerger(files, self._deletion.inventory, self._merge, at_once)
            self._catching_up = CatchingUp(
                store,
                node_id,
                self._requested_copies,
                self._commit,
                at_once,
                monotonic,
                self._damaged_shards,
                self._count_writes,
                times,
            )
        self._running: dict[CopyKey, asyncio.Task[None]] = {}
        self._source_checks: dict[CopyKey, asyncio.Task[None]] = {}
        self._reserved: set[int] = set()
        """The shards whose files are being deleted or merged."""
        self._last_reports: dict[CopyKey, float] = {}
        """When the progress of each copy was last reported. A restarted task of the same copy continues from there."""
        self._reporting_result: set[CopyKey] = set()
        """Copies whose result is being committed. They are not cancelled when the metadata shows that result."""
        self._changed = asyncio.Event()
        self._loop: asyncio.AbstractEventLoop | None = None
        self._stopping = threading.Event()
        self._thread = threading.Thread(target=self._run, name=f"etcdmeta-copying-{node_id}", daemon=True)

    @property
    def is_running(self) -> bool:
        """False before `start`, and when the thread has ended."""
        return self._thread.is_alive()

    def start(self) -> None:
        """Start the thread. Call this once."""
        self._thread.start()

    def stop(self, timeout: float = 10.0) -> None:
        """Interrupt all copies without changing the metadata. The next process starts them again."""
        self._stopping.set()
        self._wake()
        if self._thread.ident is not None:
            self._thread.join(timeout)

    def _run(self) -> None:
        unsubscribe = self._store.internal.tap(self._on_publication)
        try:
            asyncio.run(self._follow())
        except StoreClosed:
            log.info("node %d stops copying shards, because the store was closed", self._node_id)
        except Exception:
            log.exception("node %d stops copying shards, because of an unexpected error", self._node_id)
            raise
        finally:
            unsubscribe()

    def _on_publication(self, publication: Publication) -> None:
        self._requested_copies.on_publication(publication)
        if self._catching_up is not None:
            self._catching_up.failed.on_publication(publication)
        self._wake()

    def _wake(self) -> None:
        loop = self._loop
        if loop is not None:
            try:
                loop.call_soon_threadsafe(self._changed.set)
            except RuntimeError:  # the loop has just been closed
                return

    async def _follow(self) -> None:
        self._loop = asyncio.get_running_loop()
        services = self._deletion, self._catching_up, self._merger, self._healing, self._verifying
        parts = [asyncio.ensure_future(service.run()) for service in services if service]
        try:
            while not self._stopping.is_set():
                self._changed.clear()
                self._update_running()
                if self._catching_up is not None:
                    self._catching_up.changed.set()
                waiting = asyncio.ensure_future(self._changed.wait())
                timeout = _CHECK_SOURCES_SECONDS if self._running else None
                await asyncio.wait((waiting, *parts), timeout=timeout, return_when=asyncio.FIRST_COMPLETED)
                waiting.cancel()
                for part in parts:
                    if part.done():
                        part.result()
        finally:
            tasks = [*parts, *self._running.values(), *self._source_checks.values()]
            for task in tasks:
                task.cancel()
            await asyncio.gather(*tasks, return_exceptions=True)

    def _update_running(self) -> None:
        """Cancel copies that are no longer requested, and start others."""
        requested = {copy.key: copy for copy in self._requested_copies.find_all()}
        snapshot = self._store.latest()
        if self._gate is not None and snapshot.has_unaccepted_restore:
            requested = {}  # the gates of the sources would refuse
        self._last_reports = {key: time for key, time in self._last_reports.items() if key in requested}
        for key, task in self._running.items():
            if key not in requested and key not in self._reporting_result:
                _cancel_once(task)
        for key, copy in requested.items():
            running = self._running.get(key)
            if running is None and len(self._running) < self._at_once and not self._is_shard_busy(copy.shard.id):
                task = self._running[key] = asyncio.ensure_future(self._run_copy(copy))
                task.add_done_callback(partial(self._on_copy_ended, key))
            elif running is not None and key not in self._reporting_result and key not in self._source_checks:
                self._restart_if_outdated(snapshot, copy, running)

    def _is_shard_busy(self, shard_id: int) -> bool:
        """Whether an earlier attempt has not ended yet, or the shard's files are being deleted."""
        return shard_id in self._reserved or any(key[0] == shard_id for key in self._running)

    def _restart_if_outdated(self, snapshot: Snapshot, copy: RequestedCopy, running: asyncio.Task[None]) -> None:
        """A cancelled task starts again. Then `_run_copy` cancels the copy or changes its source."""

        async def check_source() -> None:
            try:
                if await self._find_other_source(snapshot, copy) and copy.key not in self._reporting_result:
                    _cancel_once(running)
            finally:
                del self._source_checks[copy.key]

        if is_useless(snapshot, copy, self._node_id):
            _cancel_once(running)
        elif replacement_source(snapshot, copy, self._node_id):
            self._source_checks[copy.key] = asyncio.ensure_future(check_source())

    async def _find_other_source(self, snapshot: Snapshot, copy: RequestedCopy) -> int:
        """0 if the copy keeps its source."""
        other_source = replacement_source(snapshot, copy, self._node_id)
        return 0 if other_source and await self._may_source_return(snapshot, copy) else other_source

    async def _may_source_return(self, snapshot: Snapshot, copy: RequestedCopy) -> bool:
        """A lapsed lease says nothing about the source while this node, or all nodes, are just returning to etcd."""
        source = copy.shard.owner(copy.source)
        if source is None or not source.has_intact_copy or snapshot.storage_hangs(copy.source):
            return False
        if copy.source in find_returning_nodes(snapshot, self._clock.now()):
            return True
        if self._fence is None:
            return False
        # The node can have its new lease while its cache is still replaying how the old ones lapsed.
        fence = await asyncio.to_thread(self._fence)
        return fence is None or snapshot.revision < fence.create_revision

    def _on_copy_ended(self, key: CopyKey, task: asyncio.Task[None]) -> None:
        del self._running[key]
        self._reporting_result.discard(key)
        self._changed.set()
        error = None if task.cancelled() else task.exception()
        if error is not None and not isinstance(error, StoreClosed):
            log.error("copying shard %d ended with an unexpected error", key[0], exc_info=error)

    # --- One copy

    async def _run_copy(self, copy: RequestedCopy) -> None:
        shard_id, attempt = copy.shard.id, copy.attempt
        snapshot = self._store.latest()
        if is_useless(snapshot, copy, self._node_id):
            self._reporting_result.add(copy.key)
            log.info("node %d is being emptied, so it cancels the copy of shard %d", self._node_id, shard_id)
            await self._commit(CancelCopy(shard_id=shard_id, node_id=self._node_id, attempt=attempt))
            return
        other_source = await self._find_other_source(snapshot, copy)
        if other_source:
            self._reporting_result.add(copy.key)
            await self._change_source(copy, other_source)
            return
        log.info("copying shard %d from node %d, attempt %d", shard_id, copy.source, attempt)
        reporter = ProgressReporter(
            self._store,
            copy,
            self._node_id,
            self._clock,
            self._monotonic,
            last_report_at=self._last_reports.get(copy.key),
            fence=self._require_fence,
            interval=self._times.progress,
        )
        failure: BaseException | None = None
        try:
            if not copy.progress_revision:
                # The record was deleted manually, or lost in a restore. The limits of plans count these records.
                await asyncio.to_thread(reporter.write, None, None)
            if self._gate is None:
                await self._deletion.inventory.require_replaceable(shard_id)
            if not self._find_damage(shard_id):
                await self._fetch(self._make_job(snapshot, copy, reporter))
        except StoreClosed:
            raise
        except asyncio.CancelledError as error:
            task = asyncio.current_task()
            if task is None or task.cancelling():
                raise
            failure = error  # this task was not cancelled, so it comes from within the transfer
        except Exception as error:  # noqa: BLE001 - the transfer may raise anything
            failure = error
        finally:
            if reporter.last_report_at is not None:
                self._last_reports[copy.key] = reporter.last_report_at
        if damage := self._find_damage(shard_id):
            # Only an attempt that begins after the damaged parts were removed can make the copy complete.
            await self._commit_or_fail(ReportDamage(shard_id=shard_id, node_id=self._node_id, reason=damage), attempt)
        elif failure is None:
            await self._commit(FinishCopy(shard_id=shard_id, node_id=self._node_id, attempt=attempt))
        elif reporter.cancelled is not None:
            log.info("%s", reporter.cancelled.message)
        else:
            log.warning("copying shard %d, attempt %d, failed: %s", shard_id, attempt, describe_failure(copy, failure))
            await commit_failure(copy, self._node_id, failure, self._execute, self._commit)

    async def _commit_or_fail(self, report: ReportDamage, attempt: int) -> None:
        """An older agent refuses the report. The attempt must end all the same."""
        await self._commit(report)
        await self._commit(
            FailOwner(shard_id=report.shard_id, node_id=self._node_id, reason="damaged", attempt=attempt)
        )

    async def _change_source(self, copy: RequestedCopy, other_source: int) -> None:
        """End this attempt, and start a new one from the other source, unless a plan does so."""
        shard_id, attempt = copy.shard.id, copy.attempt
        reason = f"its source, node {copy.source}, {_describe_unusable_source(self._store.latest(), copy)}"
        fail = FailOwner(shard_id=shard_id, node_id=self._node_id, reason=reason, attempt=attempt)
        if is_copied_by_plan(self._store.latest(), copy, self._node_id):
            log.info("the copy of shard %d ends: %s; its plan starts a new attempt", shard_id, reason)
            await self._commit(fail)
        else:
            # In one transaction, so that the copy is always seen as running.
            log.info("the copy of shard %d continues from node %d: %s", shard_id, other_source, reason)
            await self._commit(fail, BeginCopy(shard_id=shard_id, source=other_source, target=self._node_id))

    def _make_job(self, snapshot: Snapshot, copy: RequestedCopy, reporter: ProgressReporter) -> _ObservedJob:
        source = _find_source(snapshot, copy.source)
        ticket = make_destination(snapshot, copy.group, copy.shard, copy.source).ticket
        return _ObservedJob(copy.shard, copy.group, source, copy.attempt, self._with_pace(reporter.report), ticket)

    def _with_pace(self, report: _CopyReport) -> _CopyReport:
        pace = Pace(self._count_writes, self._times)

        async def report_and_yield(done: int | None, total: int | None) -> None:
            await report(done, total)
            await pace.yield_to_writes()

        return report_and_yield

    async def _fetch(self, job: _ObservedJob) -> None:
        """The copy counts also without its ticket, because a correct transfer can make an equal one itself."""
        await self._transfer.copy(job)
        source = self._store.latest().find_node(job.source.node_id)
        if source is not None and source.uses_gate and self._gate is not None and not job.has_read_ticket:
            log.error(
                "%s.copy did not use job.ticket, so points that were written to shard %d during the copy may be "
                "missing; send the ticket to the source, which must export inside `with gate.export(ticket)`",
                type(self._transfer).__name__,
                job.shard.id,
            )

    async def _merge(self, step: MergeStep) -> str:
        """Add the points of another node to a shard, without changing its owners. Returns why that failed, or ""."""
        snapshot = self._store.latest()
        try:
            group, shard = snapshot.group_of_shard(step.shard_id), snapshot.shard(step.shard_id)
            ticket = make_destination(snapshot, group, shard, step.source).ticket._replace(token=MERGE_TOKEN)
            source = _find_source(snapshot, step.source)
            await self._transfer.copy(CopyJob(shard, group, source, 0, self._with_pace(_no_report), ticket))
        except Exception as error:  # noqa: BLE001 - the transfer may raise anything
            log.warning("merging shard %d from node %d failed: %s", step.shard_id, step.source, format_reason(error))
            return format_reason(error)
        return ""

    async def _commit(self, *commands: Command) -> None:
        """Commit the commands in one transaction, and retry until that succeeds.

        If they are refused, the metadata has changed in the meantime. Then there is nothing left to do.
        """
        names = ", ".join(command.NAME for command in commands)
        for failures in itertools.count(1):
            try:
                await asyncio.to_thread(self._execute, commands)
                return
            except StoreClosed:
                raise
            except EtcdMetaError as error:
                if isinstance(error, Refused | NotFound) and not isinstance(error, ReadOnly):
                    log.info("%s is no longer necessary: %s", names, error.message)
                    return
                log.warning("%s will be tried again: %s", names, error.message)
            await asyncio.sleep(
                backoff_delay(failures, random.random(), first=0.2, maximum=self._times.longest_commit_pause)
            )

    def _execute(self, commands: Sequence[Command]) -> None:
        self._store.execute_all(commands, fence=self._require_fence())

    def _require_fence(self) -> Fence | None:
        """What each commit must compare, None for nothing. Raises `Fenced` if the node is not live."""
        fence = None if self._fence is None else self._fence()
        if self._fence is not None and fence is None:
            raise Fenced(
                f"node {self._node_id} is not live at the moment",
                rule="commits of a node require that it is live",
                remedy="nothing needs to be done: this is tried again until the node is live",
            )
        return fence

    # --- Damaged shards

    def _damaged_shards(self) -> Mapping[int, str]:
        return {} if self._damage_gate is None else self._damage_gate.damaged_shards()

    def _find_damage(self, shard_id: int) -> str:
        return self._damaged_shards().get(shard_id, "")

    async def _salvage(self, shard_id: int) -> None:
        if (salvage := getattr(self._transfer, "salvage", None)) is not None:
            await salvage(shard_id)

    # --- Deleting files of shards that the node no longer owns

    async def _drop(self, shard_id: int) -> None:
        async with nullcontext() if self._gate is None else self._gate.drop(shard_id):
            await self._transfer.drop(shard_id)

    @contextmanager
    def _reserve(self, shard_id: int) -> Iterator[bool]:
        """Keep copies of the shard from starting. Yields False if another task is working on the shard."""
        if self._is_shard_busy(shard_id):
            yield False
            return
        self._reserved.add(shard_id)
        try:
            yield True
        finally:
            self._reserved.discard(shard_id)
            self._changed.set()


def _find_source(snapshot: Snapshot, node_id: int) -> CopySource:
    node, liveness = snapshot.find_node(node_id), snapshot.liveness(node_id)
    return CopySource(node_id, "" if node is None else node.host, "" if liveness is None else liveness.agent_address)


def _describe_unusable_source(snapshot: Snapshot, copy: RequestedCopy) -> str:
    source = copy.shard.owner(copy.source)
    if source is not None and source.damage:
        return "is damaged"
    return "hangs" if snapshot.storage_hangs(copy.source) else "is gone"


async def _no_report(_done: int | None, _total: int | None) -> None:
    """A merge counts its steps, not their bytes."""


def _as_damage_gate(gate: object) -> DamageGate | None:
    """A stand-in for a `Gate` may have only what deletions need."""
    return gate if isinstance(gate, DamageGate) else None


def _check_gate(store: MetaStore, node_id: int, gate: DropGate | None) -> None:
    """Raises `ConfigurationInvalid` if the node has a gate, and this is not it."""
    node = store.latest().find_node(node_id) if store.freshness().cluster_id is not None else None
    if gate.node_id != node_id if gate is not None else node is not None and node.uses_gate:
        raise ConfigurationInvalid(
            f"Copying needs the gate of node {node_id}",
            value=node_id,
            rule="without it, the node does not catch up, and can delete points that it has just stored",
            remedy="pass gate=…; if the database has no gate any more, execute "
            f"etcdmeta.commands.replication.SetGateUse(node_id={node_id}, uses_gate=False) once",
        )


def _cancel_once(task: asyncio.Task[None]) -> None:
    """Cancel the task if that has not been done yet. A second time would interrupt its clean-up."""
    if not task.cancelling():
        task.cancel()
