"""Counts the moves of a plan by their state, for the screens of plans and of shards."""

from __future__ import annotations

import time
from collections import Counter
from collections.abc import Sequence
from dataclasses import replace
from functools import cached_property

from etcdmeta.model.health import TotalCopyProgress
from etcdmeta.model.moves import MoveState, move_state
from etcdmeta.model.names import pluralize
from etcdmeta.model.plans import MovePlan
from etcdmeta.model.snapshot import Snapshot
from etcdmeta.placement.obstacles import Obstacle, find_obstacles
from etcdmeta.report.plan_transfer import PlanTransfer, measure_transfer
from etcdmeta.report.text import describe_copy

MOVE_STATE_ORDER = (
    MoveState.DONE,
    MoveState.VOID,
    MoveState.LEAVING,
    MoveState.COPIED,
    MoveState.COPYING,
    MoveState.FAILED,
    MoveState.WAITING,
)
"""The order in which the counts are shown: from done to not begun."""
_LINE_WIDTH = 68
"""With ``plan 123: `` in front, the progress fits into 80 columns."""


class PlanProgress:
    """How far a plan is: the state of each of its moves in one snapshot."""

    def __init__(self, snapshot: Snapshot, plan: MovePlan) -> None:
        self._snapshot = snapshot
        self.plan = plan
        self.moves = snapshot.plan_moves(plan.id)
        self.states = [move_state(snapshot, move) for move in self.moves]
        self.counts = Counter(self.states)
        copying = [self.moves[number] for number in self.moves_in_state(MoveState.COPYING)]
        targets = (snapshot.shard(move.shard_id).owner(move.to_node) for move in copying)
        self.has_failures = MoveState.FAILED in self.counts or any(owner and owner.failed_copies for owner in targets)
        copies = (snapshot.progress(move.shard_id, move.to_node) for move in copying)
        self.copies = TotalCopyProgress.of(copy for copy in copies if copy is not None)

    @property
    def settled_count(self) -> int:
        """Number of moves that are done or void."""
        return self.counts[MoveState.DONE] + self.counts[MoveState.VOID]

    @cached_property
    def obstacles(self) -> list[Obstacle]:
        """What blocks the plan, each with the way out."""
        return find_obstacles(self._snapshot, self.plan, time.time_ns())

    @cached_property
    def transfer(self) -> PlanTransfer:
        """The plan's bytes, its rate, and the time left."""
        now, moves = time.time_ns(), zip(self.moves, self.states, strict=True)
        return measure_transfer(self._snapshot, self.plan, moves, now, is_blocked=bool(self.obstacles))

    def moves_in_state(self, *states: MoveState) -> list[int]:
        """Return the numbers of the moves that are in one of these states."""
        return [number for number, state in enumerate(self.states) if state in states]

    def describe(self) -> str:
        """``12 of 40 moves done, 4 copying (43 %, 12 MiB/s), 24 waiting``."""
        return self._describe_counts(describe_copy(self.copies._replace(seconds_left=None)))

    def describe_with_bytes(self) -> str:
        """``12 of 40 moves done, 1.2 GiB of 4.0 GiB, 12 MiB/s, about 4 min left``.

        The line has the counts only while the pace is unknown. If it gets too long, it leaves out what matters least.
        """
        transfer, done, counts = self.transfer, self._describe_done(), self._describe_counts()
        time_left = PlanTransfer(seconds_left=transfer.seconds_left)
        if not transfer.bytes_total:
            choices = [(self.describe(), time_left), (counts, time_left)]
        elif transfer.seconds_left is None:
            choices = [(counts, transfer), (done, transfer)]
        else:
            choices = [(done, transfer), (done, replace(transfer, bytes_per_second=None))]
        choices.append((done, time_left))
        lines = [", ".join(filter(None, [moves, facts.describe()])) for moves, facts in choices]
        return next((line for line in lines if len(line) <= _LINE_WIDTH), lines[-1])

    def _describe_counts(self, copy_details: Sequence[str] = ()) -> str:
        parts = [self._describe_done()]
        for state in MOVE_STATE_ORDER[1:]:
            if self.counts[state]:
                parts.append(f"{self.counts[state]:,} {state}")
                if state is MoveState.COPYING and copy_details:
                    parts[-1] += f" ({', '.join(copy_details)})"
        return ", ".join(parts)

    def _describe_done(self) -> str:
        return f"{self.counts[MoveState.DONE]:,} of {pluralize(len(self.moves), 'move')} done"
