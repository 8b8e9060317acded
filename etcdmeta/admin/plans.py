"""Runs stored plans to their end.

The leader of the service ``plans`` executes all running plans. This is an agent, or, if no agent runs this service, the
process that waits. Any process can continue a plan that another one began.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection, Mapping, Sequence

from etcdmeta.admin.operator import ASK_SECONDS, OnProgress, Operator, uses_agents
from etcdmeta.admin.plan_reporter import RUNNING_STATES, PlanReporter
from etcdmeta.errors import EtcdMetaError, NodeOwnsShards, PlanConflict, Unavailable, WaitTimedOut
from etcdmeta.model.entities import ZONE_LABEL, Node
from etcdmeta.model.names import list_some, pluralize
from etcdmeta.model.plans import MovePlan, PlanKind, PlanState, name_kind
from etcdmeta.model.snapshot import Snapshot
from etcdmeta.model.states import NodeState
from etcdmeta.placement import plan_decommission
from etcdmeta.placement.layout import NO_TARGET
from etcdmeta.quoting import quote_text
from etcdmeta.report.advice import MAKE_ROOM
from etcdmeta.report.leftover_notices import describe_plan_files
from etcdmeta.report.plan_review import find_plan_obstacles, review_plan
from etcdmeta.report.plan_view import resume_command
from etcdmeta.services.follow_up import find_follow_ups, start_follow_up
from etcdmeta.services.replicas import adjust_replicas
from etcdmeta.store import MetaStore
from etcdmeta.store.preparation import before_commit

_PAUSE_TIMEOUT = 10.0
"""Seconds to pause a plan after Ctrl-C."""


def run_plan(
    store: MetaStore,
    plan_id: int,
    *,
    timeout: float | None = None,
    on_progress: OnProgress | None = None,
    wait_for_space: bool = False,
) -> list[MovePlan]:
    """Start or continue a stored plan, and wait until it is done. Returns it and its follow-up plans.

    If no agent executes plans, this process does. ``on_progress`` is called whenever a plan gets on.
    Raises `PlanNotFound`; `PlanConflict` if it cannot start, or is paused or aborted; `NodeOwnsShards` if it could not
    empty its nodes; `WaitTimedOut` after ``timeout`` seconds, which leaves the plan running; `PlanDoesNotFit` if the
    disks lack the space, unless ``wait_for_space`` lets the plan copy what fits and then wait.
    """
    operator = Operator(store, timeout, on_progress)
    with before_commit():
        snapshot = store.read_consistent(timeout)
    plan = snapshot.plan(plan_id)
    warnings = review_plan(snapshot, plan)[1] if plan.state == PlanState.PROPOSED else []
    run = PlanRun(operator, plan_id)
    run.start(wait_for_space=wait_for_space)
    for warning in dict.fromkeys([*warnings, *run.notices]):
        operator.warn(warning)
    run.wait()
    run.note_left_files()
    run.require_done()
    require_drained(store.latest(), run.drained_nodes)
    return run.plans


class PlanRun:
    """A plan on its way to the end. ``plans``: its last known state, and that of its follow-ups."""

    def __init__(self, operator: Operator, plan_id: int) -> None:
        self._operator, self._store = operator, operator.store
        snapshot = self._store.latest()
        self.plans = [snapshot.plan(plan_id)]
        self.notices: Sequence[str] = ()
        self._earlier = {plan.id for plan in snapshot.plans() if plan.has_ended}
        self._is_started = self._was_leader = False

    @property
    def drained_nodes(self) -> Sequence[int]:
        """The nodes that should own no shards by now."""
        plan = self.plans[0]
        return plan.subjects if plan.kind == PlanKind.DECOMMISSION and plan.state == PlanState.DONE else ()

    def start(self, zone_label: str = ZONE_LABEL, *, wait_for_space: bool = False) -> None:
        """Start or continue the plan and its follow-ups. Leave this out to wait for an abort."""
        operator, store, plan = self._operator, self._store, self.plans[0]
        if plan.state in {PlanState.ABORTING, PlanState.DONE}:
            return
        if plan.state != PlanState.RUNNING:
            started = store.start_plan(plan.id, timeout=operator.seconds_left(), wait_for_space=wait_for_space)
            self.notices = started.notices
        if plan.subjects:  # The start has room for only so many policies, and no agent may do the rest.
            adjust_replicas(store, timeout=operator.seconds_left())
        for follow_up in find_follow_ups(store.latest(), plan):
            if follow_up.state == PlanState.PAUSED:
                store.start_plan(follow_up.id, timeout=operator.seconds_left())
        with operator.working("planning"):
            start_follow_up(store, plan.id, warn=operator.warn, zone_label=zone_label, timeout=operator.seconds_left())
        self._is_started = True
        self._refresh(store.latest())

    def wait(self, *, pause_on_interrupt: bool = False) -> None:
        """Wait until the plans have ended, or one is paused. Competes for the service ``plans`` meanwhile.

        Ctrl-C pauses the plans if this process executes them, or with ``pause_on_interrupt``. Raises `WaitTimedOut`.
        """
        from etcdmeta.services.plans import PlanService
        from etcdmeta.services.runner import ServiceRunner

        if not self._running:
            return
        operator, plan = self._operator, self.plans[0]
        self._executor = ServiceRunner(self._store, [PlanService()], holder="etcdmeta plan apply")
        if uses_agents(self._store):
            operator.note(
                f"connected through agents: this command only watches plan {plan.id}, and an agent carries it out"
            )
            if warning := _describe_missing_service(operator, plan):
                operator.warn(warning)
        else:
            self._executor.start()
        try:
            self._watch()
        except KeyboardInterrupt:
            self._handle_interrupt(pause_on_interrupt)
            raise
        finally:
            self._executor.stop()
            self._note_unattended_plans()

    def detach(self) -> bool:
        """Warn of what keeps the plan from continuing without this process. Returns whether an agent executes it."""
        plan = self.plans[0]
        missing = _describe_missing_service(self._operator, plan) if plan.state in RUNNING_STATES else ""
        for warning in filter(None, [missing, *find_plan_obstacles(self._store.latest(), plan)]):
            self._operator.warn(warning)
        return plan.state in RUNNING_STATES and not missing

    def note_left_files(self) -> None:
        """Say which files stay on the nodes from which the plans take shards."""
        for sentence in describe_plan_files(self._store.latest(), self.plans):
            self._operator.note(sentence)

    def require_done(self) -> None:
        """Raise `PlanConflict` if a plan was paused or aborted."""
        for plan in sorted(self.plans, key=lambda plan: plan.state == PlanState.RUNNING):
            if plan.state != PlanState.DONE:
                raise PlanConflict(
                    f"plan {plan.id} ({name_kind(plan.kind)}) is {plan.state}"
                    + (f": {quote_text(plan.note)}" if plan.note else ""),
                    value=plan.id,
                    remedy="make a new plan" if plan.has_ended else f"to continue it: `{resume_command(plan)}`",
                )

    @property
    def _running(self) -> list[MovePlan]:
        return [plan for plan in self.plans if plan.state in RUNNING_STATES]

    def _refresh(self, snapshot: Snapshot) -> None:
        self.plans = [snapshot.plan(plan.id) for plan in self.plans]
        known = self._earlier | {plan.id for plan in self.plans}
        for plan in find_follow_ups(snapshot, self.plans[0]) if self._is_started else ():
            if plan.id not in known:
                self.plans.append(plan)
                self._operator.note(
                    f"plan {plan.id} moves {pluralize(plan.moves, 'shard')} that were created meanwhile"
                )

    def _watch(self) -> None:
        reporters: dict[int, PlanReporter] = defaultdict(lambda: PlanReporter(self._operator))
        shown = 0  # one plan after the other
        for snapshot in self._operator.watch_snapshots():
            self._refresh(snapshot)
            if self._is_leader() and not self._was_leader:
                self._was_leader = True
                self._operator.note(f"this process carries out plan {self.plans[0].id}; Ctrl-C pauses it")
            for index, plan in enumerate(self.plans[shown:], shown):
                shown = index
                reporters[plan.id].update(snapshot, plan)
                if not reporters[plan.id].is_settled:
                    break
            if self.plans[shown].has_ended and self._running:
                shown = self.plans.index(self._running[0])
            if not self._running or any(plan.state in {PlanState.PAUSED, PlanState.ABORTED} for plan in self.plans):
                return
        plan = self._running[0]
        raise WaitTimedOut(
            f"plan {plan.id} is still {plan.state}",
            value=str(plan.state),
            remedy=f"to continue, use `{resume_command(plan)}`, with a longer --timeout or without one",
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
            plan
            for plan in self._store.latest().plans()
            if plan.state in RUNNING_STATES and plan.id != self.plans[0].id
        ]
        if self._was_leader and others:
            named = list_some([plan.id for plan in others])
            subject = f"plan {named} is" if len(others) == 1 else f"plans {named} are"
            self._operator.note(f"{subject} still running; an agent continues, or `{resume_command(others[0])}`")

    def _handle_interrupt(self, pause_on_interrupt: bool) -> None:
        """Pause the plans if this process executes them, or if the user asked for that, and say how to continue."""
        operator, pauses = self._operator, self._is_leader() or pause_on_interrupt
        for plan in self._running:
            how_to_continue = f"to continue, from any machine: `{resume_command(plan)}`"
            if not pauses:
                operator.note(
                    f"plan {plan.id} continues on an agent; `etcdmeta plan show {plan.id}` shows the progress, "
                    f"`etcdmeta plan pause {plan.id}` pauses it"
                )
            elif plan.state == PlanState.ABORTING:
                operator.note(f"plan {plan.id} is not completely aborted yet; {how_to_continue}")
            else:
                try:
                    self._store.pause_plan(plan.id, "interrupted", timeout=_PAUSE_TIMEOUT)
                    operator.note(f"plan {plan.id} is paused; {how_to_continue}")
                except EtcdMetaError as error:
                    operator.warn(f"plan {plan.id} could not be paused: {error.message}; {how_to_continue}")


def find_undrained(snapshot: Snapshot, node_ids: Collection[int]) -> list[NodeOwnsShards]:
    """An error for each of these nodes that still owns shards. Its ``value`` has their ids."""
    shards = {node_id: tuple(shard.id for _, shard, _ in snapshot.shards_of(node_id)) for node_id in node_ids}
    causes = dict(plan_decommission(snapshot, [*node_ids]).left_out) if any(shards.values()) else {}
    return [_undrained_error(snapshot.node(node_id), owned, causes) for node_id, owned in shards.items() if owned]


def _undrained_error(node: Node, owned: tuple[int, ...], causes: Mapping[int, str]) -> NodeOwnsShards:
    """``causes``: why shards cannot be moved, by id."""
    by_cause: dict[str, list[int]] = defaultdict(list)
    for shard_id in owned:
        by_cause[causes.get(shard_id, "not moved yet")].append(shard_id)
    listed = ", ".join(f"{list_some(ids)} ({cause})" for cause, ids in by_cause.items())
    steps = []
    if any(cause.startswith(NO_TARGET) for cause in by_cause):
        steps.append(MAKE_ROOM)
    if others := [shard_id for shard_id in owned if not causes.get(shard_id, NO_TARGET).startswith(NO_TARGET)]:
        steps.append(f"see `etcdmeta shard explain {others[0]}`")
    steps.append(f"{'then ' * bool(steps)}drain it again")
    if node.state == NodeState.DRAINING:
        steps.append(f"it stays draining, and takes no new shards, until `etcdmeta node undrain {node.id}`")
    message = f"node {node.id} still owns {pluralize(len(owned), 'shard')}: {listed}"
    return NodeOwnsShards(message, value=owned, remedy="; ".join(steps))


def require_drained(snapshot: Snapshot, node_ids: Collection[int]) -> None:
    """Raise `NodeOwnsShards` if one of these nodes does."""
    if errors := find_undrained(snapshot, node_ids):
        raise errors[0]


def _describe_missing_service(operator: Operator, plan: MovePlan) -> str:
    """Return a warning if no process runs the service ``plans``, or if etcd cannot be asked; otherwise ""."""
    from etcdmeta.report.nodes import find_agent_nodes
    from etcdmeta.services.election import has_leader
    from etcdmeta.store.agent_status import read_agent_statuses

    store, timeout = operator.store, max(1.0, operator.at_most(ASK_SECONDS))
    warning = f"no agent runs the service 'plans', so nothing carries out plan {plan.id}: start one, or"
    if uses_agents(store):  # they do not forward leader locks; one that does not answer may be the leader
        ca, cert, key = operator.tls
        answers = read_agent_statuses(
            list(find_agent_nodes(store.latest())),
            timeout=timeout,
            ca=ca,
            cert=cert,
            key=key,
            tokens=store.internal.tokens,
        )
        for answer in answers.values():
            if isinstance(answer, EtcdMetaError) or any(service.name == "plans" for service in answer.services):
                return ""
        return f"{warning} apply the plan with the endpoints of etcd"
    try:
        return "" if has_leader(store, "plans", timeout) else f"{warning} run `{resume_command(plan)}`"
    except Unavailable as error:  # the plan has started all the same
        return f"cannot check whether an agent carries out plan {plan.id}: {error.message}"
