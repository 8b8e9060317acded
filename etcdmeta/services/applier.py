"""`PlanApplier`: carries out running plans, and finishes aborted ones.

The applier follows the metadata, takes the steps that are due from a `PlanScheduler` for each plan, and commits them.
Each step is one transaction that depends only on the stored metadata, and the applier stores nothing else. So another
process can continue at any time.

Several appliers at once are safe, but could exceed the limits of a plan together. Therefore the service ``plans`` runs
one under a leader lock.
"""

from __future__ import annotations

import logging
import threading
import time
from collections.abc import Callable, Generator, Sequence
from contextlib import closing
from dataclasses import dataclass, field
from typing import NamedTuple

from etcdmeta.commands.base import MAX_REASON_BYTES, Command
from etcdmeta.commands.plan import AdvanceMove, FinishPlan, NotePlan
from etcdmeta.commands.retarget import RetargetMoves
from etcdmeta.errors import (
    CommandTooLarge,
    ConflictPersists,
    EtcdMetaError,
    Fenced,
    InvalidInput,
    NodeOwnsShards,
    NotFound,
    Refused,
    StoreClosed,
)
from etcdmeta.model.capabilities import NodeCapabilities
from etcdmeta.model.copy_space import find_waiting_copies
from etcdmeta.model.disks import room_for_copies
from etcdmeta.model.plans import MAX_PAGES_PER_STEP, MOVES_PER_PAGE, MovePlan, PlanKind, PlanState
from etcdmeta.model.retargeting import find_lost_nodes, may_still_succeed
from etcdmeta.model.snapshot import Snapshot
from etcdmeta.model.tables import Tables
from etcdmeta.placement import choose_new_targets
from etcdmeta.quoting import fit_text
from etcdmeta.records.keys import RecordKind
from etcdmeta.services.base import require_leader
from etcdmeta.services.follow_up import follow_up_before_end
from etcdmeta.services.scheduler import PlanScheduler, RetryPolicy, ScheduledStep, count_copies
from etcdmeta.store import Fence, MetaStore, SystemClock
from etcdmeta.store.listeners import Publication
from etcdmeta.store.operations import Clock
from etcdmeta.threads import Threads
from etcdmeta.throttle import Throttle

log = logging.getLogger(__name__)

MAX_STEPS_IN_FLIGHT = 60
"""The number of steps that are committed at the same time."""
MAX_STEPS_PER_TRANSACTION = 30
"""Starting a copy needs three compares and three operations, and a transaction may have 100 of each.

In addition, nodes and policies are compared. A transaction that is too large is divided.
"""
_FENCE_CHECK_INTERVAL_SECONDS = 1.0
"""How often the applier checks that it is still the leader, even if nothing changes. This needs no request to etcd."""
_ERRORS_OF_ONE_STEP = (Refused, NotFound, InvalidInput, ConflictPersists)
"""If a transaction fails with one of these, a single step may be the cause. Then each step is committed separately."""
_APPLIED_STATES = frozenset({PlanState.RUNNING, PlanState.ABORTING})


class PlanApplier:
    """Applies all plans until `stop` is called. `run` uses the calling thread, and a few other threads for commits.

    - ``fence``: returns what every commit must compare, or None if this process is no longer the leader. Without it,
      the applier works without a leader lock.
    - ``retries``: when failed steps are tried again.
    - ``max_steps``: the number of steps that are committed at the same time.
    - ``clock``: decides for how long a node has been down. ``monotonic``: for tests.
    """

    def __init__(
        self,
        store: MetaStore,
        fence: Callable[[], Fence | None] | None = None,
        *,
        retries: RetryPolicy | None = None,
        max_steps: int = MAX_STEPS_IN_FLIGHT,
        clock: Clock | None = None,
        monotonic: Callable[[], float] = time.monotonic,
    ) -> None:
        self._clock = clock or SystemClock()
        self._monotonic = monotonic
        self._store = store
        self._fence = fence
        self._retries = retries or RetryPolicy()
        self._max_steps = max_steps
        self._condition = threading.Condition()
        self._changes = _Changes(everything=True)
        self._stopping = False
        self._schedulers: dict[int, PlanScheduler] = {}
        self._next_finish_try: dict[int, tuple[float, int]] = {}
        """For each plan whose end could not be committed: the time of the next try, and the number of tries."""
        self._notes: dict[int, str] = {}
        self._followed = Tables()
        self._nodes: dict[int, _NodeFacts] = {}
        self._absent: set[int] = set()
        self._lost: frozenset[int] = frozenset()
        self._waiting: set[tuple[int, int]] = set()
        """The copies that wait for space."""
        self._target_checks = Throttle(clock=self._monotonic)  # each one reads the whole plan
        self._next_target_check = 0.0
        self._in_flight = 0
        self.steps = 0
        """The number of committed steps."""

    def stop(self) -> None:
        """Start no more steps. `run` returns when the current commits have ended."""
        with self._condition:
            self._stopping = True
            self._condition.notify()

    def run(self, until_settled: int | None = None) -> None:
        """Apply plans until `stop`, or until the plan ``until_settled`` is neither running nor aborting.

        Raises `Fenced` if the leadership was lost, and `StoreClosed`. After other errors, a step is tried again.
        """
        with closing(self.rounds(until_settled)) as rounds:
            for _ in rounds:
                self.wait()

    def rounds(self, until_settled: int | None = None) -> Generator[bool]:
        """`run` without its calls of `wait`. Each round does what is due, and yields whether more is under way."""
        unsubscribe = self._store.internal.tap(self._on_publication)
        pool = Threads("applier", -(-self._max_steps // MAX_STEPS_PER_TRANSACTION), are_kept=True)
        try:
            while True:
                with self._condition:
                    changes, self._changes = self._changes, _Changes()
                if self._stopping:
                    return
                self._require_fence()
                snapshot = self._store.latest()  # after the changes, so that it contains them
                self._process_changes(snapshot, changes)
                if until_settled is not None and until_settled not in self._schedulers:
                    return
                if not snapshot.is_held:
                    self._send_steps(snapshot, pool)
                yield bool(self._in_flight or self._changes.any)
        finally:
            unsubscribe()
            pool.shut_down()

    # --- Changes of the metadata, and results of commits

    def _on_publication(self, publication: Publication) -> None:
        """Called by the store for each new snapshot. It must return quickly."""
        with self._condition:
            self._changes.add(publication)
            if self._changes.any:
                self._condition.notify()

    def wait(self) -> None:
        """Wait for changes, for the next retry, or for the next check of the leadership."""
        times = [scheduler.next_retry_at for scheduler in self._schedulers.values()]
        times += [time for plan_id, (time, _) in self._next_finish_try.items() if self._schedulers[plan_id].is_finished]
        times += [self._next_target_check for scheduler in self._schedulers.values() if scheduler.must_check_targets]
        if self._store.latest().is_held:
            times = []  # no retry is due before the release
        soonest = min((t for t in times if t is not None), default=float("inf"))
        with self._condition:
            if not (self._changes.any or self._stopping):
                self._condition.wait(max(0.0, min(_FENCE_CHECK_INTERVAL_SECONDS, soonest - self._monotonic())))

    def _process_changes(self, snapshot: Snapshot, changes: _Changes) -> None:
        now = self._monotonic()
        for sent, error in changes.results:
            self._in_flight -= 1
            self._process_result(snapshot, sent, error, now)
        if changes.everything or changes.plans:
            self._update_schedulers(snapshot, now, recreate=changes.everything)
        if self._schedulers:
            changes.nodes |= self._follow_nodes(snapshot)
        for scheduler in self._schedulers.values():
            scheduler.groups_changed(snapshot, changes.groups, now)
            if changes.nodes:
                scheduler.nodes_changed(snapshot, now)

    def _follow_nodes(self, snapshot: Snapshot) -> bool:
        """Returns whether a node has changed in a way that can block or free a move.

        A round follows each step of a plan, so it looks only at the nodes whose records have changed.
        """
        old, new = self._followed, snapshot.tables
        self._followed = new
        has_changed = new.sizes is not old.sizes or new.starts is not old.starts  # the latter have the doubts
        changed = {*new.nodes.keys_that_differ(old.nodes), *new.liveness.keys_that_differ(old.liveness)}
        if changed:  # Whether a node is unreachable depends on the records of others.
            changed.update(old.unreached_by, new.unreached_by)
        for node_id in changed:
            facts = _describe_node(snapshot, node_id)
            has_changed |= facts != self._nodes.get(node_id)
            self._nodes[node_id] = facts
            if facts.capabilities.is_reachable:
                self._absent.discard(node_id)
            else:
                self._absent.add(node_id)
        lost = find_lost_nodes(snapshot, self._clock.now(), among=self._absent)
        waiting = find_waiting_copies(snapshot)
        has_changed |= (lost, waiting) != (self._lost, self._waiting)
        self._lost, self._waiting = lost, waiting
        return has_changed

    def _process_result(self, snapshot: Snapshot, sent: _SentCommand, error: BaseException | None, now: float) -> None:
        plan_id, step, command = sent
        scheduler = self._schedulers.get(plan_id)
        if isinstance(error, Fenced | StoreClosed) or (error is not None and not isinstance(error, EtcdMetaError)):
            raise error
        if error is None:
            self.steps += 1
        else:
            log.info("plan %d: %s: %s", plan_id, command.NAME, error)
        if scheduler is None:
            return
        if step is not None:
            scheduler.step_ended(snapshot, step.move_number, now, failed=error is not None)
        elif isinstance(command, FinishPlan):
            scheduler.finishing = False
            self._postpone_finish(plan_id, now)
            if isinstance(error, Refused):
                self._notes[plan_id] = _describe_cannot_end(snapshot, scheduler.plan, error)

    def _update_schedulers(self, snapshot: Snapshot, now: float, *, recreate: bool) -> None:
        """Keep one scheduler for each applied plan.

        It is created again if the state of the plan has changed, so that pausing and resuming a plan retries its
        failed copies at once.
        """
        plans = {plan.id: plan for plan in snapshot.plans() if plan.state in _APPLIED_STATES}
        for plan_id in self._schedulers.keys() - plans.keys():
            del self._schedulers[plan_id]
            self._next_finish_try.clear()  # others may have waited for this plan
        for plan_id, plan in plans.items():
            scheduler = self._schedulers.get(plan_id)
            if scheduler is None or recreate or scheduler.plan.state != plan.state:
                in_progress = None if scheduler is None else scheduler.in_progress
                self._schedulers[plan_id] = PlanScheduler.from_snapshot(snapshot, plan, now, self._retries, in_progress)
                self._next_finish_try.pop(plan_id, None)
            else:
                scheduler.plan_changed(snapshot, plan, now)

    # --- Committing steps

    def _send_steps(self, snapshot: Snapshot, pool: Threads) -> None:
        now = self._monotonic()
        unchecked = [scheduler for scheduler in self._schedulers.values() if scheduler.must_check_targets]
        if unchecked and self._next_target_check <= now:
            for scheduler in unchecked:
                self._retarget_moves(scheduler, now)
            snapshot = self._store.latest()
        load = count_copies(snapshot, self._schedulers.values())
        # All plans share the limits for copies, and a repair or a drain must not queue behind the moves of old shards.
        for scheduler in sorted(self._schedulers.values(), key=lambda each: each.plan.kind == PlanKind.TIERING):
            plan_id = scheduler.plan.id
            count = self._max_steps - self._in_flight
            due = scheduler.take_steps(snapshot, load, count, now)
            due += scheduler.take_last_resorts(snapshot, load, count - len(due), self._schedulers.values())
            steps = [
                _SentCommand(plan_id, step, AdvanceMove(plan_id=plan_id, number=step.move_number, source=step.source))
                for step in due
            ]
            for first in range(0, len(steps), MAX_STEPS_PER_TRANSACTION):
                self._send(pool, *steps[first : first + MAX_STEPS_PER_TRANSACTION])
            self._send_note(pool, scheduler.plan, self._notes.pop(plan_id, ""))
            if scheduler.is_finished and self._next_finish_try.get(plan_id, (0.0, 0))[0] <= now:
                self._finish_plan(pool, scheduler, now)

    def _finish_plan(self, pool: Threads, scheduler: PlanScheduler, now: float) -> None:
        """End a plan whose moves are settled, unless a follow-up plan has more to do."""
        plan = scheduler.plan
        finish = _SentCommand(plan.id, None, FinishPlan(plan_id=plan.id))
        try:
            awaited = follow_up_before_end(self._store, plan, self._require_fence())
        except EtcdMetaError as error:
            self._process_result(self._store.latest(), finish, error, now)
            return
        if awaited is None:
            scheduler.finishing = True
            self._send(pool, finish)
        else:
            if plan.id not in self._next_finish_try:  # a follow-up that removes the nodes has waited for these moves
                self._next_finish_try.pop(awaited.id, None)
            self._postpone_finish(plan.id, now)
            self._send_note(pool, plan, f"waits for plan {awaited.id}, which moves the remaining shards")

    def _postpone_finish(self, plan_id: int, now: float) -> None:
        tries = self._next_finish_try.get(plan_id, (0.0, 0))[1] + 1
        self._next_finish_try[plan_id] = (now + self._retries.delay_after(tries), tries)

    def _retarget_moves(self, scheduler: PlanScheduler, now: float) -> None:
        """Commit new targets for moves that need them. What is left, or has failed, follows in the next round."""
        snapshot = self._store.latest()  # it contains the new targets of other plans
        plan = snapshot.find_plan(scheduler.plan.id)
        if plan is None or not plan.state == scheduler.plan.state == PlanState.RUNNING:
            scheduler.must_check_targets = False
            return
        scheduler.plan_changed(snapshot, plan, now)
        self._target_checks.begin_work()
        chosen = choose_new_targets(snapshot, plan.id, self._lost, now=self._clock.now())
        self._next_target_check = self._monotonic() + self._target_checks.end_work()
        clock, moves = self._clock.now(), scheduler.moves
        targets = [pair for pair in chosen.items() if not may_still_succeed(snapshot, moves[pair[0]], clock)]
        scheduler.must_check_targets = bool(targets)
        if targets:
            end = (targets[0][0] // MOVES_PER_PAGE + MAX_PAGES_PER_STEP) * MOVES_PER_PAGE
            if not self._commit_targets(plan.id, [pair for pair in targets if pair[0] < end], now):
                self._next_target_check = self._monotonic() + self._retries.first_delay
            snapshot = self._store.latest()
            scheduler.plan_changed(snapshot, plan, now)

    def _commit_targets(self, plan_id: int, targets: Sequence[tuple[int, int]], now: float) -> bool:
        """Commit in as few transactions as possible. Returns whether all have succeeded."""
        size = len(targets)
        while targets and not self._stopping:
            command = RetargetMoves(plan_id=plan_id, targets=tuple(targets[:size]))
            error = self._commit(command)
            if isinstance(error, CommandTooLarge) and size > 1:
                size = min(size // 2, MAX_STEPS_PER_TRANSACTION)
                continue
            self._process_result(self._store.latest(), _SentCommand(plan_id, None, command), error, now)
            if error is not None:
                return False
            targets = targets[size:]
        return True

    def _send_note(self, pool: Threads, plan: MovePlan, text: str) -> None:
        """Store why the plan cannot continue."""
        note = fit_text(text, MAX_REASON_BYTES)
        if note and plan.note != note:
            self._send(pool, _SentCommand(plan.id, None, NotePlan(plan_id=plan.id, note=note)))

    def _send(self, pool: Threads, *batch: _SentCommand) -> None:
        self._in_flight += len(batch)
        pool.submit(self._commit_and_report, batch)

    def _commit_and_report(self, batch: Sequence[_SentCommand]) -> None:
        """Runs in a thread of the pool. The thread of `run` processes the errors, or raises them."""
        errors = self._commit_batch([sent.command for sent in batch])
        with self._condition:
            self._changes.results += zip(batch, errors, strict=True)
            self._condition.notify()

    def _commit_batch(self, commands: Sequence[Command]) -> list[BaseException | None]:
        """Commit the commands in one transaction if possible. Returns the error of each, None if it was committed."""
        if len(commands) > 1:
            try:
                self._store.execute_all(commands, fence=self._require_fence())
            except CommandTooLarge:
                half = len(commands) // 2
                return self._commit_batch(commands[:half]) + self._commit_batch(commands[half:])
            except _ERRORS_OF_ONE_STEP as refused:
                log.debug("%d steps are committed separately, because one may be the cause: %s", len(commands), refused)
            except BaseException as error:  # noqa: BLE001 - the thread of `run` processes it
                return [error] * len(commands)
            else:
                return [None] * len(commands)
        return [self._commit(command) for command in commands]

    def _commit(self, command: Command) -> BaseException | None:
        try:
            self._store.execute(command, fence=self._require_fence())
        except BaseException as error:  # noqa: BLE001 - the thread of `run` processes it
            return error
        return None

    def _require_fence(self) -> Fence | None:
        """Raises `Fenced` if this process is no longer the leader."""
        return None if self._fence is None else require_leader("plans", self._fence())


class _SentCommand(NamedTuple):
    """A command that is being committed. ``step`` is None if it concerns the plan itself."""

    plan_id: int
    step: ScheduledStep | None
    command: Command


@dataclass
class _Changes:
    """The relevant changes since the last round of `PlanApplier.run`."""

    groups: set[int] = field(default_factory=set)
    plans: bool = False
    nodes: bool = False
    everything: bool = False
    results: list[tuple[_SentCommand, BaseException | None]] = field(default_factory=list)
    """Commands with their errors, None if they were committed."""

    @property
    def any(self) -> bool:
        return bool(self.groups or self.plans or self.nodes or self.everything or self.results)

    def add(self, publication: Publication) -> None:
        """Add the relevant changes of a new snapshot."""
        self.everything |= publication.joined or not publication.changes
        for change in publication.changes:
            kind, ids = change.ref
            if kind is RecordKind.GROUP:
                self.groups.add(int(ids[3]))
            elif kind in {RecordKind.PLAN, RecordKind.CLUSTER}:
                self.plans = True
            elif kind in {RecordKind.NODE, RecordKind.POLICY} or (
                kind is RecordKind.LIVENESS and change.action != "changed"
            ):
                self.nodes = True


class _NodeFacts(NamedTuple):
    """What moves depend on. ``room``: the bytes that copies may take, None if that is unknown."""

    capabilities: NodeCapabilities
    room: int | None


def _describe_node(snapshot: Snapshot, node_id: int) -> _NodeFacts:
    disk = snapshot.disk_usage(node_id)
    return _NodeFacts(
        capabilities=snapshot.capabilities(node_id),
        room=None if disk is None else room_for_copies(disk),
    )


def _describe_cannot_end(snapshot: Snapshot, plan: MovePlan, error: Refused) -> str:
    """Why the plan cannot end, and which command helps."""
    remedy = error.remedy
    if isinstance(error, NodeOwnsShards) and isinstance(error.value, tuple):
        # The usual remedy is to drain the node, but the plan is removing it already.
        shard_id = error.value[0]
        shard = snapshot.find_shard(shard_id)
        owners = [node_id for node_id in plan.subjects if shard is not None and shard.owner(node_id) is not None]
        remedy = f"`etcdmeta shard explain {shard_id}` shows why it was not moved"
        if owners:
            remedy += f"; to give up this copy, run `etcdmeta shard remove-owner {shard_id} {owners[0]}`"
    return f"cannot end: {error.message}" + (f"; {remedy}" if remedy else "")
