"""``etcdmeta plan``: creates plans that move shards between nodes, runs them, and shows their progress.

`plan rebalance`, `decommission` and `replication` compute a draft with `etcdmeta.placement` and store it as a plan.
`etcdmeta.cli.commands.plan_run` runs it.
"""

from __future__ import annotations

import time
from collections import Counter
from collections.abc import Callable
from contextlib import suppress
from dataclasses import replace
from functools import partial
from typing import Annotated

import typer

from etcdmeta.admin.nodes import check_force
from etcdmeta.cli.commands.plan_run import (
    Detach,
    PauseOnInterrupt,
    PlanOptions,
    WaitForSpace,
    ZoneLabel,
    confirm_plan,
    process_draft,
    read_current_snapshot,
    run_plan,
    warn_of_ungated_copies,
)
from etcdmeta.cli.display.plan_screen import move_lines, plan_lines
from etcdmeta.cli.display.table import HEALTH_COLOURS, RenderOptions
from etcdmeta.cli.display.text import to_ascii, wrap_text
from etcdmeta.cli.runtime.app import DRY_RUN, YES, Reason, command_group, subcommand
from etcdmeta.cli.runtime.execute import execute, note_remaining_data
from etcdmeta.cli.runtime.exit_codes import find_verdict_exit_code
from etcdmeta.cli.runtime.session import CliSession, confirm
from etcdmeta.cli.runtime.terminal import print_screens
from etcdmeta.commands.base import check_reason
from etcdmeta.commands.plan import AbortPlan, NotePlan, PausePlan, StartPlan
from etcdmeta.errors import PlanConflict
from etcdmeta.model.durations import parse_typed_duration
from etcdmeta.model.entities import ZONE_LABEL
from etcdmeta.model.health import Health
from etcdmeta.model.names import list_some, pluralize
from etcdmeta.model.outages import describe_age
from etcdmeta.model.plans import MovePlan, PlanState, name_kind
from etcdmeta.model.snapshot import Snapshot
from etcdmeta.placement import plan_decommission, plan_rebalance, plan_replication, plan_undo
from etcdmeta.placement.plan_space import require_space
from etcdmeta.quoting import quote_text
from etcdmeta.report.leftover_notices import describe_cancelled_files
from etcdmeta.report.listing import Listing, SnapshotInfo
from etcdmeta.report.parse import parse_id, parse_policy
from etcdmeta.report.plan_disks import find_space_warnings
from etcdmeta.report.plan_review import abort_question, find_plan_obstacles, removal_question
from etcdmeta.report.plan_view import (
    FINISHED_CONDITIONS,
    MoveCondition,
    MovePlanItem,
    describe_plan,
    describe_stored_plan,
    find_unserved_shards,
    make_move_listing,
    make_plan_listing,
    plan_verdict,
)

app = command_group("plan")

_parse_plan_id = partial(parse_id, what="plan")
PlanId = Annotated[int, typer.Argument(metavar="ID", parser=_parse_plan_id, help="The plan's id.")]

# --- ``plan list`` and ``plan show``


@subcommand(app, "list")
def list_(
    session: CliSession,
    active: Annotated[bool, typer.Option("--active", help="Show only plans that have not ended.")] = False,
) -> None:
    """List the plans, in the order in which they were created.

    The list contains all plans that have not ended, and the last 50 that have. DONE is the number of completed moves;
    it is not shown for plans that have ended. Nor are SIZE, COPIED, RATE and ETA, which appear if sizes are known.
    """
    snapshot, info = session.read_snapshot()
    plans = [describe_plan(snapshot, plan) for plan in snapshot.plans() if not (active and plan.has_ended)]
    session.output.print_listing(make_plan_listing(plans), info)


@subcommand(app, "show")
def show(
    session: CliSession,
    ids: Annotated[list[int], typer.Argument(metavar="ID", parser=_parse_plan_id, help="Ids of plans.")],
    moves: Annotated[bool, typer.Option("--moves", help="Show all moves; with -o json, print only the moves.")] = False,
    zone_label: ZoneLabel = ZONE_LABEL,
) -> None:
    """Show plans: state, bytes, time left, balance, disks, and moves.

    Of a large plan, 20 moves are shown, those with problems first. If the weights of the nodes differ, SHARE is the
    number of owners that a node should have. HOT is the part of CHANGE that concerns hot shards.
    """
    output = session.output
    snapshot, info = session.read_snapshot()
    records = [snapshot.plan(plan_id) for plan_id in dict.fromkeys(ids)]
    show_all = moves or output.format == "wide"
    with session.show_progress("evaluating the moves"):
        limits = show_all or not output.is_table
        plans = [describe_stored_plan(snapshot, record, limits=limits, zone_label=zone_label) for record in records]
    if moves and not output.is_table:
        output.print_listing(make_move_listing([move for plan in plans for move in plan.move_list or ()]), info)
    else:
        options = output.render_options()
        obstacles = [text for record in records for text in find_plan_obstacles(snapshot, record)]
        obstacles += [text for record in records for text in _review_proposed(snapshot, record)]
        screens = (plan_lines(plan, options, show_all=show_all) for plan in plans)
        print_screens(session, screens, make_plan_listing(plans, warnings=obstacles), info)
        for obstacle in obstacles if output.is_table else ():
            session.note(obstacle, level="warning")


# --- ``plan rebalance``, ``plan decommission`` and ``plan replication``

_DRAFT_EPILOG = (
    "The plan is stored with an id. No shard moves before the plan is started: by --apply, by --detach, or later by "
    "etcdmeta plan apply ID.\n\nExit code: 0 stored, or done with --apply; 4 it does not fit; 8 some shards cannot "
    "be moved, or the plan was paused or aborted before the end; 130 interrupted."
)


@subcommand(app, "rebalance", YES, DRY_RUN, epilog=_DRAFT_EPILOG)
def rebalance(session: CliSession, options: PlanOptions, force: WaitForSpace = False) -> int:
    """Create a plan that gives each node its share of the shards.

    The shares follow the weights of the nodes. The plan also moves misplaced copies to the nodes that their policy
    prefers, moves owners of the same shard to different zones, moves shards off nodes above the high watermark (90 %),
    and levels the copies of hot shards between nodes that use the gate. Nodes that are down, draining or being removed
    keep their shards. Moved files take up space for a day, or until `cluster delete-files`.
    """
    snapshot = read_current_snapshot(session)
    with session.show_progress("planning"):
        draft = plan_rebalance(snapshot, zone_label=options.zone_label, now=time.time_ns())
    return process_draft(session, draft, options, wait_for_space=force)


@subcommand(app, "decommission", YES, DRY_RUN, epilog=_DRAFT_EPILOG)
def decommission(
    session: CliSession,
    nodes: Annotated[list[str], typer.Argument(metavar="NODE", help="Nodes, by id or host.")],
    options: PlanOptions,
    remove: Annotated[
        bool, typer.Option("--remove", help="Remove the nodes for good at the end. Asks for confirmation.")
    ] = False,
    force: WaitForSpace = False,
) -> int:
    """Create a plan that moves all shards off some nodes.

    When the plan starts, the nodes stop taking new shards. `node drain` does the same in one step.
    """
    snapshot = read_current_snapshot(session)
    node_ids = [snapshot.node(id_or_host).id for id_or_host in nodes]
    with session.show_progress("planning"):
        draft = plan_decommission(snapshot, node_ids, remove=remove, zone_label=options.zone_label, now=time.time_ns())
    return process_draft(session, draft, options, wait_for_space=force)


@subcommand(app, "replication", YES, DRY_RUN, epilog=_DRAFT_EPILOG)
def replication(
    session: CliSession,
    options: PlanOptions,
    policy: Annotated[
        str | None, typer.Argument(metavar="DB[.POLICY]", help="Only shards of this database or policy.")
    ] = None,
    force: WaitForSpace = False,
) -> int:
    """Create a plan that adds or removes copies of shards.

    Afterwards each shard has as many owners as its policy wants. Use it after `rp alter --replicas`.
    """
    database, name = parse_policy(policy) if policy else (None, None)
    snapshot = read_current_snapshot(session)
    with session.show_progress("planning"):
        draft = plan_replication(
            snapshot, database=database, policy=name or None, zone_label=options.zone_label, now=time.time_ns()
        )
    return process_draft(session, draft, options, wait_for_space=force)


# --- ``plan apply``, ``plan pause``, ``plan abort`` and ``plan undo``


@subcommand(
    app,
    "apply",
    YES,
    DRY_RUN,
    epilog="If an agent carries out plans, this command only watches; otherwise it does the work itself. Ctrl-C: the "
    "plan continues on the agent; if this command did the work, the plan is paused. The same command continues it, "
    "from any machine.\n\nExit code: 0 done, 4 it does not fit, 8 paused or aborted before the end, or a drained "
    "node still owns shards, 124 not done before --timeout, 130 interrupted.",
)
def apply(
    session: CliSession,
    plan: PlanId,
    detach: Detach = False,
    pause_on_interrupt: PauseOnInterrupt = False,
    force: WaitForSpace = False,
    reason: Reason = "",
) -> int:
    """Start or continue a plan, and wait until it is done.

    A plan that is running already is only watched. Asks for confirmation before a plan starts. If a
    plan moves all shards off a node, and the node got new shards after the plan was created, another plan moves those.
    """
    check_force(force, reason)
    snapshot, _ = session.read_snapshot()
    record, command = snapshot.plan(plan), StartPlan(plan_id=plan)
    if record.state == PlanState.PROPOSED:
        session.store().plan(command)  # raises errors before the user is asked
        if not force:
            require_space(snapshot, record)
    if session.dry_run:
        for warning in _review_proposed(snapshot, record):
            session.note(warning, level="warning")
        execute(session, command, show=_plan_listing(plan))
        return 0
    if record.state == PlanState.PROPOSED:
        confirm_plan(session, snapshot, record)
        if force:
            _force_start(session, plan, reason)
    elif record.state == PlanState.PAUSED:
        session.store().plan(command)  # raises errors before the user is asked
        warn_of_ungated_copies(session, snapshot, snapshot.plan_moves(plan))
        if question := removal_question(snapshot, record):
            confirm(session, question)
    return run_plan(session, plan, PlanOptions(detach=detach, pause_on_interrupt=pause_on_interrupt))


def _review_proposed(snapshot: Snapshot, plan: MovePlan) -> list[str]:
    """The warnings about space. A plan that has started has obstacles instead."""
    if plan.state != PlanState.PROPOSED:
        return []
    return find_space_warnings(snapshot, snapshot.plan_moves(plan.id), plan)


def _force_start(session: CliSession, plan_id: int, reason: str) -> None:
    """The plan has its own reason already, so this one reaches the history as a note."""
    store, note = session.store(), f"forced: {quote_text(reason)}"
    check_reason(note)
    store.start_plan(plan_id, timeout=session.remaining_seconds(), wait_for_space=True)
    with suppress(PlanConflict):  # An agent may have ended the plan already.
        store.execute(NotePlan(plan_id=plan_id, note=note), timeout=session.remaining_seconds())


@subcommand(app, "pause", DRY_RUN, epilog="To continue it: etcdmeta plan apply ID.")
def pause(session: CliSession, plan: PlanId, reason: Reason = "") -> None:
    """Pause a running plan.

    Copies that are running are completed. No new ones are started, and no owners are removed.
    """
    session.read_snapshot()
    execute(session, PausePlan(plan_id=plan, reason=reason), show=_plan_listing(plan))


@subcommand(
    app,
    "abort",
    YES,
    DRY_RUN,
    epilog="Exit code: 0 aborted (with --detach: the abort has begun), 130 interrupted. After an interrupt, run the "
    "same command again to continue.",
)
def abort(
    session: CliSession,
    plan: PlanId,
    reason: Reason = "",
    detach: Detach = False,
) -> int:
    """End a plan early, and cancel its running copies.

    Asks for confirmation. Completed moves stay as they are; to reverse them, use `plan undo`. Nodes that the plan
    drained return to their previous state.
    """
    snapshot, _ = session.read_snapshot()
    record, command = snapshot.plan(plan), AbortPlan(plan_id=plan, reason=reason)
    if session.dry_run or record.state == PlanState.ABORTED:
        execute(session, command, show=_plan_listing(plan))
        if record.is_active:
            note_remaining_data(session, describe_cancelled_files(snapshot, record))
        return 0
    if record.state != PlanState.ABORTING:
        store = session.store()
        store.plan(command)  # raises errors before the user is asked
        confirm(session, abort_question(snapshot, record))
        cancelled = describe_cancelled_files(store.latest(), record) if record.is_active else ""
        for notice in store.execute(command, timeout=session.remaining_seconds()).notices:
            session.note(notice, level="warning")
        note_remaining_data(session, cancelled)
    return run_plan(session, plan, PlanOptions(detach=detach), aborting=True)


@subcommand(app, "undo", YES, DRY_RUN, epilog=_DRAFT_EPILOG)
def undo(session: CliSession, plan: PlanId, options: PlanOptions, force: WaitForSpace = False) -> int:
    """Create a plan that moves the shards of another plan back.

    That plan must have ended. Its nodes return to the state that they had before it. Shards that cannot move back,
    because they were moved again or their node was removed, are listed. A plan can be undone only once, but that does
    not count if none of them can move back.
    """
    snapshot = read_current_snapshot(session)
    record = snapshot.plan(plan)
    if record.state not in {PlanState.DONE, PlanState.ABORTED}:
        by = f" by plan {record.undone_by}" if record.undone_by else ""
        raise PlanConflict(
            f"plan {plan} is {record.state}{by} and cannot be undone",
            value=str(record.state),
            rule="a plan can be undone once, after it has ended",
            remedy=None if record.has_ended else f"`etcdmeta plan abort {plan}`, then undo it",
        )
    options = replace(options, reason=options.reason or f"undoes plan {plan}")
    return process_draft(session, plan_undo(snapshot, plan), options, wait_for_space=force)


def _plan_listing(plan_id: int) -> Callable[[Snapshot], Listing[MovePlanItem]]:
    return lambda snapshot: make_plan_listing([describe_stored_plan(snapshot, snapshot.plan(plan_id))])


# --- ``plan verify``


@subcommand(
    app,
    "verify",
    epilog="Exit code: 0 the plan has ended and its shards are as planned; 10 moves are unfinished, blocked or "
    "drifted; 11 no owner serves one of its shards; 12 the data is older than --max-age.",
)
def verify(
    session: CliSession,
    plan: PlanId,
    moves: Annotated[bool, typer.Option("--moves", help="Show all moves, including completed ones.")] = False,
    max_age: Annotated[
        str, typer.Option(metavar="DURATION", help="If the data is older than this, the verdict is unknown.")
    ] = "30s",
) -> int:
    """Check whether the shards are where a plan wants them.

    Each move is done, moving, waiting for the limits of the plan, or blocked. It is "drifted" if somebody else changed
    the owners of the shard, "gone" if the shard was deleted, and "left" if the plan was aborted before the move was
    done.
    """
    max_age_seconds = parse_typed_duration(max_age, allow_forever=False) / 1e9
    snapshot, info = session.read_snapshot()
    record = snapshot.plan(plan)
    with session.show_progress("evaluating the moves"):
        item = describe_stored_plan(snapshot, record)
        unserved = find_unserved_shards(snapshot, item)
    verdict = plan_verdict(item, unserved, info, max_age_seconds)
    counts = Counter(move.agreement for move in item.move_list or ())
    summary = {
        "verdict": str(verdict),
        "planId": str(record.id),
        "planState": str(record.state),
        "moves": record.moves,
        "byAgreement": {str(condition): counts[condition] for condition in MoveCondition if counts[condition]},
        "unserved": [str(shard_id) for shard_id in unserved],
    }
    show_all, options = moves or session.output.format == "wide", session.output.render_options()
    lines = verify_lines(item, verdict, unserved, info, options, show_all=show_all)
    print_screens(session, [lines], make_move_listing(item.move_list or (), summary), info)
    return find_verdict_exit_code(verdict)


def verify_lines(
    plan: MovePlanItem,
    verdict: Health,
    unserved: list[int],
    info: SnapshotInfo,
    options: RenderOptions,
    *,
    show_all: bool = False,
) -> list[str]:
    """Return the screen of `plan verify`: the verdict, the reasons, and the moves that are not as planned."""
    moves = plan.move_list or []
    counts = Counter(move.agreement for move in moves)
    facts = [pluralize(plan.moves, "move")]
    facts += [f"{counts[condition]:,} {condition}" for condition in reversed(MoveCondition) if counts[condition]]
    verdict_text = str(verdict).upper()
    headline = f"{verdict_text}  plan {plan.id} ({name_kind(plan.kind)}) is {plan.state}: {', '.join(facts)}"
    first, *more = wrap_text(headline, options.width)
    lines = [options.paint(verdict_text, HEALTH_COLOURS[verdict]) + first[len(verdict_text) :], *more]
    if verdict is Health.UNKNOWN:
        lines += wrap_text(f"the data is {describe_age(info.age)}", options.width)
    if unserved:
        noun = "shard" if len(unserved) == 1 else "shards"
        lines += wrap_text(f"no owner serves {noun} {list_some(unserved, 10)}", options.width)
    shown = moves if show_all else [move for move in moves if move.agreement not in FINISHED_CONDITIONS]
    if shown:
        lines += ["", *move_lines(shown, options, show_all=show_all)]
    return [to_ascii(line) for line in lines] if options.ascii else lines
