"""The JSON documents below ``/api/v1/``, made from the listings of the command line.

All functions block, for up to seconds in large clusters. ``flags`` are the connection flags for suggested commands.
"""

from __future__ import annotations

import json
import time
from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Any, NamedTuple

from etcdmeta.agent.sources import PEERS_ENDPOINT
from etcdmeta.cache.state import FollowerState
from etcdmeta.model.capabilities import Impairment
from etcdmeta.model.cluster_size import ClusterSize
from etcdmeta.model.disks import DiskLevel
from etcdmeta.model.entities import StorageProblemKind
from etcdmeta.model.health import DAMAGED, Health, HealthSummary
from etcdmeta.model.names import list_some, name_nodes, pluralize
from etcdmeta.model.outages import NO_MAJORITY
from etcdmeta.model.shard_index import nodes_of
from etcdmeta.model.states import OwnerStatus
from etcdmeta.report.advice import Advice
from etcdmeta.report.cluster_health import MAX_CACHE_AGE_SECONDS, ClusterHealth, count_nodes
from etcdmeta.report.databases import make_database_listing
from etcdmeta.report.disk_advice import advise_on_watermarks
from etcdmeta.report.disks import find_disks_above
from etcdmeta.report.etcd_warnings import find_member_warnings
from etcdmeta.report.health_check import find_snapshot_warnings
from etcdmeta.report.health_listing import EtcdMemberItem, make_member_item
from etcdmeta.report.history import make_history_listing
from etcdmeta.report.items import Id, Item, Time
from etcdmeta.report.jobs import find_job_troubles, read_jobs
from etcdmeta.report.listing import Listing, SnapshotInfo, make_envelope
from etcdmeta.report.nodes import make_node_listing
from etcdmeta.report.plan_view import describe_plan, make_plan_listing
from etcdmeta.report.printed_commands import add_connection_flags
from etcdmeta.report.shard_explain import explain_from_store, make_explanation_listing
from etcdmeta.report.shard_json import make_status_listing, size_json
from etcdmeta.report.shard_overview import (
    CONDITION_NAMES,
    OWNER_SYMBOLS,
    PROBLEM_NAMES,
    ShardProblem,
    describe_problem,
    find_problems,
)
from etcdmeta.report.shard_status import (
    ShardFilter,
    StatusView,
    evaluate_current_shards,
    evaluate_shards,
    find_status_troubles,
)
from etcdmeta.report.shard_troubles import count_shard_troubles
from etcdmeta.report.troubles import find_health_troubles
from etcdmeta.report.verdicts import Trouble, TroubleKind, judge, list_reasons, list_steps, list_warnings
from etcdmeta.store import MetaStore
from etcdmeta.store.history import HistoryFilter
from etcdmeta.store.metastore import read_member_statuses
from etcdmeta.store.recent_history import RecentHistory

MAX_LISTED = 10
"""Shards and warnings in the summary, the largest shards, and operations in the history."""
ENDPOINT_TIMEOUT_SECONDS = 5.0
"""How long the endpoints may take to answer, as in `etcdmeta health` without ``--timeout``."""


class PolicyMapItem(Item, kind="PolicyMapList", plural="policies"):
    """The shards of one retention policy, in a compact form for drawing: ``/api/v1/map`` of an agent.

    - ``shardIds``: oldest first. The numbers in the other fields are positions in this list, from 0.
    - ``health``: the shards of each health except ok.
    - ``owners``: for each node id, its shards by the condition of the owner: its status, catching-up, down,
      unreachable, gone, or unknown.
    - ``starts``: the times at which groups begin, oldest first. ``sizes``: how many of the shards begin at each.
    """

    database: str
    policy: str
    shard_ids: list[Id]
    health: Mapping[str, list[int]]
    owners: Mapping[str, Mapping[str, list[int]]]
    starts: list[Time]
    sizes: list[int]


@dataclass(frozen=True, slots=True)
class Document:
    """An envelope as one line of JSON. Documents are equal if they differ only in their time and revision."""

    body: bytes = field(compare=False)
    content_hash: int

    @classmethod
    def of(cls, listing: Listing[Any], info: SnapshotInfo) -> Document:
        items = [item.to_dict() for item in listing.items]
        envelope = make_envelope(listing.model.KIND, items, info, listing.summary, listing.warnings)
        content = json.dumps([items, listing.summary, listing.warnings])
        return cls(json.dumps(envelope, separators=(",", ":")).encode(), hash(content))


def read_state(store: MetaStore, flags: Mapping[str, str], of_etcd: Sequence[Trouble] = ()) -> dict[str, Document]:
    """Return the documents that are small in any cluster, all from one snapshot. Does not need etcd.

    ``of_etcd``: what was wrong with etcd's members, and with the jobs, when etcd was last asked.
    """
    snapshot = store.snapshot()
    view = evaluate_current_shards(store, snapshot, ShardFilter(), max_age=MAX_CACHE_AGE_SECONDS)
    copies = view.statuses.of_kind(lambda status: any(owner.status == OwnerStatus.COPYING for owner in status.owners))
    listings: dict[str, Listing[Any]] = {
        "summary": _summarise(view, [*of_etcd, *_find_health_troubles(store, view)], store.cluster_name, flags),
        "copies": make_status_listing(view, copies),
        "plans": make_plan_listing([describe_plan(snapshot, plan) for plan in snapshot.plans() if not plan.has_ended]),
    }
    return {name: Document.of(listing, view.snapshot_info) for name, listing in listings.items()}


def read_sizes(store: MetaStore) -> dict[str, Document]:
    """Return the documents with sums of sizes. These need every copy, so those of `read_state` do not wait for them."""
    snapshot = store.snapshot()
    view = evaluate_current_shards(store, snapshot, ShardFilter(), max_age=MAX_CACHE_AGE_SECONDS)
    by_size = view.statuses.largest_first()
    sizes = by_size.sizes()
    largest = make_status_listing(view, by_size[: min(MAX_LISTED, len(sizes))] if sizes else [])
    nodes = make_node_listing(snapshot, snapshot.nodes())
    listings: dict[str, Listing[Any]] = {
        "nodes": replace(nodes, summary={"slowReports": True}) if ClusterSize.of(snapshot).delays_reports else nodes,
        "databases": make_database_listing(snapshot.databases()),
        "largest": replace(largest, summary=size_json(by_size.total_size())),
    }
    return {name: Document.of(listing, view.snapshot_info) for name, listing in listings.items()}


def read_map(store: MetaStore) -> dict[str, Document]:
    """Return the document ``map``. It names every shard, so those of `read_state` do not wait for it."""
    view = evaluate_current_shards(store, store.snapshot(), ShardFilter(), max_age=MAX_CACHE_AGE_SECONDS)
    legend = [
        {"condition": condition, "name": CONDITION_NAMES.get(condition, condition), "mark": symbol.mark}
        for condition, symbol in sorted(OWNER_SYMBOLS.items(), key=lambda entry: entry[1].severity)
    ]
    listing = Listing(PolicyMapItem, list(_map_policies(view)), summary={"legend": legend})
    return {"map": Document.of(listing, view.snapshot_info)}


def read_disks(store: MetaStore, flags: Mapping[str, str]) -> dict[str, Document]:
    """Return the document ``disks``: the nodes above the high watermark, and what relieves them.

    If there are any, this plans a rebalance, so the documents of `read_state` do not wait for it.
    """
    snapshot, freshness = store.snapshot(), store.freshness()
    disks = find_disks_above(snapshot, DiskLevel.ABOVE_HIGH, (node.id for node in snapshot.nodes()))
    is_current = freshness.state is FollowerState.LIVE and freshness.problem is None
    advice = advise_on_watermarks(snapshot, time.time_ns()) if is_current else []
    listing = make_node_listing(snapshot, map(snapshot.node, disks))
    summary = {"advice": _format_steps(advice, flags)}
    return {"disks": Document.of(replace(listing, summary=summary), SnapshotInfo.of(snapshot, freshness.age))}


def read_members(store: MetaStore, *, are_agents: bool) -> tuple[dict[str, Document], list[Trouble]]:
    """Return the document ``members``, and the troubles of the agent's endpoints. Works without a majority."""
    members = read_member_statuses(store.strategy, time.monotonic() + ENDPOINT_TIMEOUT_SECONDS, without=PEERS_ENDPOINT)
    found = ClusterHealth(members, store.freshness(), are_agents=are_agents)
    troubles = find_health_troubles(found, None, time.time_ns())
    of_etcd = [trouble for trouble in troubles if trouble.kind is TroubleKind.ETCD]
    steps = list_steps(of_etcd) or [Advice(remark=reason) for reason in list_reasons(troubles)]
    summary = {
        "verdict": judge(troubles),
        "cause": NO_MAJORITY if found.has_no_majority else None,
        "answering": found.running,
        "withoutLeader": found.without_leader,
        "areAgents": are_agents,
        "advice": _format_steps(steps, {}),
    }
    items = [make_member_item(endpoint, member, are_agents) for endpoint, member in members.items()]
    warnings = [*find_member_warnings(members, are_agents=are_agents), *found.unchecked]
    listing = Listing(EtcdMemberItem, items, summary=summary, warnings=warnings)
    return {"members": Document.of(listing, SnapshotInfo.of(store.latest(), found.cache.age))}, of_etcd


def read_job_troubles(store: MetaStore) -> list[Trouble]:
    """Those of `etcdmeta health`. While etcd is away, they are unknown, and the page says why."""
    if store.freshness().state is not FollowerState.LIVE:
        return []
    return list(find_job_troubles(read_jobs(store, store.latest(), time.monotonic() + ENDPOINT_TIMEOUT_SECONDS)))


def read_history(store: MetaStore) -> dict[str, Document]:
    """Return the document ``history``: the last operations, newest first. Raises `Unavailable`."""
    snapshot = store.snapshot()
    info = SnapshotInfo.of(snapshot, store.freshness().age)
    if ClusterSize.of(snapshot).has_long_ledger:
        recent = RecentHistory(MAX_LISTED, HistoryFilter(with_sizes=False))
        operations = recent.read(store.strategy, store.keyspace, snapshot, store.internal.deadline(None))
    else:
        operations = store.history(limit=MAX_LISTED, with_sizes=False)
    return {"history": Document.of(make_history_listing(operations[::-1]), info)}


class OperationsReader:
    """Reads the document ``operations``: like ``history``, but without the routine reports of the nodes.

    It keeps its last result, because thousands of routine reports can lie between two of these operations.
    """

    def __init__(self) -> None:
        self._recent = RecentHistory(MAX_LISTED, HistoryFilter(with_routine=False))

    def read(self, store: MetaStore) -> dict[str, Document]:
        """Returns the document by its name. Raises `Unavailable`. Not thread-safe."""
        snapshot = store.snapshot()
        info = SnapshotInfo.of(snapshot, store.freshness().age)
        operations = self._recent.read(store.strategy, store.keyspace, snapshot, store.internal.deadline(None))
        return {"operations": Document.of(make_history_listing(operations[::-1]), info)}


def read_explanation(store: MetaStore, shard_id: int, flags: Mapping[str, str]) -> Document:
    """Return what `shard explain` prints as JSON. Raises `ShardNotFound`."""
    only = ShardFilter(shards=[shard_id])
    view = evaluate_current_shards(store, store.snapshot(), only, max_age=MAX_CACHE_AGE_SECONDS)
    explanations = [explain_from_store(store, view, status) for status in view.statuses]
    return Document.of(make_explanation_listing(view, explanations, flags), view.snapshot_info)


def _find_health_troubles(store: MetaStore, view: StatusView) -> list[Trouble]:
    """Those that `etcdmeta health` would add to the view's own. The document ``members`` covers etcd and the cache."""
    found = ClusterHealth(
        {},
        store.freshness(),
        count_nodes(view.snapshot, view.now),
        warnings=list(find_snapshot_warnings(view.snapshot, view.now)),
        shard_troubles=count_shard_troubles(view.snapshot, view.statuses, view.now),
    )
    troubles = find_health_troubles(found, view.snapshot, view.now)
    return [trouble for trouble in troubles if trouble.kind is not TroubleKind.CACHE]


def _summarise(view: StatusView, of_health: Sequence[Trouble], cluster: str, flags: Mapping[str, str]) -> Listing[Any]:
    """The size of the result does not depend on the number of shards."""
    worst = [status for status in view.statuses[:MAX_LISTED] if status.health not in (Health.OK, Health.UNKNOWN)]
    listing, problems = make_status_listing(view, worst), find_problems(view.statuses)
    warnings = [*list_warnings(of_health), *view.warnings]
    if len(warnings) > MAX_LISTED:
        warnings[MAX_LISTED:] = [f"{len(warnings) - MAX_LISTED:,} more: `etcdmeta shard status`"]
    known = view
    if view.summary.verdict is Health.UNKNOWN:
        known = evaluate_shards(view.snapshot, view.snapshot_info, ShardFilter(), now=view.now)
    verdict, advice = view.summary.verdict, view.advise()
    of_verdict, causes = _describe_cause(view.summary, problems), view.describe_causes()
    if not view.problem:  # Otherwise the verdict is unknown, and the document `members` has the reason.
        of_shards = find_status_troubles(view)
        verdict = judge([*of_shards, *of_health])
        other_causes = _name_other_causes(of_health, of_shards)
        causes = [*other_causes, *causes]
        # The advice on shards covers neither those causes, nor a node that is down and owns no shards.
        is_node_down = any(trouble.kind is TroubleKind.NODE_DOWN for trouble in of_health)
        if other_causes or (is_node_down and view.summary.verdict is Health.OK):
            advice.insert(0, Advice("etcdmeta health", "shows what to do"))
        advice += _name_damaged_nodes(problems)
    # Many nodes have many troubles at once, which must not hide the shards that are unavailable.
    is_urgent = view.summary.verdict is Health.UNAVAILABLE
    causes = [of_verdict, *causes] if is_urgent else [*causes, of_verdict]
    summary = {
        **listing.summary,
        "verdict": verdict,
        "cluster": cluster,
        "cause": " · ".join(causes),
        "problems": [describe_problem(problem) for problem in problems],
        "advice": _format_steps(advice, flags),
        "cacheProblem": view.problem or None,
        "lastKnownVerdict": None if known.summary.verdict is Health.UNKNOWN else known.summary.verdict,
    }
    return replace(listing, summary=summary, warnings=[add_connection_flags(text, flags) for text in warnings])


def _name_damaged_nodes(problems: Iterable[ShardProblem]) -> Iterator[Advice]:
    """The advice on shards names only a few nodes that heal, because `shard status` has the others in its table."""
    for problem in problems:
        if problem.kind == DAMAGED:
            nodes = name_nodes(problem.nodes)
            copies = pluralize(problem.nodes.total(), "damaged copy", "damaged copies")
            yield Advice("etcdmeta shard status --state damaged", f"shows the {copies} on {nodes}")


def _name_other_causes(of_health: Sequence[Trouble], of_shards: Sequence[Trouble]) -> list[str]:
    """The worst reason of each kind that neither `etcdmeta shard status` nor `_describe_cause` names."""
    named = {TroubleKind.NODE_DOWN, TroubleKind.COPIES, *(trouble.kind for trouble in of_shards)}
    causes = []
    for kind in dict.fromkeys(trouble.kind for trouble in of_health if trouble.kind not in named):
        causes += list_reasons(trouble for trouble in of_health if trouble.kind is kind)[:1]
    return causes


def _format_steps(advice: Iterable[Advice], flags: Mapping[str, str]) -> list[dict[str, str]]:
    return [
        {"command": add_connection_flags(command, flags), "remark": add_connection_flags(remark, flags)}
        for command, remark in advice
    ]


def _describe_cause(summary: HealthSummary, problems: list[ShardProblem]) -> str:
    """``11 of 10,000 shards · node down: n7, n31 · failed: n40``."""
    if summary.verdict is Health.UNKNOWN:
        return "the agent's data is too old"
    shards = pluralize(summary.shards, "shard")
    silent = tuple(node for node in summary.down if node not in summary.databases_down)
    down = {"down": silent, "database down": summary.databases_down}  # also nodes without shards
    causes = {kind: nodes for kind, nodes in down.items() if nodes}
    for problem in problems:
        # Zones and labels do not affect the verdict, and `StatusView.describe_causes` names the impairments.
        if problem.kind not in {"zone", "misplaced", Impairment.UNREACHABLE, *StorageProblemKind}:
            causes.setdefault(problem.kind, tuple(sorted(problem.nodes)))
    if summary.verdict is Health.OK or summary.verdict not in summary.by_health:
        parts = [f"{shards} on {pluralize(summary.nodes, 'node')}"]
    else:
        parts = [f"{summary.by_health[summary.verdict]:,} of {shards}"]
    for kind, nodes in list(causes.items())[:2]:
        parts.append(PROBLEM_NAMES[kind] + (f": {list_some([f'n{node}' for node in nodes], 3)}" if nodes else ""))
    return " · ".join(parts)


class _MapFacts(NamedTuple):
    """What the map shows of a shard. ``node_ids`` and ``conditions`` are those of its owners."""

    health: Health
    node_ids: Sequence[int]
    conditions: Sequence[str]


def _map_policies(view: StatusView) -> Iterator[PolicyMapItem]:
    for database, policy in sorted(view.statuses.count_by_policy()):
        shards = []
        for first, patterns in view.statuses.patterns_by_kind((database, policy)):
            conditions = [owner.condition for owner in first.owners]
            for pattern, refs in patterns.items():
                facts = _MapFacts(first.health, nodes_of(pattern), conditions)
                shards += [(-age, shard_id, facts) for age, _, shard_id in refs]
        shards.sort()
        ids = [shard_id for _, shard_id, _ in shards]
        health: dict[str, list[int]] = defaultdict(list)
        owners: dict[int, dict[str, list[int]]] = defaultdict(lambda: defaultdict(list))
        for position, (_, _, facts) in enumerate(shards):
            health[facts.health].append(position)
            for node_id, condition in zip(facts.node_ids, facts.conditions, strict=True):
                owners[node_id][condition].append(position)
        health.pop(Health.OK, None)
        sizes = Counter(start for start, _, _ in shards)
        yield PolicyMapItem(
            database=database,
            policy=policy,
            shard_ids=ids,
            health=health,
            owners={str(node_id): positions for node_id, positions in owners.items()},
            starts=list(sizes),
            sizes=list(sizes.values()),
        )
