"""A node that missed writes requests copies to itself: rule 5 of "Live writes" in schemas/README.md."""

from __future__ import annotations

import asyncio
import logging
import random
from collections.abc import Awaitable, Callable, Container
from contextlib import suppress

from etcdmeta.commands.base import Command
from etcdmeta.commands.replication import BeginCatchUp
from etcdmeta.model.backoff import backoff_delay
from etcdmeta.model.snapshot import Snapshot
from etcdmeta.model.states import OwnerStatus
from etcdmeta.replication.gate_start import announce_gate
from etcdmeta.services.copy_requests import RequestedCopies, RequestedCopy, is_copied_by_plan, is_useless
from etcdmeta.store import MetaStore

log = logging.getLogger(__name__)

FIRST_DELAY_SECONDS = 0.5
MAX_DELAY_SECONDS = 60.0
"""Limits of the pause between the beginnings of two tries at one shard."""
FORGET_SECONDS = 60.0
"""The pause starts over when a shard has needed no try for this long."""
_CHECK_SECONDS = 0.5
_ANNOUNCE_SECONDS = 30.0


class CatchingUp:
    """The part of `Copying` that begins these copies, at most ``at_once`` at a time, the newest shards first.

    Shards that keep failing, as on a full disk, take turns until one succeeds, so that they do not flood the ledger.

    ``damaged_shards`` returns those whose damaged parts the node has not removed yet. They must wait.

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
    ) -> None:
        self._damaged_shards = damaged_shards
        self.failed = RequestedCopies(store, node_id, OwnerStatus.FAILED)
        self.changed = asyncio.Event()
        self._store = store
        self._node_id = node_id
        self._running = running
        self._commit = commit
        self._at_once = at_once
        self._monotonic = monotonic
        self._tries: dict[int, tuple[int, float]] = {}
        """By shard: the number of tries, and the earliest time of the next."""
        self._turn = (0, 0.0)
        """The shard that was tried last although it keeps failing, and the earliest time for the next such try."""
        self._announce_at = 0.0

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
        """The copy to begin now, if any. It counts as tried."""
        snapshot, now = self._store.latest(), self._monotonic()
        running = {copy.shard.id for copy in self._running.find_all() if copy.is_catch_up}
        if len(running) >= self._at_once or snapshot.is_live(self._node_id) is False:
            return None
        damaged = self._damaged_shards()
        waiting = [copy for copy in self.failed.find_all() if copy.is_catch_up and copy.shard.id not in damaged]
        self._tries = {shard_id: tries for shard_id, tries in self._tries.items() if now < tries[1] + FORGET_SECONDS}
        failing = {c.shard.id for c in waiting if (owner := c.shard.owner(self._node_id)) and owner.keeps_failing}
        if self._turn[0] in failing | running and now < self._turn[1]:
            waiting = [copy for copy in waiting if copy.shard.id not in failing]
        for copy in sorted(waiting, key=lambda c: (1, c.since) if c.shard.id in failing else (0, -c.group.start)):
            count, next_try = self._tries.get(copy.shard.id, (0, now))
            if next_try <= now and (source := self._choose_source(snapshot, copy)):
                jitter = random.uniform(0.5, 1)
                delay = backoff_delay(count + 1, jitter, first=FIRST_DELAY_SECONDS, maximum=MAX_DELAY_SECONDS)
                self._tries[copy.shard.id] = count + 1, now + delay
                if copy.shard.id in failing:
                    self._turn = copy.shard.id, now + MAX_DELAY_SECONDS / 2
                return BeginCatchUp(shard_id=copy.shard.id, source=source, target=self._node_id)
        return None

    def _choose_source(self, snapshot: Snapshot, copy: RequestedCopy) -> int:
        """If possible, another one than at the last try. 0 if there is none, or if the node must not begin the copy."""
        if is_useless(snapshot, copy, self._node_id) or is_copied_by_plan(snapshot, copy, self._node_id):
            return 0
        sources = [owner.node_id for owner in copy.shard.intact_owners(snapshot)]
        return min(sources, key=lambda source: (source == copy.source, random.random()), default=0)
