"""Metadata that was read for an import, in the two forms of the first release. Both are views of `ClusterMetadata`.

So nodes, groups and grants have the order of a snapshot, not that of the source.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from functools import cached_property
from typing import Any, NamedTuple

from etcdmeta.cache.metadata import ClusterMetadata, iterate_groups
from etcdmeta.influxdb import Data, ProblemList, Rule, read_metadata
from etcdmeta.influxdb.exporting import HTTP_HOST_LABEL
from etcdmeta.model.snapshot import DatabaseView, PolicyView
from etcdmeta.model.states import NodeState
from etcdmeta.records.codec import group_messages
from etcdmeta.records.pb import records_pb2 as pb


class Owner(NamedTuple):
    """An empty ``status`` means active."""

    node_id: int
    status: str = ""
    source: int = 0
    attempt: int = 0
    since: int | None = None
    reason: str = ""


class Shard(NamedTuple):
    id: int
    owners: tuple[Owner, ...]
    last_attempt: int


class Group(NamedTuple):
    """``shards``: each is a `Shard` in `Incoming`, and its id with the ids of its owners in `Arrival`."""

    id: int
    start: int
    end: int
    deleted_at: int | None
    truncated_at: int | None
    shards: tuple[Any, ...]


class Subscription(NamedTuple):
    name: str
    mode: str
    destinations: tuple[str, ...]

    def __repr__(self) -> str:
        return f"Subscription({self.name!r}, {self.mode!r})"  # a destination can contain a password


class Policy(NamedTuple):
    name: str
    duration: int
    group_duration: int
    replicas: int
    groups: tuple[Group, ...]
    subscriptions: tuple[Subscription, ...]


class Database(NamedTuple):
    """``default_policy``: its index in `Incoming`, and its name in `Arrival`."""

    name: str
    default_policy: int | str | None
    policies: tuple[Policy, ...]
    queries: tuple[tuple[str, str], ...]


@dataclass(frozen=True, slots=True)
class User:
    """``grants``: the index of a database, and the privilege."""

    name: str
    admin: bool
    hash: bytes = field(repr=False)
    grants: tuple[tuple[int, str], ...]


class IncomingNode(NamedTuple):
    """An empty ``state`` means joined."""

    id: int
    host: str
    labels: Mapping[str, str]
    state: str


class ArrivingNode(NamedTuple):
    id: int
    host: str
    http_host: str | None
    removed: bool


@dataclass(frozen=True)
class _Source:
    """``owner``: the key in `Intake.nodes` of the node for shards without owners."""

    metadata: ClusterMetadata
    owner: int | None = None

    @property
    def cluster_id(self) -> int:
        return cluster.cluster_id if (cluster := self.metadata.snapshot.cluster) else 0

    def _highest(self) -> dict[str, int]:
        tables, counters = self.metadata.snapshot.tables, self.metadata.max_ids
        used: dict[str, Iterable[int]] = {"node": tables.nodes, "group": tables.groups, "shard": tables.shards}
        return {kind: max(counters.get(kind, 0), max(ids, default=0)) for kind, ids in used.items()}

    @cached_property
    def users(self) -> tuple[User, ...]:
        snapshot, hashes = self.metadata.snapshot, self.metadata.password_hashes
        grants: dict[int, list[tuple[int, str]]] = {}
        for index, view in enumerate(snapshot.databases()):
            for grant in view.grants():
                grants.setdefault(grant.user_id, []).append((index, grant.privilege))
        return tuple(
            User(u.name, u.admin, hashes.get(u.id, b""), tuple(grants.get(u.id, ()))) for u in snapshot.users()
        )

    @cached_property
    def databases(self) -> tuple[Database, ...]:
        return tuple(
            Database(
                view.name,
                self._default_policy(view),
                tuple(map(self._policy, view.policies())),
                tuple((query.name, query.query) for query in view.queries()),
            )
            for view in self.metadata.snapshot.databases()
        )

    def _default_policy(self, view: DatabaseView) -> int | str | None:
        return next((index for index, policy in enumerate(view.policies()) if policy.is_default), None)

    def _policy(self, view: PolicyView) -> Policy:
        groups = tuple(map(self._group, group_messages(view.snapshot, view.database.id, view.id)))
        subscriptions = tuple(Subscription(s.name, s.mode, s.destinations) for s in view.subscriptions())
        return Policy(view.name, int(view.duration), int(view.group_duration), view.replicas, groups, subscriptions)

    def _group(self, group: pb.ShardGroup) -> Group:
        times = _optional(group, "deleted_at"), _optional(group, "truncated_at")
        return Group(group.id, group.start, group.end, *times, tuple(map(self._shard, group.shards)))

    def _shard(self, shard: pb.Shard) -> Any:
        owners = [
            Owner(o.node_id, o.status, o.source, o.attempt, _optional(o, "since"), o.reason) for o in shard.owners
        ]
        if not owners and self.owner is not None:
            owners = [Owner(self.owner)]
        return Shard(shard.id, tuple(owners), shard.last_attempt)


def _optional(message: Any, name: str) -> int | None:
    return getattr(message, name) if message.HasField(name) else None


@dataclass(frozen=True)
class Incoming(_Source):
    """From a source of any kind."""

    generation: int = 0

    @property
    def highest(self) -> dict[str, int]:
        return self._highest()

    @cached_property
    def nodes(self) -> tuple[IncomingNode, ...]:
        nodes = [
            IncomingNode(node.id, node.host, node.labels, "" if node.state == NodeState.JOINED else node.state)
            for node in self.metadata.snapshot.nodes(include_removed=True)
        ]
        return tuple(nodes if self.owner is None else [*nodes, IncomingNode(self.owner, "", {}, "")])


@dataclass(frozen=True)
class Arrival(_Source):
    """From InfluxDB."""

    term: int = 0
    index: int = 0
    oddities: ProblemList = field(default_factory=ProblemList)

    @property
    def highest_node(self) -> int:
        return self._highest()["node"]

    @property
    def highest_group(self) -> int:
        return self._highest()["group"]

    @property
    def highest_shard(self) -> int:
        return self._highest()["shard"]

    @cached_property
    def nodes(self) -> tuple[ArrivingNode, ...]:
        return tuple(
            ArrivingNode(node.id, node.host, node.labels.get(HTTP_HOST_LABEL), node.state == NodeState.REMOVED)
            for node in self.metadata.snapshot.nodes(include_removed=True)
        )

    def _default_policy(self, view: DatabaseView) -> str | None:
        return None if view.default_policy is None else view.default_policy.name

    def _shard(self, shard: pb.Shard) -> tuple[int, tuple[int, ...]]:
        return shard.id, tuple(owner.node_id for owner in super()._shard(shard).owners)


def arrive(data: Data, *, now: int, owner: int | None = None) -> Arrival:
    metadata, problems = read_metadata(data.SerializeToString(), now=now)
    if all(shard.owners for group in iterate_groups(metadata.snapshot) for shard in group.shards):
        owner = None
    if owner is not None:
        problems = ProblemList(problem for problem in problems if problem.rule is not Rule.SHARD_WITHOUT_OWNERS)
    return Arrival(metadata, owner, data.Term, data.Index, problems)


def hand_on(arrival: Arrival) -> Incoming:
    return Incoming(arrival.metadata, arrival.owner, arrival.index)


RULES = {rule: (rule.treatment, rule.resolution) for rule in Rule}
problem_treatment = property(lambda problem: problem.rule.treatment)
problem_resolution = property(lambda problem: problem.rule.resolution)
listed_problems = property(list)
