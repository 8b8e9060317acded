"""The bytes of a plan, its rate, and the time left. One snapshot is enough, so a new process knows them at once."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import dataclass, replace
from itertools import pairwise
from typing import Final, NamedTuple

from etcdmeta.model.copy_space import bytes_missing, bytes_on_target, size_of_move
from etcdmeta.model.durations import MINUTE, SECOND
from etcdmeta.model.entities import CopyProgress
from etcdmeta.model.health import COPY_STALL_TIMEOUT, format_seconds
from etcdmeta.model.moves import UNCOPIED_MOVE_STATES, MoveState
from etcdmeta.model.plans import Move, MovePlan, PlanState
from etcdmeta.model.snapshot import Snapshot
from etcdmeta.placement.disk_forecast import SizeEstimates
from etcdmeta.report.text import format_rate, format_size

_RECENT: Final = MINUTE
"""Copies that ended earlier do not count for the rate."""
_MAX_GAP: Final = 10 * SECOND
"""If no copy has run for so long, nothing seems to carry the plan out."""
_WAIT_FACTOR: Final = 3
"""A time between the ends of copies counts as a wait if it is so many times as long as any other."""
_MIN_COPIES_WITHOUT_SIZES: Final = 3
"""Fewer say too little about how long the others take."""


@dataclass(frozen=True, slots=True)
class PlanTransfer:
    """None means unknown. ``is_estimate``: the bytes include shards whose size no node has reported."""

    bytes_total: int | None = None
    bytes_done: int | None = None
    bytes_per_second: int | None = None
    seconds_left: float | None = None
    is_estimate: bool = False

    def describe(self) -> str:
        """``12 MiB of 29 MiB, 3.0 MiB/s, about 6 s left``, as far as it is known."""
        facts = []
        if self.bytes_total is not None:
            done = "" if self.bytes_done is None else f"{format_size(self.bytes_done)} of "
            facts.append(f"{done}{'an estimated ' if self.is_estimate else ''}{format_size(self.bytes_total)}")
        if self.bytes_per_second:
            facts.append(format_rate(self.bytes_per_second))
        if self.seconds_left is not None:
            facts.append(f"about {format_time_left(self.seconds_left)} left")
        return ", ".join(facts)


def format_time_left(seconds: float) -> str:
    return format_seconds(max(1.0, seconds))


class _Copy(NamedTuple):
    """``since``: when it ended if it ``is_complete``, and otherwise when it began."""

    move: Move
    size: int | None
    is_estimate: bool
    is_complete: bool
    since: int
    has_failed: bool
    progress: CopyProgress | None
    running_bytes: int | None

    @property
    def done(self) -> int:
        if self.is_complete:
            return self.size or 0
        return min(self.running_bytes or 0, self.size or 0)


def measure_transfer(
    snapshot: Snapshot, plan: MovePlan, moves: Iterable[tuple[Move, MoveState]], now: int, *, is_blocked: bool
) -> PlanTransfer:
    """Only a plan that gets on has a rate and a time left. ``now`` is in nanoseconds."""
    estimates = SizeEstimates(snapshot)
    copies = [
        _read_copy(snapshot, move, state, estimates)
        for move, state in moves
        if move.to_node and state is not MoveState.VOID
    ]
    transfer = _sum_bytes(plan, copies)
    remaining = [copy for copy in copies if not copy.is_complete]
    if plan.state != PlanState.RUNNING or snapshot.is_held or is_blocked or not remaining:
        return transfer
    if any(_is_hindered(snapshot, copy, now) for copy in remaining):
        return transfer
    return _add_pace(transfer, copies, plan.changed_at, now)


def measure_ended_plan(moves: Iterable[Move]) -> PlanTransfer:
    """Only the planned sizes count, because shards and owners may have changed since."""
    sizes = [move.size for move in moves if move.to_node]
    return PlanTransfer(None if None in sizes else sum(filter(None, sizes)))


def _sum_bytes(plan: MovePlan, copies: Sequence[_Copy]) -> PlanTransfer:
    """Adds up the bytes of the copies. A sum is unknown if one of its parts is."""
    if any(copy.size is None for copy in copies):
        return PlanTransfer()
    is_done_known = plan.is_active and all(copy.running_bytes is not None for copy in copies)
    return PlanTransfer(
        bytes_total=sum(copy.size or 0 for copy in copies),
        bytes_done=sum(copy.done for copy in copies) if is_done_known else None,
        is_estimate=any(copy.is_estimate for copy in copies),
    )


def _read_copy(snapshot: Snapshot, move: Move, state: MoveState, estimates: SizeEstimates) -> _Copy:
    size = size_of_move(snapshot, move)
    owner = None if state is MoveState.WAITING else snapshot.shard(move.shard_id).owner(move.to_node)
    progress = snapshot.progress(move.shard_id, move.to_node) if state is MoveState.COPYING else None
    is_complete = state not in UNCOPIED_MOVE_STATES
    return _Copy(
        move=move,
        size=estimates.size_of(move.shard_id) if size is None else size,
        is_estimate=size is None,
        is_complete=is_complete,
        since=0 if owner is None else owner.since or 0,
        has_failed=owner is not None and owner.failed_copies > 0,
        progress=progress,
        running_bytes=0 if is_complete else _count_running_bytes(snapshot, move, state, progress),
    )


def _count_running_bytes(snapshot: Snapshot, move: Move, state: MoveState, progress: CopyProgress | None) -> int | None:
    """Returns the bytes that the target has. After a failure they are unknown until the copy reports them again."""
    if state is MoveState.WAITING:
        return 0
    if progress is not None and progress.bytes_done is not None:
        return progress.bytes_done
    target = snapshot.shard(move.shard_id).owner(move.to_node)
    if state is MoveState.FAILED or (target is not None and target.retries):
        return None
    return bytes_on_target(snapshot, move)


def _is_hindered(snapshot: Snapshot, copy: _Copy, now: int) -> bool:
    if snapshot.is_live(copy.move.to_node) is False:
        return True
    if copy.progress is None:
        return copy.has_failed
    if bytes_missing(snapshot, copy.move) or now - copy.progress.updated > COPY_STALL_TIMEOUT:
        return True
    return copy.has_failed and not copy.progress.bytes_per_second


def _add_pace(transfer: PlanTransfer, copies: Sequence[_Copy], started_at: int, now: int) -> PlanTransfer:
    """Long copies report their rates. Short ones end before they report, so the times of their ends are used."""
    running = [copy.progress for copy in copies if copy.progress is not None]
    ends = [copy.since for copy in copies if copy.is_complete]
    if not running and max(ends, default=0) < now - _MAX_GAP:
        return transfer
    begin = _find_begin_of_pace(ends, started_at, now)
    recent = [copy for copy in copies if copy.since > begin]
    seconds = (now - begin) / SECOND

    rates = [progress.bytes_per_second for progress in running if progress.bytes_per_second]
    rate = sum(rates)
    if 2 * len(rates) <= len(running) and seconds > 0:
        rate = max(rate, round(sum(copy.done for copy in recent if copy.is_complete) / seconds))

    completed = sum(copy.is_complete for copy in recent)
    if transfer.bytes_total and rate:
        left = (transfer.bytes_total - sum(copy.done for copy in copies)) / rate
    elif completed >= _MIN_COPIES_WITHOUT_SIZES and seconds > 0:
        left = (len(copies) - len(ends)) * seconds / completed
    else:
        return replace(transfer, bytes_per_second=rate or None)
    slowest = max((progress.seconds_left or 0.0 for progress in running), default=0.0)
    return replace(transfer, bytes_per_second=rate or None, seconds_left=round(max(left, slowest), 1))


def _find_begin_of_pace(ends: Sequence[int], started_at: int, now: int) -> int:
    """Since when the ends of copies count. Nothing records a past wait, but it leaves a gap between them."""
    begin = max([started_at, *(end for end in ends if end < now - _RECENT)])
    times = [begin, *sorted(end for end in ends if end > begin), now]
    gaps = [later - earlier for earlier, later in pairwise(times)]
    *others, longest = sorted(gaps)
    if longest <= max(_MAX_GAP, _WAIT_FACTOR * max(others, default=0)):
        return begin
    after_wait = times[gaps.index(longest) + 1]
    # Copies that began together end together, which would look like a very high rate at first.
    return after_wait if now - after_wait >= SECOND else now
