"""Selects shards and evaluates their health: the data behind `shard status` and the other verbs that show shards.

`evaluate_shards` returns a `StatusView`. All output is made from it: the screen (`etcdmeta.cli.display.shard_screen`),
the map (`etcdmeta.cli.commands.shard_map`) and the JSON (`etcdmeta.report.shard_json`).
"""

from __future__ import annotations

import math
import time
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import astuple, dataclass
from typing import TYPE_CHECKING, NamedTuple

from etcdmeta.cache.state import FollowerState
from etcdmeta.errors import InvalidInput, LimitReached, PlanConflict, PolicyNotFound, Unavailable
from etcdmeta.model.entities import ShardGroup
from etcdmeta.model.health import (
    CATCHING_UP,
    DAMAGED,
    IN_DOUBT,
    Health,
    HealthSummary,
    NodeAvailability,
    OwnerDetails,
    ShardStatus,
    ShardStatusBuilder,
    summarise_health,
)
from etcdmeta.model.moves import find_active_moves
from etcdmeta.model.outages import describe_age
from etcdmeta.model.plans import PlanState, name_kind
from etcdmeta.model.shard_statuses import ShardStatuses, evaluate_statuses
from etcdmeta.model.snapshot import DatabaseView, PolicyView, Snapshot
from etcdmeta.model.states import OwnerStatus
from etcdmeta.placement import UnderusedNode, find_underused_nodes
from etcdmeta.report.advice import AFTER_RESTORE, CHECK_ETCD, WATCH_COPIES, Advice
from etcdmeta.report.cluster_health import MAX_CACHE_AGE_SECONDS
from etcdmeta.report.etcd_alarms import find_alarm_troubles, read_alarms
from etcdmeta.report.etcd_troubles import find_cache_trouble
from etcdmeta.report.listing import SnapshotInfo
from etcdmeta.report.parse import check_time_range, parse_policy
from etcdmeta.report.plan_troubles import PlanTrouble, find_plan_troubles
from etcdmeta.report.status_advice import advise_on_status
from etcdmeta.report.trouble_kinds import TroubleKind
from etcdmeta.report.troubles import Facts, find_troubles
from etcdmeta.report.verdicts import Trouble, judge, list_steps

if TYPE_CHECKING:
    from etcdmeta.store import Freshness, MetaStore

ALARM_CHECK_SECONDS = 5.0


class StatusView(NamedTuple):
    """The selected shards with their health, worst first.

    - ``statuses``: built when they are read. To summarise them, use `count_kinds`.
    - ``availability``: the state of each node, by id.
    - ``now``: the time of the evaluation, in nanoseconds.
    - ``problem``: why the local cache does not follow etcd; "" while it does.
    - ``filtered``: the user asked for some shards only.
    - ``past``: the snapshot is an old one (``--at-generation``), so no commands are suggested.
    - ``warnings``: the records that could not be decoded.
    - ``findings``: the troubles on which the verdict rests.
    - ``troubles``: those of running plans; none with a filter.
    - ``is_from_agents``: agents were asked, because etcd did not answer.
    - ``alarms``: those of etcd, if the caller has asked for them; see `AlarmCheck`.
    - ``is_outdated``: the data is older than the caller accepts.
    """

    snapshot: Snapshot
    snapshot_info: SnapshotInfo
    summary: HealthSummary
    statuses: ShardStatuses
    availability: Mapping[int, NodeAvailability]
    now: int
    problem: str = ""
    filtered: bool = False
    past: bool = False
    warnings: Sequence[str] = ()
    troubles: Sequence[PlanTrouble] = ()
    is_watched: bool = False
    is_from_agents: bool = False
    alarms: Sequence[str] = ()
    findings: Sequence[Trouble] = ()
    is_outdated: bool = False

    def with_troubles(self, troubles: Iterable[Trouble]) -> StatusView:
        """Return the view with these troubles in place of its own, and with their verdict."""
        findings = list(troubles)
        return self._replace(findings=findings, summary=self.summary._replace(verdict=judge(findings)))

    def select(self, shard_ids: Iterable[int]) -> list[ShardStatus]:
        """Return the statuses of these shards in this order, each once."""
        by_id = {status.shard_id: status for status in self.statuses}
        return [by_id[shard_id] for shard_id in dict.fromkeys(shard_ids)]

    def advise(self, max_nodes: int = 3) -> list[Advice]:
        """Return what to do next. ``max_nodes``: for how many nodes a step is repeated."""
        if self.past:
            return []
        if any(trouble.kind.blocks for trouble in self.findings):
            return list_steps(self.findings)
        if self.problem:
            return [CHECK_ETCD]
        facts = Facts(self.snapshot, self.statuses, self.now, self.troubles, self.filtered)
        steps = advise_on_status(facts, self.findings, max_nodes)
        return [step for step in steps if not (self.is_watched and step == WATCH_COPIES)]

    def find_underused_nodes(self) -> Sequence[UnderusedNode]:
        """Return the nodes that have far less than their share; none with a filter, or if the data is not current."""
        return () if self.filtered or self.past or self.is_outdated else find_underused_nodes(self.snapshot, self.now)


def describe_cache_problem(cache: Freshness) -> str:
    """Return why the cache does not follow etcd; "" while it does."""
    if cache.problem is not None:
        return cache.problem.message
    return "" if cache.state is FollowerState.LIVE else f"cache {cache.state}"


def evaluate_current_shards(
    store: MetaStore,
    snapshot: Snapshot,
    shard_filter: ShardFilter,
    *,
    max_age: float | None = None,
    outage: Trouble | None = None,
) -> StatusView:
    """Like `evaluate_shards`, for the current snapshot of a store.

    ``outage``: what the caller knows about etcd. It counts if the store's agent is cut off, which does not say why.
    """
    cache, now = store.freshness(), store.internal.clock.now()
    problem, info = describe_cache_problem(cache), SnapshotInfo.of(snapshot, cache.age)
    cause = find_cache_trouble(problem, cache.problem) if problem else None
    if cause and outage and cause.kind is TroubleKind.NOT_CURRENT:
        cause, problem = outage, outage.words
    return evaluate_shards(snapshot, info, shard_filter, now=now, max_age=max_age, problem=problem, cause=cause)


class AlarmCheck:
    """Adds etcd's alarms to the views of one screen. No watch reports them, so etcd is asked every few seconds."""

    def __init__(self) -> None:
        self._alarms: Sequence[str] | None = None
        self._next_time = -math.inf

    def complete(self, view: StatusView, store: MetaStore, timeout: float) -> StatusView:
        """Return the view with the alarms, or with a trouble that they are unknown."""
        if view.problem:  # The screen says already that it is not current.
            return view
        if time.monotonic() >= self._next_time:
            with suppress(Unavailable, LimitReached):  # Then the last answer stays, if there was one.
                self._alarms = read_alarms(store, timeout)
            self._next_time = time.monotonic() + ALARM_CHECK_SECONDS
        if self._alarms is None:
            unchecked = Trouble.of(TroubleKind.UNCHECKED, "etcd did not say in time whether it is full")
            return view.with_troubles([*view.findings, unchecked])
        return view._replace(alarms=self._alarms).with_troubles([*view.findings, *find_alarm_troubles(self._alarms)])


def evaluate_shards(
    snapshot: Snapshot,
    info: SnapshotInfo,
    shard_filter: ShardFilter,
    *,
    now: int,
    max_age: float | None = None,
    problem: str = "",
    cause: Trouble | None = None,
    past: bool = False,
) -> StatusView:
    """Evaluate the health of the shards that the filter selects.

    If the snapshot is older than ``max_age`` seconds, or from a restored etcd, the health of every shard is unknown.
    A ``problem`` counts at once, and ``cause`` is its trouble. A ``max_age`` above the default accepts data that is
    only not current.

    Raises what `ShardSelector` raises.
    """
    stale = snapshot.has_unaccepted_restore or (max_age is not None and info.age > max_age)
    is_outage = cause is not None and cause.kind is not TroubleKind.NOT_CURRENT
    is_cut_off = is_outage or (bool(problem) and not past and (max_age or 0) <= MAX_CACHE_AGE_SECONDS)
    builder = ShardStatusBuilder.of(snapshot, now, stale=stale)
    selector = ShardSelector(snapshot, shard_filter)
    statuses = selector.evaluate(builder)
    summary = summarise_health(
        statuses, builder.availability, stale=stale or is_cut_off, down_databases=snapshot.down_databases()
    )
    filtered = astuple(shard_filter) != astuple(ShardFilter())
    plan_troubles = [] if filtered or stale else find_plan_troubles(snapshot, now)
    facts = Facts(snapshot, statuses, now, plan_troubles, filtered, selector.find_database_ids())
    findings = [] if stale else list(find_troubles(facts))  # Such data says nothing about the nodes and shards of now.
    if snapshot.has_unaccepted_restore:
        findings.append(Trouble.of(TroubleKind.METADATA_LOST, problem or "etcd was restored", steps=AFTER_RESTORE))
    elif stale or is_cut_off:
        findings.append(cause or find_cache_trouble(problem or f"the data is {describe_age(info.age)}", None))
    return StatusView(
        snapshot=snapshot,
        snapshot_info=info,
        summary=summary,
        troubles=plan_troubles,
        statuses=statuses,
        availability=builder.availability,
        now=now,
        problem=problem,
        filtered=filtered,
        past=past,
        is_outdated=stale or is_cut_off,
        warnings=[
            f"{key.decode('ascii', 'backslashreplace')} cannot be decoded and is left out: {reason}"
            for key, reason in snapshot.unreadable.items()
        ],
    ).with_troubles(findings)


# --- Filters

NODE_STATE_FILTERS = (NodeAvailability.DOWN, NodeAvailability.GONE)
"""`--state` also accepts these states of an owner's node, besides the status of the owner."""
STATE_FILTERS = frozenset({*OwnerStatus, CATCHING_UP, DAMAGED, IN_DOUBT, *NODE_STATE_FILTERS})


@dataclass(frozen=True, slots=True, kw_only=True)
class ShardFilter:
    """Which shards to show.

    A shard must match all fields; several values in one field are alternatives. A name that does not exist is an error,
    not an empty result: a misspelled name must not look like a healthy cluster.
    """

    ids: list[int] | None = None
    databases: list[str] | None = None
    policies: list[str] | None = None
    groups: list[int] | None = None
    shards: list[int] | None = None
    nodes: list[str] | None = None
    states: list[str] | None = None
    healths: list[Health] | None = None
    at: list[int] | None = None
    since: int | None = None
    until: int | None = None
    copying: bool = False
    deleted: bool = False

    def __post_init__(self) -> None:
        """Raise `InvalidInput` if the time range is reversed."""
        check_time_range(self.since, self.until)


class ShardSelector:
    """Selects the shards of one snapshot that match a filter."""

    def __init__(self, snapshot: Snapshot, criteria: ShardFilter) -> None:
        """Raise `NotFound` for names and ids that do not exist, and `InvalidInput` for an unknown state."""
        self._snapshot, self._criteria = snapshot, criteria
        self._shards = {*(criteria.ids or ()), *(criteria.shards or ())}
        self._databases = {snapshot.database(name).name for name in criteria.databases or ()}
        self._groups = {snapshot.group(group_id).id for group_id in criteria.groups or ()}
        self._nodes = {snapshot.node(id_or_host).id for id_or_host in criteria.nodes or ()}
        self._states = set(criteria.states or ())
        self._policies = {policy_id for name in criteria.policies or () for policy_id in self._find_policies(name)}
        self._check_states()

    def evaluate(self, builder: ShardStatusBuilder) -> ShardStatuses:
        """Return the status of the selected shards.

        Deleted groups are included if the filter names them or one of their shards, or asks for deleted ones.
        """
        return evaluate_statuses(
            self._snapshot,
            builder,
            group_ids=self._find_groups(),
            shard_ids=self._shards,
            node_ids=self._nodes,
            include_deleted=bool(self._criteria.deleted or self._groups or self._shards),
        ).of_kind(self._matches_status)

    def find_database_ids(self) -> frozenset[int] | None:
        """Return the databases that the filter names, also by a policy, a group or a shard. None if it names none."""
        snapshot, named = self._snapshot, self._find_named_groups()
        if not (named or self._databases or self._policies):
            return None
        ids = frozenset(d.id for d in snapshot.databases() if self._matches_database(d))
        return ids & {snapshot.part_of_group(group_id).database_id for group_id in named} if named else ids

    def _matches_database(self, database: DatabaseView) -> bool:
        if self._databases and database.name not in self._databases:
            return False
        return not self._policies or any(policy.id in self._policies for policy in database.policies())

    def _find_named_groups(self) -> set[int]:
        return self._groups | {self._snapshot.group_of_shard(shard_id).id for shard_id in self._shards}

    def _find_groups(self) -> list[int] | None:
        """Return the ids of the groups that may contain selected shards; None if all may."""
        snapshot, criteria = self._snapshot, self._criteria
        named = self._find_named_groups()
        by_time = criteria.at or criteria.since is not None or criteria.until is not None
        if not (named or by_time or self._databases or self._policies):
            return None
        policies = {(d.id, p.id): p for d in snapshot.databases() for p in d.policies() if self._matches_policy(p)}
        ids = named or (n for policy in policies.values() for n in policy.group_ids(include_deleted=criteria.deleted))
        groups = map(snapshot.part_of_group, ids)
        return [g.id for g in groups if (g.database_id, g.policy_id) in policies and self._matches_group(g)]

    def _matches_status(self, status: ShardStatus) -> bool:
        criteria, owners, states = self._criteria, status.owners, self._states
        if criteria.healths and status.health not in criteria.healths:
            return False
        if criteria.copying and not any(owner.status == OwnerStatus.COPYING for owner in owners):
            return False
        return not states or any(states & _states_of(owner) for owner in owners)

    def _matches_policy(self, policy: PolicyView) -> bool:
        if self._databases and policy.database.name not in self._databases:
            return False
        return not self._policies or policy.id in self._policies

    def _matches_group(self, group: ShardGroup) -> bool:
        criteria = self._criteria
        if self._groups and group.id not in self._groups:
            return False
        if criteria.at and not any(group.start <= time < group.effective_end for time in criteria.at):
            return False
        if criteria.since is not None and group.end <= criteria.since:
            return False
        return criteria.until is None or group.start <= criteria.until

    def _find_policies(self, text: str) -> set[int]:
        """Return the ids of ``DB.POLICY``, or of ``POLICY`` in all selected databases. Raises `NotFound`."""
        snapshot, (first, second) = self._snapshot, parse_policy(text)
        database_name, policy_name = (first, second) if second else ("", first)
        selected = [database_name] if database_name else self._databases
        databases = [snapshot.database(name) for name in selected] or snapshot.databases()
        ids = {policy.id for database in databases if (policy := database.find_policy(policy_name)) is not None}
        if not ids:
            where = f"database {database_name!r}" if database_name else "the selected databases"
            raise PolicyNotFound(
                f"there is no retention policy {policy_name!r} in {where}",
                value=policy_name,
                remedy="`etcdmeta rp list` shows the policies",
            )
        return ids

    def _check_states(self) -> None:
        """Accept a status that this version does not know only if an owner has it; otherwise it is a typing error."""
        if unknown := self._states - STATE_FILTERS:
            everything = evaluate_statuses(
                self._snapshot, ShardStatusBuilder.of(self._snapshot, 0), include_deleted=True
            )
            unknown -= {str(owner.status) for status, _ in everything.kinds() for owner in status.owners}
        for state in sorted(unknown):
            raise InvalidInput(
                f"no owner has the state {state!r}",
                value=state,
                rule=f"the states are {', '.join(sorted(STATE_FILTERS))}",
            )


def _states_of(owner: OwnerDetails) -> set[str]:
    """The values of ``--state`` that select an owner. A damaged one can be catching up, too."""
    states = {str(owner.status), owner.shown_status, str(owner.availability)}
    if owner.is_in_doubt:
        states.add(IN_DOUBT)
    return states | {CATCHING_UP} if owner.catching_up else states


# --- Plans that affect a shard


def check_no_plan_adds_owner(snapshot: Snapshot, shard_id: int, node_id: int) -> None:
    """Raise `PlanConflict` if a running plan would copy the shard to the node again after the owner is removed."""
    shard = snapshot.shard(shard_id)
    for plan, move, *_ in find_active_moves(snapshot, shard_id):
        # A move from one node to another is void if neither is an owner; a move that only adds an owner never is.
        would_copy_again = move.from_node == 0 or shard.owner(move.from_node) is not None
        if plan.state == PlanState.RUNNING and move.to_node == node_id and would_copy_again:
            raise PlanConflict(
                f"plan {plan.id} ({name_kind(plan.kind)}) moves shard {shard_id} to node {node_id} "
                "and would copy it again",
                value=plan.id,
                rule="an owner that a running plan adds is not removed by hand",
                remedy=f"`etcdmeta plan pause {plan.id}`, or `etcdmeta plan abort {plan.id}`; or --force",
            )
