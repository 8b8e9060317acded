"""Shows a draft, asks, and prints how its plan gets on. `etcdmeta.admin.plans` does the work.

The main functions are `process_draft`, which does everything that options such as ``--apply`` ask for, and `run_plan`,
which starts a stored plan and waits for its end.
"""

from __future__ import annotations

import time
from collections import Counter
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from typing import Annotated

import typer

from etcdmeta.admin.nodes import check_force
from etcdmeta.admin.plan_reporter import RUNNING_STATES
from etcdmeta.admin.plans import PlanRun, find_undrained
from etcdmeta.cli.display.plan_screen import plan_lines
from etcdmeta.cli.runtime import exit_codes
from etcdmeta.cli.runtime.app import Reason
from etcdmeta.cli.runtime.execute import format_dry_run, make_item
from etcdmeta.cli.runtime.operator import CliOperator
from etcdmeta.cli.runtime.session import CliSession, confirm
from etcdmeta.commands.hold import require_not_held
from etcdmeta.commands.node_selector_notices import describe_plan_selectors
from etcdmeta.commands.tiering_notices import describe_undo_of_tiering
from etcdmeta.errors import InvalidInput, PlanDoesNotFit
from etcdmeta.model.auto_replicas import require_reviewed_replicas, warn_of_fewer_replicas
from etcdmeta.model.entities import ZONE_LABEL
from etcdmeta.model.moves import move_state
from etcdmeta.model.names import pluralize
from etcdmeta.model.plans import Move, MovePlan, PlanKind, PlanLimits, PlanState, name_kind
from etcdmeta.model.snapshot import Snapshot
from etcdmeta.model.ungated import find_ungated_copies
from etcdmeta.placement import PlanDraft
from etcdmeta.placement.plan_space import require_space
from etcdmeta.report.disk_advice import find_rebalance_warnings
from etcdmeta.report.idle_nodes import warn_of_idle_nodes
from etcdmeta.report.plan_disks import find_space_warnings
from etcdmeta.report.plan_review import (
    describe_left_out,
    removal_question,
    review_plan,
)
from etcdmeta.report.plan_view import (
    describe_draft,
    describe_move_counts,
    describe_other_plans,
    describe_stored_plan,
    make_plan_listing,
    resume_command,
)
from etcdmeta.services.follow_up import aborting_if_refused
from etcdmeta.store.command_methods import proposal_command

# --- Options of the commands that create or run plans

ZoneLabel = Annotated[
    str, typer.Option("--zone-label", metavar="LABEL", help="The label that names a node's failure zone.")
]
Detach = Annotated[bool, typer.Option("--detach", help="Start now, but do not wait; an agent does the work.")]
WaitForSpace = Annotated[
    bool, typer.Option("--force", help="Start even if it does not fit, and wait for space; requires --reason.")
]
"""It is not one of the `PlanOptions`, because the ``--force`` of `node remove` gives up copies."""
PauseOnInterrupt = Annotated[
    bool, typer.Option("--pause-on-interrupt", help="Ctrl-C pauses the plan, even if an agent runs it.")
]


@dataclass(frozen=True, slots=True, kw_only=True)
class PlanOptions:
    """The options of the commands that create a plan; see `etcdmeta.cli.runtime.app.subcommand`."""

    reason: Reason = ""
    per_node: Annotated[
        int, typer.Option(metavar="N", min=1, help="Maximum number of copies to one node at a time.")
    ] = PlanLimits().per_target
    per_source: Annotated[
        int, typer.Option(metavar="N", min=1, help="Maximum number of copies from one node at a time.")
    ] = PlanLimits().per_source
    at_once: Annotated[int, typer.Option(metavar="N", min=1, help="Maximum number of copies at a time.")] = (
        PlanLimits().at_once
    )
    zone_label: ZoneLabel = ZONE_LABEL
    apply: Annotated[bool, typer.Option("--apply", help="Start the plan now, and wait until it is done.")] = False
    detach: Detach = False
    pause_on_interrupt: PauseOnInterrupt = False

    def __post_init__(self) -> None:
        """Raise `InvalidInput` if the options contradict each other."""
        if self.apply and self.detach:
            raise InvalidInput(
                "--apply and --detach exclude each other",
                rule="--apply waits until the plan is done, --detach does not",
                remedy="use one of them",
            )

    @property
    def limits(self) -> PlanLimits:
        """How many copies may run at the same time."""
        return PlanLimits(per_target=self.per_node, per_source=self.per_source, at_once=self.at_once)

    @property
    def starts(self) -> bool:
        """Whether to start the plan now, unless this is a dry run."""
        return self.apply or self.detach


@dataclass(frozen=True, slots=True, kw_only=True)
class ImmediatePlanOptions(PlanOptions):
    """The same options for commands that always start their plan, such as `node drain`."""

    apply: Annotated[bool, typer.Option("--apply", "--wait", help="Wait until it is done (this is the default).")] = (
        False
    )

    @property
    def starts(self) -> bool:
        return True


# --- From a draft to a stored plan


def read_current_snapshot(session: CliSession) -> Snapshot:
    """Return a snapshot to plan on, which contains everything that was committed before this call.

    Raises `NotInitialised` if there is no cluster yet.
    """
    session.read_snapshot()
    return session.store().read_consistent(session.remaining_seconds())


def process_draft(
    session: CliSession, draft: PlanDraft, options: PlanOptions, *, question: str = "", wait_for_space: bool = False
) -> int:
    """Show a draft, store it as a plan, and run it if the options say so; returns the exit code.

    Before it starts a plan, it asks for confirmation; see `confirm_plan`. A plan that cannot start is aborted,
    so that it is not left behind. Raises `PlanDoesNotFit`, also in a dry run, unless ``wait_for_space``.

    The exit code is 8 (partly done) if the draft leaves out shards, even if the plan is only stored: it does not
    remember them, so `plan apply` cannot tell.
    """
    check_force(wait_for_space, options.reason)
    if options.starts:
        if draft.moves or draft.subjects:
            require_not_held(session.store().latest(), "run a plan")
        if not wait_for_space:
            _require_space(session, draft, options)
        reviewed = session.store().latest()
        confirm_plan(session, reviewed, draft, question)
        require_reviewed_replicas(reviewed, session.store().latest(), draft.subjects)
    plan_id = _store_draft(session, draft, options)
    code = exit_codes.PARTLY_DONE if draft.left_out and not session.dry_run else 0
    if plan_id is None or not options.starts:
        return code
    with aborting_if_refused(session.store(), plan_id, session.remaining_seconds()):
        session.store().start_plan(plan_id, timeout=session.remaining_seconds(), wait_for_space=True)
    # A drain is judged by what its nodes own in the end, because a follow-up plan may move the rest.
    return run_plan(session, plan_id, options, is_new=True) or (0 if draft.subjects and not options.detach else code)


def _require_space(session: CliSession, draft: PlanDraft, options: PlanOptions) -> None:
    """Shows a draft that is refused, because its disks explain why. A dry run shows it in every format."""
    snapshot, output = session.store().latest(), session.output
    try:
        require_space(snapshot, draft)
    except PlanDoesNotFit:
        item = describe_draft(
            snapshot, draft, reason=options.reason, limits=options.limits, zone_label=options.zone_label
        )
        if output.is_table:
            output.print_lines(plan_lines(item, output.render_options(), show_all=output.format == "wide"))
        elif session.dry_run:
            output.print_listing(make_plan_listing([item]), session.read_snapshot()[1])
        output.stream.flush()
        raise


def _store_draft(session: CliSession, draft: PlanDraft, options: PlanOptions) -> int | None:
    """Show a draft and store it as a plan; returns its id.

    Returns None if nothing was stored, because there is nothing to move or because of ``--dry-run``. That shows the
    transaction as well.
    """
    store, output, plan, dry_run = session.store(), session.output, None, None
    # A plan can be undone only once, so an undo that can move none of its shards must not count.
    is_empty = not (draft.moves or draft.subjects or (draft.undoes and not draft.left_out))
    if session.dry_run and not is_empty:
        command = proposal_command(draft, store.actor, reason=options.reason, limits=options.limits)
        dry_run = make_item(command, store.plan(command, timeout=session.remaining_seconds()))
    elif not is_empty:
        with session.show_progress(f"storing {pluralize(len(draft.moves), 'move')}"):
            timeout = session.remaining_seconds()
            plan = store.propose(draft, reason=options.reason, limits=options.limits, timeout=timeout)
    snapshot = store.latest()
    item = describe_draft(
        snapshot, draft, reason=options.reason, limits=options.limits, plan=plan, zone_label=options.zone_label
    )
    notices = describe_other_plans(snapshot, draft)
    warnings = find_rebalance_warnings(snapshot, time.time_ns()) if draft.kind == PlanKind.REBALANCE else []
    if draft.kind == PlanKind.REBALANCE and is_empty:
        warnings += warn_of_idle_nodes(snapshot, time.time_ns(), least_size=0)
    if not (options.starts and output.is_table):  # Otherwise `confirm_plan` has shown them.
        warnings += warn_of_fewer_replicas(snapshot, draft.subjects)
        warnings += find_space_warnings(snapshot, draft.moves, draft)
        warnings += describe_plan_selectors(snapshot, draft.moves, draft.subjects, time.time_ns())
        warnings += describe_undo_of_tiering(snapshot, draft.undoes, time.time_ns())
    will_run = plan is not None and options.starts
    if output.is_table:
        if is_empty:
            output.print_message("nothing to move")
        output.print_lines(
            plan_lines(item, output.render_options(), show_all=output.format == "wide", will_run=will_run)
        )
        for notice in notices:
            session.note(notice)
        for warning in warnings:
            session.note(warning, level="warning")
        if dry_run is not None:
            output.print_lines(["", *format_dry_run(dry_run, output)])
            session.note("dry run: nothing was written")
        output.stream.flush()
    elif not will_run:  # otherwise the plan is printed when it has run
        summary = {"dryRun": dry_run.to_dict()} if dry_run else {}
        output.print_listing(make_plan_listing([item], summary, [*notices, *warnings]), session.read_snapshot()[1])
    elif draft.left_out and draft.kind != PlanKind.REPAIR:  # a repair says it at its end
        session.note(describe_left_out(draft.left_out), level="warning")
    return None if plan is None else plan.id


# --- From a stored plan to its end


def run_plan(
    session: CliSession, plan_id: int, options: PlanOptions, *, aborting: bool = False, is_new: bool = False
) -> int:
    """Start a plan, wait until it is done, and print the result; returns the exit code.

    - ``aborting``: the plan was aborted. Do not start it, but wait until its copies are cancelled.
    - ``is_new``: this command has just created and started the plan.

    The exit code is 0, or 8 (partly done) if a plan was paused or aborted before its end, or a drained node still owns
    shards. Raises `PlanNotFound`, `PlanConflict` if the plan cannot start, `WaitTimedOut` after ``--timeout``, and
    `KeyboardInterrupt`.
    """
    run = PlanRun(CliOperator(session), plan_id)
    # An agent may already have ended a plan that this command has just started or aborted.
    is_watched = not options.detach and (is_new or aborting or not run.plans[0].has_ended)
    if not aborting:
        run.start(options.zone_label)
    if not options.detach:
        try:
            run.wait(pause_on_interrupt=options.pause_on_interrupt)
        finally:
            session.status_line.draw("")
    _print_result(session, run.plans, count_moves=is_watched)
    if is_watched or options.detach:
        run.note_left_files()
    if options.detach:
        if run.detach() and session.output.is_table:
            session.note(f"an agent carries it out; `{resume_command(run.plans[0])}` shows the progress")
        return 0
    undrained = find_undrained(session.store().latest(), run.drained_nodes)
    for error in undrained:
        session.note(f"{error.message}; {error.remedy}", level="warning")
    expected = PlanState.ABORTED if aborting else PlanState.DONE
    return 0 if not undrained and all(plan.state == expected for plan in run.plans) else exit_codes.PARTLY_DONE


def resume_plan(session: CliSession, plan: MovePlan, options: PlanOptions) -> int:
    """Continue a plan that already does what the user asks for; returns the exit code."""
    session.note(f"plan {plan.id}, which is {plan.state}, is already doing this")
    if plan.state == PlanState.PAUSED:
        snapshot = session.store().latest()
        warn_of_ungated_copies(session, snapshot, snapshot.plan_moves(plan.id))
    if not session.dry_run:
        return run_plan(session, plan.id, options)
    if not session.output.is_table:
        snapshot, info = session.read_snapshot()
        session.output.print_listing(make_plan_listing([describe_stored_plan(snapshot, plan)]), info)
    return 0


def _print_result(session: CliSession, plans: Sequence[MovePlan], *, count_moves: bool) -> None:
    """Print the state of the plans. ``count_moves``: also say how far they are."""
    snapshot = session.store().latest()
    if not session.output.is_table:
        items = [describe_stored_plan(snapshot, plan, limits=False) for plan in plans]
        session.output.print_listing(make_plan_listing(items), session.read_snapshot()[1])
        return
    for plan in plans:
        facts = [pluralize(plan.moves, "move")]
        if count_moves:
            counts: Counter[str] = Counter(move_state(snapshot, move) for move in snapshot.plan_moves(plan.id))
            facts += describe_move_counts(plan, counts)
        note = f": {plan.note}" if plan.note else ""
        state = f"plan {plan.id} ({name_kind(plan.kind)}) is {plan.state}{note}"
        session.output.print_message(f"{state}; {', '.join(facts)} (generation {snapshot.generation})")
        if plan.state not in RUNNING_STATES and not plan.has_ended:
            session.note(f"to continue it: `{resume_command(plan)}`")


def confirm_plan(session: CliSession, snapshot: Snapshot, plan: PlanDraft | MovePlan, question: str = "") -> None:
    """Show extent and cause of a plan, and ask whether to start it; see `confirm`. A dry run only shows them.

    Without a terminal it shows them and continues, because moves give up no data. But a plan that removes nodes needs
    ``--yes`` there, and so does a ``question``: what else the command does.
    Warnings are shown with ``--yes``, too.
    """
    question = question or removal_question(snapshot, plan)
    text, warnings = review_plan(snapshot, plan, question)
    for warning in warnings:
        session.note(warning, level="warning")
    if text:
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
