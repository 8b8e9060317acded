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
from etcdmeta.model.cluster_size import ClusterSize
from etcdmeta.model.disks import DiskLevel
from etcdmeta.model.health import DAMAGED, Health
from etcdmeta.model.names import name_nodes, pluralize
from etcdmeta.model.outages import NO_MAJORITY
from etcdmeta.model.shard_index import nodes_of
from etcdmeta.model.states import OwnerStatus
from etcdmeta.report.advice import Advice
from etcdmeta.report.cluster_health import MAX_CACHE_AGE_SECONDS, ClusterHealth
from etcdmeta.report.compaction import find_compaction_warnings
from etcdmeta.report.databases import make_database_listing
from etcdmeta.report.disk_advice import advise_on_watermarks
from etcdmeta.report.disks import find_disks_above
from etcdmeta.report.etcd_troubles import find_cache_trouble, find_etcd_troubles, join_troubles
from etcdmeta.report.health_listing import EtcdMemberItem, make_member_item
from etcdmeta.report.history import make_history_listing
from etcdmeta.report.items import Id, Item, Time
from etcdmeta.report.jobs import find_job_troubles, read_jobs
from etcdmeta.report.listing import Listing, SnapshotInfo, make_envelope
from etcdmeta.report.nodes import make_node_listing
from etcdmeta.report.plan_view import describe_plan, make_plan_listing
from etcdmeta.report.printed_commands import add_connection_flags, add_flags_to_summary
from etcdmeta.report.shard_explain import explain_from_store, make_explanation_listing
from etcdmeta.report.shard_json import make_status_listing, size_json
from etcdmeta.report.shard_overview import (
    CONDITION_NAMES,
    OWNER_SYMBOLS,
    ShardProblem,
    describe_problem,
    find_problems,
)
from etcdmeta.report.shard_status import (
    ShardFilter,
    StatusView,
    describe_cache_problem,
    evaluate_current_shards,
    evaluate_shards,
)
from etcdmeta.report.trouble_kinds import TroubleKind
from etcdmeta.report.verdicts import Trouble, judge, list_reasons, list_steps, list_warnings
from etcdmeta.store import MetaStore
from etcdmeta.store.history import HistoryFilter
from etcdmeta.store.metastore import read_member_statuses
from etcdmeta.store.recent_history import RecentHistory

MAX_LISTED = 10
"""Shards and warnings in the summary, the largest shards, and operations in the history."""
_MAX_CAUSES = 3
"""Beside the verdict. Further troubles are among the warnings."""
ENDPOINT_TIMEOUT_SECONDS = 5.0
"""How long the endpoints may take to answer, as in `etcdmeta health` without ``--timeout``."""


class PolicyMapItem(Item, kind="PolicyMapList", plural="policies"):
    """The shards of one retention policy, in a compact form for drawing: ``/api/v1/map`` of an agent.

    - ``shardIds``: oldest first. The numbers in the other fields are positions in this list, from 0.
    - ``health``: the shards of each health except ok.
    - ``owners``: for each node id, its shards by the condition of the owner: its status, catching-up, in-doubt,
      down, unreachable, gone, or unknown.
    - ``starts`` and ``ends``: the time spans of the groups, oldest first. That of a truncated group ends early.
      ``sizes``: how many of the shards have each span.
    """

    database: str
    policy: str
    shard_ids: list[Id]
    health: Mapping[str, list[int]]
    owners: Mapping[str, Mapping[str, list[int]]]
    starts: list[Time]
    ends: list[Time]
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
        "summary": _summarise(view.with_troubles(join_troubles(of_etcd, view.findings)), store.cluster_name, flags),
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
    of_etcd = find_etcd_troubles(found, any_version=True)  # The page has no way to accept an old release.
    problem = describe_cache_problem(found.cache)
    if not problem:
        of_history = find_compaction_warnings(store, found.cache.revision, time.monotonic() + ENDPOINT_TIMEOUT_SECONDS)
        of_etcd += [Trouble.of(TroubleKind.ETCD_SPACE, words) for words in of_history]
    troubles = join_troubles(of_etcd, [find_cache_trouble(problem, found.cache.problem)] if problem else [])
    summary = {
        "verdict": judge(troubles),
        "cause": NO_MAJORITY if found.has_no_majority else None,
        "answering": found.running,
        "withoutLeader": found.without_leader,
        "areAgents": are_agents,
        "advice": _format_steps(list_steps(of_etcd), {}),
    }
    items = [make_member_item(endpoint, member, are_agents) for endpoint, member in members.items()]
    listing = Listing(EtcdMemberItem, items, summary=summary)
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


def _summarise(view: StatusView, cluster: str, flags: Mapping[str, str]) -> Listing[Any]:
    """The size of the result does not depend on the number of shards."""
    worst = [status for status in view.statuses[:MAX_LISTED] if status.health not in (Health.OK, Health.UNKNOWN)]
    listing, problems = make_status_listing(view, worst), find_problems(view.statuses)
    reasons = list_reasons(view.findings)
    warnings = [*reasons[_MAX_CAUSES:], *list_warnings(view.findings), *view.warnings]
    if len(warnings) > MAX_LISTED:
        warnings[MAX_LISTED:] = [f"{len(warnings) - MAX_LISTED:,} more: `etcdmeta health`"]
    known = (
        evaluate_shards(view.snapshot, view.snapshot_info, ShardFilter(), now=view.now) if view.is_outdated else view
    )
    advice = [*view.advise(), *(() if view.problem else _name_damaged_nodes(problems))]
    counts = f"{pluralize(view.summary.shards, 'shard')} on {pluralize(view.summary.nodes, 'node')}"
    summary = {
        **add_flags_to_summary(listing.summary, flags),
        "cluster": cluster,
        "cause": add_connection_flags(" · ".join(reasons[:_MAX_CAUSES]), flags) or counts,
        "problems": [describe_problem(problem) for problem in problems],
        "advice": _format_steps(advice or ([Advice("etcdmeta health", "shows it all")] if reasons else []), flags),
        "cacheProblem": view.problem or None,
        "lastKnownVerdict": None if known.is_outdated else known.summary.verdict,
    }
    return replace(listing, summary=summary, warnings=[add_connection_flags(text, flags) for text in warnings])


def _name_damaged_nodes(problems: Iterable[ShardProblem]) -> Iterator[Advice]:
    """The advice on shards names only a few nodes that heal, because `shard status` has the others in its table."""
    for problem in problems:
        if problem.kind == DAMAGED:
            nodes = name_nodes(problem.nodes)
            copies = pluralize(problem.nodes.total(), "damaged copy", "damaged copies")
            yield Advice("etcdmeta shard status --state damaged", f"shows the {copies} on {nodes}")


def _format_steps(advice: Iterable[Advice], flags: Mapping[str, str]) -> list[dict[str, str]]:
    return [
        {"command": add_connection_flags(command, flags), "remark": add_connection_flags(remark, flags)}
        for command, remark in advice
    ]


class _MapFacts(NamedTuple):
    """What the map shows of a shard. ``node_ids`` and ``conditions`` are those of its owners."""

    health: Health
    node_ids: Sequence[int]
    conditions: Sequence[str]


def _map_policies(view: StatusView) -> Iterator[PolicyMapItem]:
    for database, policy in sorted(view.statuses.count_by_policy()):
        spans = {group_id: (start, end) for start, end, group_id in view.snapshot.policy(database, policy).spans()}
        shards = []
        for first, patterns in view.statuses.patterns_by_kind((database, policy)):
            conditions = [owner.condition for owner in first.owners]
            for pattern, refs in patterns.items():
                facts = _MapFacts(first.health, nodes_of(pattern), conditions)
                shards += [(spans[group_id], shard_id, facts) for _, group_id, shard_id in refs]
        shards.sort()
        ids = [shard_id for _, shard_id, _ in shards]
        health: dict[str, list[int]] = defaultdict(list)
        owners: dict[int, dict[str, list[int]]] = defaultdict(lambda: defaultdict(list))
        for position, (_, _, facts) in enumerate(shards):
            health[facts.health].append(position)
            for node_id, condition in zip(facts.node_ids, facts.conditions, strict=True):
                owners[node_id][condition].append(position)
        health.pop(Health.OK, None)
        sizes = Counter(span for span, _, _ in shards)
        yield PolicyMapItem(
            database=database,
            policy=policy,
            shard_ids=ids,
            health=health,
            owners={str(node_id): positions for node_id, positions in owners.items()},
            starts=[start for start, _ in sizes],
            ends=[end for _, end in sizes],
            sizes=list(sizes.values()),
        )
