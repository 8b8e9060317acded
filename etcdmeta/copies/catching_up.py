"""A node that missed writes requests copies to itself: rule 5 of "Live writes" in schemas/README.md."""

from __future__ import annotations

import logging
import random
from collections import defaultdict
from collections.abc import Container, Iterable, Mapping
from typing import NamedTuple

from etcdmeta.commands.replication import BeginCatchUp
from etcdmeta.copies.context import JobContext
from etcdmeta.copies.copy_requests import RequestedCopies, RequestedCopy
from etcdmeta.copies.job import NodeJob, Sleep, Urgency
from etcdmeta.copies.mark_pauses import MarkPauses
from etcdmeta.copies.retries import Retries
from etcdmeta.errors import NotFound
from etcdmeta.model.catch_up import LocalFacts, NoCatchUp, why_no_catch_up, why_node_waits
from etcdmeta.model.doubts import list_sources
from etcdmeta.model.snapshot import Snapshot
from etcdmeta.model.states import OwnerStatus
from etcdmeta.replication.gate_start import announce_gate
from etcdmeta.store.listeners import Publication

log = logging.getLogger(__name__)


class _Turn(NamedTuple):
    """``shard_id`` was tried last among the shards that keep failing. The next of them may be tried at ``ends_at``."""

    shard_id: int
    ends_at: float


class _Place(NamedTuple):
    """The order in which waiting shards are tried. The fields are compared in turn, and the lower value comes first."""

    keeps_failing: bool
    time: int


class _Drawbacks(NamedTuple):
    """The order in which sources are chosen. The fields are compared in turn, and the lower value comes first."""

    is_unusable: bool
    was_last_source: bool
    lot: float


class CatchingUp(NodeJob):
    """Begins the copies by which the node catches up, at most ``at_once`` at a time, the newest shards first.

    `Copier` keeps ``running`` current.

    Shards that keep failing, as on a full disk, take turns until one succeeds, so that they do not flood the ledger.

    A shard waits until its damaged parts are removed. It also waits while one of its writes is inside the gate: that
    write is stuck, and the next ones would be, too.
    """

    NAME = "catching up"

    def __init__(self, context: JobContext, running: RequestedCopies, at_once: int) -> None:
        super().__init__(context)
        times = context.times
        self.failed = RequestedCopies(context.store, context.node_id, OwnerStatus.FAILED)
        self._running = running
        self._at_once = at_once
        self._tries: Retries[int] = Retries(times.first_retry, times.longest_retry)
        """Each try counts as a failure, because an owner that has caught up may be marked again at once.

        The circumstances are the owner's attempt whose failure the node has seen last.
        """
        self._marks = MarkPauses(context.node_id, times)
        self._turn = _Turn(shard_id=0, ends_at=0.0)
        self._turn_seconds = times.longest_retry / 2
        self._announce_at = 0.0
        self._log = _ReasonLog(context.node_id, times.log_pause)
        self._node_reason: NoCatchUp | None = None
        """Why all shards had to wait when the node last looked at each of them."""

    def notice(self, publication: Publication) -> Urgency:
        may_concern_copy = self.failed.on_publication(publication)
        node = publication.snapshot.find_node(self._context.node_id)
        must_announce = node is not None and not node.uses_gate
        return Urgency.USUAL if may_concern_copy or must_announce else Urgency.NONE

    async def step(self) -> Sleep:
        """Begins the next copy, if one is due."""
        await self._announce_gate()
        command = await self._context.threads.run(self.find_next)
        if command is None:
            return Sleep(self._context.times.check)
        log.info("node %d catches up at shard %d", self._context.node_id, command.shard_id)
        await self._context.commits.commit(command)
        return Sleep(0)

    async def _announce_gate(self) -> None:
        """Records that the node uses the gate, if the metadata does not say so.

        The gate may have started while etcd was read-only, or a restore may have lost the fact.
        """
        context = self._context
        node, now = context.store.latest().find_node(context.node_id), context.monotonic()
        if node is not None and not node.uses_gate and self._announce_at <= now:
            self._announce_at = now + self._turn_seconds
            await self._context.threads.run(announce_gate, context.store, context.node_id)

    def find_next(self) -> BeginCatchUp | None:
        """Chooses the copy to begin now, which counts as tried. If there is none, the log says why.

        This looks at all waiting shards, so a step calls it in a thread.
        """
        context, node_id = self._context, self._context.node_id
        snapshot, now = context.store.latest(), context.monotonic()
        running = {copy.shard.id for copy in self._running.find_all() if copy.is_catch_up}
        is_busy = len(running) >= self._at_once
        node_reason = why_node_waits(snapshot, node_id, is_busy=is_busy)
        if node_reason is not None and node_reason is self._node_reason:
            return None  # a busy node is asked at each report of progress, and can have 100,000 waiting shards
        waiting = [copy for copy in self.failed.find_all() if copy.is_catch_up]
        self._update_pauses(waiting, running, now)
        self._marks.update(waiting, running, now)
        failing = {copy.shard.id for copy in waiting if copy.owner(node_id).keeps_failing}
        is_turn_taken = self._turn.shard_id in failing | running and now < self._turn.ends_at
        damaged, being_written = context.damaged_shards(), context.count_writes()
        reasons: dict[int, NoCatchUp] = {}
        for copy in sorted(waiting, key=lambda copy: _find_place(copy, keeps_failing=copy.shard.id in failing)):
            shard_id = copy.shard.id
            is_pausing = self._tries.is_pausing(shard_id, now) or self._marks.is_pausing(shard_id, now)
            if is_pausing and self._marks.has_paused_briefly(shard_id, now):
                is_pausing = not _refuses_writes(snapshot, copy)
            local = LocalFacts(
                is_busy=is_busy,
                has_damaged_parts=shard_id in damaged,
                is_others_turn=is_turn_taken and shard_id in failing,
                is_marked_often=is_pausing and self._marks.is_pausing(shard_id, now),
                is_pausing=is_pausing or shard_id in being_written,
            )
            reason = why_no_catch_up(snapshot, copy.shard, copy.owner(node_id), local)
            if reason is None:
                self._tries.note_failure(shard_id, now, circumstances=copy.attempt)
                self._marks.note_try(shard_id)
                if shard_id in failing:
                    self._turn = _Turn(shard_id, ends_at=now + self._turn_seconds)
                return BeginCatchUp(shard_id=shard_id, source=_choose_source(snapshot, copy), target=node_id)
            reasons[shard_id] = reason
        self._node_reason = node_reason if reasons else None
        self._log.note(reasons, now)
        return None

    def _update_pauses(self, waiting: Iterable[RequestedCopy], running: Container[int], now: float) -> None:
        """A pause counts from the failure. A slow owner that rejoined at once would stall every write again.

        The pauses of a shard start over when it has needed no try for as long as the longest one. The time that
        a try itself takes does not count for that.
        """
        for copy in waiting:
            last_try = self._tries.get(copy.shard.id)
            if last_try is not None and last_try.circumstances != copy.attempt:
                self._tries.restart_pause(copy.shard.id, now, circumstances=copy.attempt)
        self._tries.keep_only(lambda shard_id, retry: shard_id in running or now < retry.due_at + self._tries.longest)


def _refuses_writes(snapshot: Snapshot, copy: RequestedCopy) -> bool:
    """Whether too few owners serve the shard for a write that names no ``min_copies``."""
    try:
        replicas = snapshot.policy_of(copy.group).replicas
    except NotFound:
        return False  # the copy is from another snapshot
    return len(copy.shard.serving_owners(snapshot)) < copy.shard.min_copies(replicas)


def _find_place(copy: RequestedCopy, *, keeps_failing: bool) -> _Place:
    if keeps_failing:
        return _Place(keeps_failing, time=copy.since)  # the one that has waited longest
    return _Place(keeps_failing, time=-copy.group.start)  # the newest data


def _choose_source(snapshot: Snapshot, copy: RequestedCopy) -> int:
    """If possible, one whose node can be a source, and another one than at the last try."""

    def find_drawbacks(source: int) -> _Drawbacks:
        is_unusable = not snapshot.capabilities(source).is_source
        return _Drawbacks(is_unusable, was_last_source=source == copy.source, lot=random.random())

    return min((owner.node_id for owner in list_sources(snapshot, copy.shard)), key=find_drawbacks)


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
