"""``etcdmeta health``: checks etcd, the local cache and the nodes, and prints the result."""

from __future__ import annotations

import math
import time
from collections.abc import Iterator
from typing import TYPE_CHECKING, Annotated

import typer

from etcdmeta.cli.display.next_steps import next_lines
from etcdmeta.cli.display.table import verdict_lines
from etcdmeta.cli.display.text import to_ascii
from etcdmeta.cli.runtime.app import single_command, subcommand
from etcdmeta.cli.runtime.exit_codes import find_verdict_exit_code
from etcdmeta.cli.runtime.parse import parse_size
from etcdmeta.cli.runtime.session import CONNECT_SECONDS, CliSession
from etcdmeta.errors import ClusterDestroyed, ClusterRestored, EtcdMetaError
from etcdmeta.model.advice import AFTER_RESTORE, Advice, advise_on_down_nodes
from etcdmeta.model.health import Health
from etcdmeta.model.names import pluralize
from etcdmeta.report.cluster_health import ClusterHealth, collect_health, judge_health
from etcdmeta.report.hold_notices import advise_on_hold
from etcdmeta.report.items import Id, Item
from etcdmeta.report.listing import Column, Listing, SnapshotInfo, problem_column
from etcdmeta.report.text import format_age, format_size

if TYPE_CHECKING:
    from etcdmeta.store import MemberStatus


class EtcdMemberItem(Item, kind="HealthList", plural="endpoints"):
    """What an endpoint answered. If it did not answer, ``problem`` is the reason and the other fields are null.

    If it answered, but etcd shows the status of its members only to the user root, all of these fields are null.

    ``dbSize``, ``dbSizeInUse`` and ``quota`` are in bytes. ``downgradeTo`` is the target version of a downgrade in
    progress. etcd reports it and ``quota`` since 3.6. For an agent, these four, ``leader`` and ``learner`` are null,
    and ``problem`` may describe a problem with its data.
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


app = single_command()

Quota = Annotated[
    str,
    typer.Option(
        "--quota",
        metavar="BYTES",
        help="Value of etcd's --quota-backend-bytes, such as 8GiB; a warning is printed at 80 % of it. "
        "Not used if etcd reports its quota (3.6 and newer).",
    ),
]


@subcommand(app, "health", epilog="Exit code: 0 ok, 10 degraded, 11 unavailable, 12 unknown.")
def health(session: CliSession, quota: Quota = "2GiB") -> int:
    """Check etcd, the local cache and the nodes. Also works while etcd has no quorum."""
    found = collect_health(
        session.store(wait=False, sync=False),
        are_agents=session.settings.uses_agents,
        timeout=session.remaining_seconds(CONNECT_SECONDS),
        quota=parse_size(quota),
    )
    verdict, reasons = judge_health(found)
    output, cache = session.output, found.cache
    if output.is_table and not session.quiet:
        header = verdict_lines(verdict, list(_format_facts(found)), output.render_options())
        lines = [*header, *output.fit(f"  {reason}" for reason in reasons), ""]
        output.print_lines(lines if output.utf8 else map(to_ascii, lines))
    info = None
    if cache.cluster_id is not None and cache.age < math.inf:
        as_of = time.time_ns() - int(cache.age * 1e9)
        info = SnapshotInfo(cache.cluster_id, cache.generation, cache.revision, as_of, cache.age)
    output.print_listing(make_listing(found, verdict, reasons), info)
    if output.is_table and not session.quiet and (advice := _advise(session, found)):
        output.print_lines(["", *next_lines(advice, output.render_options())])
    return find_verdict_exit_code(verdict)


def _advise(session: CliSession, found: ClusterHealth) -> list[Advice]:
    if isinstance(found.cache.problem, ClusterRestored):
        return list(AFTER_RESTORE)
    if isinstance(found.cache.problem, ClusterDestroyed):
        return [Advice("etcdmeta help recovery", "keep the agents running")]
    advice = []
    if not found.are_agents:
        steps = [f"Start etcd at {', '.join(found.problems)}, or check the network."] if found.problems else []
        if not found.answering or (found.reporting and not any(member.leader for member in found.reporting)):
            steps.append("More than half of etcd's members must run and reach each other.")
        advice += [Advice(remark=step) for step in steps]
    if found.nodes.down:
        advice += advise_on_down_nodes(session.store().snapshot(), found.nodes.down, time.time_ns())
    if found.hold["held"]:
        advice += advise_on_hold(session.store().snapshot())
    if found.unavailable_shards:
        advice.append(Advice("etcdmeta shard status", "shows the unavailable shards"))
    return advice


def make_listing(found: ClusterHealth, verdict: Health, reasons: list[str]) -> Listing[EtcdMemberItem]:
    """The items are the endpoints; the summary has the verdict, the cache and the nodes."""
    cache, nodes = found.cache, found.nodes
    return Listing(
        EtcdMemberItem,
        [_make_item(endpoint, member, found.are_agents) for endpoint, member in found.members.items()],
        columns=(
            Column("ENDPOINT", lambda item: item.endpoint),
            Column("VERSION", lambda item: item.version),
            Column("ROLE", _format_role),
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
            "answering": len(found.answering),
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
            },
            "unavailableShards": found.unavailable_shards if cache.cluster_id is not None else None,
            "shardsCatchingUp": found.catching_up if cache.cluster_id is not None else None,
            **found.hold,
        },
        warnings=[*found.warnings, *found.unchecked],
    )


def _make_item(endpoint: str, member: MemberStatus | EtcdMetaError, is_agent: bool) -> EtcdMemberItem:
    if isinstance(member, EtcdMetaError):
        return EtcdMemberItem(endpoint=endpoint, alarms=[], problem=member.message)
    if not member.version:
        return EtcdMemberItem(endpoint=endpoint, alarms=[])
    if is_agent:
        problem = "; ".join(member.alarms) or None
        return EtcdMemberItem.of(member, leader=None, learner=None, db_size=None, alarms=[], problem=problem)
    return EtcdMemberItem.of(member, leader=member.is_leader, learner=member.is_learner)


def _format_role(item: EtcdMemberItem) -> str:
    if item.leader is None:
        return "-" if item.version is None else "agent"
    if item.learner:
        return "learner"
    return "leader" if item.leader else "follower"


def _format_facts(found: ClusterHealth) -> Iterator[str]:
    cache = found.cache
    if cache.cluster_id is not None:
        yield f"cluster {cache.cluster_id}"
    else:
        yield "cluster unknown" if math.isinf(cache.age) else "no cluster"
    yield f"{len(found.answering)} of {len(found.members)} endpoints answer"
    if math.isinf(cache.age):
        yield "cache empty"
    else:
        yield f"cache {cache.state}, generation {cache.generation}, {format_age(cache.age)} behind"
    if found.nodes.reporting:
        yield f"{found.nodes.live} of {found.nodes.reporting} nodes live"
    if found.catching_up:
        yield f"{pluralize(found.catching_up, 'shard')} catching up"
