"""What is known about etcd, the local cache and the nodes. `etcdmeta.report.health_check` collects it.

If the store connects to agents instead of etcd (``--endpoints agent://…``), they take the place of etcd's members.
They pass on etcd's alarms, but not its size.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import TYPE_CHECKING

from etcdmeta.errors import EtcdMetaError
from etcdmeta.model.clocks import ClockOffset, find_clock_offsets
from etcdmeta.model.health import NodeCondition, condition_of
from etcdmeta.model.load import find_busy_nodes
from etcdmeta.model.names import name_nodes
from etcdmeta.model.outages import MAJORITY_RULE
from etcdmeta.report.busy_nodes import BusyNodeItem, list_busy_nodes
from etcdmeta.report.disks import find_filling_disks
from etcdmeta.report.node_problems import NodeProblemItem, find_unreachable_nodes, make_all_problem_items

if TYPE_CHECKING:
    from etcdmeta.model.entities import DiskUsage, NodeLoad, StorageProblem
    from etcdmeta.model.snapshot import Snapshot
    from etcdmeta.store import Freshness, MemberStatus

MAX_CACHE_AGE_SECONDS = 30.0
"""If the local cache is older, the state of the cluster is unknown."""


@dataclass(frozen=True, slots=True)
class NodeCounts:
    """The nodes that are not being removed. Those that never reported their liveness are only part of ``total``.

    ``down``, ``flapping``: ids. ``databases_down``: those of ``down`` whose agent runs.
    ``in_maintenance``: the nodes that may be down or flapping, because their maintenance period is running.
    ``storage_problems``: the result of `Snapshot.all_storage_problems`. These nodes count as live.
    ``filling_disks``: the disks of the other nodes that are above the high watermark, by node id.
    ``unchecked_databases``: the live nodes whose agents do not check whether a database runs there.
    ``clock_offsets``: the clocks that differ from those of the other nodes.
    ``busy``: the load of the nodes that refuse writes, by node id.
    ``busy_items``: the same nodes, with the names of the databases whose writes they refuse.
    ``problems``: what the nodes report that they cannot do.
    ``unreachable``: the ids of the nodes that others cannot reach. They count as live.
    ``insecure``: the ids of the nodes whose agents run with ``--insecure``.
    """

    total: int = 0
    live: int = 0
    down: Sequence[int] = ()
    flapping: Sequence[int] = ()
    databases_down: Sequence[int] = ()
    in_maintenance: Sequence[int] = ()
    storage_problems: Mapping[int, Sequence[StorageProblem]] = field(default_factory=dict)
    filling_disks: Mapping[int, DiskUsage] = field(default_factory=dict)
    unchecked_databases: Sequence[int] = ()
    clock_offsets: Sequence[ClockOffset] = ()
    busy: Mapping[int, NodeLoad] = field(default_factory=dict)
    busy_items: Sequence[BusyNodeItem] = ()
    problems: Sequence[NodeProblemItem] = ()
    unreachable: Sequence[int] = ()
    insecure: Sequence[int] = ()

    def unplanned(self, node_ids: Sequence[int]) -> list[int]:
        """Those that are not in maintenance."""
        return [node_id for node_id in node_ids if node_id not in self.in_maintenance]

    def describe(self) -> list[str]:
        """``2 of 3 nodes live``, ``n2 in maintenance``."""
        facts = [f"{self.live:,} of {self.reporting:,} nodes live"] if self.reporting else []
        return [*facts, f"{name_nodes(self.in_maintenance)} in maintenance"] if self.in_maintenance else facts

    @property
    def reporting(self) -> int:
        return self.live + len(self.down)


@dataclass(frozen=True, slots=True)
class ClusterHealth:
    """What the endpoints, the local cache and the nodes report.

    - ``members``: the status or the error of each endpoint. For an agent, ``leader`` is 1 while it is connected to
      etcd, ``alarms`` are sentences about problems with its data, and ``version`` is that of etcdmeta.
    - ``quarantined``: number of records that cannot be decoded.
    - ``warnings`` do not affect the verdict.
    - ``unavailable_shards``: number of shards that no owner serves.
    - ``catching_up``: number of shards with an owner that catches up, on a node that runs and can store.
    - ``hold``: see `summarise_hold`.
    - ``damaged_copies``: number of owners that are damaged.
    - ``shard_troubles``: the number of shards with each trouble of copies.
    """

    members: Mapping[str, MemberStatus | EtcdMetaError]
    cache: Freshness
    nodes: NodeCounts = NodeCounts()
    quarantined: int = 0
    are_agents: bool = False
    warnings: Sequence[str] = field(default_factory=list)
    unavailable_shards: int = 0
    catching_up: int = 0
    hold: Mapping[str, object] = field(default_factory=lambda: {"held": None, "keptFiles": None})
    damaged_copies: int = 0
    shard_troubles: Mapping[str, int] = field(default_factory=dict)

    @property
    def answering(self) -> list[MemberStatus]:
        return [member for member in self.members.values() if not isinstance(member, EtcdMetaError)]

    @property
    def reporting(self) -> list[MemberStatus]:
        """The members that answer and whose status etcd shows to this user."""
        return [member for member in self.answering if member.version]

    @property
    def without_leader(self) -> list[str]:
        """The endpoints of etcd's members that run, and know no leader."""
        reported = [member.endpoint for member in self.reporting if not (member.leader or self.are_agents)]
        return [*reported, *self._refusing_without_leader]

    @property
    def _refusing_without_leader(self) -> list[str]:
        """With authentication, a member without a leader may give no status, but an error that says so."""
        return [endpoint for endpoint, error in self.problems.items() if error.rule == MAJORITY_RULE]

    @property
    def has_no_majority(self) -> bool:
        """Whether members of etcd run, and none of them knows a leader."""
        return 0 < len(self.without_leader) == self.running

    @property
    def running(self) -> int:
        """The number of endpoints that have given any answer."""
        return len(self.answering) + len(self._refusing_without_leader)

    @property
    def alarms(self) -> list[str]:
        """Those of etcd, such as ``NOSPACE``."""
        return sorted({alarm for member in self.answering for alarm in member.etcd_alarms})

    @property
    def problems(self) -> dict[str, EtcdMetaError]:
        """The errors of the endpoints that do not answer."""
        return {endpoint: answer for endpoint, answer in self.members.items() if isinstance(answer, EtcdMetaError)}


def count_nodes(snapshot: Snapshot, now: int) -> NodeCounts:
    conditions = {node.id: condition_of(node, snapshot.is_live(node.id), now) for node in snapshot.nodes()}
    counted = [node_id for node_id, condition in conditions.items() if condition is not NodeCondition.REMOVING]
    reports = {node_id: report for node_id in conditions if (report := snapshot.liveness(node_id))}
    # A node that is still starting is not down, unless its agent has already found that no database answers.
    down = [each for each in counted if conditions[each] is NodeCondition.DOWN or snapshot.database_problem(each)]
    return NodeCounts(
        total=len(counted),
        live=sum(snapshot.is_live(node_id) is True for node_id in counted),
        down=down,
        flapping=[node_id for node_id in counted if node_id in reports and reports[node_id].is_flapping(now)],
        databases_down=tuple(filter(snapshot.database_problem, down)),
        in_maintenance=tuple(node.id for node in snapshot.nodes() if node.is_in_maintenance(now)),
        storage_problems=snapshot.all_storage_problems(),
        filling_disks=find_filling_disks(snapshot),
        unchecked_databases=tuple(node_id for node_id, report in reports.items() if report.database_unchecked),
        clock_offsets=tuple(find_clock_offsets(snapshot)),
        busy=find_busy_nodes(snapshot),
        busy_items=tuple(list_busy_nodes(snapshot)),
        problems=make_all_problem_items(snapshot),
        unreachable=tuple(find_unreachable_nodes(snapshot)),
        insecure=tuple(node_id for node_id, report in reports.items() if report.insecure),
    )
