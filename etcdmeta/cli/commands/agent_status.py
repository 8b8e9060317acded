"""``etcdmeta agent status``: the state of each agent, and which agent runs each service of the cluster."""

from __future__ import annotations

import math
import time
from collections import defaultdict
from collections.abc import Collection, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from textwrap import shorten
from typing import TYPE_CHECKING, Annotated

import typer

from etcdmeta.cli.commands.agent import app, split_addresses
from etcdmeta.cli.display.node_rows import count_states, hidden_lines, must_shorten
from etcdmeta.cli.display.output import Output
from etcdmeta.cli.runtime.app import subcommand
from etcdmeta.cli.runtime.exit_codes import ACCESS_REFUSED, DEGRADED, UNAVAILABLE
from etcdmeta.cli.runtime.session import CONNECT_SECONDS, CliSession
from etcdmeta.errors import AccessRefused, ConfigurationInvalid, EtcdMetaError, InvalidInput, LimitReached
from etcdmeta.model.durations import SECOND
from etcdmeta.model.health import format_seconds
from etcdmeta.model.names import name_nodes, pluralize
from etcdmeta.report.agents import (
    AgentItem,
    JobItem,
    ServiceItem,
    ServiceRow,
    find_dead_agents,
    format_agent_state,
    make_agent_listing,
    make_job_rows,
    make_service_rows,
    warn_of_down_databases,
)
from etcdmeta.report.listing import MIN_REASON_WIDTH, RED, Column, Listing, problem_column
from etcdmeta.report.node_problems import find_unreachable_nodes
from etcdmeta.report.nodes import find_agent_nodes
from etcdmeta.report.storage_problems import find_storage_troubles
from etcdmeta.report.text import format_time_to_second
from etcdmeta.report.trouble_kinds import TroubleKind
from etcdmeta.rpc.position import decode_position

if TYPE_CHECKING:
    from etcdmeta.report.listing import SnapshotInfo
    from etcdmeta.rpc.pb import agent_pb2 as pb


_SOURCES = {1: "etcd", 2: "agent", 3: "cache"}
"""By the number of ``Freshness.Source`` in the agent's answer."""
_NO_ACCESS = "no access"
_ROWS_PER_STATE = 3
"""In a shortened table. The table of the services needs the rest of the screen."""


@subcommand(app, "status", epilog="Exit code: 0 all agents answer, 10 some do not, 11 none does, 6 one refuses you.")
def status(
    session: CliSession,
    addresses: Annotated[
        list[str] | None,
        typer.Argument(metavar="ADDRESS", help="Agents as HOST:PORT.  [default: the agents of all nodes]"),
    ] = None,
) -> int:
    """Show the state of each agent, and which one runs each service.

    SOURCE is where an agent gets its data. DID is the last change that a service has made on its present leader. If the
    agents belong to several clusters, the services are listed for each of them. If a terminal cannot show all
    agents of a large cluster, they are counted by state; -o wide lists all.
    """
    given = split_addresses(",".join(addresses or ()))
    cluster = _ClusterAgents() if given else _read_cluster_agents(session)
    targets = list(dict.fromkeys(given or [*cluster.nodes, *_configured_agents(session)]))
    listing = _list_agents(session, cluster, _ask_agents(session, targets, given))
    items = listing.items
    node_ids = [item.node_id for item in items if item.node_id]
    if session.output.is_table and not given and must_shorten(node_ids, session.output.render_options()):
        print_shortened_agent_table(session.output, listing)
    else:
        session.output.print_listing(listing, cluster.info)
    if session.output.is_table:
        print_service_table(session.output, items)
    if any(item.state == _NO_ACCESS for item in items):
        return ACCESS_REFUSED
    answering = sum(item.answers for item in items)
    if answering < len(items):
        return DEGRADED if answering else UNAVAILABLE
    return 0


@dataclass(frozen=True, kw_only=True)
class _ClusterAgents:
    """What the metadata says about the agents. It is not read if the user has named them."""

    info: SnapshotInfo | None = None
    nodes: Mapping[str, int] = field(default_factory=dict)
    """The id of a node, by the address of its agent."""
    dead: Sequence[AgentItem] = ()
    warnings: Sequence[str] = ()
    has_warned_of_outage: bool = False


def _read_cluster_agents(session: CliSession) -> _ClusterAgents:
    from etcdmeta.admin.operator import uses_agents

    store = session.store(or_agents=True)
    has_warned_of_outage = uses_agents(store) and not session.settings.uses_agents
    snapshot, info = session.read_snapshot()
    unreachable = find_unreachable_nodes(snapshot)
    return _ClusterAgents(
        info=info,
        nodes=find_agent_nodes(snapshot),
        dead=find_dead_agents(snapshot),
        warnings=[
            *warn_of_down_databases(snapshot),
            *([TroubleKind.UNREACHABLE.wording.format(name_nodes(unreachable))] if unreachable else []),
            *(trouble.words for trouble in find_storage_troubles(snapshot.all_storage_problems())),
        ],
        has_warned_of_outage=has_warned_of_outage,
    )


def _list_agents(
    session: CliSession, cluster: _ClusterAgents, answers: Mapping[str, pb.StatusResponse | EtcdMetaError]
) -> Listing[AgentItem]:
    items = [make_agent_item(address, answer, cluster.nodes.get(address)) for address, answer in answers.items()]
    asked_nodes = {item.node_id for item in items}
    items += [agent for agent in cluster.dead if agent.node_id not in asked_nodes]
    # If another agent is live, etcd is not away, and each stale agent has a trouble of its own.
    is_etcd_away = cluster.has_warned_of_outage and not any(item.live for item in items)
    hide_outage = is_etcd_away and session.output.format != "wide"
    cluster_id = None if cluster.info is None else cluster.info.cluster_id
    listing = make_agent_listing(items, cluster_id, hide_outage=hide_outage)
    return replace(listing, warnings=[*_warn_of_refusals(answers), *listing.warnings, *cluster.warnings])


def _warn_of_refusals(answers: Mapping[str, pb.StatusResponse | EtcdMetaError]) -> list[str]:
    """One warning for each cause. The table has no room for the remedy."""
    from etcdmeta.store.agent_status import combine_refusals

    by_cause = defaultdict[str, dict[str, AccessRefused]](dict)
    for address, answer in answers.items():
        if isinstance(answer, AccessRefused):
            by_cause[answer.message][address] = answer
    return [str(combine_refusals(refusals)) for refusals in by_cause.values()]


def print_shortened_agent_table(output: Output, listing: Listing[AgentItem]) -> None:
    """Print the counts, and a few agents of each state. All nodes that are down share one line."""
    options = output.render_options()
    by_state = defaultdict[str, list[AgentItem]](list)
    for item in sorted(listing.items, key=lambda item: (item.state == "live", not item.problem)):
        by_state[format_agent_state(item)].append(item)
    down = [item.node_id for item in by_state.pop("down", []) if item.node_id]
    shown = [item for items in by_state.values() for item in items[:_ROWS_PER_STATE]]
    hidden = [format_agent_state(item) for items in by_state.values() for item in items[_ROWS_PER_STATE:]]
    lines = [count_states(map(format_agent_state, listing.items), "agent")]
    if down:
        remedy = "start its agent, or read its log"
        if len(down) > 1:
            remedy = "start their agents, or read their logs; `etcdmeta node list` shows them all"
        lines.append(f"down: {name_nodes(down)}: {output.complete(remedy)}")
    if unreachable := [item.node_id for item in by_state.get("unreachable", ()) if item.node_id]:
        lines.append(f"unreachable: {name_nodes(unreachable)}")
    if with_problem := sum(bool(item.answers and item.problem) for item in listing.items):
        lines.append(f"{pluralize(with_problem, 'agent reports', 'agents report')} a problem")
    output.print_lines([*output.fit(lines), ""])
    for warning in listing.warnings:
        output.note(warning, "warning")
    if shown:
        output.print_table(listing.columns, shown)
    output.print_lines(hidden_lines(hidden, "agent", options))


def _ask_agents(
    session: CliSession, targets: list[str], given: Collection[str]
) -> Mapping[str, pb.StatusResponse | EtcdMetaError]:
    """``given``: the targets that the user has typed. Raises `ConfigurationInvalid`, `InvalidInput`."""
    from etcdmeta.store.agent_status import MAX_CONCURRENT_CALLS, read_agent_statuses
    from etcdmeta.store.token_file import read_token

    if session.has_store:  # It has read the file, and a pipe answers only once.
        tokens = session.store().internal.tokens
    else:
        tokens = (read_token(file),) if (file := session.settings.get("token-file")) else ()
    remaining = max(1.0, session.remaining_seconds(CONNECT_SECONDS))  # waiting for etcd may have used it up
    # Agents that hang are waited for in several rounds, which share a long --timeout.
    rounds = max(1, math.ceil(len(targets) / MAX_CONCURRENT_CALLS))
    timeout = max(remaining / rounds, min(remaining, CONNECT_SECONDS))
    with session.show_progress(f"asking {pluralize(len(targets), 'agent')}"):
        answers = read_agent_statuses(
            targets,
            timeout=timeout,
            ca=session.settings.get("cacert"),
            cert=session.settings.get("cert"),
            key=session.settings.get("key"),
            tokens=tokens,
        )
    for address, answer in answers.items():
        # An invalid address in a node's record is not the caller's mistake, so the table shows it.
        if isinstance(answer, ConfigurationInvalid) or (address in given and isinstance(answer, InvalidInput)):
            raise answer
    return answers


def _configured_agents(session: CliSession) -> tuple[str, ...]:
    """Return the agents in ``--endpoints``, which need not belong to a node."""
    endpoints = session.settings.endpoints
    return split_addresses(endpoints.partition("://")[2]) if session.settings.uses_agents else ()


def make_agent_item(address: str, answer: pb.StatusResponse | EtcdMetaError, node_id: int | None) -> AgentItem:
    """``node_id``: the node that reported this agent, if known. What the agent itself answers takes precedence."""
    if isinstance(answer, EtcdMetaError):
        state = (
            "busy" if isinstance(answer, LimitReached) else _NO_ACCESS if isinstance(answer, AccessRefused) else None
        )
        return AgentItem(address=address, answers=False, node_id=node_id, state=state, problem=answer.message)
    freshness, history = answer.freshness, None
    with suppress(EtcdMetaError):  # a later version may have another format
        history = position.epoch if (position := decode_position(answer.position)) else None
    return AgentItem.of(
        answer,
        address=address,
        answers=True,
        age_seconds=round(freshness.age, 3) if freshness.HasField("age") else None,
        live=freshness.live,
        source=_SOURCES.get(freshness.source, "unknown"),
        source_address=freshness.source_address,
        history=history,
        services=[ServiceItem.model_validate(service, from_attributes=True) for service in answer.services],
        jobs=[JobItem.model_validate(job, from_attributes=True) for job in answer.jobs],
    )


# --- The table of services: for each, its leader and the result of the last run.

_MAX_SERVICE_PROBLEM_LENGTH = 60


def print_service_table(output: Output, agents: Sequence[AgentItem]) -> None:
    """Print the tables of the services and of the jobs. An empty one is left out."""
    for rows in (make_service_rows(agents), make_job_rows(agents)):
        if rows:
            _print_leaders(output, rows)


def _print_leaders(output: Output, rows: Sequence[ServiceRow]) -> None:
    is_job = rows[0].is_job
    output.print_lines([""])
    cluster: list[Column[ServiceRow]] = [Column("CLUSTER", lambda row: row.cluster)] if rows[0].cluster else []
    columns: tuple[Column[ServiceRow], ...] = (
        *cluster,
        Column("JOB" if is_job else "SERVICE", lambda row: row.name),
        Column("LEADER", _format_leader, style=lambda row: "" if row.leader else RED),
        Column("SINCE", lambda row: _format_time(row.since), drop_priority=1),
        Column("LAST RUN" if is_job else "LAST PASS", _format_last_pass),
        Column("DID", _format_last_change, min_width=MIN_REASON_WIDTH),
        problem_column(_format_service_problem, has_advice=not is_job),
        Column("RUNS" if is_job else "PASSES", lambda row: row.report.passes if row.report else None, wide=True),
        Column("FAILURES", lambda row: row.report.failures if row.report else None, wide=True),
        Column("LAST PROBLEM", _format_last_problem, wide=True, has_advice=not is_job),
    )
    output.print_table(columns, rows)


def _format_leader(row: ServiceRow) -> str:
    return row.leader or ("unknown" if row.is_leader_unknown else "none")


def _format_last_change(row: ServiceRow) -> str:
    """Most passes change nothing, so this has a time of its own. It is an age, because the table is narrow."""
    report = row.report
    if report is None or report.did is None:
        return "-"
    if report.did_at is None:
        return f"so far: {report.did}"
    age = (time.time_ns() - report.did_at) / SECOND
    return f"{format_seconds(age)} ago: {report.did}"


def _format_service_problem(row: ServiceRow) -> str:
    """Return a short text; the warnings have the complete one."""
    if row.report is None:
        return ""
    # That the services wait for etcd is said once, in a warning.
    reasons = [trouble.reason for trouble in row.troubles if not trouble.waits_for_etcd]
    parts = [shorten(reason, _MAX_SERVICE_PROBLEM_LENGTH, placeholder=" …") for reason in reasons]
    if waiting := sum(note.things for note in row.report.notes):
        parts.append(f"{waiting} waiting")
    if isinstance(row.report, JobItem) and row.report.describe_wait():
        parts.append(row.report.describe_wait())
    if isinstance(row.report, JobItem) and row.report.overdue:
        parts.append("overdue")
    return "; ".join(parts)


def _format_last_pass(row: ServiceRow) -> str:
    report = row.report
    if report is None or report.pass_began is None:
        return "-"
    ended = report.pass_ended or 0
    if report.failing and (report.problem_at or 0) >= max(report.pass_began, ended):
        return f"{_format_time(report.problem_at)} failed"
    return _format_time(ended) if ended >= report.pass_began else f"{_format_time(report.pass_began)} running"


def _format_last_problem(row: ServiceRow) -> str:
    report = row.report
    return "-" if report is None or report.problem is None else f"{_format_time(report.problem_at)} {report.problem}"


def _format_time(nanoseconds: int | None) -> str:
    return "-" if nanoseconds is None else format_time_to_second(nanoseconds)
