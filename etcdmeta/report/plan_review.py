"""What an operator must know about a plan: what it will move and why, and what keeps it from continuing."""

from __future__ import annotations

import time
from collections import Counter
from collections.abc import Collection, Iterable, Sequence

from etcdmeta.cli.display.plan_screen import resume_command
from etcdmeta.cli.display.text import format_period, format_size, list_some
from etcdmeta.cli.runtime.session import CONNECT_SECONDS, CliSession, confirm
from etcdmeta.errors import EtcdMetaError, Unavailable
from etcdmeta.model.advice import part_to_start
from etcdmeta.model.durations import HOUR, SECOND
from etcdmeta.model.health import COPY_STALL_TIMEOUT, format_seconds
from etcdmeta.model.moves import find_silent_targets, needs_new_target
from etcdmeta.model.names import format_policy, pluralize
from etcdmeta.model.plans import Move, MovePlan, PlanKind, PlanState
from etcdmeta.model.snapshot import Snapshot
from etcdmeta.model.states import NodeState, OwnerStatus
from etcdmeta.model.ungated import find_ungated_copies
from etcdmeta.placement import PlanDraft, choose_new_targets

SHORT_DOWNTIME = HOUR
"""Nanoseconds. A node that has been down for less time is probably restarting, and will be back with its data."""

# --- Before a plan starts


def confirm_plan(session: CliSession, snapshot: Snapshot, plan: PlanDraft | MovePlan, question: str = "") -> None:
    """Show extent and cause of a plan, and ask whether to start it; see `confirm`. A dry run only shows them.

    Without a terminal it shows them and continues, because moves give up no data. But a plan that removes nodes needs
    ``--yes`` there, and so does a ``question``: what else the command does.
    Warnings are shown with ``--yes``, too.
    """
    moves = plan.moves if isinstance(plan, PlanDraft) else snapshot.plan_moves(plan.id)
    for warning in describe_short_downtimes(snapshot, {move.from_node for move in moves}, time.time_ns()):
        session.note(warning, level="warning")
    warn_of_ungated_copies(session, snapshot, moves)
    question = question or removal_question(snapshot, plan)
    sentences = [question]
    if moves:
        sentences.append(f"the plan {_describe_extent(moves)}; cause: {_describe_cause(snapshot, plan, moves)}")
        sentences += describe_missing_agents(snapshot, {move.to_node for move in moves})
    if text := "; ".join(filter(None, sentences)):
        if session.dry_run:
            session.note(f"without --dry-run {text}")
        elif question or session.can_confirm:
            confirm(session, text)
        else:
            session.note(text)


def warn_of_ungated_copies(session: CliSession, snapshot: Snapshot, moves: Iterable[Move]) -> None:
    """Warn if these moves can lose points that are written meanwhile."""
    for warning in find_ungated_copies(snapshot, moves, time.time_ns()).warnings:
        session.note(warning, level="warning")


def removal_question(snapshot: Snapshot, plan: PlanDraft | MovePlan) -> str:
    """Return a sentence about the nodes that the plan removes for good, for `confirm`; "" if it removes none."""
    removes = plan.remove_subjects or plan.kind == PlanKind.REPLACE
    if not removes or not plan.subjects:
        return ""
    moves = plan.moves if isinstance(plan.moves, int) else len(plan.moves)
    nodes = [snapshot.find_node(node_id) for node_id in plan.subjects]
    named = ", ".join(f"node {node.id} ({node.host})" for node in nodes if node is not None)
    return f"this removes {named} for good, after {pluralize(moves, 'move')} to other nodes"


def _describe_extent(moves: Sequence[Move]) -> str:
    """``makes 40 copies of shards (3.1 GiB) on n4, n5 and deletes 40 copies on n2``."""
    parts = []
    if added := [move for move in moves if move.to_node]:
        sizes = [move.size for move in added if move.size is not None]
        size = f" ({format_size(sum(sizes))})" if len(sizes) == len(added) else ""
        copies = pluralize(len(added), "copy of a shard", "copies of shards")
        parts.append(f"makes {copies}{size} on {_list_nodes(move.to_node for move in added)}")
    if removed := [move.from_node for move in moves if move.from_node]:
        parts.append(f"deletes {pluralize(len(removed), 'copy', 'copies')} on {_list_nodes(removed)}")
    return " and ".join(parts)


def _describe_cause(snapshot: Snapshot, plan: PlanDraft | MovePlan, moves: Sequence[Move]) -> str:
    match plan.kind:
        case PlanKind.REPAIR:
            causes = Counter(_describe_loss(snapshot, move) for move in moves)
            return list_some([f"{cause} ({count:,})" for cause, count in causes.most_common()])
        case PlanKind.REBALANCE:
            return "the shards are not spread evenly over the nodes and zones"
        case PlanKind.REPLICATION:
            return "shards have more or fewer copies than their policy wants"
        case PlanKind.UNDO:
            return f"it undoes plan {plan.undoes}"
    return f"all shards must leave {_list_nodes(plan.subjects)}" if plan.subjects else str(plan.kind)


def _describe_loss(snapshot: Snapshot, move: Move) -> str:
    """Why a repair has this move."""
    shard = snapshot.find_shard(move.shard_id)
    owner = None if shard is None else shard.owner(move.from_node or move.to_node)
    if owner is None:
        return "fewer owners than the policy wants"
    if owner.status == OwnerStatus.FAILED:
        return f"failed on n{owner.node_id}"
    node = snapshot.find_node(owner.node_id)
    is_removed = node is None or node.state == NodeState.REMOVED
    return f"n{owner.node_id} is {'removed' if is_removed else 'down'}"


def describe_short_downtimes(snapshot: Snapshot, node_ids: Collection[int], now: int) -> list[str]:
    """Return a warning for each of these nodes that is down, unless it has been for long. ``now``: nanoseconds."""
    warnings = []
    for node in snapshot.nodes():
        down_since = snapshot.down_since(node.id)
        downtime = now - down_since if down_since else 0
        if node.id in node_ids and snapshot.is_live(node.id) is False and downtime < SHORT_DOWNTIME:
            length = f"only {format_seconds(downtime / SECOND)}" if down_since else "an unknown time"
            warnings.append(
                f"node {node.id} ({node.host}) has been down for {length}; if it still has its disk, start its "
                f"{part_to_start(snapshot, node.id)}, and its shards are back without any copy"
            )
    return warnings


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


def _list_nodes(node_ids: Iterable[int]) -> str:
    return list_some([f"n{node_id}" for node_id in sorted(set(node_ids))])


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
        if node.id in targets and not snapshot.is_live(node.id):
            named.setdefault(part_to_start(snapshot, node.id), []).append(f"n{node.id} ({node.host})")
    return [sentences[part].format(list_some(nodes)) for part, nodes in named.items()]


def describe_missing_service(session: CliSession, plan: MovePlan) -> str:
    """Return a warning if no process runs the service ``plans``, or if etcd cannot be asked; otherwise ""."""
    from etcdmeta.cli.commands.agent_status import find_agent_nodes
    from etcdmeta.services.election import has_leader
    from etcdmeta.store.agent_status import read_agent_statuses

    store, timeout = session.store(), max(1.0, min(CONNECT_SECONDS, session.remaining_seconds(CONNECT_SECONDS)))
    warning = f"no agent runs the service 'plans', so nothing carries out plan {plan.id}: start one, or"
    if session.settings.uses_agents:  # they do not forward leader locks; one that does not answer may be the leader
        ca, cert, key = map(session.settings.get, ("cacert", "cert", "key"))
        answers = read_agent_statuses(
            list(find_agent_nodes(store.latest())), timeout=timeout, ca=ca, cert=cert, key=key
        )
        for answer in answers.values():
            if isinstance(answer, EtcdMetaError) or any(service.name == "plans" for service in answer.services):
                return ""
        return f"{warning} apply the plan with the endpoints of etcd"
    try:
        return "" if has_leader(store, "plans", timeout) else f"{warning} run `{resume_command(plan)}`"
    except Unavailable as error:  # the plan has started all the same
        return f"cannot check whether an agent carries out plan {plan.id}: {error.message}"


def find_plan_obstacles(snapshot: Snapshot, plan: MovePlan) -> list[str]:
    """Return what a running plan waits for until an operator acts, each with the way out."""
    if plan.is_active and snapshot.is_held:
        return [f"plan {plan.id} waits, because the cluster is held after a restore; see `etcdmeta cluster files`"]
    if plan.state != PlanState.RUNNING:
        return []
    moves = snapshot.plan_moves(plan.id)
    obstacles = [
        f"{text}; to give up instead: `etcdmeta plan abort {plan.id}`"
        for text in describe_missing_agents(snapshot, find_silent_targets(snapshot, moves))
    ]
    solved = choose_new_targets(snapshot, plan.id)
    lost = {move.to_node for n, move in enumerate(moves) if n not in solved and needs_new_target(snapshot, move)}
    if lost:
        obstacles.append(
            f"shards cannot move to {_list_nodes(lost)} any more, and no other node is free for them: add a node; "
            f"to give up instead: `etcdmeta plan abort {plan.id}`"
        )
    return obstacles


def describe_stalled_copy(snapshot: Snapshot, moves: Iterable[Move], now: int) -> list[str]:
    """Return one sentence about the first of these moves whose copy makes no progress; none if all do."""
    for move in moves:
        progress = snapshot.progress(move.shard_id, move.to_node)
        if progress is not None and now - progress.updated > COPY_STALL_TIMEOUT:
            return [
                f"n{move.to_node} reports no progress with shard {move.shard_id}: check that its database runs; see "
                f"`etcdmeta shard explain {move.shard_id}`"
            ]
    return []
