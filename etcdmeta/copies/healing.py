"""Heals the copies that a database has reported to its gate: steps 2 and 3 of "Checked copies" (schemas/README.md)."""

from __future__ import annotations

import asyncio
import logging
import random
import time
from collections import Counter
from collections.abc import Awaitable, Callable, Iterator, Mapping
from contextlib import AbstractAsyncContextManager, ExitStack
from functools import partial
from typing import Protocol, runtime_checkable

from etcdmeta.commands.base import Command
from etcdmeta.commands.damage import CountStart, EndDamage, ReportDamage
from etcdmeta.commands.replication import Mark
from etcdmeta.copies.cancellation import fail_if_cancelled_within
from etcdmeta.copies.file_inventory import NodeFiles, read_as_member
from etcdmeta.errors import EtcdMetaError, StoreClosed, UnknownCommand
from etcdmeta.model.backoff import backoff_delay
from etcdmeta.model.damage import may_salvage, must_step_back
from etcdmeta.model.entities import Shard, ShardOwner
from etcdmeta.model.files_after_restore_rules import find_owner
from etcdmeta.model.moves import find_live_shard
from etcdmeta.model.snapshot import Snapshot
from etcdmeta.records.codec import parse_group
from etcdmeta.replication.marks import commit_marks, format_reason

log = logging.getLogger(__name__)

_CHECK_SECONDS = 0.2
_MAX_DELAY_SECONDS = 30.0
_MAX_REPORT_DELAY_SECONDS = 2.0
_OLD_AGENT_SECONDS = 60.0
"""How often the node tries to count its start through an agent that does not know the command."""
_REPORTS_PER_COMMIT = 16
_PAUSE_PER_CHECK = 4
_UNOWNED = -1
"""Stands for all shards that the node does not own, among the ids of those whose healing has failed."""
_OLD_DISK = "the disk is older than the node's last start"


@runtime_checkable
class DamageGate(Protocol):
    """What `Healing` needs of a `Gate`, which describes the methods."""

    def report_damage(self, shard_id: int, reason: str, *, is_partial: bool = False) -> None: ...

    def damaged_shards(self) -> Mapping[int, str]: ...

    def salvage(self, shard_id: int) -> AbstractAsyncContextManager[int]: ...

    def has_missed_a_start(self, snapshot: Snapshot) -> bool: ...

    def count_start(self, snapshot: Snapshot) -> int: ...


class Healing:
    """The part of `Copying` that reports damage to the cluster, and has the damaged parts removed.

    After that, the owner catches up like any other that was marked. ``salvage`` is `ShardTransfer.salvage`. ``commit``
    repeats a command until it is committed or refused.
    """

    def __init__(
        self,
        files: NodeFiles,
        gate: DamageGate,
        salvage: Callable[[int], Awaitable[None]],
        commit: Callable[[Command], Awaitable[None]],
    ) -> None:
        self._files = files
        self._gate = gate
        self._salvage = salvage
        self._commit = commit
        self._scanned_in: int | None = None
        """The epoch in which all shards were searched for recorded damage."""
        self._unhealed: set[int] = set()
        """Shards whose record may still say that this node's copy is damaged, whether or not the gate does."""
        self._salvaging: set[int] = set()
        self._tasks: dict[int, asyncio.Task[None]] = {}
        """By shard id, the running work. There is more than one only if the others have taken very long."""
        self._is_agent_old = False
        self._failures: Counter[int] = Counter()
        self._next_tries: dict[int, float] = {}
        self._leftovers: set[int] = set()
        """Damaged shards that the node does not own, and of which it has files. They wait for their deletion."""

    async def run(self) -> None:
        """Runs until it is cancelled. Raises `StoreClosed`."""
        # Reports have a task of their own, because salvaging a large shard takes long.
        tasks = [asyncio.ensure_future(part) for part in (self._keep_reporting(), self._keep_salvaging())]
        if self._files.sharing is not None:
            tasks.append(asyncio.ensure_future(self._count_start()))
        try:
            await asyncio.gather(*tasks)
        finally:
            tasks += self._tasks.values()
            for task in tasks:
                task.cancel()
            await asyncio.wait(tasks)

    # --- Step back

    async def _keep_reporting(self) -> None:
        failures, last_problem = 0, ""
        while True:
            pause = _CHECK_SECONDS
            try:
                if self._gate.damaged_shards():
                    began = time.monotonic()
                    await asyncio.to_thread(self._report)
                    pause = _pause_after(began)
                failures, last_problem = 0, ""
            except StoreClosed:
                raise
            except EtcdMetaError as error:
                if error.message != last_problem:
                    log.warning("cannot report damaged shards yet: %s", error.message)
                failures, last_problem = failures + 1, error.message
                pause += backoff_delay(failures, random.random(), first=0.2, maximum=_MAX_REPORT_DELAY_SECONDS)
            await asyncio.sleep(pause)

    def _report(self) -> None:
        files = self._files
        snapshot = files.store.latest()
        reports = [
            ReportDamage(shard_id=shard_id, node_id=files.node_id, reason=reason)
            for shard_id, reason in self._gate.damaged_shards().items()
            if shard_id not in self._salvaging and self._must_report(snapshot, shard_id)
        ]
        for start in range(0, len(reports), _REPORTS_PER_COMMIT):
            try:
                files.store.execute_all(reports[start : start + _REPORTS_PER_COMMIT], fence=files.fence())
            except UnknownCommand:  # an older agent commits for this node, so the screens cannot say "damaged"
                self._is_agent_old = True
                self._mark(snapshot, [report.shard_id for report in reports], "damaged")
                raise

    def _must_report(self, snapshot: Snapshot, shard_id: int) -> bool:
        found = self._find_own_copy(snapshot, shard_id)
        if found is None:
            return False
        shard, owner = found
        return not owner.damage or must_step_back(snapshot, shard, owner)

    def _mark(self, snapshot: Snapshot, shard_ids: list[int], reason: str) -> None:
        """Marks this node at those of the shards that have an intact owner elsewhere."""
        node_id, marks = self._files.node_id, []
        for shard, owner in filter(None, (self._find_own_copy(snapshot, shard_id) for shard_id in shard_ids)):
            if others := [other.node_id for other in shard.intact_owners() if other.node_id != node_id]:
                marks.append(Mark(shard.id, owner.attempt, others[0]))
        commit_marks(self._files.store, node_id, marks, reason, lambda: None)

    # --- Remove the damaged parts

    async def _keep_salvaging(self) -> None:
        while True:
            pause, is_scanned = _CHECK_SECONDS, self._scanned_in == self._files.store.latest().position.epoch
            if self._gate.damaged_shards() or self._unhealed or not is_scanned:
                began = time.monotonic()
                owned, unowned = await asyncio.to_thread(self._find_work)
                pause = _pause_after(began)
                for shard_id in sorted(owned, reverse=True):  # the newest data first
                    await self._run_in_turn(shard_id, partial(self._heal, shard_id))
                if unowned:
                    await self._run_in_turn(_UNOWNED, partial(self._forget_those_without_files, unowned))
            await asyncio.sleep(pause)

    async def _run_in_turn(self, shard_id: int, work: Callable[[], Awaitable[None]]) -> None:
        """Returns when the work has ended, or has taken so long that the next shard may begin. Raises `StoreClosed`."""
        self._forget_ended_tasks()
        if shard_id not in self._tasks:
            task = self._tasks[shard_id] = asyncio.ensure_future(self._try(shard_id, work))
            await asyncio.wait([task], timeout=self._files.times.stall * len(self._tasks))
            self._forget_ended_tasks()

    def _forget_ended_tasks(self) -> None:
        for shard_id in [shard_id for shard_id, task in self._tasks.items() if task.done()]:
            self._tasks.pop(shard_id).result()

    def _find_work(self) -> tuple[list[int], list[int]]:
        """The damaged shards that can be salvaged now, and those that the node does not own."""
        snapshot, now = self._files.store.latest(), time.monotonic()
        if snapshot.has_unaccepted_restore or snapshot.unreadable:
            return [], []
        self._adopt_recorded_damage(snapshot)
        damaged = self._gate.damaged_shards()
        self._leftovers.intersection_update(damaged)
        owned, unowned = [], []
        for shard_id in damaged:
            if self._find_own_copy(snapshot, shard_id) is None:
                if shard_id not in self._leftovers and self._next_tries.get(_UNOWNED, now) <= now:
                    unowned.append(shard_id)
            elif self._may_salvage(snapshot, shard_id) and self._next_tries.get(shard_id, now) <= now:
                owned.append(shard_id)
        return owned, unowned

    def _adopt_recorded_damage(self, snapshot: Snapshot) -> None:
        """Only a shard that the gate calls damaged is healed.

        The gate may have lost its list. It also forgets a shard after its salvage, and an operator may then force the
        owner to active before it has caught up.
        """
        if self._scanned_in != snapshot.position.epoch:
            self._unhealed.update(_find_shards_with_damage(snapshot))
            self._scanned_in = snapshot.position.epoch
        known = self._gate.damaged_shards()
        for shard_id in self._unhealed.difference(known):
            owner = find_owner(snapshot, self._files.node_id, shard_id)
            if owner is None or not owner.damage or find_live_shard(snapshot, shard_id) is None:
                self._unhealed.discard(shard_id)
            elif owner.serves:
                self._gate.report_damage(shard_id, owner.damage)

    def _may_salvage(self, snapshot: Snapshot, shard_id: int) -> bool:
        found = self._find_own_copy(snapshot, shard_id)
        if found is None:
            return False
        shard, owner = found
        is_recorded = bool(owner.damage) or self._is_agent_old  # otherwise the history would never show the damage
        return is_recorded and may_salvage(snapshot, shard, owner)

    async def _try(self, shard_id: int, work: Callable[[], Awaitable[None]]) -> None:
        try:
            await fail_if_cancelled_within(work())
        except StoreClosed:
            raise
        except Exception as error:  # noqa: BLE001 - the transfer may raise anything
            what = "look at damaged files" if shard_id == _UNOWNED else f"remove the damaged parts of shard {shard_id}"
            log.warning("cannot %s yet: %s", what, format_reason(error))
            self._failures[shard_id] += 1
            delay = backoff_delay(self._failures[shard_id], 1.0, first=1.0, maximum=_MAX_DELAY_SECONDS)
            self._next_tries[shard_id] = time.monotonic() + delay
        else:
            self._failures.pop(shard_id, None)
            self._next_tries.pop(shard_id, None)

    async def _heal(self, shard_id: int) -> None:
        files = self._files
        with files.reserve(shard_id) as is_reserved:
            if not is_reserved:
                return
            # Check again, because the shards before this one may have taken a long time.
            snapshot = await asyncio.to_thread(read_as_member, files.store, files.node_id, files.fence)
            owner = find_owner(snapshot, files.node_id, shard_id)
            if owner is None or not self._may_salvage(snapshot, shard_id):
                return
            self._unhealed.add(shard_id)
            try:
                async with self._gate.salvage(shard_id):
                    self._salvaging.add(shard_id)
                    log.info("removing the damaged parts of shard %d", shard_id)
                    await self._salvage(shard_id)
            finally:
                self._salvaging.discard(shard_id)
        if owner.damage_accepted:
            await self._commit(EndDamage(shard_id=shard_id, node_id=files.node_id, attempt=owner.attempt))

    async def _forget_those_without_files(self, shard_ids: list[int]) -> None:
        """Somebody may have deleted files that the node no longer needs. A drop ends the damage."""
        with ExitStack() as reservations:  # so that no copy can bring new files after the list was made
            reserved = {i for i in shard_ids if reservations.enter_context(self._files.reserve(i))}
            with_files = reserved.intersection(await self._files.shards())
            self._leftovers |= with_files
            for shard_id in reserved - with_files:
                await self._files.drop(shard_id)

    def _find_own_copy(self, snapshot: Snapshot, shard_id: int) -> tuple[Shard, ShardOwner] | None:
        found = find_live_shard(snapshot, shard_id)
        if found is None:
            return None
        _, shard = found
        owner = shard.owner(self._files.node_id)
        return None if owner is None else (shard, owner)

    # --- An older image of the disk

    async def _count_start(self) -> None:
        starts, failures = 0, 0
        while True:
            try:
                starts = starts or await asyncio.to_thread(self._count_on_disk)
                await asyncio.to_thread(self._count_in_etcd, starts)
                return
            except StoreClosed:
                raise
            except UnknownCommand:
                await asyncio.sleep(_OLD_AGENT_SECONDS)
            except EtcdMetaError as error:
                if not failures:
                    log.info("cannot count the start of node %d yet: %s", self._files.node_id, error.message)
                failures += 1
                await asyncio.sleep(backoff_delay(failures, random.random(), first=0.2, maximum=_MAX_DELAY_SECONDS / 6))

    def _count_on_disk(self) -> int:
        """The disk comes first, so that its number is never below that in etcd unless it is an older image."""
        files = self._files
        snapshot = read_as_member(files.store, files.node_id, files.fence)
        if self._gate.has_missed_a_start(snapshot):
            log.error("%s, so node %d does not trust its copies", _OLD_DISK, files.node_id)
            self._mark(snapshot, self._find_copies_in_use(snapshot), _OLD_DISK)
            snapshot = read_as_member(files.store, files.node_id, files.fence)
            for shard_id in self._find_copies_in_use(snapshot):
                self._gate.report_damage(shard_id, _OLD_DISK)
        return self._gate.count_start(snapshot)

    def _find_copies_in_use(self, snapshot: Snapshot) -> list[int]:
        return [shard.id for _, shard, owner in snapshot.shards_of(self._files.node_id) if owner.in_write_set]

    def _count_in_etcd(self, starts: int) -> None:
        self._files.store.execute(CountStart(node_id=self._files.node_id, starts=starts), fence=self._files.fence())


def _pause_after(began: float) -> float:
    """With many damaged shards, looking at all of them must not take the whole time."""
    return min(max(_CHECK_SECONDS, _PAUSE_PER_CHECK * (time.monotonic() - began)), _MAX_REPORT_DELAY_SECONDS)


def _find_shards_with_damage(snapshot: Snapshot) -> Iterator[int]:
    """Reads the groups as messages, because models of all of them would need too much memory."""
    for value, *_ in snapshot.tables.groups.values():
        for shard in parse_group(value).shards:
            if any(owner.damage for owner in shard.owners):
                yield shard.id
