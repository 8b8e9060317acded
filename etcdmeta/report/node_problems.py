"""What nodes report that they cannot do, as items, words and advice. All screens take them from here."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection, Iterable, Iterator, Sequence
from dataclasses import dataclass

from etcdmeta.commands.node import all_nodes_have_rows
from etcdmeta.model.entities import MAX_NAMED_IDS, NodeProblem, NodeProblemKind
from etcdmeta.model.names import list_some, name_nodes, quote_name
from etcdmeta.model.node_problems import CAUSES_OF_FAILURES, list_problems
from etcdmeta.model.snapshot import Snapshot
from etcdmeta.quoting import quote_arguments
from etcdmeta.report.advice import Advice
from etcdmeta.report.items import Id, Item, OptionalTime
from etcdmeta.report.text import format_time_to_second
from etcdmeta.report.trouble_kinds import TroubleKind

_MAX_GROUPS_OF_KIND = 3


class NodeProblemItem(Item):
    """Something that a live node cannot do. The report ends by itself when its cause has ended.

    - ``kind``: writes-fail, reads-fail, unreachable, check-hangs, work-fails, versions-ahead, no-services, or
      no-tiering.
    - ``text``: the problem with its cause. ``nextStep``: what to do.
    - ``failsClients``: whether the requests of the node's clients keep failing, which is critical.
    - ``nodeIds``, ``databases``: some of the other nodes, and of the databases, that it concerns.
    - ``until``: for versions-ahead, when it ends.
    - ``faultyNodeIds``: for unreachable, the end that is known to be at fault. Empty if it may be either.
    """

    node_id: Id
    kind: str
    text: str
    next_step: str
    fails_clients: bool
    since: OptionalTime
    until: OptionalTime
    node_ids: tuple[Id, ...]
    databases: tuple[str, ...]
    faulty_node_ids: tuple[Id, ...] = ()


@dataclass(frozen=True, slots=True)
class ReportedProblem:
    """One problem of one or more ``reporters``. Its ``detail`` is that of the first one.

    ``databases``: the names of those that still exist.
    ``faulty_ids``: the end of a broken connection that is known to be at fault, because it is unreachable.
    """

    problem: NodeProblem
    reporters: Sequence[int]
    databases: Sequence[str]
    faulty_ids: Sequence[int] = ()
    may_truncate: bool = False

    @classmethod
    def of(cls, snapshot: Snapshot, reports: dict[int, NodeProblem]) -> ReportedProblem:
        """``reports``: by the id of their node."""
        first, *_ = problems = list(reports.values())
        database_ids = {database_id for problem in problems for database_id in problem.database_ids}
        names = [database.name for database in snapshot.databases() if database.id in database_ids]
        latest = first.model_copy(update={"until": max(problem.until for problem in problems)})
        ends = (first.node_ids, tuple(reports)) if first.kind == NodeProblemKind.UNREACHABLE else ()
        faulty_ids = next((end for end in ends if all(snapshot.capabilities(each).is_unreachable for each in end)), ())
        return cls(latest, list(reports), names, faulty_ids, all_nodes_have_rows(snapshot))

    @property
    def can_fail_clients(self) -> bool:
        """Whether it can be the cause if the clients of a reporter keep failing."""
        return self.problem.fails_clients or self.problem.kind in CAUSES_OF_FAILURES

    def describe(self) -> str:
        """One phrase with the cause."""
        problem, reporters = self.problem, name_nodes(self.reporters)
        match problem.kind:
            case NodeProblemKind.WRITES_FAIL | NodeProblemKind.READS_FAIL:
                where = f"{reporters}{self._name_databases()}: {problem.detail}"
                return TroubleKind.REQUESTS_FAIL.wording.format(problem.kind.removesuffix("-fail"), where)
            case NodeProblemKind.UNREACHABLE:
                may_have_more = problem.is_widespread and len(problem.node_ids) >= MAX_NAMED_IDS
                extent = "over a third of the nodes, such as " if may_have_more else ""
                return f"{reporters} cannot reach {extent}{name_nodes(problem.node_ids)} at {problem.detail}"
            case NodeProblemKind.CHECK_HANGS:
                return f"check_write hangs on {reporters}{self._name_databases()}"
            case NodeProblemKind.WORK_FAILS:
                return f"background work keeps failing on {reporters}: {problem.detail}"
            case NodeProblemKind.VERSIONS_AHEAD:
                until = format_time_to_second(problem.until)
                return f"versions of points are ahead until {until}{self._name_databases()}: overwrites may not apply"
            case NodeProblemKind.NO_SERVICES:
                return f"no agent runs these services, so old data is not deleted: {problem.detail}"
            case NodeProblemKind.NO_TIERING:
                return f"old shards do not move: {problem.detail}"
        return f"{reporters}: {problem.kind}: {problem.detail}"

    def advise(self) -> Advice:
        """Nothing here can be mended through the metadata, so the step is in words."""
        return Advice(remark=self._describe_step())

    def list_steps(self) -> list[Advice]:
        """For a screen that also has the steps for unreachable nodes."""
        return [] if self.faulty_ids else [self.advise()]

    def _describe_step(self) -> str:
        reporters, others = name_nodes(self.reporters), name_nodes(self.problem.node_ids)
        match self.problem.kind:
            case NodeProblemKind.WRITES_FAIL | NodeProblemKind.READS_FAIL:
                return f"If the cause is unclear, read the logs of {reporters}, and of the nodes that the error names."
            case NodeProblemKind.UNREACHABLE if self.faulty_ids:
                return f"The fault is at {name_nodes(self.faulty_ids)}: see `etcdmeta node show {self.faulty_ids[0]}`."
            case NodeProblemKind.UNREACHABLE:
                return (
                    "If the cause names TLS or a certificate, read the logs of both ends, and check --tls-cert and "
                    "--tls-client-ca there. Otherwise check names, routes and firewalls on the way from "
                    f"{reporters} to {others}: either end may be at fault. If the address is wrong, restart its node "
                    "with a --host that all nodes can reach."
                )
            case NodeProblemKind.CHECK_HANGS:
                return f"Find out what check_write waits for on {reporters}, and give that a timeout."
            case NodeProblemKind.WORK_FAILS:
                return f"Read the error in the log of {reporters}. If it lasts, restart the node."
            case NodeProblemKind.VERSIONS_AHEAD:
                return self._describe_step_for_versions()
            case NodeProblemKind.NO_SERVICES:
                return 'Start an agent with --services all, or in Python with services=("all",).'
            case NodeProblemKind.NO_TIERING:
                return "Let an agent run the services tiering and plans, as with --services all."
        return f"Read the log of {reporters}."

    def _describe_step_for_versions(self) -> str:
        step = (
            "A clock was ahead under 0.7.0. Send overwrites again after "
            f"{format_time_to_second(self.problem.until)}. Until then, end each deletion at the present, "
            "as with WHERE time < now()."
        )
        names = (quote_name(name) for name in self.databases[:MAX_NAMED_IDS])
        commands = [f"`etcdmeta group truncate {quote_arguments(name, options='--at now')}`" for name in names]
        if not (commands and self.may_truncate):
            return step
        return f"{step} If a deletion already refuses new points, begin new shards: {', '.join(commands)}."

    def _name_databases(self) -> str:
        if not self.databases:
            return ""
        noun = "database" if len(self.databases) == 1 else "databases"
        return f" ({noun} {list_some([quote_name(name) for name in self.databases])})"


def find_unreachable_nodes(snapshot: Snapshot) -> list[int]:
    return [
        node_id for node_id in sorted(snapshot.tables.unreached_by) if snapshot.capabilities(node_id).is_unreachable
    ]


def find_reported_problems(snapshot: Snapshot) -> list[ReportedProblem]:
    """Joins the reports that are about the same thing. Those that name a cause come before the failing requests."""
    groups: defaultdict[tuple[str, tuple[int, ...]], dict[int, NodeProblem]] = defaultdict(dict)
    for node in snapshot.nodes():
        for problem in list_problems(snapshot, node.id):
            groups[problem.kind, problem.node_ids][node.id] = problem
    found = [ReportedProblem.of(snapshot, reports) for reports in groups.values()]
    return sorted(found, key=lambda reported: (reported.problem.fails_clients, -len(reported.reporters)))


def select_shown(found: Iterable[ReportedProblem]) -> Iterator[ReportedProblem]:
    """A broken network can make each node miss other nodes. `node list` then shows all that report it."""
    counts: defaultdict[str, int] = defaultdict(int)
    for reported in found:
        counts[reported.problem.kind] += 1
        if counts[reported.problem.kind] <= _MAX_GROUPS_OF_KIND:
            yield reported


def find_problems_of_node(snapshot: Snapshot, node_id: int) -> list[ReportedProblem]:
    """What the node reports, and which other nodes cannot reach it."""
    own = [ReportedProblem.of(snapshot, {node_id: problem}) for problem in list_problems(snapshot, node_id)]
    of_others = (reported for reported in find_reported_problems(snapshot) if node_id in reported.problem.node_ids)
    return [*select_shown(of_others), *sorted(own, key=lambda reported: reported.problem.fails_clients)]


def find_problems_of_shard(snapshot: Snapshot, database: str, owner_ids: Collection[int]) -> list[ReportedProblem]:
    """Those that concern its database, or one of its owners."""

    def concerns_shard(reported: ReportedProblem) -> bool:
        if reported.problem.kind == NodeProblemKind.WORK_FAILS:
            return not set(reported.reporters).isdisjoint(owner_ids)
        return database in reported.databases or not set(reported.problem.node_ids).isdisjoint(owner_ids)

    return list(select_shown(filter(concerns_shard, find_reported_problems(snapshot))))


def make_all_problem_items(snapshot: Snapshot) -> tuple[NodeProblemItem, ...]:
    return tuple(item for node in snapshot.nodes() for item in make_problem_items(snapshot, node.id))


def make_problem_items(snapshot: Snapshot, node_id: int) -> list[NodeProblemItem]:
    items = []
    for problem in list_problems(snapshot, node_id):
        reported = ReportedProblem.of(snapshot, {node_id: problem})
        item = NodeProblemItem.of(
            problem,
            node_id=node_id,
            text=reported.describe(),
            next_step=reported.advise().remark,
            databases=reported.databases,
            faulty_node_ids=reported.faulty_ids,
        )
        items.append(item)
    return items
