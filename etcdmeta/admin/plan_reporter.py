"""Tells the operator how a running plan gets on."""

from __future__ import annotations

import time
from collections import Counter

from etcdmeta.admin.operator import Operator
from etcdmeta.model.moves import MoveState
from etcdmeta.model.plans import MovePlan, PlanState
from etcdmeta.model.snapshot import Snapshot
from etcdmeta.placement.obstacles import ObstacleKind
from etcdmeta.report.plan_progress import PlanProgress
from etcdmeta.report.plan_review import (
    describe_stalled_copy,
    find_plan_obstacles,
)
from etcdmeta.report.plan_view import (
    MoveCondition,
    evaluate_moves,
    quote_plan_note,
)
from etcdmeta.throttle import Throttle

RUNNING_STATES = frozenset({PlanState.RUNNING, PlanState.ABORTING})
"""The states in which a plan has something to do."""


SECONDS_BEFORE_REASONS = 5.0
"""If nothing moves for this long, the reasons are printed."""
_MAX_EXAMINED_MOVES = 1000
_MAX_REASONS = 3
_MAX_FAILED_MOVES = 5


class PlanReporter:
    """Says how far a plan is, which copies fail, and why nothing moves."""

    def __init__(self, operator: Operator) -> None:
        self._operator = operator
        self._last: PlanProgress | None = None
        self._warned: set[str] = set()
        self._blockers: set[tuple[ObstacleKind, int]] = set()
        self._printed: dict[str, str] = {}
        self._changed_at = time.monotonic()
        self._counts = Throttle()  # a plan can have 200,000 moves

    @property
    def is_settled(self) -> bool:
        """Whether all moves were done or void at the last count."""
        return self._last is not None and self._last.settled_count == len(self._last.moves)

    def update(self, snapshot: Snapshot, plan: MovePlan) -> None:
        """Print what is new in this snapshot."""
        note = quote_plan_note(plan.state, plan.note) if plan.state in RUNNING_STATES else ""
        aborting = " is aborting" if plan.state == PlanState.ABORTING else ""  # the note then says why
        self._print_if_new("note", note and f"plan {plan.id}{aborting}: {note}")
        if self._counts.is_resting and plan.state in RUNNING_STATES:
            return
        started = time.monotonic()
        progress, previous = PlanProgress(snapshot, plan), self._last
        self._last = progress
        if previous is not None and progress.states != previous.states:
            self._changed_at = started
            self._print_failures(snapshot, previous, progress)
        idle = started - self._changed_at >= SECONDS_BEFORE_REASONS
        if self._has_news(progress) or (idle and not progress.copies.bytes_per_second):
            self._warn_of_obstacles(snapshot, progress)
        self._operator.show_progress(progress, f"plan {plan.id}: {progress.describe_with_bytes()}")
        if idle and not progress.counts[MoveState.COPYING] and plan.state in RUNNING_STATES:
            self._print_if_new("obstacles", self._describe_obstacles(snapshot, progress))
        self._counts.rest_after(time.monotonic() - started)

    def _has_news(self, progress: PlanProgress) -> bool:
        """The space that a node lacks changes with each copy. That alone is no reason for another warning."""
        before = self._blockers
        self._blockers = {(obstacle.kind, obstacle.node_id) for obstacle in progress.obstacles}
        lacks_space = any(kind is ObstacleKind.TARGET_FULL for kind, _ in self._blockers)
        return not lacks_space or self._blockers != before

    def _warn_of_obstacles(self, snapshot: Snapshot, progress: PlanProgress) -> None:
        copying = (progress.moves[number] for number in progress.moves_in_state(MoveState.COPYING))
        obstacles = find_plan_obstacles(snapshot, progress.plan) or describe_stalled_copy(
            snapshot, copying, time.time_ns()
        )
        for text in obstacles:
            if text not in self._warned:
                self._warned.add(text)
                self._operator.warn(text)

    def _print_if_new(self, topic: str, text: str) -> None:
        """Print the text, unless it was the last one about this topic."""
        if text and self._printed.get(topic) != text:
            self._operator.note(text)
        self._printed[topic] = text

    def _print_failures(self, snapshot: Snapshot, previous: PlanProgress, progress: PlanProgress) -> None:
        """Print the copies that have failed since the ``previous`` count."""
        plan = progress.plan
        known = set(previous.moves_in_state(MoveState.FAILED))
        failed = [number for number in progress.moves_in_state(MoveState.FAILED) if number not in known]
        shown = ((number, progress.moves[number]) for number in failed[:_MAX_FAILED_MOVES])
        for move in evaluate_moves(snapshot, plan, shown, limits=False):
            self._operator.note(
                f"plan {plan.id}, move {move.number}: shard {move.shard_id} to node {move.to_node}: {move.why}"
            )
        if len(failed) > _MAX_FAILED_MOVES:
            self._operator.note(f"plan {plan.id}: {len(failed) - _MAX_FAILED_MOVES} more copies failed")

    def _describe_obstacles(self, snapshot: Snapshot, progress: PlanProgress) -> str:
        """Say what the remaining moves wait for, the most frequent reasons first; "" if they can continue."""
        plan = progress.plan
        numbers = progress.moves_in_state(MoveState.WAITING, MoveState.FAILED, MoveState.COPIED, MoveState.LEAVING)
        examined = ((number, progress.moves[number]) for number in numbers[:_MAX_EXAMINED_MOVES])
        moves = evaluate_moves(snapshot, plan, examined)
        reasons = Counter(move.why for move in moves if move.why and move.agreement != MoveCondition.LEFT)
        if not reasons:
            return ""
        shown = [f"{why} ({count} moves)" if count > 1 else why for why, count in reasons.most_common(_MAX_REASONS)]
        more = len(reasons) - len(shown)
        return f"plan {plan.id} is waiting: {'; '.join(shown)}" + (f"; and {more} more reasons" if more else "")
