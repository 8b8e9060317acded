"""A node that missed writes requests copies to itself: rule 5 of "Live writes" in schemas/README.md."""

from __future__ import annotations

import asyncio
import logging
import random
from collections import defaultdict
from collections.abc import Awaitable, Callable, Container, Iterable, Mapping
from contextlib import suppress
from typing import NamedTuple

from etcdmeta.commands.base import Command
from etcdmeta.commands.replication import BeginCatchUp
from etcdmeta.copies.copy_requests import RequestedCopies, RequestedCopy
from etcdmeta.copies.pace import CountWrites
from etcdmeta.copies.times import DEFAULT_TIMES, CopyTimes
from etcdmeta.model.backoff import backoff_delay
from etcdmeta.model.catch_up import LocalFacts, NoCatchUp, why_no_catch_up, why_node_waits
from etcdmeta.model.snapshot import Snapshot
from etcdmeta.model.states import OwnerStatus
from etcdmeta.replication.gate_start import announce_gate
from etcdmeta.store import MetaStore

log = logging.getLogger(__name__)

FIRST_DELAY_SECONDS = 0.5
MAX_DELAY_SECONDS = 60.0
"""Limits of the pause between two tries at one shard."""
FORGET_SECONDS = 60.0
"""The pause starts over when a shard has needed no try for this long."""
_CHECK_SECONDS = 0.5
_ANNOUNCE_SECONDS = 30.0


class _Tries(NamedTuple):
    """The recent tries at one shard. ``seen_attempt``: the owner's attempt whose failure the node has seen last."""

    number: int
    next_at: float
    seen_attempt: int


class CatchingUp:
    """The part of `Copying` that begins these copies, at most ``at_once`` at a time, the newest shards first.

    Shards that keep failing, as on a full disk, take turns until one succeeds, so that they do not flood the ledger.

    ``damaged_shards`` returns those whose damaged parts the node has not removed yet. They must wait. So must those
    with a write in ``count_writes``: that write is stuck, and the next ones would be, too.

    Pass each publication to ``failed``, and then set ``changed``.
    """

    def __init__(
        self,
        store: MetaStore,
        node_id: int,
        running: RequestedCopies,
        commit: Callable[[Command], Awaitable[None]],
        at_once: int,
        monotonic: Callable[[], float],
        damaged_shards: Callable[[], Container[int]] = frozenset,
        count_writes: CountWrites = dict,
        times: CopyTimes = DEFAULT_TIMES,
    ) -> None:
        self._damaged_shards = damaged_shards
        self._count_writes = count_writes
        self.failed = RequestedCopies(store, node_id, OwnerStatus.FAILED)
        self.changed = asyncio.Event()
        self._store = store
        self._node_id = node_id
        self._running = running
        self._commit = commit
        self._at_once = at_once
        self._monotonic = monotonic
        self._tries: dict[int, _Tries] = {}
        self._turn = (0, 0.0)
        """The shard that was tried last although it keeps failing, and the earliest time for the next such try."""
        self._announce_at = 0.0
        self._log = _ReasonLog(node_id, times.log_pause)
        self._node_reason: NoCatchUp | None = None
        """Why all shards had to wait when the node last looked at each of them."""

    async def run(self) -> None:
        """Runs until it is cancelled."""
        while True:
            self.changed.clear()
            await self._announce_gate()
            if (command := self.find_next()) is not None:
                log.info("node %d catches up at shard %d", self._node_id, command.shard_id)
                await self._commit(command)
                continue
            with suppress(TimeoutError):
                async with asyncio.timeout(_CHECK_SECONDS):
                    await self.changed.wait()

    async def _announce_gate(self) -> None:
        """The gate may have started while etcd was read-only, or a restore may have lost the fact."""
        node = self._store.latest().find_node(self._node_id)
        if node is not None and not node.uses_gate and self._announce_at <= self._monotonic():
            self._announce_at = self._monotonic() + _ANNOUNCE_SECONDS
            await asyncio.to_thread(announce_gate, self._store, self._node_id)

    def find_next(self) -> BeginCatchUp | None:
        """The copy to begin now, if any. It counts as tried. If there is none, the log says why."""
        snapshot, now = self._store.latest(), self._monotonic()
        running = {copy.shard.id for copy in self._running.find_all() if copy.is_catch_up}
        is_busy = len(running) >= self._at_once
        node_reason = why_node_waits(snapshot, self._node_id, is_busy=is_busy)
        if node_reason is not None and node_reason is self._node_reason:
            return None  # a busy node is asked at each report of progress, and can have 100,000 waiting shards
        self._tries = {i: tries for i, tries in self._tries.items() if now < tries.next_at + FORGET_SECONDS}
        waiting = [copy for copy in self.failed.find_all() if copy.is_catch_up]
        self._pause_after_new_failures(waiting, now)
        failing = {copy.shard.id for copy in waiting if copy.owner(self._node_id).keeps_failing}
        is_turn_taken = self._turn[0] in failing | running and now < self._turn[1]
        damaged, being_written, reasons = self._damaged_shards(), self._count_writes(), {}
        for copy in sorted(waiting, key=lambda c: (1, c.since) if c.shard.id in failing else (0, -c.group.start)):
            shard_id = copy.shard.id
            tries = self._tries.get(shard_id, _Tries(0, now, copy.attempt))
            local = LocalFacts(
                is_busy=is_busy,
                has_damaged_parts=shard_id in damaged,
                is_others_turn=is_turn_taken and shard_id in failing,
                is_pausing=now < tries.next_at or shard_id in being_written,
            )
            reason = why_no_catch_up(snapshot, copy.shard, copy.owner(self._node_id), local)
            if reason is None:
                self._count_try(shard_id, tries, now, keeps_failing=shard_id in failing)
                return BeginCatchUp(shard_id=shard_id, source=_choose_source(snapshot, copy), target=self._node_id)
            reasons[shard_id] = reason
        self._node_reason = node_reason if reasons else None
        self._log.note(reasons, now)
        return None

    def _pause_after_new_failures(self, waiting: Iterable[RequestedCopy], now: float) -> None:
        """The pause counts from the failure. A slow owner that rejoined at once would stall every write again."""
        for copy in waiting:
            tries = self._tries.get(copy.shard.id)
            if tries is not None and tries.seen_attempt != copy.attempt:
                next_at = now + max(FIRST_DELAY_SECONDS, _choose_pause(tries.number))
                self._tries[copy.shard.id] = _Tries(tries.number, next_at, copy.attempt)

    def _count_try(self, shard_id: int, tries: _Tries, now: float, *, keeps_failing: bool) -> None:
        number = tries.number + 1
        self._tries[shard_id] = _Tries(number, now + _choose_pause(number), tries.seen_attempt)
        if keeps_failing:
            self._turn = shard_id, now + MAX_DELAY_SECONDS / 2


def _choose_pause(tries: int) -> float:
    return backoff_delay(tries, random.uniform(0.5, 1), first=FIRST_DELAY_SECONDS, maximum=MAX_DELAY_SECONDS)


def _choose_source(snapshot: Snapshot, copy: RequestedCopy) -> int:
    """If possible, one whose storage answers, and another one than at the last try."""
    sources = [owner.node_id for owner in copy.shard.intact_owners(snapshot)]
    return min(sources, key=lambda source: (snapshot.storage_hangs(source), source == copy.source, random.random()))


class _ReasonLog:
    """Logs why shards wait, whenever that changes. All shards with the same new reason share one line."""

    def __init__(self, node_id: int, pause: float) -> None:
        self._pause = pause
        self._node_id = node_id
        self._logged: dict[int, NoCatchUp] = {}
        self._quiet_until: dict[NoCatchUp, float] = {}

    def note(self, reasons: Mapping[int, NoCatchUp], now: float) -> None:
        """``reasons``: those of all waiting shards, by id."""
        self._logged = {shard_id: reason for shard_id, reason in self._logged.items() if shard_id in reasons}
        changed: defaultdict[NoCatchUp, list[int]] = defaultdict(list)
        for shard_id, reason in reasons.items():
            if self._logged.get(shard_id) is not reason and self._quiet_until.get(reason, now) <= now:
                changed[reason].append(shard_id)
        for reason, shard_ids in changed.items():
            more = f" and {len(shard_ids) - 1:,} more" if len(shard_ids) > 1 else ""
            log.info("node %d does not catch up at shard %d%s now: %s", self._node_id, shard_ids[0], more, reason)
            self._logged |= dict.fromkeys(shard_ids, reason)
            self._quiet_until[reason] = now + self._pause
