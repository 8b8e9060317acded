"""The health of a cluster as items, for `etcdmeta health` and the status page."""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import TYPE_CHECKING

from etcdmeta.errors import EtcdMetaError
from etcdmeta.report.clocks import make_clock_items
from etcdmeta.report.cluster_health import ClusterHealth
from etcdmeta.report.items import Id, Item
from etcdmeta.report.listing import Column, Listing, problem_column
from etcdmeta.report.storage_problems import make_storage_problem_items
from etcdmeta.report.text import format_size
from etcdmeta.report.verdicts import Trouble, judge, list_reasons, list_warnings, troubles_json

if TYPE_CHECKING:
    from etcdmeta.store import MemberStatus


class EtcdMemberItem(Item, kind="HealthList", plural="endpoints"):
    """What an endpoint answered. If it did not answer, ``problem`` is the reason and the other fields are null.

    If it answered, but etcd hides its status from this user, all but ``alarms`` are null.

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


def make_health_listing(found: ClusterHealth, troubles: Sequence[Trouble]) -> Listing[EtcdMemberItem]:
    """The items are the endpoints; the summary has the verdict, the cache and the nodes."""
    cache, nodes = found.cache, found.nodes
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
            "verdict": str(judge(troubles)),
            "reasons": list_reasons(troubles),
            "troubles": troubles_json(troubles),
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
                "clockOffsets": [item.to_dict() for item in make_clock_items(nodes.clock_offsets)],
                "busy": [item.to_dict() for item in nodes.busy_items],
                "problems": [item.to_dict() for item in nodes.problems],
                "unreachable": list(map(str, nodes.unreachable)),
                "insecure": list(map(str, nodes.insecure)),
            },
            "unavailableShards": found.unavailable_shards if cache.cluster_id is not None else None,
            "shardsCatchingUp": found.catching_up if cache.cluster_id is not None else None,
            "damagedCopies": found.damaged_copies if cache.cluster_id is not None else None,
            "shardTroubles": dict(found.shard_troubles) or None,
            **found.hold,
        },
        warnings=list_warnings(troubles),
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
