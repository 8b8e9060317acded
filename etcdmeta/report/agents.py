"""What agents report about themselves and their services, and where they disagree."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from itertools import groupby
from textwrap import shorten
from typing import TYPE_CHECKING, Annotated, NamedTuple, TypeVar

from pydantic import BeforeValidator, Field, PlainSerializer

from etcdmeta.model.jobs import SUSPICIOUS_UNENDED_RUNS
from etcdmeta.model.names import MAX_NAMED, list_some
from etcdmeta.model.times import format_time
from etcdmeta.quoting import quote_text
from etcdmeta.report.items import NULL_IF_EMPTY, Item, OptionalId, OptionalText, OptionalTime
from etcdmeta.report.listing import RED, Column, Listing, problem_column
from etcdmeta.report.text import format_age, format_time_to_second

if TYPE_CHECKING:
    from etcdmeta.model.snapshot import Snapshot


T = TypeVar("T")
ListOf = Annotated[list[T], BeforeValidator(list)]
"""A list that is made of any iterable, such as a repeated field of a protobuf message."""


class AgentItem(Item, kind="AgentList", plural="agents"):
    """The state of an agent.

    - ``answers``: if false, ``problem`` is the reason, and all other fields except ``address`` and ``nodeId`` are null.
      But ``state`` is "busy" if the agent is overloaded, and "no access" if it refuses the caller.
    - ``address``: null if the node is down, because only a running agent reports it. Then ``state`` is "down", and
      ``host`` is that of the node.
    - ``problem``: if the agent answers, what is wrong with its data.
    - ``nodeId``: null if the agent does not belong to a node.
    - ``ageSeconds``: how old the agent's data is; null if it has never been current.
    - ``live``: whether it receives changes at the moment.
    - ``source``: where its data comes from: etcd, agent, cache or unknown.
    - ``participates``: whether it writes to etcd itself, not through other agents.
    - ``counters``: events since the agent was started.
    - ``services``: services that the agent runs or could run.
    - ``history``: generations and revisions of two agents are comparable only if this is equal. A restore changes it.
    - ``jobs``: the jobs that the node's program has added.
    """

    address: Annotated[str, PlainSerializer(lambda address: address or None, return_type=str | None)]
    answers: bool
    node_id: OptionalId = None
    host: OptionalText = None
    cluster: str | None = None
    cluster_id: OptionalId = None
    state: str | None = None
    generation: int | None = None
    revision: int | None = None
    age_seconds: float | None = None
    live: bool | None = None
    source: str | None = None
    source_address: OptionalText = None
    streams: int | None = None
    requests: int | None = None
    quarantined: int | None = None
    version: str | None = None
    started: OptionalTime = None
    participates: bool | None = None
    etcd_endpoints: ListOf[str] = Field(default_factory=list)
    agents: ListOf[str] = Field(default_factory=list)
    counters: Mapping[str, int] = Field(default_factory=dict)
    problem: OptionalText = None
    services: ListOf[ServiceItem] = Field(default_factory=list)
    history: OptionalId = None
    jobs: ListOf[JobItem] = Field(default_factory=list)


class ServiceItem(Item):
    """A service of the cluster, as one of the agents that may run it sees it. One agent, the leader, runs it.

    - ``leads``: whether this agent is the leader.
    - ``leader``, ``since``: the leader that this agent saw last, and since when; null if there was none. If this
      agent has lost the leadership and knows no successor, ``since`` is the time of the loss.
    - ``everySeconds``: interval between two runs; null if the service runs all the time.

    The other fields are about the runs on this agent since it was started:

    - ``did``: result of the last run that changed something; ``didAt`` is null while that run is in progress.
    - ``problem``: why the last failed run failed. ``failing``: whether that was the latest run.
    - ``notes``: what the latest run left for people to decide.
    - ``waitsForEtcd``: whether the latest run, or the election, failed because etcd is away or full.
    - ``failuresInARow``: failed runs since the last success, except those that etcd or a cluster that refuses all
      changes explains; 0 unless this agent is the leader.
    """

    name: str
    leads: bool
    leader: OptionalText
    since: OptionalTime
    every_seconds: Annotated[float | None, Field(validation_alias="every"), NULL_IF_EMPTY]
    passes: int
    failures: int
    pass_began: OptionalTime
    pass_ended: OptionalTime
    did: OptionalText
    did_at: OptionalTime
    problem: OptionalText
    problem_at: OptionalTime
    failing: bool
    notes: ListOf[ServiceNoteItem]
    waits_for_etcd: bool
    failures_in_a_row: int


class JobItem(ServiceItem):
    """A job that a node's program has added, as that node sees it. It has the fields of a service, and these:

    - ``obstacle``: why this node cannot run the job now.
    - ``overdue``: whether a run on this node has lasted longer than a minute, and than the interval.
    - ``paused``: whether this node knows of a pause.
    - ``unendedRuns``: the runs in a row that never ended. Like ``failuresInARow``, it includes those at earlier
      leaders, and is 0 unless this node is the leader.
    """

    obstacle: OptionalText
    overdue: bool
    paused: bool = False
    unended_runs: int = 0

    def describe_wait(self) -> str:
        """Why the leader does not run the job as usual, unless its own last run says that. Empty if it does."""
        if self.paused:
            return "paused"
        if self.unended_runs >= SUSPICIOUS_UNENDED_RUNS:
            return "crashing"
        return "failing" if self.failures_in_a_row and not self.failing else ""


class ServiceNoteItem(Item):
    """Something that needs a decision. ``text`` includes the command to run; ``things``: number of objects."""

    text: str
    things: int


_MAX_PROBLEM_LENGTH = 200  # characters in the table


def find_dead_agents(snapshot: Snapshot) -> list[AgentItem]:
    """Return an item for each node that has had an agent, and has none now."""
    items = []
    for node in snapshot.nodes():
        if snapshot.is_live(node.id) is False and snapshot.liveness(node.id) is None:
            since = f" (down since {format_time_to_second(node.down_since)})" if node.down_since else ""
            problem = f"start the agent of {node.host}, or read its log if it runs{since}"
            items.append(
                AgentItem(address="", answers=False, node_id=node.id, host=node.host, state="down", problem=problem)
            )
    return items


def warn_of_down_databases(snapshot: Snapshot) -> list[str]:
    """A warning for each agent whose database is down. Many share one."""
    reports = snapshot.down_databases()
    if len(reports) <= MAX_NAMED:
        return [f"the database of n{report.node_id} is down: {report.database_problem}" for report in reports]
    names = list_some([f"n{report.node_id}" for report in reports])
    return [f"the databases of {names} are down; `etcdmeta node list` shows them all"]


def make_agent_listing(
    items: list[AgentItem], cluster_id: int | None = None, *, hide_outage: bool = False
) -> Listing[AgentItem]:
    """Return the table of the agents, with warnings about them and their services.

    - ``cluster_id``: the cluster whose nodes reported these agents; None if the addresses were given by the caller.
    - ``hide_outage``: the caller has said why etcd is away, so the table does not repeat that for each agent.
    """
    clusters = group_by_cluster(items)
    labels = {agent.address: label for label in clusters for agent in clusters[label]} if len(clusters) > 1 else {}
    cluster: list[Column[AgentItem]] = [Column("CLUSTER", lambda item: labels.get(item.address, "-"))] if labels else []
    return Listing(
        AgentItem,
        items,
        columns=(
            Column("NODE", lambda item: item.node_id and f"n{item.node_id}", right=True),
            Column("ADDRESS", lambda item: item.address or "?"),
            *cluster,
            Column("STATE", format_agent_state, style=lambda item: "" if item.state == "live" else RED),
            Column("GENERATION", lambda item: item.generation, right=True, drop_priority=1),
            Column("AGE", lambda item: None if item.age_seconds is None else format_age(item.age_seconds), right=True),
            Column("SOURCE", _format_source, drop_priority=2, instead=Column("SOURCE", lambda item: item.source)),
            Column("STREAMS", lambda item: item.streams, right=True, drop_priority=3),
            Column("VERSION", lambda item: item.version),
            problem_column(lambda item: "" if hide_outage and _lacks_only_etcd(item) else _format_agent_problem(item)),
            Column("HOST", lambda item: item.host, wide=True),
            Column("REVISION", lambda item: item.revision, right=True, wide=True),
            Column("REQUESTS", lambda item: item.requests, right=True, wide=True),
            Column("QUARANTINED", lambda item: item.quarantined, right=True, wide=True),
            Column("STARTED", lambda item: item.started and format_time(item.started), wide=True),
        ),
        name=lambda item: item.address or "?",
        csv_cells={"services": lambda item: _roles_cell(item.services), "jobs": lambda item: _roles_cell(item.jobs)},
        summary={"agents": len(items), "answering": sum(item.answers for item in items)},
        warnings=[
            *find_cluster_warnings(items, cluster_id),
            *find_history_warnings(items),
            *find_service_warnings(items),
            *find_job_warnings(items),
        ],
    )


def _lacks_only_etcd(item: AgentItem) -> bool:
    """False for an agent whose services fail for another reason, such as a wrong password."""
    has_other_trouble = any(service.failing and not service.waits_for_etcd for service in item.services)
    return item.state == "stale" and not has_other_trouble


def format_agent_state(item: AgentItem) -> str:
    return item.state or ("-" if item.answers else "unreachable")


def _format_agent_problem(item: AgentItem) -> str:
    return shorten(item.problem or "", _MAX_PROBLEM_LENGTH, placeholder=" …")


def _roles_cell(services: Sequence[ServiceItem]) -> str:
    return ",".join(f"{service.name}={'leads' if service.leads else 'stands by'}" for service in services)


def _format_source(item: AgentItem) -> str:
    if item.source in (None, "unknown"):
        return "-"
    return f"{item.source} {item.source_address}" if item.source_address else str(item.source)


# --- Agents of several clusters. Two clusters can have the same name.

_MAX_ADDRESSES_SHOWN = 3


def group_by_cluster(agents: Sequence[AgentItem]) -> dict[str, list[AgentItem]]:
    """Group the agents that answered by cluster. The keys are labels such as ``prod (5577006791947779410)``.

    An agent that has just started knows only the name of its cluster. If there is exactly one cluster with that name,
    it is added to that one.
    """
    names = {agent.cluster_id: agent.cluster for agent in agents if agent.cluster_id is not None}
    clusters: dict[str, list[AgentItem]] = {}
    for agent in agents:
        if not agent.answers:
            continue
        ids = [agent.cluster_id] if agent.cluster_id else [i for i in names if agent.cluster in ("", names[i])]
        label = f"{names[ids[0]]} ({ids[0]})" if len(ids) == 1 else f"{agent.cluster} (id unknown)"
        clusters.setdefault(label, []).append(agent)
    return clusters


def find_cluster_warnings(agents: Sequence[AgentItem], cluster_id: int | None = None) -> list[str]:
    """Return warnings if agents belong to different clusters, or to another one than the nodes that reported them."""
    clusters = group_by_cluster(agents)
    if cluster_id is not None:
        return [
            f"{_format_agents(found)} to another cluster, {label}, not to {cluster_id}; the address that the node has "
            "reported is outdated, or used by something else now"
            for label, found in clusters.items()
            if any(agent.cluster_id not in (None, cluster_id) for agent in found)
        ]
    if len(clusters) < 2:
        return []
    members = "; ".join(f"{label}: {_format_addresses(found)}" for label, found in clusters.items())
    return [f"these agents belong to {len(clusters)} clusters, each with its own services: {members}"]


def find_history_warnings(agents: Sequence[AgentItem]) -> list[str]:
    """Return a warning for each cluster whose agents are on different sides of a restore."""
    warnings = []
    for members in group_by_cluster(agents).values():
        histories = dict.fromkeys(agent.history for agent in members if agent.history)
        if len(histories) > 1:
            sides = (_format_addresses([a for a in members if a.history == history]) for history in histories)
            warnings.append(f"after a restore, generations are not comparable between {' and '.join(sides)}")
    return warnings


def _format_agents(agents: Sequence[AgentItem]) -> str:
    return f"agent {agents[0].address} belongs" if len(agents) == 1 else f"agents {_format_addresses(agents)} belong"


def _format_addresses(agents: Sequence[AgentItem]) -> str:
    return list_some([agent.address for agent in agents], _MAX_ADDRESSES_SHOWN)


class ServiceTrouble(NamedTuple):
    """Why a service does not work at one agent. ``reason`` is "" if there is nothing to add to the agent's problem."""

    agent: str
    waits_for_etcd: bool
    reason: str = ""
    failed_at: int = 0


class ServiceRow(NamedTuple):
    """A service or a job of one cluster.

    - ``cluster``: label of the cluster, "" if there is only one.
    - ``leader``: the node or agent that runs the service, "" if none is known.
    - ``report``: what the leader says about the service; None if it did not answer.
    - ``troubles``: that of the leader; without a leader, those of the agents that may run the service.
    - ``is_leader_unknown``: none of these agents can ask etcd who the leader is.
    """

    cluster: str
    name: str
    leader: str
    since: int | None
    report: ServiceItem | None
    troubles: tuple[ServiceTrouble, ...] = ()
    is_leader_unknown: bool = False
    is_job: bool = False


def make_service_rows(agents: Sequence[AgentItem]) -> list[ServiceRow]:
    """Return a row for each service of each cluster."""
    clusters, rows = group_by_cluster(agents), []
    unreachable = [agent for agent in agents if not agent.answers]
    for label, found in clusters.items():
        names = dict.fromkeys(service.name for agent in found for service in agent.services)
        shown = label if len(clusters) > 1 else ""
        rows += [_make_service_row(shown, name, [*found, *unreachable]) for name in names]
    return rows


def make_job_rows(agents: Sequence[AgentItem]) -> list[ServiceRow]:
    """Return a row for each job of each cluster. Its leader is found in the same way as that of a service."""
    with_jobs = [agent.model_copy(update={"services": agent.jobs}) for agent in agents]
    return [row._replace(is_job=True) for row in make_service_rows(with_jobs)]


def _make_service_row(cluster: str, name: str, agents: Sequence[AgentItem]) -> ServiceRow:
    """If the leader does not answer, use what the other agents see. One in trouble has only an outdated view."""
    views = [(agent, service) for agent in agents for service in agent.services if service.name == name]
    troubles, seen = [], [(0, "")]
    for agent, service in views:
        trouble = _find_trouble(agent, service)
        if service.leads:
            return ServiceRow(cluster, name, _name_agent(agent), service.since, service, (trouble,) if trouble else ())
        if trouble:
            troubles.append(trouble)
        else:
            seen.append((service.since or 0, service.leader or ""))
    since, leader = max(seen)
    if shown := _leader_name(leader, agents):
        return ServiceRow(cluster, name, shown, since or None, None)
    if leader:  # the time is that of its election, not of the loss
        since = 0
    # A full etcd still tells an agent that there is no leader.
    is_unknown = len(troubles) == len(views) and all(agent.source != "etcd" for agent, _ in views)
    return ServiceRow(cluster, name, "", since or None, None, tuple(troubles), is_unknown)


def _find_trouble(agent: AgentItem, service: ServiceItem) -> ServiceTrouble | None:
    if not service.failing:
        # An agent notices that etcd is gone before its next attempt to become the leader has timed out.
        is_cut_off = not service.leads and not agent.live
        return ServiceTrouble(_name_agent(agent), waits_for_etcd=True) if is_cut_off else None
    if service.waits_for_etcd and agent.problem:
        return ServiceTrouble(_name_agent(agent), waits_for_etcd=True)
    return ServiceTrouble(_name_agent(agent), service.waits_for_etcd, service.problem or "", service.problem_at or 0)


def _name_agent(agent: AgentItem) -> str:
    return agent.address if agent.node_id is None else f"n{agent.node_id}"


def _leader_name(leader: str, agents: Sequence[AgentItem]) -> str:
    """Return the node of the leader ``agent HOST:PORT``, if it is known.

    Returns "" if that agent answered, because it would have reported that it is the leader.
    """
    for agent in agents:
        if leader == f"agent {agent.address}":
            return "" if agent.answers else leader if agent.node_id is None else f"n{agent.node_id}"
    return leader


def find_service_warnings(agents: Sequence[AgentItem]) -> list[str]:
    """Return warnings about services that wait for etcd, have no leader, fail, or need a decision.

    Services with the same trouble share one warning.
    """
    warnings = []
    for cluster, group in groupby(make_service_rows(agents), lambda row: row.cluster):
        rows = list(group)
        waiting = [row for row in rows if _waits_for_etcd(row)]
        others = [row for row in rows if not _waits_for_etcd(row)]
        texts = [_describe_waiting(waiting)] if waiting else []
        if unattended := [row for row in others if not row.leader]:
            texts.append(f"no agent runs {_name_services(unattended)}")
        texts += _describe_failures(others)
        texts += [f"service {row.name}: {note.text}" for row in rows if row.report for note in row.report.notes]
        warnings += [f"cluster {cluster}: {text}" if cluster else text for text in texts]
    return warnings


def find_job_warnings(agents: Sequence[AgentItem]) -> list[str]:
    """Return warnings about jobs that wait for etcd, have no leader, fail, may hang, or are paused."""
    warnings, clusters = [], group_by_cluster(agents)
    for cluster, members in clusters.items():
        rows = make_job_rows(members)
        waiting = [row for row in rows if _waits_for_etcd(row)]
        others = [row for row in rows if not _waits_for_etcd(row)]
        texts = [_describe_waiting(waiting)] if waiting else []
        texts += [_describe_unattended_job(row.name, members) for row in others if not row.leader]
        texts += [_describe_job_failure(row) for row in others if row.troubles]
        texts += [
            f"the job {job.name} is {job.describe_wait()}; see `etcdmeta job list`"
            for agent in members
            for job in agent.jobs
            if job.leads and job.describe_wait()
        ]
        # A run can also hang on a node that has lost the job. That node cannot take the job again until it ends.
        texts += [_describe_overdue_run(agent, job) for agent in members for job in agent.jobs if job.overdue]
        warnings += [f"cluster {cluster}: {text}" if len(clusters) > 1 else text for text in texts]
    return warnings


def _describe_unattended_job(name: str, agents: Sequence[AgentItem]) -> str:
    for agent in agents:
        for job in agent.jobs:
            if job.name == name and job.obstacle:
                return f"no node runs the job {name}: {_name_agent(agent)} cannot, because {job.obstacle}"
    return f"no node runs the job {name}"


def _describe_job_failure(row: ServiceRow) -> str:
    trouble = row.troubles[0]
    count = 0 if row.report is None else row.report.failures_in_a_row or 0
    if count < 2:
        return _describe_failures([row])[0]
    return (
        f"the job {row.name} has failed {count} times in a row, last on {trouble.agent}, whose log has the "
        f"traceback: {quote_text(trouble.reason)}"
    )


def _describe_overdue_run(agent: AgentItem, job: JobItem) -> str:
    return (
        f"a run of the job {job.name} on {_name_agent(agent)} began at {format_time_to_second(job.pass_began or 0)} "
        "and has not ended; if it hangs, restart that node"
    )


def _waits_for_etcd(row: ServiceRow) -> bool:
    return any(trouble.waits_for_etcd for trouble in row.troubles)


def _describe_waiting(rows: Sequence[ServiceRow]) -> str:
    troubles = [trouble for row in rows for trouble in row.troubles if trouble.waits_for_etcd]
    agents = list_some(list(dict.fromkeys(trouble.agent for trouble in troubles)), _MAX_ADDRESSES_SHOWN)
    text = f"{_name_services(rows)} {'waits' if len(rows) == 1 else 'wait'} for etcd on {agents}"
    latest = max((trouble for trouble in troubles if trouble.reason), key=lambda found: found.failed_at, default=None)
    if latest is None:
        return text
    reason = _quote_error(rows[0], latest.reason)
    return f"{text}; the last try failed at {format_time_to_second(latest.failed_at)}: {reason}"


def _describe_failures(rows: Sequence[ServiceRow]) -> list[str]:
    """One text for each agent and reason. If all agents fail to become the leader, the first one stands for them."""
    alike: dict[tuple[str, str], list[ServiceRow]] = {}
    for row in rows:
        if row.troubles:
            alike.setdefault((row.troubles[0].agent, row.troubles[0].reason), []).append(row)
    texts = []
    for (agent, reason), failed in alike.items():
        latest = max(row.troubles[0].failed_at for row in failed)
        when = f" at {format_time_to_second(latest)}" if latest else ""
        texts.append(f"{_name_services(failed)} failed on {agent}{when}: {_quote_error(failed[0], reason)}")
    return texts


def _quote_error(row: ServiceRow, reason: str) -> str:
    """The error of a job is its author's text. That of a service is our own."""
    return quote_text(reason) if row.is_job else reason


def _name_services(rows: Sequence[ServiceRow]) -> str:
    noun = "job" if rows[0].is_job else "service"
    return f"the {noun}{'' if len(rows) == 1 else 's'} {', '.join(row.name for row in rows)}"
