"""`PlanScheduler`: decides which moves of a plan take their next step now, within the limits of the plan.

It has no I/O and no clock. `etcdmeta.services.applier` passes it the changes, takes the steps that are due and
reports their results.

A plan can have 200,000 moves, so they are assessed once at the start. Later, a change of a shard group only concerns
the moves of its shards. Moves whose copy could start wait in a queue for their target node. If no allowed source can
start another copy, they wait in a queue for the best source.
"""

from __future__ import annotations

import heapq
from collections import Counter, defaultdict, deque
from collections.abc import Collection, Iterable, Iterator, Mapping
from dataclasses import dataclass, field
from enum import Enum, auto
from typing import NamedTuple

from etcdmeta.model.backoff import backoff_delay
from etcdmeta.model.copy_space import bytes_missing, bytes_needed, is_known_to_fit
from etcdmeta.model.entities import MAX_FAILED_COPIES
from etcdmeta.model.moves import (
    SETTLED_MOVE_STATES,
    CopyLoad,
    MoveState,
    MoveStep,
    allowed_sources,
    assess_move,
    available_sources,
    choose_source,
    needs_new_target,
)
from etcdmeta.model.plans import Move, MovePlan, PlanState
from etcdmeta.model.snapshot import Snapshot
from etcdmeta.model.states import OwnerStatus

MAX_RETRY_DELAY_SECONDS = 30.0


@dataclass(frozen=True, slots=True)
class RetryPolicy:
    """When failed steps and copies are tried again.

    The delay before the second try is ``first_delay`` seconds. It doubles with each further try. Nothing is given
    up. But the copies to one node that keep failing take turns, so that the ledger does not grow with their number.
    """

    first_delay: float = 1.0

    def delay_after(self, tries: int) -> float:
        """The delay in seconds after this number of failed tries."""
        return backoff_delay(tries, 1.0, first=self.first_delay, maximum=MAX_RETRY_DELAY_SECONDS)


class ScheduledStep(NamedTuple):
    """The next step of a move, to be committed with the command `AdvanceMove`.

    ``source`` is the node to copy the shard from, or 0 if the step does not start a copy.
    """

    plan_id: int
    move_number: int
    source: int = 0


class _MoveQueue(Enum):
    """Where a move that is neither settled nor in progress waits."""

    READY = auto()  # its next step is not a copy, so the limits do not apply
    WAITING_FOR_TARGET = auto()  # its copy can start when the limits allow it
    WAITING_FOR_SOURCE = auto()  # its target was free, but no source
    BLOCKED = auto()  # it cannot continue, or its copy is running: it waits for a change in the metadata
    RETRY_LATER = auto()  # the last try has failed


@dataclass(slots=True)
class PlanScheduler:
    """The remaining work of one plan. Not thread-safe.

    Moves are identified by their number in the plan. ``in_progress`` has the steps that are being committed, and
    ``finishing`` is True while the end of the plan is. ``must_check_targets`` is True if moves may need new targets;
    the caller resets it. Times are in seconds of a monotonic clock.
    """

    plan: MovePlan
    moves: tuple[Move, ...]
    retries: RetryPolicy = field(default_factory=RetryPolicy)
    in_progress: dict[int, ScheduledStep] = field(default_factory=dict)
    finishing: bool = False
    must_check_targets: bool = False
    _queue_of_move: dict[int, _MoveQueue] = field(default_factory=dict)
    _moves_by_group: dict[int, list[int]] = field(default_factory=dict)
    # The queues may contain moves that are no longer in them according to ``_queue_of_move``. These are skipped.
    _ready: deque[int] = field(default_factory=deque)
    _waiting_for_target: defaultdict[int, deque[int]] = field(default_factory=lambda: defaultdict(deque))
    _waiting_for_source: defaultdict[int, deque[int]] = field(default_factory=lambda: defaultdict(deque))
    # By target, the blocked moves that could begin as a last resort, each with the bytes that it seems to need.
    _last_resorts: defaultdict[int, dict[int, int]] = field(default_factory=lambda: defaultdict(dict))
    _retry_times: list[tuple[float, int]] = field(default_factory=list)  # a heap
    _retry_at: dict[int, float] = field(default_factory=dict)
    _last_turn: dict[int, float] = field(default_factory=dict)  # by target whose copies keep failing
    _failed_tries: Counter[int] = field(default_factory=Counter)
    _failing: set[int] = field(default_factory=set)
    _assessed: set[int] = field(default_factory=set)  # since the last call of `groups_changed`

    @classmethod
    def from_snapshot(
        cls,
        snapshot: Snapshot,
        plan: MovePlan,
        now: float,
        retries: RetryPolicy,
        in_progress: Mapping[int, ScheduledStep] | None = None,
    ) -> PlanScheduler:
        """Assess all moves of the plan. ``in_progress`` has the steps that are already being committed."""
        scheduler = cls(plan, snapshot.plan_moves(plan.id), retries, dict(in_progress or {}), must_check_targets=True)
        for number, move in enumerate(scheduler.moves):
            group_id = snapshot.tables.shards.get(move.shard_id)
            if group_id is not None:
                scheduler._moves_by_group.setdefault(group_id, []).append(number)
            if number not in scheduler.in_progress:
                scheduler._assess(snapshot, number, now, is_retry=True)
        return scheduler

    @property
    def is_finished(self) -> bool:
        """Whether all moves are settled, so that the plan can end."""
        return not (self._queue_of_move or self.in_progress or self.finishing or self.must_check_targets)

    @property
    def next_retry_at(self) -> float | None:
        """The time of the next retry. None if no move waits for one."""
        return self._retry_times[0][0] if self._retry_times else None

    # --- Taking steps

    def take_steps(self, snapshot: Snapshot, load: CopyLoad, count: int, now: float) -> list[ScheduledStep]:
        """At most ``count`` steps to commit now. They become ``in_progress``. Their copies are added to ``load``."""
        while self._retry_times and self._retry_times[0][0] <= now:
            time, number = heapq.heappop(self._retry_times)
            if self._queue_of_move.get(number) is _MoveQueue.RETRY_LATER and self._retry_at[number] == time:
                self._assess(snapshot, number, now, is_retry=True)
        steps: list[ScheduledStep] = []
        while self._ready and len(steps) < count:
            number = self._ready.popleft()
            if self._queue_of_move.get(number) is _MoveQueue.READY:
                steps.append(self._start_step(number, 0))
        self._requeue_for_free_sources(load)
        for target in [target for target, queue in self._waiting_for_target.items() if queue]:
            while len(steps) < count and not load.limit_reason(self.plan.limits, target=target, fits=True):
                step = self._take_copy_to(snapshot, target, load, now)
                if step is None:
                    break
                steps.append(step)
        return steps

    def take_last_resorts(
        self, snapshot: Snapshot, load: CopyLoad, count: int, schedulers: Collection[PlanScheduler]
    ) -> list[ScheduledStep]:
        """Like `take_steps`, for copies that are not expected to fit. They may be far smaller than their sources.

        A target gets the smallest one, if none of the ``schedulers`` has another copy for it.
        """
        steps: list[ScheduledStep] = []
        if self.must_check_targets:
            return steps  # Another node may have room.
        for target, sizes in self._last_resorts.items():
            if len(steps) >= count or load.limit_reason(self.plan.limits):
                break
            if not sizes or load.per_target[target]:
                continue
            number = min(sizes, key=sizes.__getitem__)
            move = self.moves[number]
            best = choose_source(snapshot, move, load)
            source = 0 if best is None else self._choose_free_source(snapshot, move, best, load)
            if source and not any(scheduler.has_queued_copy(target) for scheduler in schedulers):
                load.add(source, target, sizes.pop(number))
                steps.append(self._start_step(number, source))
        return steps

    def has_queued_copy(self, target: int) -> bool:
        """Whether a copy to this node waits only for the limits."""
        queues = (_MoveQueue.WAITING_FOR_TARGET, _MoveQueue.WAITING_FOR_SOURCE)
        queued = (number for number, queue in self._queue_of_move.items() if queue in queues)
        return any(self.moves[number].to_node == target for number in queued)

    def starting_copies(self) -> Iterator[tuple[Move, ScheduledStep]]:
        """The copies whose start is being committed."""
        return ((self.moves[number], step) for number, step in self.in_progress.items() if step.source)

    def _start_step(self, number: int, source: int) -> ScheduledStep:
        step = ScheduledStep(self.plan.id, number, source)
        self._queue_of_move.pop(number, None)
        self.in_progress[number] = step
        return step

    def _take_copy_to(self, snapshot: Snapshot, target: int, load: CopyLoad, now: float) -> ScheduledStep | None:
        """The first copy in the target's queue that can start.

        Moves before it, for which no source is free, go into the queue of their best source.
        """
        queue = self._waiting_for_target[target]
        while queue:
            number = queue.popleft()
            move = self.moves[number]
            if self._queue_of_move.get(number) is not _MoveQueue.WAITING_FOR_TARGET or move.to_node != target:
                continue
            best = choose_source(snapshot, move, load)
            if best is None or assess_move(snapshot, self.plan, move).next_step is not MoveStep.BEGIN_COPY:
                self._assess(snapshot, number, now)
                if self._queue_of_move.get(number) is _MoveQueue.WAITING_FOR_TARGET:
                    return None  # it is at the end of the queue again
                continue
            if bytes_missing(snapshot, move, reserved=load.reserved_bytes[target]):
                queue.appendleft(number)  # It fits only without the running copies, so their end decides.
                return None
            if load.limit_reason(self.plan.limits, target=target, fits=is_known_to_fit(snapshot, move)):
                queue.appendleft(number)
                return None
            source = self._choose_free_source(snapshot, move, best, load)
            if not source:
                self._queue_of_move[number] = _MoveQueue.WAITING_FOR_SOURCE
                self._waiting_for_source[best].append(number)
                continue
            load.add(source, target, bytes_needed(snapshot, move))
            return self._start_step(number, source)
        return None

    def _choose_free_source(self, snapshot: Snapshot, move: Move, best: int, load: CopyLoad) -> int:
        """The best source if the limits allow it, otherwise the least busy allowed one. 0 if none is free."""
        limit = self.plan.limits.per_source
        if load.per_source[best] < limit:
            return best
        copies, source = min((load.per_source[o.node_id], o.node_id) for o in allowed_sources(snapshot, move))
        return source if copies < limit else 0

    def _requeue_for_free_sources(self, load: CopyLoad) -> None:
        """Move as many moves as each source can now serve back to the front of their targets' queues."""
        for source, waiting in self._waiting_for_source.items():
            free = self.plan.limits.per_source - load.per_source[source]
            while waiting and free > 0:
                number = waiting.popleft()
                if self._queue_of_move.get(number) is _MoveQueue.WAITING_FOR_SOURCE:
                    self._queue_of_move[number] = _MoveQueue.WAITING_FOR_TARGET
                    self._waiting_for_target[self.moves[number].to_node].appendleft(number)
                    free -= 1

    # --- Changes

    def step_ended(self, snapshot: Snapshot, number: int, now: float, *, failed: bool = False) -> None:
        """A step was committed, or its commit has failed. Call `groups_changed` with the same snapshot afterwards."""
        self.in_progress.pop(number, None)
        if not failed:
            self._failed_tries.pop(number, None)
            self._assess(snapshot, number, now)
            self._assessed.add(number)
        else:
            self._failed_tries[number] += 1
            self._retry_later(number, now + self.retries.delay_after(self._failed_tries[number]))

    def plan_changed(self, snapshot: Snapshot, plan: MovePlan, now: float) -> None:
        """The plan may have another note, or moves with new targets. Its state is the same."""
        before, self.moves, self.plan = self.moves, snapshot.plan_moves(plan.id), plan
        for number, move in enumerate(self.moves):
            if move != before[number] and number not in self.in_progress:
                self._failing.discard(number)
                self._last_resorts[before[number].to_node].pop(number, None)
                self._last_turn.pop(before[number].to_node, None)
                self._assess(snapshot, number, now)

    def groups_changed(self, snapshot: Snapshot, group_ids: Iterable[int], now: float) -> None:
        """These shard groups were changed or deleted."""
        for group_id in group_ids:
            for number in self._moves_by_group.get(group_id, ()):
                is_idle = number not in self.in_progress and number not in self._assessed
                if is_idle and not self._is_backing_off(number):
                    self._assess(snapshot, number, now)
        self._assessed.clear()

    def nodes_changed(self, snapshot: Snapshot, now: float) -> None:
        """A node, its disk or a policy has changed, or a node went up or down. Blocked moves may continue now."""
        self.must_check_targets = True
        stopped = {_MoveQueue.BLOCKED, _MoveQueue.RETRY_LATER}
        for number in [number for number, queue in self._queue_of_move.items() if queue in stopped]:
            if not self._is_backing_off(number):
                self._assess(snapshot, number, now)
        for source in [source for source in self._waiting_for_source if not snapshot.capabilities(source).is_source]:
            for number in self._waiting_for_source.pop(source):
                if self._queue_of_move.get(number) is _MoveQueue.WAITING_FOR_SOURCE:
                    self._assess(snapshot, number, now)

    def _assess(self, snapshot: Snapshot, number: int, now: float, *, is_retry: bool = False) -> None:
        """Put the move into the right queue."""
        move = self.moves[number]
        state, next_step, blocked_reason = assess_move(snapshot, self.plan, move)
        self._last_resorts[move.to_node].pop(number, None)
        if blocked_reason and state is MoveState.WAITING:
            self._note_last_resort(snapshot, number)
        if blocked_reason or (next_step is None and needs_new_target(snapshot, move)):
            self.must_check_targets = True
        if number in self._failing and state in {MoveState.COPIED, MoveState.DONE}:
            self._resume_copies_to(move.to_node, now)
        if state in SETTLED_MOVE_STATES or (next_step is None and self.plan.state == PlanState.ABORTING):
            self._queue_of_move.pop(number, None)
            return
        failures = _count_failures(snapshot, move) if state is MoveState.FAILED else 0
        if next_step is None:
            self._queue_of_move[number] = _MoveQueue.BLOCKED
        elif next_step is not MoveStep.BEGIN_COPY:
            self._queue_of_move[number] = _MoveQueue.READY
            self._ready.append(number)
        elif not failures or is_retry:
            self._queue_of_move[number] = _MoveQueue.WAITING_FOR_TARGET
            self._waiting_for_target[move.to_node].append(number)
        elif self._queue_of_move.get(number) is not _MoveQueue.RETRY_LATER:
            self._retry_copy_later(number, failures, now)

    def _note_last_resort(self, snapshot: Snapshot, number: int) -> None:
        move = self.moves[number]
        if assess_move(snapshot, self.plan, move, as_last_resort=True).next_step is MoveStep.BEGIN_COPY:
            self._last_resorts[move.to_node][number] = bytes_needed(snapshot, move)

    def _is_backing_off(self, number: int) -> bool:
        """Whether the move waits after a commit that has failed."""
        return self._queue_of_move.get(number) is _MoveQueue.RETRY_LATER and number in self._failed_tries

    def _retry_copy_later(self, number: int, failures: int, now: float) -> None:
        target, delay = self.moves[number].to_node, self.retries.delay_after(failures)
        time = now + delay
        if failures >= MAX_FAILED_COPIES:
            self.must_check_targets = True
            self._failing.add(number)
            time = self._last_turn[target] = max(now, self._last_turn.get(target, now)) + delay
        self._retry_later(number, time)

    def _resume_copies_to(self, target: int, now: float) -> None:
        """A copy to this node has succeeded, so the others need not wait for their turns."""
        self._last_turn.pop(target, None)
        for number in [number for number in self._failing if self.moves[number].to_node == target]:
            self._failing.remove(number)
            if self._queue_of_move.get(number) is _MoveQueue.RETRY_LATER:
                self._retry_later(number, now)

    def _retry_later(self, number: int, time: float) -> None:
        self._queue_of_move[number], self._retry_at[number] = _MoveQueue.RETRY_LATER, time
        heapq.heappush(self._retry_times, (time, number))


def _count_failures(snapshot: Snapshot, move: Move) -> int:
    """The failed copies in a row. 0 if their source is gone: another one can be tried immediately."""
    owner = snapshot.shard(move.shard_id).owner(move.to_node)
    return owner.failed_copies if owner is not None and owner.source in available_sources(snapshot, move) else 0


def count_copies(snapshot: Snapshot, schedulers: Iterable[PlanScheduler]) -> CopyLoad:
    """The running copies, and those whose start is being committed."""
    load = CopyLoad.from_snapshot(snapshot)
    for scheduler in schedulers:
        for move, step in scheduler.starting_copies():
            shard = snapshot.find_shard(move.shard_id)
            owner = None if shard is None else shard.owner(move.to_node)
            if owner is None or owner.status != OwnerStatus.COPYING:
                load.add(step.source, move.to_node, 0 if shard is None else bytes_needed(snapshot, move))
    return load
