"""Selects shards and evaluates their health: the data behind `shard status` and the other verbs that show shards.

`evaluate_shards` returns a `StatusView`. All output is made from it: the screen (`etcdmeta.cli.display.shard_screen`),
the map (`etcdmeta.cli.commands.shard_map`) and the JSON (`etcdmeta.report.shard_json`).
"""

from __future__ import annotations

import time
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import astuple, dataclass
from typing import TYPE_CHECKING, NamedTuple

from etcdmeta.cache.state import FollowerState
from etcdmeta.errors import InvalidInput, PlanConflict, PolicyNotFound
from etcdmeta.model.advice import AFTER_RESTORE, CHECK_ETCD, Advice, advise_on_shards
from etcdmeta.model.entities import ShardGroup
from etcdmeta.model.health import (
    CATCHING_UP,
    Health,
    HealthSummary,
    NodeAvailability,
    ShardStatus,
    ShardStatusBuilder,
    summarise_health,
    worst_first,
)
from etcdmeta.model.moves import find_active_moves
from etcdmeta.model.plans import PlanState
from etcdmeta.model.snapshot import PolicyView, Snapshot
from etcdmeta.model.states import OwnerStatus
from etcdmeta.report.hold_notices import advise_on_hold, find_file_warnings
from etcdmeta.report.listing import SnapshotInfo
from etcdmeta.report.parse import check_time_range, parse_policy

if TYPE_CHECKING:
    from etcdmeta.store import MetaStore


class StatusView(NamedTuple):
    """The selected shards with their health, worst first.

    - ``availability``: the state of each node, by id.
    - ``now``: the time of the evaluation, in nanoseconds.
    - ``problem``: why the local cache does not follow etcd; "" while it does.
    - ``filtered``: the user asked for some shards only.
    - ``past``: the snapshot is an old one (``--at-generation``), so no commands are suggested.
    - ``warnings``: records that could not be decoded, and files that are kept after a restore.
    """

    snapshot: Snapshot
    snapshot_info: SnapshotInfo
    summary: HealthSummary
    statuses: Sequence[ShardStatus]
    availability: Mapping[int, NodeAvailability]
    now: int
    problem: str = ""
    filtered: bool = False
    past: bool = False
    warnings: Sequence[str] = ()

    def select(self, shard_ids: Iterable[int]) -> list[ShardStatus]:
        """Return the statuses of these shards in this order, each once."""
        by_id = {status.shard_id: status for status in self.statuses}
        return [by_id[shard_id] for shard_id in dict.fromkeys(shard_ids)]

    def advise(self, max_nodes: int = 3) -> list[Advice]:
        """Return what to do next; see `advise_on_shards`."""
        if self.past:
            return []
        if self.snapshot.has_unaccepted_restore:
            return list(AFTER_RESTORE)
        if self.problem or self.summary.verdict is Health.UNKNOWN:
            return [CHECK_ETCD]
        advice = advise_on_shards(self.snapshot, self.statuses, self.now, filtered=self.filtered, max_nodes=max_nodes)
        return [*advise_on_hold(self.snapshot), *advice]


def evaluate_current_shards(
    store: MetaStore, snapshot: Snapshot, shard_filter: ShardFilter, *, max_age: float | None = None
) -> StatusView:
    """Like `evaluate_shards`, for the current snapshot of a store."""
    freshness = store.freshness()
    problem = ""
    if freshness.problem is not None:
        problem = freshness.problem.message
    elif freshness.state is not FollowerState.LIVE:
        problem = f"cache {freshness.state}"
    info = SnapshotInfo.of(snapshot, freshness.age)
    return evaluate_shards(snapshot, info, shard_filter, now=time.time_ns(), max_age=max_age, problem=problem)


def evaluate_shards(
    snapshot: Snapshot,
    info: SnapshotInfo,
    shard_filter: ShardFilter,
    *,
    now: int,
    max_age: float | None = None,
    problem: str = "",
    past: bool = False,
) -> StatusView:
    """Evaluate the health of the shards that the filter selects.

    If the snapshot is older than ``max_age`` seconds, or from a restored etcd, the health of every shard is unknown.

    Raises what `ShardSelector` raises.
    """
    stale = snapshot.has_unaccepted_restore or (max_age is not None and info.age > max_age)
    nodes = {node.id: node for node in snapshot.nodes(include_removed=True)}
    down_databases = snapshot.down_databases()
    builder = ShardStatusBuilder(snapshot, nodes, now, stale=stale, down_databases=down_databases)
    selector = ShardSelector(snapshot, shard_filter)
    statuses = [
        status
        for policy, group in selector.candidate_groups()
        for status in builder.build(policy.database.name, policy.record, group)
        if selector.matches(status)
    ]
    return StatusView(
        snapshot=snapshot,
        snapshot_info=info,
        summary=summarise_health(
            statuses, builder.availability, stale=stale, down_databases=down_databases, held=snapshot.is_held
        ),
        statuses=worst_first(statuses),
        availability=builder.availability,
        now=now,
        problem=problem,
        filtered=astuple(shard_filter) != astuple(ShardFilter()),
        past=past,
        warnings=[
            f"{key.decode('ascii', 'backslashreplace')} cannot be decoded and is left out: {reason}"
            for key, reason in snapshot.unreadable.items()
        ]
        + list(find_file_warnings(snapshot)),
    )


# --- Filters

NODE_STATE_FILTERS = (NodeAvailability.DOWN, NodeAvailability.GONE)
"""`--state` also accepts these states of an owner's node, besides the status of the owner."""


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

    def candidate_groups(self) -> Iterator[tuple[PolicyView, ShardGroup]]:
        """Return the groups that may contain selected shards, with their policies.

        Deleted groups are included if the filter names them or one of their shards, or asks for deleted ones.
        """
        snapshot = self._snapshot
        if named := self._groups | {snapshot.group_of_shard(shard_id).id for shard_id in self._shards}:
            for group in map(snapshot.group, sorted(named)):
                policy = snapshot.database_by_id(group.database_id).policy_by_id(group.policy_id)
                if self._matches_policy(policy) and self._matches_group(group):
                    yield policy, group
            return
        for database in snapshot.databases():
            for policy in filter(self._matches_policy, database.policies()):
                for group in filter(self._matches_group, policy.groups(include_deleted=self._criteria.deleted)):
                    yield policy, group

    def matches(self, status: ShardStatus) -> bool:
        """Whether the filter selects this shard of a candidate group."""
        criteria, owners, states = self._criteria, status.owners, self._states
        if self._shards and status.shard_id not in self._shards:
            return False
        if criteria.healths and status.health not in criteria.healths:
            return False
        if self._nodes and not any(owner.node_id in self._nodes for owner in owners):
            return False
        if criteria.copying and not any(owner.status == OwnerStatus.COPYING for owner in owners):
            return False
        return not states or any(states & {o.status, o.shown_status, o.availability} for o in owners)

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
        known = {*OwnerStatus, CATCHING_UP, *NODE_STATE_FILTERS}
        if unknown := self._states - known:
            groups = self._snapshot.groups(include_deleted=True)
            unknown -= {str(owner.status) for group in groups for shard in group.shards for owner in shard.owners}
        for state in sorted(unknown):
            raise InvalidInput(
                f"no owner has the state {state!r}",
                value=state,
                rule=f"the states are {', '.join(sorted(known))}",
            )


# --- Plans that affect a shard


def check_no_plan_adds_owner(snapshot: Snapshot, shard_id: int, node_id: int) -> None:
    """Raise `PlanConflict` if a running plan would copy the shard to the node again after the owner is removed."""
    shard = snapshot.shard(shard_id)
    for plan, move, *_ in find_active_moves(snapshot, shard_id):
        # A move from one node to another is void if neither is an owner; a move that only adds an owner never is.
        would_copy_again = move.from_node == 0 or shard.owner(move.from_node) is not None
        if plan.state == PlanState.RUNNING and move.to_node == node_id and would_copy_again:
            raise PlanConflict(
                f"plan {plan.id} ({plan.kind}) moves shard {shard_id} to node {node_id} and would copy it again",
                value=plan.id,
                rule="an owner that a running plan adds is not removed by hand",
                remedy=f"`etcdmeta plan pause {plan.id}`, or `etcdmeta plan abort {plan.id}`; or --force",
            )
