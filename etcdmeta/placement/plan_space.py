"""Whether a plan fits on the disks of its targets.

The files of a moved shard stay for the grace period, so what a plan takes off a disk makes no room for its copies.
Only reported sizes can refuse a plan. Estimates are only shown.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass
from typing import Final

from etcdmeta.errors import PlanDoesNotFit
from etcdmeta.model.copy_space import (
    bytes_missing,
    bytes_needed,
    bytes_on_target,
    find_rooms,
    find_waiting_copies,
    size_of_move,
)
from etcdmeta.model.disks import COPY_LIMIT, room_for_copies
from etcdmeta.model.entities import DiskUsage
from etcdmeta.model.leftover_files_rules import find_listed_leftovers
from etcdmeta.model.moves import SETTLED_MOVE_STATES, UNCOPIED_MOVE_STATES, MoveState, move_state
from etcdmeta.model.names import format_size
from etcdmeta.model.plans import Move, MovePlan, PlanKind, PlanState
from etcdmeta.model.snapshot import Snapshot
from etcdmeta.placement.disk_forecast import SizeEstimates
from etcdmeta.placement.layout import PlanDraft

_MAX_NAMED_NODES: Final = 5


@dataclass(slots=True)
class PlannedDisk:
    """What the remaining moves of a plan, and those of all other active plans, do to one disk.

    - ``usage``: the disk now. None if the node does not report it.
    - ``arriving_bytes``, ``leaving_bytes``: what the moves add and take away, with estimates.
    - ``unreported_copies``: how many of these copies have no reported size.
    - ``missing_bytes``: the space that the node is known to lack. 0 if the plan itself copies nothing to it.
    """

    usage: DiskUsage | None = None
    is_target: bool = False
    arriving_bytes: int = 0
    leaving_bytes: int = 0
    unreported_copies: int = 0
    missing_bytes: int = 0


def forecast_disks(snapshot: Snapshot, moves: Iterable[Move]) -> dict[int, PlannedDisk]:
    """The disks of the nodes that still get or lose a shard by these moves, ordered by node id."""
    own = dict(_find_unsettled(snapshot, moves))
    others = dict(_find_unsettled(snapshot, (move for move in _list_active_moves(snapshot) if move not in own)))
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
        _add_arriving(snapshot, disk, arriving[node_id].values(), estimates)
        _add_leaving(snapshot, disk, leaving[node_id].values(), estimates)
    return disks


def _find_unsettled(snapshot: Snapshot, moves: Iterable[Move]) -> Iterator[tuple[Move, MoveState]]:
    return ((move, state) for move in moves if (state := move_state(snapshot, move)) not in SETTLED_MOVE_STATES)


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
    if disk.is_target:
        excess = 0 if disk.usage is None else known - room_for_copies(disk.usage)
        disk.missing_bytes = max(excess, awaited)


def _add_leaving(snapshot: Snapshot, disk: PlannedDisk, moves: Iterable[Move], estimates: SizeEstimates) -> None:
    for move in moves:
        size = snapshot.copy_size(move.shard_id, move.from_node)
        if size is None:
            disk.unreported_copies += 1
            size = estimates.size_of(move.shard_id)
        disk.leaving_bytes += size or 0


def find_missing_bytes(snapshot: Snapshot, moves: Iterable[Move]) -> dict[int, int]:
    """By node id, the space that the targets of these moves are known to lack."""
    if not find_rooms(snapshot) and not find_waiting_copies(snapshot):
        return {}  # This saves reading the shards.
    disks = forecast_disks(snapshot, moves)
    return {node_id: disk.missing_bytes for node_id, disk in disks.items() if disk.missing_bytes}


def require_space(snapshot: Snapshot, plan: PlanDraft | MovePlan) -> None:
    """Raises `PlanDoesNotFit`."""
    missing = find_missing_bytes(snapshot, plan.moves if isinstance(plan, PlanDraft) else snapshot.plan_moves(plan.id))
    if not missing:
        return
    force = "add --force --reason TEXT"
    if isinstance(plan, PlanDraft) and plan.kind == PlanKind.DECOMMISSION and plan.remove_subjects:
        # The --force of `node remove` gives up the node's copies.
        nodes = " ".join(map(str, plan.subjects))
        force = f"first run `etcdmeta node drain {nodes} --force --reason 'space follows'`"
    raise PlanDoesNotFit(
        f"the plan does not fit: {describe_missing_bytes(missing)}",
        value=missing,
        rule=f"copies fill a disk to at most {COPY_LIMIT * 100:.0f} %, so that writes go on",
        remedy=f"{describe_ways_to_space(snapshot, missing)} and plan again; to copy what fits and then wait, {force}",
    )


def describe_missing_bytes(missing: Mapping[int, int]) -> str:
    """``n1 lacks 5.2 MiB, n3 lacks 4.0 MiB``."""
    parts = [f"n{node_id} lacks {format_size(count)}" for node_id, count in missing.items()]
    more = len(parts) - _MAX_NAMED_NODES
    return ", ".join(parts[:_MAX_NAMED_NODES]) + (f", and {more:,} more" if more > 0 else "")


def describe_ways_to_space(snapshot: Snapshot, node_ids: Iterable[int]) -> str:
    """Names `cluster delete-files` only for nodes that have leftover files."""
    nodes = " ".join(str(node_id) for node_id in node_ids if find_listed_leftovers(snapshot, node_id))
    deletion = f"delete leftover files (`etcdmeta cluster delete-files {nodes}`), " if nodes else ""
    return f"{deletion}free or add disk space there, or add a node"
