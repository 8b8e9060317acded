"""The health of a cluster as items, and what to do about it: for `etcdmeta health` and the status page."""

from __future__ import annotations

import math
import time
from collections.abc import Iterator
from typing import TYPE_CHECKING

from etcdmeta.errors import ClusterDestroyed, ClusterRestored, EtcdMetaError
from etcdmeta.model.outages import MAJORITY_RULE
from etcdmeta.report.advice import AFTER_RESTORE, Advice, without_repeats
from etcdmeta.report.cluster_health import ClusterHealth, NodeCounts, judge_health, name_uncounted
from etcdmeta.report.disk_advice import advise_on_disks, find_reliefs_of
from etcdmeta.report.etcd_alarms import advise_on_alarms
from etcdmeta.report.hold_notices import advise_on_hold
from etcdmeta.report.items import Id, Item
from etcdmeta.report.listing import Column, Listing, problem_column
from etcdmeta.report.node_advice import advise_on_down_nodes, advise_on_flapping
from etcdmeta.report.printed_commands import has_command
from etcdmeta.report.storage_problems import make_storage_problem_items
from etcdmeta.report.text import format_size

if TYPE_CHECKING:
    from etcdmeta.model.snapshot import Snapshot
    from etcdmeta.store import MemberStatus, MetaStore


class EtcdMemberItem(Item, kind="HealthList", plural="endpoints"):
    """What an endpoint answered. If it did not answer, ``problem`` is the reason and the other fields are null.

    If it answered, but etcd shows the status of its members only to the user root, all but ``alarms`` are null.

    ``dbSize``, ``dbSizeInUse`` and ``quota`` are in bytes. ``downgradeTo`` is the target version of a downgrade in
    progress. etcd reports it and ``quota`` since 3.6. For an agent, these four, ``leader`` and ``learner`` are null,
    ``alarms`` are those of etcd, and ``problem`` may describe a problem with its data.
    """

    endpoint: str
    version: str | None = None
    member_id: Id | None = None
    leader: bool | None = None
    learner: bool | None = None
    revision: int | None = None
    db_size: int | None = None
    db_size_in_use: int | None = None
    quota: int | None = None
    downgrade_to: str | None = None
    alarms: list[str]
    problem: str | None = None


def advise_on_health(store: MetaStore, found: ClusterHealth) -> list[Advice]:
    if isinstance(found.cache.problem, ClusterRestored):
        return list(AFTER_RESTORE)
    if isinstance(found.cache.problem, ClusterDestroyed):
        return [Advice("etcdmeta help recovery", "keep the agents running")]
    advice = advise_on_endpoints(found)
    if any("in time" in error.message for error in found.problems.values()):
        advice.append(Advice(remark="If it runs, but is slow, for example to sign in, raise --timeout."))
    if found.alarms:  # No other step works while etcd accepts no changes, and no agent gets a lease.
        return advice
    if found.cache.problem is not None:  # what the cache says about nodes and shards may be outdated
        return advice or [Advice(remark=f"The data is not current: {found.cache.problem}.")]
    if found.nodes.total:  # A store that is still starting has no snapshot, and so no nodes.
        advice += _advise_on_nodes(store.snapshot(), found.nodes, time.time_ns())
    if found.hold["held"]:
        advice += advise_on_hold(store.snapshot())
    if found.unavailable_shards:
        advice.append(Advice("etcdmeta shard status", "shows the unavailable shards"))
    elif any(found.shard_troubles.values()) or found.plan_troubles:
        advice.append(Advice("etcdmeta shard status", "shows why, and whether to wait or to act"))
    return without_repeats(advice)


def _advise_on_nodes(snapshot: Snapshot, nodes: NodeCounts, now: int) -> Iterator[Advice]:
    if down := nodes.unplanned(nodes.down):
        yield from advise_on_down_nodes(snapshot, down, now)
    if troubled := {*nodes.storage_problems, *nodes.filling_disks}:
        yield from advise_on_disks(snapshot, troubled, find_reliefs_of(snapshot, troubled, now), now)
    reports = map(snapshot.liveness, nodes.unplanned(nodes.flapping))
    if flapping := [report for report in reports if report and report.is_flapping(now)]:
        yield from advise_on_flapping(flapping)


def advise_on_endpoints(found: ClusterHealth) -> list[Advice]:
    """An error with a rule has a known cause, such as a certificate. To start something does not help then."""
    steps = []
    if silent := [name for name, error in found.problems.items() if error.rule is None]:
        program = "the agent" if found.are_agents else "etcd"
        steps.append(f"Start {program} at {', '.join(silent)}, or check the network.")
    errors = found.problems.values()
    remedies = [error.remedy for error in errors if _has_own_cause(error) or has_command(error.remedy or "")]
    steps += [f"{remedy[0].upper()}{remedy[1:]}." for remedy in dict.fromkeys(remedies) if remedy]
    if _may_lack_majority(found):
        steps.append("More than half of etcd's members must run and reach each other.")
    return [*(Advice(remark=step) for step in steps), *advise_on_alarms(found.alarms)]


def _has_own_cause(error: EtcdMetaError) -> bool:
    return error.rule not in (None, MAJORITY_RULE)


def _may_lack_majority(found: ClusterHealth) -> bool:
    if found.are_agents:
        return bool(found.answering) and not any(agent.leader for agent in found.answering)
    if found.running:
        return found.has_no_majority
    return len(found.problems) > 1 and not any(map(_has_own_cause, found.problems.values()))


def make_health_listing(found: ClusterHealth, *, lenient: bool) -> Listing[EtcdMemberItem]:
    """The items are the endpoints; the summary has the verdict, the cache and the nodes."""
    cache, nodes = found.cache, found.nodes
    verdict, reasons = judge_health(found, lenient=lenient)
    return Listing(
        EtcdMemberItem,
        [make_member_item(endpoint, member, found.are_agents) for endpoint, member in found.members.items()],
        columns=(
            Column("ENDPOINT", lambda item: item.endpoint),
            Column("VERSION", lambda item: item.version),
            Column("ROLE", lambda item: "no leader" if item.endpoint in found.without_leader else _format_role(item)),
            Column("REVISION", lambda item: item.revision, right=True),
            Column("SIZE", lambda item: format_size(item.db_size) or "-", right=True, drop_priority=1),
            Column("ALARMS", lambda item: ",".join(item.alarms) or "-"),
            problem_column(lambda item: item.problem or ""),
            Column("USED", lambda item: format_size(item.db_size_in_use) or "?", right=True, wide=True),
            Column("QUOTA", lambda item: format_size(item.quota) or "?", right=True, wide=True),
            Column("MEMBER", lambda item: item.member_id and f"{item.member_id:x}", wide=True),
        ),
        summary={
            "verdict": str(verdict),
            "reasons": reasons,
            "members": len(found.members),
            "answering": found.running,
            "cache": {
                "state": str(cache.state),
                "ageSeconds": round(cache.age, 3) if cache.age < math.inf else None,
                "generation": cache.generation,
                "revision": cache.revision,
                "endpoint": cache.endpoint,
                "problem": cache.problem.message if cache.problem else None,
                "quarantined": found.quarantined,
            },
            "nodes": {
                "total": nodes.total,
                "reporting": nodes.reporting,
                "live": nodes.live,
                "down": list(map(str, nodes.down)),
                "flapping": list(map(str, nodes.flapping)),
                "databasesDown": list(map(str, nodes.databases_down)),
                "inMaintenance": list(map(str, nodes.in_maintenance)),
                "storageProblems": [item.to_dict() for item in make_storage_problem_items(nodes.storage_problems)],
                "databasesUnchecked": list(map(str, nodes.unchecked_databases)),
                "aboveHighWatermark": list(map(str, nodes.filling_disks)),
            },
            "unavailableShards": found.unavailable_shards if cache.cluster_id is not None else None,
            "shardsCatchingUp": found.catching_up if cache.cluster_id is not None else None,
            "damagedCopies": found.damaged_copies if cache.cluster_id is not None else None,
            "shardTroubles": dict(found.shard_troubles) or None,
            **found.hold,
        },
        warnings=[*name_uncounted(found, lenient=lenient), *found.warnings, *found.unchecked],
    )


def make_member_item(endpoint: str, member: MemberStatus | EtcdMetaError, is_agent: bool) -> EtcdMemberItem:
    if isinstance(member, EtcdMetaError):
        return EtcdMemberItem(endpoint=endpoint, alarms=[], problem=member.message)
    if not member.version:
        return EtcdMemberItem(endpoint=endpoint, alarms=list(member.alarms))
    if is_agent:
        problem = "; ".join(member.alarms) or None
        alarms = list(member.relayed_alarms or ())
        return EtcdMemberItem.of(member, leader=None, learner=None, db_size=None, alarms=alarms, problem=problem)
    return EtcdMemberItem.of(member, leader=member.is_leader, learner=member.is_learner)


def _format_role(item: EtcdMemberItem) -> str:
    if item.leader is None:
        return "-" if item.version is None else "agent"
    if item.learner:
        return "learner"
    return "leader" if item.leader else "follower"
