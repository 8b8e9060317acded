"""What an operator must know about a plan: what it will move and why, and what keeps it from continuing."""

from __future__ import annotations

import time
from collections import Counter
from collections.abc import Collection, Iterable, Sequence

from etcdmeta.commands.node_selector_notices import describe_plan_selectors
from etcdmeta.commands.tiering_notices import describe_undo_of_tiering
from etcdmeta.model.auto_replicas import warn_of_fewer_replicas
from etcdmeta.model.copy_space import bytes_missing
from etcdmeta.model.disks import DiskLevel
from etcdmeta.model.doubted_shards import warn_of_ended_doubts
from etcdmeta.model.durations import HOUR, SECOND
from etcdmeta.model.health import COPY_STALL_TIMEOUT, format_seconds
from etcdmeta.model.moves import MoveState, available_sources, find_silent_targets, may_copy, move_state
from etcdmeta.model.names import MAX_NAMED, format_policy, list_some, name_nodes, pluralize
from etcdmeta.model.plans import Move, MovePlan, PlanKind, PlanState, name_kind
from etcdmeta.model.shares import weight_of
from etcdmeta.model.snapshot import Snapshot
from etcdmeta.model.states import NodeState, OwnerStatus
from etcdmeta.model.ungated import find_ungated_copies
from etcdmeta.placement import LeftOutShard, PlanDraft
from etcdmeta.placement.obstacles import find_obstacles
from etcdmeta.report.advice import MAX_NODES_IN_COMMAND
from etcdmeta.report.disks import find_disks_above, name_disks
from etcdmeta.report.hold_notices import describe_removed_files
from etcdmeta.report.node_advice import part_to_start
from etcdmeta.report.plan_balance import count_hot_changes, count_moves_to_matching_nodes
from etcdmeta.report.plan_disks import find_space_warnings
from etcdmeta.report.plan_troubles import describe_giving_up
from etcdmeta.report.text import format_period, format_size

SHORT_DOWNTIME = HOUR
"""Nanoseconds. A node that has been down for less time is probably restarting, and will be back with its data."""


def review_plan(snapshot: Snapshot, plan: PlanDraft | MovePlan, question: str = "") -> tuple[str, list[str]]:
    """Return ``question`` followed by the extent and the cause of a plan, and the warnings before its start."""
    now, moves = time.time_ns(), plan.moves if isinstance(plan, PlanDraft) else snapshot.plan_moves(plan.id)
    warnings = describe_short_downtimes(snapshot, {move.from_node for move in moves}, now)
    warnings += [text for text in warn_of_fewer_replicas(snapshot, plan.subjects) if text != question]
    warnings += _describe_impaired_sources(snapshot, moves)
    warnings += _describe_ended_doubts(snapshot, moves)
    warnings += find_ungated_copies(snapshot, moves, now).warnings
    warnings += find_space_warnings(snapshot, moves, plan)
    warnings += describe_plan_selectors(snapshot, moves, plan.subjects, now)
    warnings += describe_undo_of_tiering(snapshot, plan.undoes, now)
    if removal_question(snapshot, plan):
        warnings += describe_removed_files(snapshot, plan.subjects)
    sentences = [question]
    if moves:
        sentences.append(f"the plan {describe_extent(moves)}; cause: {describe_cause(snapshot, plan, moves)}")
        sentences += describe_missing_agents(snapshot, {move.to_node for move in moves})
    return "; ".join(filter(None, sentences)), warnings


def _describe_ended_doubts(snapshot: Snapshot, moves: Sequence[Move]) -> list[str]:
    """The plan waits for the pulls from a live owner, but not for those from one that is down."""
    down_ids = sorted(i for i in {move.from_node for move in moves} if i and snapshot.is_live(i) is False)
    shard_ids = ([move.shard_id for move in moves if move.from_node == node_id] for node_id in down_ids)
    return [text for item in zip(down_ids, shard_ids, strict=True) for text in warn_of_ended_doubts(snapshot, *item)]


def removal_question(snapshot: Snapshot, plan: PlanDraft | MovePlan) -> str:
    """Return a sentence about the nodes that the plan removes for good, for `confirm`; "" if it removes none."""
    removes = plan.remove_subjects or plan.kind == PlanKind.REPLACE
    if not removes or not plan.subjects:
        return ""
    moves = plan.moves if isinstance(plan.moves, int) else len(plan.moves)
    nodes = [snapshot.find_node(node_id) for node_id in plan.subjects]
    named = list_some([f"node {node.id} ({node.host})" for node in nodes if node is not None], MAX_NODES_IN_COMMAND)
    return f"this removes {named} for good, after {pluralize(moves, 'move')} to other nodes"


def describe_extent(moves: Sequence[Move]) -> str:
    """``makes 40 copies of shards (3.1 GiB) on n4, n5 and deletes 40 copies on n2``."""
    parts = []
    if added := [move for move in moves if move.to_node]:
        sizes = [move.size for move in added if move.size is not None]
        size = f" ({format_size(sum(sizes))})" if len(sizes) == len(added) else ""
        copies = pluralize(len(added), "copy of a shard", "copies of shards")
        parts.append(f"makes {copies}{size} on {name_nodes(move.to_node for move in added)}")
    if removed := [move.from_node for move in moves if move.from_node]:
        parts.append(f"deletes {pluralize(len(removed), 'copy', 'copies')} on {name_nodes(removed)}")
    return " and ".join(parts)


def describe_cause(snapshot: Snapshot, plan: PlanDraft | MovePlan, moves: Sequence[Move]) -> str:
    match plan.kind:
        case PlanKind.REPAIR:
            causes = Counter(_describe_loss(snapshot, move) for move in moves)
            return list_some([f"{cause} ({count:,})" for cause, count in causes.most_common()])
        case PlanKind.REBALANCE:
            return _describe_imbalance(snapshot, moves)
        case PlanKind.REPLICATION:
            return "shards have more or fewer copies than their policy wants"
        case PlanKind.TIERING:
            return "the shards are older than the --move-after of their policy"
        case PlanKind.UNDO:
            return f"it undoes plan {plan.undoes}"
    return f"all shards must leave {name_nodes(plan.subjects)}" if plan.subjects else name_kind(plan.kind)


def _describe_imbalance(snapshot: Snapshot, moves: Sequence[Move]) -> str:
    """Why a rebalance has these moves. A disk that fills is the most urgent cause."""
    disks = find_disks_above(snapshot, DiskLevel.ABOVE_HIGH, {move.from_node for move in moves})
    if disks:
        return f"the high watermark is exceeded on {name_disks(disks)}"
    if misplaced := count_moves_to_matching_nodes(snapshot, moves):
        return f"{pluralize(misplaced, 'copy is', 'copies are')} misplaced"
    what = "the shards and their writes" if any(count_hot_changes(snapshot, moves).values()) else "the shards"
    if len({weight_of(node) for node in snapshot.nodes() if node.takes_shards}) > 1:
        return f"{what} are not spread by the weights and zones of the nodes"
    return f"{what} are not spread evenly over the nodes and zones"


def _describe_loss(snapshot: Snapshot, move: Move) -> str:
    """Why a repair has this move."""
    shard = snapshot.find_shard(move.shard_id)
    owner = None if shard is None else shard.owner(move.from_node or move.to_node)
    if owner is None:
        return "fewer owners than the policy wants"
    impairment = snapshot.capabilities(owner.node_id).impairment
    if impairment and (owner.serves or owner.is_catching_up):
        return f"n{owner.node_id}: {impairment.summary}"
    if owner.status == OwnerStatus.FAILED:
        return f"failed on n{owner.node_id}"
    node = snapshot.find_node(owner.node_id)
    is_removed = node is None or node.state == NodeState.REMOVED
    return f"n{owner.node_id} is {'removed' if is_removed else 'down'}"


def _describe_impaired_sources(snapshot: Snapshot, moves: Sequence[Move]) -> list[str]:
    """Warns of the copies that can only come from a node that cannot be a source now."""
    impaired = {node_id for node_id in snapshot.impaired_nodes() if not snapshot.capabilities(node_id).is_source}
    if not impaired:
        return []
    shard_ids, node_ids = set[int](), set[int]()
    for move in moves:
        sources = available_sources(snapshot, move)
        if move.to_node and sources and sources <= impaired:
            shard_ids.add(move.shard_id)
            node_ids |= sources
    if not shard_ids:
        return []
    return [
        f"{pluralize(len(shard_ids), 'shard')} can only be copied from {name_nodes(node_ids)}; these copies will fail "
        f"until the fault there is mended; see `etcdmeta node show {min(node_ids)}`"
    ]


def describe_short_downtimes(snapshot: Snapshot, node_ids: Collection[int], now: int) -> list[str]:
    """Return a warning for each of these nodes that is down, unless it has been for long. Many share one warning.

    ``now``: nanoseconds.
    """
    warnings = {}
    for node in snapshot.nodes():
        down_since = snapshot.down_since(node.id)
        downtime = now - down_since if down_since else 0
        if node.id in node_ids and snapshot.is_live(node.id) is False and downtime < SHORT_DOWNTIME:
            length = f"only {format_seconds(downtime / SECOND)}" if down_since else "an unknown time"
            warnings[node.id] = (
                f"node {node.id} ({node.host}) has been down for {length}; if it still has its disk, start its "
                f"{part_to_start(snapshot, node.id)}, and its shards are back without any copy"
            )
    if len(warnings) <= MAX_NAMED:
        return list(warnings.values())
    return [
        f"{name_nodes(warnings)} may have been down for less than {format_seconds(SHORT_DOWNTIME / SECOND)}; if they "
        "still have their disks, start them, and their shards are back without any copy; see `etcdmeta node list`"
    ]


def describe_shard_data(snapshot: Snapshot, shard_ids: Collection[int]) -> str:
    """``shards 3, 7 (metrics.autogen, 2026-11-09 – 2026-11-23)``, for each policy."""
    by_policy: dict[str, list[tuple[int, int, int]]] = {}
    for shard_id in sorted(shard_ids):
        group = snapshot.group_of_shard(shard_id)
        database = snapshot.database_by_id(group.database_id)
        name = format_policy(database.name, database.policy_by_id(group.policy_id).name)
        by_policy.setdefault(name, []).append((shard_id, group.start, group.effective_end))
    parts = []
    for name, shards in by_policy.items():
        ids, starts, ends = zip(*shards, strict=True)
        parts.append(f"shard{'s' * (len(ids) > 1)} {list_some(ids)} ({name}, {format_period(min(starts), max(ends))})")
    return list_some(parts)


# --- What will not happen by itself


def describe_missing_agents(snapshot: Snapshot, targets: Collection[int]) -> list[str]:
    """Return sentences about those of these nodes, which are to copy shards, whose agent or database does not run.

    This is not an error: a database that uses only the library copies shards without an agent.
    """
    sentences = {
        "agent": "no agent runs on {}: nothing is copied until you start the agent and the database there",
        "database": "the database is down on {}: nothing is copied until you start it",
    }
    named: dict[str, list[str]] = {}
    for node in snapshot.nodes():
        if node.id in targets and not may_copy(snapshot, node):
            named.setdefault(part_to_start(snapshot, node.id), []).append(f"n{node.id} ({node.host})")
    return [sentences[part].format(list_some(nodes)) for part, nodes in named.items()]


def find_plan_obstacles(snapshot: Snapshot, plan: MovePlan) -> list[str]:
    """Return what a running plan waits for until an operator acts, each with the way out. Of many, only the first."""
    if plan.is_active and snapshot.is_held:
        return [f"plan {plan.id} waits, because the cluster is held after a restore; see `etcdmeta cluster files`"]
    if plan.state != PlanState.RUNNING:
        return []
    obstacles = find_obstacles(snapshot, plan, time.time_ns())
    silent = find_silent_targets(snapshot, snapshot.plan_moves(plan.id)) - {obstacle.node_id for obstacle in obstacles}
    texts = [*map(str, obstacles), *describe_missing_agents(snapshot, silent)]
    giving_up = describe_giving_up(snapshot, plan) if texts else ""
    warnings = [f"{text}; {giving_up}" for text in texts[:MAX_NAMED]]
    if more := texts[MAX_NAMED:]:
        warnings.append(f"{pluralize(len(more), 'more obstacle')}; see `etcdmeta plan show {plan.id} -o json`")
    return warnings


def describe_stalled_copy(snapshot: Snapshot, moves: Iterable[Move], now: int) -> list[str]:
    """Return one sentence about the first of these moves whose copy makes no progress; none if all do."""
    for move in moves:
        progress = snapshot.progress(move.shard_id, move.to_node)
        if progress is not None and not bytes_missing(snapshot, move) and now - progress.updated > COPY_STALL_TIMEOUT:
            return [
                f"n{move.to_node} reports no progress with shard {move.shard_id}: check that its database runs; see "
                f"`etcdmeta shard explain {move.shard_id}`"
            ]
    return []


MAX_NAMED_SHARDS = 5
"""Maximum number of shards that a message names with their reasons."""


def abort_question(snapshot: Snapshot, plan: MovePlan) -> str:
    """Return a sentence about what an abort does, for `confirm`.

    ``this aborts plan 3 (drain of node 1): 12 of 40 moves done, 2 copies will be cancelled``.
    """
    kind = name_kind(plan.kind)
    if plan.subjects:
        kind += f" of {'node' if len(plan.subjects) == 1 else 'nodes'} {list_some(plan.subjects, MAX_NODES_IN_COMMAND)}"
    if not plan.is_active:
        return f"this aborts plan {plan.id} ({kind}, {pluralize(plan.moves, 'move')}), which has not started"
    states = [move_state(snapshot, move) for move in snapshot.plan_moves(plan.id)]
    facts = f"{states.count(MoveState.DONE)} of {pluralize(plan.moves, 'move')} done"
    if copies := states.count(MoveState.COPYING):
        facts += f", {pluralize(copies, 'copy', 'copies')} will be cancelled"
    return f"this aborts plan {plan.id} ({kind}): {facts}"


def describe_left_out(left_out: Sequence[LeftOutShard]) -> str:
    """``2 shards cannot be moved: shard 5: …; shard 9: …``."""
    reasons = "; ".join(f"shard {shard_id}: {why}" for shard_id, why in left_out[:MAX_NAMED_SHARDS])
    more = f"; and {len(left_out) - MAX_NAMED_SHARDS} more" if len(left_out) > MAX_NAMED_SHARDS else ""
    return f"{pluralize(len(left_out), 'shard')} cannot be moved: {reasons}{more}"
