"""``etcdmeta node drain``, ``undrain``, ``replace``, ``remove`` and ``leave``: empties and removes nodes.

The shards are moved by a plan (see `etcdmeta.cli.commands.plan_run`). If the same command is run again, it continues
that plan.
"""

from __future__ import annotations

import time
from collections.abc import Collection, Sequence
from pathlib import Path
from typing import Annotated

import typer

from etcdmeta.cli.commands.node import app
from etcdmeta.cli.commands.plan_run import (
    ImmediatePlanOptions,
    PlanOptions,
    process_draft,
    read_current_snapshot,
    resume_plan,
)
from etcdmeta.cli.runtime import exit_codes
from etcdmeta.cli.runtime.app import DRY_RUN, YES, Force, Reason, subcommand
from etcdmeta.cli.runtime.execute import execute
from etcdmeta.cli.runtime.exit_codes import PartlyDone
from etcdmeta.cli.runtime.session import CONNECT_SECONDS, CliSession, confirm
from etcdmeta.commands.node import BeginNodeRemoval, DrainNode, UndrainNode
from etcdmeta.commands.plan import AbortPlan
from etcdmeta.errors import EtcdMetaError, InvalidInput, NodeOwnsShards, NodeUnavailable
from etcdmeta.model.advice import part_to_start
from etcdmeta.model.entities import Node
from etcdmeta.model.moves import find_active_moves
from etcdmeta.model.names import pluralize
from etcdmeta.model.plans import MovePlan, PlanKind, PlanState
from etcdmeta.model.snapshot import Snapshot
from etcdmeta.model.states import NodeState
from etcdmeta.placement import plan_decommission, plan_replacement
from etcdmeta.placement.layout import PlanDraft
from etcdmeta.report.nodes import list_nodes
from etcdmeta.report.plan_review import abort_question, describe_left_out, describe_shard_data, describe_short_downtimes

_CONTINUABLE_STATES = frozenset({PlanState.RUNNING, PlanState.PAUSED})

# --- ``node drain``


@subcommand(
    app,
    "drain",
    YES,
    DRY_RUN,
    epilog="The work is done by a plan (decommission); plan show, plan pause, plan abort and plan undo accept it. "
    "Ctrl-C: the plan continues on an agent; if this command did the work, the plan is paused. The same command "
    "continues it.\n\nExit code: 0 the nodes own no shards any more, 8 some shards could not be moved.",
)
def drain(
    session: CliSession,
    nodes: Annotated[list[str], typer.Argument(metavar="NODE...", help="Nodes, by id or host.")],
    options: ImmediatePlanOptions,
) -> int:
    """Move all shards from some nodes to others.

    The nodes stay in the cluster, but take no new shards until `node undrain`. All shards stay available meanwhile.
    Asks for confirmation.
    """
    snapshot = read_current_snapshot(session)
    node_ids = tuple(dict.fromkeys(snapshot.node(id_or_host).id for id_or_host in nodes))
    for node_id in node_ids:
        session.store().plan(DrainNode(node_id=node_id))  # raises errors before the user is asked
    plan = _find_plan(snapshot, PlanKind.DECOMMISSION, node_ids, remove=False)
    if plan is None:
        code = _start_drain(session, snapshot, node_ids, options)
    else:
        code = resume_plan(session, plan, options)
    if code or options.detach or session.dry_run:
        return code
    return _report_drained(session, node_ids)


def _start_drain(session: CliSession, snapshot: Snapshot, node_ids: tuple[int, ...], options: PlanOptions) -> int:
    """Run a plan; if there is nothing to move, only mark the nodes as draining. Returns the exit code."""
    with session.show_progress("planning"):
        draft = plan_decommission(snapshot, node_ids=node_ids, zone_label=options.zone_label)
    question = _last_nodes_question(snapshot, node_ids)
    if draft.moves:
        return process_draft(session, draft, options, question=question)
    commands = [DrainNode(node_id=node_id, reason=options.reason) for node_id in node_ids]
    execute(session, *commands, show=list_nodes(*node_ids), question=question)
    if draft.left_out:
        session.note(describe_left_out(draft.left_out), level="warning")
    return exit_codes.PARTLY_DONE if draft.left_out and not session.dry_run else 0


def _last_nodes_question(snapshot: Snapshot, node_ids: Sequence[int]) -> str:
    """Return a sentence for `confirm` if no other node takes shards; otherwise ""."""
    taking_shards = {node.id for node in snapshot.nodes() if node.takes_shards}
    if not taking_shards or taking_shards - set(node_ids):
        return ""
    return "no other node takes shards: until one does, no shard group can be created"


def _report_drained(session: CliSession, node_ids: Sequence[int]) -> int:
    """Name the nodes that own no shards any more; returns the exit code. `run_plan` has warned of the others."""
    snapshot = session.store().latest()
    drained = [snapshot.node(node_id) for node_id in node_ids if not any(snapshot.shards_of(node_id))]
    for node in drained:
        session.output.print_message(f"node {node.id} ({node.host}) owns no shards any more")
    return 0 if len(drained) == len(node_ids) else exit_codes.PARTLY_DONE


# --- ``node undrain``


@subcommand(
    app,
    "undrain",
    YES,
    DRY_RUN,
    epilog="Shards that were moved away stay where they are; use plan undo or plan rebalance to move them. The "
    "removal of a node that has begun is cancelled. While a plan moves shards off the node, the command is refused "
    "(exit code 4); with --abort, it aborts the plan first, after asking for confirmation.",
)
def undrain(
    session: CliSession,
    nodes: Annotated[list[str], typer.Argument(metavar="NODE...", help="Nodes, by id or host.")],
    abort: Annotated[bool, typer.Option("--abort", help="Abort the plan that drains the node.")] = False,
    reason: Reason = "",
) -> None:
    """Let drained nodes take shards again."""
    store = session.store()
    snapshot, _ = session.read_snapshot()
    node_ids = tuple(dict.fromkeys(snapshot.node(id_or_host).id for id_or_host in nodes))
    abortable = [plan for plan in snapshot.plans() if abort and plan.state in _CONTINUABLE_STATES]
    plans = [plan for plan in abortable if set(node_ids) & set(plan.subjects)]
    drained_by_plan = {node_id for plan in plans for node_id in plan.subjects}
    aborts = [AbortPlan(plan_id=plan.id, reason=reason) for plan in plans]
    undrains = [UndrainNode(node_id=node_id, reason=reason) for node_id in node_ids]
    for command in undrains:
        if command.node_id not in drained_by_plan:
            store.plan(command)  # raises errors before the user is asked
    if session.dry_run:  # commands that depend on an abort cannot be prepared before it
        undrains = [command for command in undrains if command.node_id not in drained_by_plan]
    elif plans:
        confirm(session, "; ".join(abort_question(snapshot, plan) for plan in plans))
    execute(session, *aborts, *undrains, show=list_nodes(*node_ids))
    for plan in plans:
        after = store.snapshot().find_plan(plan.id)
        if after is not None and after.state == PlanState.ABORTING:
            session.note(f"plan {plan.id} is still aborting; to watch it: `etcdmeta plan abort {plan.id}`")


# --- ``node replace``


@subcommand(
    app,
    "replace",
    YES,
    DRY_RUN,
    epilog="Each shard is copied from an owner that serves it, so OLD may be dead. If NEW already owns a shard, that "
    "shard moves to another node, if it would have too few owners otherwise. The same command continues after an "
    "interrupt.\n\nExit code: 0 OLD is removed, 4 refused, 8 paused or aborted before the end.",
)
def replace(
    session: CliSession,
    old: Annotated[str, typer.Argument(metavar="OLD", help="The node to remove, by id or host.")],
    new: Annotated[str, typer.Argument(metavar="NEW", help="The node that takes its shards; it must be up.")],
    options: ImmediatePlanOptions,
) -> int:
    """Replace a node by another one, and remove it for good.

    Asks for confirmation.
    """
    snapshot = read_current_snapshot(session)
    old_node, new_node = snapshot.node(old), snapshot.node(new)
    if old_node.state == NodeState.REMOVED:
        _print_removed_node(session, old_node, "is already removed; nothing changed")
        return 0
    plan = _find_plan(snapshot, PlanKind.REPLACE, [old_node.id], remove=True, replacement=new_node.id)
    if plan is not None:
        return resume_plan(session, plan, options)
    _check_new_node(snapshot, new_node)
    with session.show_progress("planning"):
        draft = plan_replacement(snapshot, old=old_node.id, new=new_node.id, zone_label=options.zone_label)
    _check_replaceable(snapshot, old_node, draft)
    question = _replace_question(snapshot, old_node, new_node, draft)
    return process_draft(session, draft, options, question=question)


def _check_new_node(snapshot: Snapshot, new_node: Node) -> None:
    """Raise `NodeUnavailable` if the new node cannot take shards. The planner checks the rest."""
    if not new_node.takes_shards:
        raise NodeUnavailable(
            f"node {new_node.id} ({new_node.host}) cannot replace another one: it is {new_node.state}",
            value=str(new_node.state),
            rule="only a joined node takes shards",
            remedy=None if new_node.state == NodeState.REMOVED else f"etcdmeta node undrain {new_node.id}",
        )
    if snapshot.is_live(new_node.id) is False:
        raise NodeUnavailable(
            f"node {new_node.id} ({new_node.host}) cannot replace another one: it is down",
            value=new_node.id,
            rule="a node that is down cannot copy shards",
            remedy=f"start its {part_to_start(snapshot, new_node.id)}; see `etcdmeta node show {new_node.id}`",
        )


def _check_replaceable(snapshot: Snapshot, old_node: Node, draft: PlanDraft) -> None:
    """Raise `NodeOwnsShards` if none of the node's shards can be moved."""
    if draft.left_out and not draft.moves:
        first = draft.left_out[0].shard_id
        raise NodeOwnsShards(
            f"node {old_node.id} ({old_node.host}) cannot be replaced: {describe_left_out(draft.left_out)}",
            value=old_node.id,
            rule="a shard is copied from an owner that serves it, and moved by one plan at a time",
            remedy=_wait_for_plans(snapshot, draft)
            or "start a node that has the data, or give the data up: "
            f"`etcdmeta shard remove-owner {first} {old_node.id} --force --allow-last --reason 'data lost'`",
        )


def _replace_question(snapshot: Snapshot, old_node: Node, new_node: Node, draft: PlanDraft) -> str:
    """Return a sentence for `confirm`."""
    down = ", down" if snapshot.is_live(old_node.id) is False else ""
    text = f"this removes node {old_node.id} ({old_node.host}{down}) for good"
    to_new_node = sum(move.to_node == new_node.id for move in draft.moves)
    if draft.moves:
        verb = "is" if to_new_node == 1 else "are"
        text += f", after {pluralize(to_new_node, 'shard')} {verb} moved to node {new_node.id} ({new_node.host})"
    if elsewhere := len(draft.moves) - to_new_node:
        text += f", and {elsewhere} that node {new_node.id} already owns to other nodes"
    if draft.left_out:
        text += f"; {describe_left_out(draft.left_out)}; node {old_node.id} is removed when it owns no shards any more"
    return text


# --- ``node remove``


@subcommand(
    app,
    "remove",
    YES,
    DRY_RUN,
    epilog="If the node owns shards, a plan (decommission) first moves them to other nodes, and this command waits "
    "for it. The same command continues after an interrupt; node undrain --abort cancels the removal. With --force "
    "--reason TEXT, the shards are not moved, and lose the node as an owner.\n\nExit code: 0 removed, 4 refused, 8 "
    "stopped before the end.",
)
def remove(
    session: CliSession,
    node: Annotated[str, typer.Argument(metavar="NODE", help="The node, by id or host.")],
    options: ImmediatePlanOptions,
    force: Force = False,
    allow_last: Annotated[
        bool, typer.Option("--allow-last", help="With --force: allow it even if this loses the last copy of a shard.")
    ] = False,
) -> int:
    """Remove a node for good, after moving its shards to others.

    Asks for confirmation. The id of the node is never used again.
    """
    if force and not options.reason:
        raise InvalidInput(
            "--force needs a reason", rule="the history keeps why a rule was broken", remedy="add --reason TEXT"
        )
    snapshot = read_current_snapshot(session)
    record = snapshot.node(node)
    if record.state == NodeState.REMOVED:
        _print_removed_node(session, record, "is already removed; nothing changed")
        return 0
    plan = _find_plan(snapshot, PlanKind.DECOMMISSION, [record.id], remove=True)
    owned = sum(1 for _ in snapshot.shards_of(record.id))
    if plan is not None and not force:
        return resume_plan(session, plan, options)
    if owned and not force:
        return _drain_and_remove(session, snapshot, record, options)
    if owned:
        _warn_of_forced_removal(session, snapshot, record, allow_last=allow_last)
    if session.dry_run:
        _print_removal_steps(session, record, owned=owned)
        return 0
    owner_of = f", which is an owner of {pluralize(owned, 'shard')}" if owned else ""
    confirm(session, f"this removes node {record.id} ({record.host}){owner_of}")
    try:
        with session.show_progress(f"removing node {record.id}"):
            session.store().remove_node(record.id, force=force, reason=options.reason, allow_last=allow_last)
    except EtcdMetaError as error:
        state = session.store().snapshot().node(record.id).state
        if state == record.state:
            raise
        raise PartlyDone(f"node {record.id} is {state} and takes no new shards", error) from error
    _warn_of_empty_owners(session, snapshot, record)
    _print_removed_node(session, record, "is removed")
    return 0


def _warn_of_empty_owners(session: CliSession, before: Snapshot, node: Node) -> None:
    """Name the shards that got an empty owner in place of the removed node."""
    after = session.store().latest()
    emptied = [
        shard.id
        for _, shard, _ in before.shards_of(node.id)
        if (after.find_shard(shard.id) or shard).data_losses != shard.data_losses
    ]
    if emptied:
        session.note(f"{describe_shard_data(after, emptied)} got an empty owner: earlier points are missing", "warning")


def _warn_of_forced_removal(session: CliSession, snapshot: Snapshot, node: Node, *, allow_last: bool) -> None:
    """Say which data is lost, and whether the node may be back soon."""
    for warning in describe_short_downtimes(snapshot, {node.id}, time.time_ns()):
        session.note(warning, level="warning")
    lost = [
        shard.id
        for _, shard, owner in snapshot.shards_of(node.id)
        if (allow_last or not owner.serves) and all(other.node_id == node.id for other in shard.serving_owners())
    ]
    if lost:
        text = f"no other node has the data of {describe_shard_data(snapshot, lost)}: it is lost with node {node.id}"
        session.note(text, level="warning")


def _drain_and_remove(session: CliSession, snapshot: Snapshot, node: Node, options: PlanOptions) -> int:
    """Run a plan that moves the shards and removes the node; returns the exit code.

    Raises `NodeOwnsShards` if some shards cannot be moved, because the node could then not be removed.
    """
    with session.show_progress("planning"):
        draft = plan_decommission(snapshot, node_ids=(node.id,), remove=True, zone_label=options.zone_label)
    if draft.left_out:
        raise NodeOwnsShards(
            f"node {node.id} ({node.host}) cannot be removed: {describe_left_out(draft.left_out)}",
            value=node.id,
            rule="a node can be removed when it owns no shards in live groups",
            remedy=_wait_for_plans(snapshot, draft)
            or f"`etcdmeta node drain {node.id}` moves the other shards; adding --force --reason TEXT removes the "
            "node without moving anything",
        )
    moved = f"{pluralize(len(draft.moves), 'shard')} {'is' if len(draft.moves) == 1 else 'are'} moved to other nodes"
    question = f"this removes node {node.id} ({node.host}) for good, after {moved}"
    return process_draft(session, draft, options, question=question)


# --- ``node leave``


@subcommand(
    app,
    "leave",
    YES,
    DRY_RUN,
    epilog="Stop the agent of the node first. The node must not own shards; node drain moves them to other nodes.",
)
def leave(
    session: CliSession,
    data_dir: Annotated[Path, typer.Option(metavar="DIR", help="The data directory of the node's agent.")],
) -> None:
    """Remove the node that a data directory belongs to.

    The secret in the directory proves that the node itself wants to leave. Asks for confirmation. The id of the node is
    never used again.
    """
    from etcdmeta.agent.join import leave_cluster, load_member_identity
    from etcdmeta.store.command_methods import check_owns_no_shards

    node_id = load_member_identity(data_dir).node_id
    store = session.store()
    snapshot, _ = session.read_snapshot()
    record = snapshot.node(node_id)
    if record.state != NodeState.REMOVED:
        check_owns_no_shards(snapshot, node_id)  # raises errors before the user is asked
    if session.dry_run:
        _print_removal_steps(session, record)
        return
    confirm(session, f"this removes node {node_id} ({record.host}) from cluster {store.cluster_name!r} for good")
    with session.show_progress(f"removing node {node_id}"):
        leave_cluster(store, data_dir, timeout=session.remaining_seconds(2 * CONNECT_SECONDS))
    _print_removed_node(session, record, "has left")


# --- Shared by these commands


def _find_plan(
    snapshot: Snapshot, kind: PlanKind, node_ids: Collection[int], *, remove: bool, replacement: int = 0
) -> MovePlan | None:
    """Find a running or paused plan that already does the same for all of these nodes."""
    for plan in snapshot.plans():
        same = (plan.kind, plan.remove_subjects, plan.replacement) == (kind, remove, replacement)
        if same and plan.state in _CONTINUABLE_STATES and set(node_ids) <= set(plan.subjects):
            return plan
    return None


def _wait_for_plans(snapshot: Snapshot, draft: PlanDraft) -> str:
    """Return the remedy if other plans move the shards that the draft leaves out; otherwise ""."""
    moves = [move for left_out in draft.left_out for move in find_active_moves(snapshot, left_out.shard_id)]
    plan_ids = sorted({move.plan.id for move in moves if not move.is_settled})
    if not plan_ids:
        return ""
    return f"wait until plan {plan_ids[0]} is done (`etcdmeta plan apply {plan_ids[0]}` follows it), or abort it"


def _print_removal_steps(session: CliSession, node: Node, *, owned: int = 0) -> None:
    """Print what a removal does. Its second step depends on the first one, so it is only described.

    ``owned``: number of shards that lose the node as an owner.
    """
    execute(session, BeginNodeRemoval(node_id=node.id), show=list_nodes(node.id))
    if node.state != NodeState.REMOVED:
        losing = f"{pluralize(owned, 'shard')} {'loses' if owned == 1 else 'lose'} it as an owner, " if owned else ""
        session.note(f"then {losing}node {node.id} is removed, and another node can use the address {node.host}")


def _print_removed_node(session: CliSession, node: Node, what: str) -> None:
    """Print ``node 5 (db-5:8088) is removed (generation 12)``, or the record of the node."""
    snapshot, info = session.read_snapshot()
    message = f"node {node.id} ({node.host}) {what} (generation {snapshot.generation})"
    session.output.print_result(message, list_nodes(node.id)(snapshot), info)
