"""Stores plans and runs them: everything that happens after a command has computed a draft.

A plan is stored in etcd, so it does not depend on one process. The leader of the service ``plans`` executes all running
plans. This is an agent, or, if no agent runs this service, the process of ``plan apply`` itself. Any later command or
agent can continue a plan that another one began.

The main functions are `process_draft`, which does everything that options such as ``--apply`` ask for, and `run_plan`,
which starts a stored plan and waits for its end.
"""

from __future__ import annotations

import time
from collections import Counter
from collections.abc import Iterable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from typing import Annotated

import typer

from etcdmeta.cli.display.plan_screen import plan_lines
from etcdmeta.cli.runtime import exit_codes
from etcdmeta.cli.runtime.app import Reason
from etcdmeta.cli.runtime.execute import format_dry_run, make_item
from etcdmeta.cli.runtime.session import CONNECT_SECONDS, CliSession, confirm
from etcdmeta.commands.hold import require_not_held
from etcdmeta.errors import EtcdMetaError, InvalidInput, Refused, Unavailable, WaitTimedOut
from etcdmeta.model.entities import ZONE_LABEL
from etcdmeta.model.health import format_seconds
from etcdmeta.model.moves import MoveState, move_state
from etcdmeta.model.names import pluralize
from etcdmeta.model.plans import Move, MovePlan, PlanKind, PlanLimits, PlanState
from etcdmeta.model.snapshot import Snapshot
from etcdmeta.model.ungated import find_ungated_copies
from etcdmeta.placement import PlanDraft, plan_decommission, plan_replacement
from etcdmeta.report.plan_progress import PlanProgress
from etcdmeta.report.plan_review import (
    describe_cause,
    describe_extent,
    describe_missing_agents,
    describe_short_downtimes,
    describe_stalled_copy,
    find_plan_obstacles,
    removal_question,
)
from etcdmeta.report.plan_view import (
    MoveCondition,
    describe_draft,
    describe_move_counts,
    describe_other_plans,
    describe_stored_plan,
    evaluate_moves,
    make_plan_listing,
    resume_command,
)
from etcdmeta.report.text import list_some
from etcdmeta.store.command_methods import proposal_command

# --- Options of the commands that create or run plans

ZoneLabel = Annotated[
    str, typer.Option("--zone-label", metavar="LABEL", help="The label that names a node's failure zone.")
]
Detach = Annotated[bool, typer.Option("--detach", help="Start now, but do not wait; an agent does the work.")]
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


def process_draft(session: CliSession, draft: PlanDraft, options: PlanOptions, *, question: str = "") -> int:
    """Show a draft, store it as a plan, and run it if the options say so; returns the exit code.

    Before it starts a plan, it asks for confirmation; see `confirm_plan`. A plan that cannot start is aborted,
    so that it is not left behind.
    """
    if options.starts:
        if draft.moves or draft.subjects:
            require_not_held(session.store().latest(), "run a plan")
        confirm_plan(session, session.store().latest(), draft, question)
    plan_id = _store_draft(session, draft, options)
    if plan_id is None or not options.starts:
        return 0
    start_or_abort(session, plan_id)
    return run_plan(session, plan_id, options, is_new=True)


def _store_draft(session: CliSession, draft: PlanDraft, options: PlanOptions) -> int | None:
    """Show a draft and store it as a plan; returns its id.

    Returns None if nothing was stored, because there is nothing to move or because of ``--dry-run``. That shows the
    transaction as well.
    """
    store, output, plan, dry_run = session.store(), session.output, None, None
    is_empty = not (draft.moves or draft.subjects or draft.undoes)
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
    will_run = plan is not None and options.starts
    if output.is_table:
        if is_empty:
            output.print_message("nothing to move")
        output.print_lines(
            plan_lines(item, output.render_options(), show_all=output.format == "wide", will_run=will_run)
        )
        for notice in notices:
            session.note(notice)
        if dry_run is not None:
            output.print_lines(["", *output.fit(format_dry_run(dry_run))])
            session.note("dry run: nothing was written")
        output.stream.flush()
    elif not will_run:  # otherwise the plan is printed when it has run
        summary = {"dryRun": dry_run.to_dict()} if dry_run else {}
        output.print_listing(make_plan_listing([item], summary, notices), session.read_snapshot()[1])
    return None if plan is None else plan.id


# --- From a stored plan to its end


def run_plan(
    session: CliSession, plan_id: int, options: PlanOptions, *, aborting: bool = False, is_new: bool = False
) -> int:
    """Start a plan, wait until it is done, and print the result; returns the exit code.

    The progress is printed on stderr, the result on stdout. If no agent executes plans, this process does. A process
    that is connected through agents cannot, so it only watches.

    - A plan that is running already is only watched. A paused one continues.
    - ``options.detach``: do not wait.
    - ``aborting``: the plan was aborted. Do not start it, but wait until its copies are cancelled.
    - ``is_new``: this command has just created and started the plan.
    - If the plan drains nodes, shards that were created on them in the meantime get follow-up plans, which run as well.
    - On Ctrl-C, the plan continues on an agent. If this process executes it, or with ``options.pause_on_interrupt``, it
      is paused.

    The exit code is 0, or 8 (partly done) if a plan was paused or aborted before its end. Raises `PlanNotFound`,
    `PlanConflict` if the plan cannot start, `WaitTimedOut` after ``--timeout``, and `KeyboardInterrupt`.
    """
    store = session.store()
    plans = [store.latest().plan(plan_id)]
    # An agent may already have ended a plan that this command has just started or aborted.
    is_watched = not options.detach and (is_new or aborting or not plans[0].has_ended)
    if not aborting:
        if plans[0].state not in {*RUNNING_STATES, PlanState.DONE}:
            plans = [store.start_plan(plan_id, timeout=session.remaining_seconds())]
        plans += start_follow_up_plans(session, plans[0], options.zone_label)
    if not options.detach:
        plans = [
            PlanWatcher(session, plan, options.pause_on_interrupt).run() if plan.state in RUNNING_STATES else plan
            for plan in plans
        ]
    _print_result(session, plans, count_moves=is_watched)
    if options.detach:
        _note_detached(session, plans[0])
        return 0
    _warn_remaining_shards(session, plans[0])
    expected = PlanState.ABORTED if aborting else PlanState.DONE
    return 0 if all(plan.state == expected for plan in plans) else exit_codes.PARTLY_DONE


def _note_detached(session: CliSession, plan: MovePlan) -> None:
    """Say whether a plan that this process does not wait for will continue by itself."""
    if plan.state in RUNNING_STATES:
        if warning := describe_missing_service(session, plan):
            session.note(warning, level="warning")
        elif session.output.is_table:
            session.note(f"an agent carries it out; `{resume_command(plan)}` shows the progress")
    for obstacle in find_plan_obstacles(session.store().latest(), plan):
        session.note(obstacle, level="warning")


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
        session.output.print_message(
            f"plan {plan.id} ({plan.kind}) is {plan.state}{note}; {', '.join(facts)} (generation {snapshot.generation})"
        )
        if plan.state not in RUNNING_STATES and not plan.has_ended:
            session.note(f"to continue it: `{resume_command(plan)}`")


# --- Shards that were created on a node while a plan to drain it was prepared
#
# A plan is computed from a snapshot. Until it starts, its nodes can still get new shards; afterwards they cannot. So
# `run_plan` looks again after the start, and moves such shards with a plan of their own. The planner ignores shards
# that another plan already moves, so looking again is harmless.

_DRAINING_KINDS = frozenset({PlanKind.DECOMMISSION, PlanKind.REPLACE})
_MAX_FOLLOW_UP_PLANS = 3


def start_follow_up_plans(session: CliSession, plan: MovePlan, zone_label: str) -> list[MovePlan]:
    """Start plans for shards that a running plan should have moved but does not contain."""
    store, started = session.store(), list[MovePlan]()
    while plan.kind in _DRAINING_KINDS and plan.state == PlanState.RUNNING and len(started) < _MAX_FOLLOW_UP_PLANS:
        with session.show_progress("planning"):
            draft = _plan_again(store.read_consistent(session.remaining_seconds()), plan, zone_label)
        if draft is None or not draft.moves:
            break
        follow_up = store.propose(draft, reason=plan.reason, limits=plan.limits, timeout=session.remaining_seconds())
        started.append(start_or_abort(session, follow_up.id))
        session.note(f"plan {follow_up.id} moves {pluralize(len(draft.moves), 'shard')} that were created meanwhile")
        for notice in started[-1].notices:
            session.note(f"plan {follow_up.id}: {notice}", level="warning")
    return started


def _plan_again(snapshot: Snapshot, plan: MovePlan, zone_label: str) -> PlanDraft | None:
    """Return None if nothing is left to move, or if the node that replaces another one cannot take shards."""
    if not any(any(snapshot.shards_of(node_id)) for node_id in plan.subjects):
        return None  # an agent may even have removed the nodes already
    if plan.kind == PlanKind.DECOMMISSION:
        return plan_decommission(snapshot, plan.subjects, remove=plan.remove_subjects, zone_label=zone_label)
    try:
        return plan_replacement(snapshot, plan.subjects[0], plan.replacement, zone_label=zone_label)
    except InvalidInput:
        return None


def start_or_abort(session: CliSession, plan_id: int) -> MovePlan:
    """Start a plan. If it is refused, abort the plan, so that it is not left behind, and raise the error."""
    store = session.store()
    try:
        return store.start_plan(plan_id, timeout=session.remaining_seconds())
    except Refused:
        with suppress(EtcdMetaError):
            store.abort_plan(plan_id, "it could not start", timeout=session.remaining_seconds())
        raise


def _warn_remaining_shards(session: CliSession, plan: MovePlan) -> None:
    """Warn if a finished plan was to drain nodes, and they still own shards."""
    if plan.kind != PlanKind.DECOMMISSION or plan.state != PlanState.DONE:
        return
    for node_id in plan.subjects:
        owned = [shard.id for _, shard, _ in session.store().latest().shards_of(node_id)]
        if owned:
            text = f"node {node_id} still owns {pluralize(len(owned), 'shard')}: {list_some(owned)}"
            session.note(f"{text}; to see why: `etcdmeta shard explain {owned[0]}`", level="warning")


# --- Waiting for the end of a plan

RUNNING_STATES = frozenset({PlanState.RUNNING, PlanState.ABORTING})
"""The states in which a plan has something to do."""

_PAUSE_TIMEOUT = 10.0
"""Seconds to pause a plan after Ctrl-C."""


class PlanWatcher:
    """Waits until a plan is not running any more, prints its progress, and executes it if no agent does.

    To execute it, this process competes with the agents for the leadership of the service ``plans``.
    """

    def __init__(self, session: CliSession, plan: MovePlan, pause_on_interrupt: bool) -> None:
        from etcdmeta.services.plans import PlanService
        from etcdmeta.services.runner import ServiceRunner

        self._session = session
        self._store = session.store()
        self._plan = plan
        self._pause_on_interrupt = pause_on_interrupt
        self._executor = ServiceRunner(self._store, [PlanService()], holder="etcdmeta plan apply")
        self._was_leader = False

    def run(self) -> MovePlan:
        """Return the plan in its last state."""
        if self._session.settings.uses_agents:
            self._session.note(
                f"connected through agents: this command only watches plan {self._plan.id}, and an agent carries it out"
            )
            if warning := describe_missing_service(self._session, self._plan):
                self._session.note(warning, level="warning")
        else:
            self._executor.start()
        try:
            return self._watch()
        except KeyboardInterrupt:
            self._handle_interrupt()
            raise
        finally:
            self._executor.stop()
            self._session.status_line.draw("")
            self._note_unattended_plans()

    def _watch(self) -> MovePlan:
        reporter = PlanReporter(self._session)
        for snapshot in self._session.watch_snapshots():
            self._plan = snapshot.plan(self._plan.id)
            if self._is_leader() and not self._was_leader:
                self._was_leader = True
                self._session.note(f"this process carries out plan {self._plan.id}; Ctrl-C pauses it")
            reporter.update(snapshot, self._plan)
            if self._plan.state not in RUNNING_STATES:
                return self._plan
        raise WaitTimedOut(
            f"plan {self._plan.id} is still {self._plan.state}",
            value=str(self._plan.state),
            remedy=f"to continue, use `{resume_command(self._plan)}`, with a longer --timeout or without one",
        )

    def _is_leader(self) -> bool:
        """Whether this process executes plans. Raises the error that has ended this."""
        (status,) = self._executor.status()
        if status.last_error is not None and not isinstance(status.last_error, EtcdMetaError):
            raise status.last_error
        return status.leads

    def _note_unattended_plans(self) -> None:
        """Name the other running plans: the leader executes them all, and now there may be no leader."""
        others = [
            plan for plan in self._store.latest().plans() if plan.state in RUNNING_STATES and plan.id != self._plan.id
        ]
        if self._was_leader and others:
            named = list_some([plan.id for plan in others])
            subject = f"plan {named} is" if len(others) == 1 else f"plans {named} are"
            self._session.note(f"{subject} still running; an agent continues, or `{resume_command(others[0])}`")

    def _handle_interrupt(self) -> None:
        """Pause the plan if this process executes it, or if the user asked for that, and say how to continue."""
        plan_id, session = self._plan.id, self._session
        how_to_continue = f"to continue, from any machine: `{resume_command(self._plan)}`"
        if not self._is_leader() and not self._pause_on_interrupt:
            session.note(
                f"plan {plan_id} continues on an agent; `etcdmeta plan show {plan_id}` shows the progress, "
                f"`etcdmeta plan pause {plan_id}` pauses it"
            )
            return
        if self._plan.state == PlanState.ABORTING:
            session.note(f"plan {plan_id} is not completely aborted yet; {how_to_continue}")
            return
        try:
            self._store.pause_plan(plan_id, "interrupted", timeout=_PAUSE_TIMEOUT)
            session.note(f"plan {plan_id} is paused; {how_to_continue}")
        except EtcdMetaError as error:
            session.note(f"plan {plan_id} could not be paused: {error.message}; {how_to_continue}", level="warning")


# --- Reporting the progress of a plan

SECONDS_BEFORE_REASONS = 5.0
"""If nothing moves for this long, the reasons are printed."""
_PAUSE_PER_COUNTING_TIME = 10
"""The pause after each count of the moves, as a multiple of the time that it took. A plan can have 200,000 moves."""
_MAX_EXAMINED_MOVES = 1000
_MAX_REASONS = 3
_MAX_FAILED_MOVES = 5
_MIN_MOVES_FOR_ESTIMATE = 3
"""The remaining time is shown after this many moves are done."""


class PlanReporter:
    """Prints on stderr how far a plan is, which copies fail, and why nothing moves.

    On a terminal, the progress is one line that is updated in place. Otherwise a new line is printed after each 10 %.
    """

    def __init__(self, session: CliSession) -> None:
        self._session = session
        self._first: PlanProgress | None = None
        self._last: PlanProgress | None = None
        self._warned: set[str] = set()
        self._printed: dict[str, str] = {}
        self._started_at = self._changed_at = time.monotonic()
        self._next_count_at = 0.0

    def update(self, snapshot: Snapshot, plan: MovePlan) -> None:
        """Print what is new in this snapshot."""
        note = plan.note if plan.state in RUNNING_STATES else ""
        aborting = " is aborting" if plan.state == PlanState.ABORTING else ""  # the note then says why
        self._print_if_new("note", note and f"plan {plan.id}{aborting}: {note}")
        started = time.monotonic()
        if started < self._next_count_at and plan.state in RUNNING_STATES:
            return
        progress, previous = PlanProgress(snapshot, plan), self._last
        self._first, self._last = self._first or progress, progress
        if previous is not None and progress.states != previous.states:
            self._changed_at = started
            self._print_failures(snapshot, previous, progress)
        text = f"plan {plan.id}: {self._describe_progress(self._first, progress)}"
        if self._session.status_line.enabled:
            self._session.status_line.draw(text)
        elif self._printed.get("progress") != (tenth := str(10 * progress.settled_count // max(1, plan.moves))):
            self._printed["progress"] = tenth
            self._session.note(text)
        self._warn_of_obstacles(snapshot, progress)
        idle = started - self._changed_at >= SECONDS_BEFORE_REASONS
        if idle and not progress.counts[MoveState.COPYING] and plan.state in RUNNING_STATES:
            self._print_if_new("obstacles", self._describe_obstacles(snapshot, progress))
        self._next_count_at = time.monotonic() + _PAUSE_PER_COUNTING_TIME * (time.monotonic() - started)

    def _warn_of_obstacles(self, snapshot: Snapshot, progress: PlanProgress) -> None:
        copying = (progress.moves[number] for number in progress.moves_in_state(MoveState.COPYING))
        obstacles = find_plan_obstacles(snapshot, progress.plan)
        for text in obstacles or describe_stalled_copy(snapshot, copying, time.time_ns()):
            if text not in self._warned:
                self._warned.add(text)
                self._session.note(text, level="warning")

    def _print_if_new(self, topic: str, text: str) -> None:
        """Print the text, unless it was the last one about this topic."""
        if text and self._printed.get(topic) != text:
            self._session.note(text)
        self._printed[topic] = text

    def _describe_progress(self, first: PlanProgress, progress: PlanProgress) -> str:
        """Estimate the remaining time from the moves that were done since the ``first`` count."""
        text = progress.describe()
        done = progress.settled_count - first.settled_count
        if done < _MIN_MOVES_FOR_ESTIMATE:
            return text
        seconds = (len(progress.moves) - progress.settled_count) * (time.monotonic() - self._started_at) / done
        return f"{text}, about {format_seconds(seconds)} left" if seconds >= 1 else text

    def _print_failures(self, snapshot: Snapshot, previous: PlanProgress, progress: PlanProgress) -> None:
        """Print the copies that have failed since the ``previous`` count."""
        plan = progress.plan
        known = set(previous.moves_in_state(MoveState.FAILED))
        failed = [number for number in progress.moves_in_state(MoveState.FAILED) if number not in known]
        shown = ((number, progress.moves[number]) for number in failed[:_MAX_FAILED_MOVES])
        for move in evaluate_moves(snapshot, plan, shown, limits=False):
            self._session.note(
                f"plan {plan.id}, move {move.number}: shard {move.shard_id} to node {move.to_node}: {move.why}"
            )
        if len(failed) > _MAX_FAILED_MOVES:
            self._session.note(f"plan {plan.id}: {len(failed) - _MAX_FAILED_MOVES} more copies failed")

    def _describe_obstacles(self, snapshot: Snapshot, progress: PlanProgress) -> str:
        """Say what the remaining moves wait for, the most frequent reasons first; "" if they can continue."""
        plan = progress.plan
        numbers = progress.moves_in_state(MoveState.WAITING, MoveState.FAILED, MoveState.COPIED, MoveState.LEAVING)
        examined = ((number, progress.moves[number]) for number in numbers[:_MAX_EXAMINED_MOVES])
        moves = evaluate_moves(snapshot, plan, examined)
        reasons = Counter(move.why for move in moves if move.why and move.agreement != MoveCondition.LEFT)
        if not reasons:
            return ""
        shown = [f"{why} ({count} moves)" if count > 1 else why for why, count in reasons.most_common(_MAX_REASONS)]
        more = len(reasons) - len(shown)
        return f"plan {plan.id} is waiting: {'; '.join(shown)}" + (f"; and {more} more reasons" if more else "")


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
        sentences.append(f"the plan {describe_extent(moves)}; cause: {describe_cause(snapshot, plan, moves)}")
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


def describe_missing_service(session: CliSession, plan: MovePlan) -> str:
    """Return a warning if no process runs the service ``plans``, or if etcd cannot be asked; otherwise ""."""
    from etcdmeta.report.nodes import find_agent_nodes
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
