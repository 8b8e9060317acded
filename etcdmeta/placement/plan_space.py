"""Whether a plan fits on the disks of its targets.

The files of a moved shard stay for the grace period, so what a plan takes off a disk makes no room for its copies.
Only reported sizes can refuse a plan. Estimates are only shown.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Final

from etcdmeta.errors import PlanDoesNotFit
from etcdmeta.model.copy_space import (
    bytes_missing,
    bytes_needed,
    bytes_on_target,
    find_rooms,
    find_waiting_copies,
    is_copy_running,
    size_of_move,
)
from etcdmeta.model.disks import COPY_LIMIT, room_for_copies
from etcdmeta.model.entities import DiskUsage
from etcdmeta.model.leftover_files_rules import find_listed_leftovers
from etcdmeta.model.moves import SETTLED_MOVE_STATES, UNCOPIED_MOVE_STATES, MoveState, may_copy, move_state
from etcdmeta.model.names import format_size
from etcdmeta.model.plans import Move, MovePlan, PlanKind, PlanState
from etcdmeta.model.retargeting import KINDS_WITH_FIXED_TARGETS
from etcdmeta.model.snapshot import Snapshot
from etcdmeta.model.states import NodeState
from etcdmeta.placement.disk_forecast import SizeEstimates
from etcdmeta.placement.layout import PlanDraft

_MAX_NAMED_NODES: Final = 5


@dataclass(slots=True)
class PlannedDisk:
    """What the remaining moves of a plan, and those of all other active plans, do to one disk.

    - ``usage``: the disk now. None if the node does not report it.
    - ``arriving_bytes``, ``leaving_bytes``: what the moves add and take away, with estimates. Nothing arrives
      unless the plan itself copies to the node.
    - ``unreported_copies``: how many of these copies have no reported size.
    - ``missing_bytes``: the space that the node is known to lack. 0 if the plan itself copies nothing to it.
    """

    usage: DiskUsage | None = None
    is_target: bool = False
    arriving_bytes: int = 0
    leaving_bytes: int = 0
    unreported_copies: int = 0
    missing_bytes: int = 0


def forecast_disks(
    snapshot: Snapshot, moves: Iterable[Move], kind: PlanKind | str | None = None
) -> dict[int, PlannedDisk]:
    """The disks of the nodes that still get or lose a shard by these moves, ordered by node id.

    ``kind``: of their plan. A repair leaves room only for running copies, because other plans may wait for ever.
    """
    active = _list_running_copies(snapshot) if kind == PlanKind.REPAIR else _list_active_moves(snapshot)
    own = dict(_find_unsettled(snapshot, moves))
    others = dict(_find_unsettled(snapshot, (move for move in active if move not in own)))
    node_ids = {node_id for move in own for node_id in (move.from_node, move.to_node) if node_id}
    disks = {node_id: PlannedDisk(snapshot.disk_usage(node_id)) for node_id in sorted(node_ids)}

    # These are by node and shard, because several moves can stand for the same copy.
    arriving: defaultdict[int, dict[int, Move]] = defaultdict(dict)
    leaving: defaultdict[int, dict[int, Move]] = defaultdict(dict)
    for move, state in (others | own).items():
        leaving[move.from_node][move.shard_id] = move
        if move.to_node and state in UNCOPIED_MOVE_STATES:
            arriving[move.to_node][move.shard_id] = move

    estimates = SizeEstimates(snapshot)
    for node_id, disk in disks.items():
        disk.is_target = any(move in own for move in arriving[node_id].values())
        if disk.is_target:
            _add_arriving(snapshot, disk, arriving[node_id].values(), estimates)
        _add_leaving(snapshot, disk, leaving[node_id].values(), estimates)
    return disks


def _find_unsettled(snapshot: Snapshot, moves: Iterable[Move]) -> Iterator[tuple[Move, MoveState]]:
    return ((move, state) for move in moves if (state := move_state(snapshot, move)) not in SETTLED_MOVE_STATES)


def _list_running_copies(snapshot: Snapshot) -> Iterator[Move]:
    for shard_id, node_id in snapshot.tables.progress:
        if is_copy_running(snapshot, shard_id, node_id):
            yield Move(shard_id, to_node=node_id)


def _list_active_moves(snapshot: Snapshot) -> Iterator[Move]:
    """Includes the copies that run outside of plans."""
    for shard_id, node_id in snapshot.tables.progress:
        yield Move(shard_id, to_node=node_id)
    for plan in snapshot.plans():
        if plan.state in {PlanState.RUNNING, PlanState.PAUSED}:
            yield from snapshot.plan_moves(plan.id)


def _add_arriving(snapshot: Snapshot, disk: PlannedDisk, moves: Iterable[Move], estimates: SizeEstimates) -> None:
    known = estimated = awaited = 0
    for move in moves:
        if size_of_move(snapshot, move) is None:
            disk.unreported_copies += 1
            estimated += max(0, (estimates.size_of(move.shard_id) or 0) - bytes_on_target(snapshot, move))
        else:
            known += bytes_needed(snapshot, move)
        if snapshot.progress(move.shard_id, move.to_node) is not None:
            awaited = max(awaited, bytes_missing(snapshot, move))
    disk.arriving_bytes = known + estimated
    excess = 0 if disk.usage is None else known - room_for_copies(disk.usage)
    disk.missing_bytes = max(excess, awaited)


def _add_leaving(snapshot: Snapshot, disk: PlannedDisk, moves: Iterable[Move], estimates: SizeEstimates) -> None:
    for move in moves:
        size = snapshot.copy_size(move.shard_id, move.from_node)
        if size is None:
            disk.unreported_copies += 1
            size = estimates.size_of(move.shard_id)
        disk.leaving_bytes += size or 0


def _list_moves(snapshot: Snapshot, plan: PlanDraft | MovePlan) -> Sequence[Move]:
    return plan.moves if isinstance(plan, PlanDraft) else snapshot.plan_moves(plan.id)


def find_missing_bytes(snapshot: Snapshot, moves: Iterable[Move], kind: PlanKind | str | None = None) -> dict[int, int]:
    """By node id, the space that the targets of these moves are known to lack. See `forecast_disks`."""
    if not find_rooms(snapshot) and not find_waiting_copies(snapshot):
        return {}  # This saves reading the shards.
    disks = forecast_disks(snapshot, moves, kind)
    return {node_id: disk.missing_bytes for node_id, disk in disks.items() if disk.missing_bytes}


def require_space(snapshot: Snapshot, plan: PlanDraft | MovePlan) -> None:
    """Raises `PlanDoesNotFit`."""
    missing = find_missing_bytes(snapshot, _list_moves(snapshot, plan), plan.kind)
    if not missing:
        return
    force = "add --force --reason TEXT"
    if isinstance(plan, PlanDraft) and plan.kind == PlanKind.DECOMMISSION and plan.remove_subjects:
        # The --force of `node remove` gives up the node's copies.
        nodes = " ".join(map(str, plan.subjects))
        force = f"first run `etcdmeta node drain {nodes} --force --reason 'space follows'`"
    ways_out = describe_ways_to_space(snapshot, missing, plan)
    raise PlanDoesNotFit(
        f"the plan does not fit: {describe_missing_bytes(missing)}",
        value=missing,
        rule=f"copies fill a disk to at most {COPY_LIMIT * 100:.0f} %, so that writes go on",
        remedy=f"{ways_out} and plan again; to copy what fits and then wait, {force}",
    )


def describe_missing_bytes(missing: Mapping[int, int]) -> str:
    """``n1 lacks 5.2 MiB, n3 lacks 4.0 MiB``."""
    parts = [f"n{node_id} lacks {format_size(count)}" for node_id, count in missing.items()]
    more = len(parts) - _MAX_NAMED_NODES
    return ", ".join(parts[:_MAX_NAMED_NODES]) + (f", and {more:,} more" if more > 0 else "")


def describe_ways_to_space(
    snapshot: Snapshot, node_ids: Collection[int], plan: PlanDraft | MovePlan | None = None
) -> str:
    """Names only what helps these full nodes. Without a ``plan``, nothing would send a copy to another node."""
    ways = []
    if nodes := " ".join(str(node_id) for node_id in node_ids if find_listed_leftovers(snapshot, node_id)):
        ways.append(f"delete leftover files (`etcdmeta cluster delete-files {nodes}`)")
    ways.append("free or add disk space there")
    if plan is not None and plan.kind not in KINDS_WITH_FIXED_TARGETS:
        if drained := _find_drained_taker(snapshot, node_ids, plan):
            ways.append(f"let n{drained} take shards again (`etcdmeta node undrain {drained}`)")
        ways.append("add a node")
    *others, last = ways
    return f"{', '.join(others)}, or {last}" if others else last


def _find_drained_taker(snapshot: Snapshot, full_nodes: Collection[int], plan: PlanDraft | MovePlan) -> int | None:
    """A live drained node that could take a shard instead of a full one, and whose undrain aborts no plan."""
    subjects = set(plan.subjects).union(*(other.subjects for other in snapshot.plans() if other.is_active))
    excluded = subjects.union(snapshot.impaired_nodes())
    for node in snapshot.nodes():
        if node.state != NodeState.DRAINING or node.id in excluded or not may_copy(snapshot, node):
            continue
        moves = (move for move in _list_moves(snapshot, plan) if move.to_node in full_nodes)
        if any(_could_take(snapshot, node.id, move) for move in moves):
            return node.id
    return None


def _could_take(snapshot: Snapshot, node_id: int, move: Move) -> bool:
    if move_state(snapshot, move) not in UNCOPIED_MOVE_STATES:
        return False
    is_free = snapshot.shard(move.shard_id).owner(node_id) is None
    return is_free and not bytes_missing(snapshot, move._replace(to_node=node_id))
