"""``etcdmeta node drain``, ``undrain``, ``replace``, ``remove`` and ``leave``: empties and removes nodes.

The shards are moved by a plan (see `etcdmeta.cli.commands.plan_run`). If the same command is run again, it continues
that plan.
"""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path
from typing import Annotated

import typer

from etcdmeta.admin.nodes import (
    NodeChange,
    check_force,
    prepare_drain,
    prepare_remove,
    prepare_replace,
    prepare_rest,
    prepare_undrain,
    remove_without_moves,
)
from etcdmeta.admin.plans import find_undrained
from etcdmeta.cli.commands.node import app
from etcdmeta.cli.commands.plan_run import (
    ImmediatePlanOptions,
    PlanOptions,
    WaitForSpace,
    process_draft,
    resume_plan,
)
from etcdmeta.cli.runtime import exit_codes
from etcdmeta.cli.runtime.app import DRY_RUN, YES, Force, Reason, subcommand
from etcdmeta.cli.runtime.execute import execute, note_remaining_data
from etcdmeta.cli.runtime.exit_codes import PartlyDone
from etcdmeta.cli.runtime.operator import CliOperator
from etcdmeta.cli.runtime.session import CONNECT_SECONDS, CliSession, confirm
from etcdmeta.commands.node import BeginNodeRemoval, DrainNode, UndrainNode
from etcdmeta.commands.plan import AbortPlan
from etcdmeta.errors import EtcdMetaError
from etcdmeta.model.auto_replicas import require_reviewed_replicas
from etcdmeta.model.entities import Node
from etcdmeta.model.names import pluralize
from etcdmeta.model.plans import PlanState
from etcdmeta.model.snapshot import Snapshot
from etcdmeta.model.states import NodeState
from etcdmeta.report.hold_notices import describe_removed_files
from etcdmeta.report.leftover_notices import describe_cancelled_files, describe_files_of_removed_node
from etcdmeta.report.nodes import list_nodes
from etcdmeta.report.plan_review import describe_left_out

# --- ``node drain``


@subcommand(
    app,
    "drain",
    YES,
    DRY_RUN,
    epilog="The work is done by a plan; plan show, plan pause, plan abort and plan undo accept it. "
    "Ctrl-C: the plan continues on an agent; if this command did the work, the plan is paused. The same command "
    "continues it.\n\nExit code: 0 the nodes own no shards any more, 4 they do not fit on the other disks, "
    "8 some shards could not be moved.",
)
def drain(
    session: CliSession,
    nodes: Annotated[list[str], typer.Argument(metavar="NODE", help="Nodes, by id or host.")],
    options: ImmediatePlanOptions,
    force: WaitForSpace = False,
) -> int:
    """Move all shards from some nodes to others.

    The nodes stay in the cluster, but take no new shards until `node undrain`. All shards stay available meanwhile.
    Asks for confirmation.
    """
    store = session.store()
    with session.show_progress("planning"):
        change = prepare_drain(
            store, *nodes, reason=options.reason, zone_label=options.zone_label, timeout=session.remaining_seconds()
        )
    code = _run_change(session, change, options, wait_for_space=force)
    if options.detach or session.dry_run:
        return code
    return _report_drained(session, change.node_ids) or code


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
    nodes: Annotated[list[str], typer.Argument(metavar="NODE", help="Nodes, by id or host.")],
    abort: Annotated[bool, typer.Option("--abort", help="Abort the plan that drains the node.")] = False,
    reason: Reason = "",
) -> None:
    """Let drained nodes take shards again."""
    store = session.store()
    snapshot, _ = session.read_snapshot()
    node_ids = tuple(dict.fromkeys(snapshot.node(id_or_host).id for id_or_host in nodes))
    change = prepare_undrain(store, *node_ids, abort=abort, reason=reason, timeout=session.remaining_seconds())
    commands = change.commands
    plans = [store.latest().plan(command.plan_id) for command in commands if isinstance(command, AbortPlan)]
    cancelled = [describe_cancelled_files(store.latest(), plan) for plan in plans]
    drained_by_plan = {node_id for plan in plans for node_id in plan.subjects}
    if session.dry_run:  # commands that depend on an abort cannot be prepared before it
        commands = [c for c in commands if not isinstance(c, UndrainNode) or c.node_id not in drained_by_plan]
        if plans:
            session.note(f"without --dry-run {change.question}; then the nodes take shards again")
    elif plans:
        confirm(session, change.question)
    execute(session, *commands, show=list_nodes(*node_ids), only_changes=bool(plans))
    note_remaining_data(session, *cancelled)
    for node in store.snapshot().nodes() if session.output.is_table else ():
        if node.id in drained_by_plan and node.takes_shards:
            session.output.print_message(f"node {node.id} ({node.host}) takes new shards again")
    for plan in plans:
        after = store.snapshot().find_plan(plan.id)
        if after is not None and after.state == PlanState.ABORTING:
            session.note(f"plan {plan.id} is still aborting; to see how far it is: `etcdmeta plan show {plan.id}`")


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
    force: WaitForSpace = False,
) -> int:
    """Replace a node by another one, and remove it for good.

    Asks for confirmation.
    """
    store = session.store()
    with session.show_progress("planning"):
        change = prepare_replace(
            store, old, new, reason=options.reason, zone_label=options.zone_label, timeout=session.remaining_seconds()
        )
    return _run_change(session, change, options, wait_for_space=force)


# --- ``node remove``


@subcommand(
    app,
    "remove",
    YES,
    DRY_RUN,
    epilog="If the node owns shards, a plan first moves them to other nodes, and this command waits "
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
    check_force(force, options.reason)  # before connecting
    store = session.store()
    with session.show_progress("planning"):
        change = prepare_remove(
            store,
            node,
            force=force,
            allow_last=allow_last,
            reason=options.reason,
            zone_label=options.zone_label,
            timeout=session.remaining_seconds(),
        )
    return _run_change(session, change, options)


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
    for warning in describe_removed_files(snapshot, [node_id]):
        session.note(warning, level="warning")
    if session.dry_run:
        _print_removal_steps(session, snapshot, record)
        return
    confirm(session, f"this removes node {node_id} ({record.host}) from cluster {store.cluster_name!r} for good")
    with session.show_progress(f"removing node {node_id}"):
        leave_cluster(store, data_dir, timeout=session.remaining_seconds(2 * CONNECT_SECONDS))
    _print_removed_node(session, snapshot, record, "has left")


# --- Shared by these commands


def _run_change(session: CliSession, change: NodeChange, options: PlanOptions, *, wait_for_space: bool = False) -> int:
    """`NodeChange.run` with questions, ``--dry-run`` and output. Returns the exit code."""
    node = change.snapshot.node(change.node_ids[0])
    if change.is_removed:
        _print_removed_node(session, change.snapshot, node, "is already removed; nothing changed")
        return 0
    if change.plan is not None:
        return resume_plan(session, change.plan, options)
    if change.draft is None:
        _remove_without_moves(session, change, node)
        return 0
    if change.needs_new_plan:
        return process_draft(session, change.draft, options, question=change.question, wait_for_space=wait_for_space)
    commands = [DrainNode(node_id=node_id, reason=change.reason) for node_id in change.node_ids]
    execute(session, *commands, show=list_nodes(*change.node_ids), question=change.question)
    if session.dry_run:
        if change.draft.left_out:
            session.note(describe_left_out(change.draft.left_out), level="warning")
        return 0
    if rest := prepare_rest(change, session.remaining_seconds()):
        if session.output.is_table:  # other formats are one document, which is printed already
            return _run_change(session, rest, options, wait_for_space=wait_for_space)
        session.note("shards were created meanwhile; run the command again to move them", level="warning")
    for error in find_undrained(session.store().latest(), change.node_ids) if change.draft.left_out else ():
        session.note(str(error), level="warning")
    return exit_codes.PARTLY_DONE if rest or change.draft.left_out else 0


def _remove_without_moves(session: CliSession, change: NodeChange, node: Node) -> None:
    question, warnings = change.review()
    for warning in warnings:
        session.note(warning, level="warning")
    if session.dry_run:
        _print_removal_steps(session, change.snapshot, node)
        return
    confirm(session, question)
    require_reviewed_replicas(change.snapshot, session.store().latest(), change.node_ids)
    try:
        remove_without_moves(CliOperator(session), change)
    except EtcdMetaError as error:
        state = session.store().snapshot().node(node.id).state
        if state == node.state:
            raise
        raise PartlyDone(f"node {node.id} is {state} and takes no new shards", error) from error
    _print_removed_node(session, change.snapshot, node, "is removed")


def _print_removal_steps(session: CliSession, snapshot: Snapshot, node: Node) -> None:
    """Print what a removal does. Its second step depends on the first one, so it is only described."""
    owned = sum(1 for _ in snapshot.shards_of(node.id))
    execute(session, BeginNodeRemoval(node_id=node.id), show=list_nodes(node.id))
    if node.state != NodeState.REMOVED:
        losing = f"{pluralize(owned, 'shard')} {'loses' if owned == 1 else 'lose'} it as an owner, " if owned else ""
        session.note(f"then {losing}node {node.id} is removed, and another node can use the address {node.host}")
        note_remaining_data(session, describe_files_of_removed_node(snapshot, node.id))


def _print_removed_node(session: CliSession, before: Snapshot, node: Node, what: str) -> None:
    """Print ``node 5 (db-5:8088) is removed (generation 12)``, or the record of the node."""
    snapshot, info = session.read_snapshot()
    message = f"node {node.id} ({node.host}) {what} (generation {snapshot.generation})"
    session.output.print_result(message, list_nodes(node.id)(snapshot), info)
    note_remaining_data(session, describe_files_of_removed_node(before, node.id))
