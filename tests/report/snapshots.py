"""Builds snapshots from single records, without an etcd. They are loaded like a listing of etcd."""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from etcdmeta.cache.builder import SnapshotLoader
from etcdmeta.model.durations import Duration
from etcdmeta.model.entities import (
    ClusterRecord,
    CopyProgress,
    Database,
    Liveness,
    Node,
    Record,
    RetentionPolicy,
    Shard,
    ShardGroup,
    ShardOwner,
)
from etcdmeta.model.size_record import SizeReport, page_of
from etcdmeta.model.snapshot import Snapshot
from etcdmeta.model.starts_record import DoubtReport, NodeStarts, Pulls
from etcdmeta.model.states import OwnerStatus
from etcdmeta.model.times import parse_time
from etcdmeta.records import keys
from etcdmeta.records.codec import encode_name_ref, encode_record
from etcdmeta.records.transaction import KeyValue
from etcdmeta.report.listing import SnapshotInfo

DAY = 86_400 * 10**9
WEEK = 7 * DAY
MIB = 1 << 20


def at(text: str) -> int:
    return parse_time(text, now=0)


NOW = at("2026-11-25T12:00:00Z")
SNAPSHOT_INFO = SnapshotInfo(cluster_id=5577006791947779410, generation=1284, revision=2000, as_of=NOW, age=0.1)


class ClusterBuilder:
    """Collects the records of a cluster; `snapshot` returns a snapshot with them."""

    def __init__(self) -> None:
        self._kvs: dict[bytes, bytes] = {}
        self._policies: dict[tuple[str, str], RetentionPolicy] = {}
        self._databases: dict[str, int] = {}
        self._groups = 0
        self.put(
            keys.CLUSTER,
            ClusterRecord(cluster_id=SNAPSHOT_INFO.cluster_id, epoch=1, generation_base=SNAPSHOT_INFO.generation),
        )

    def put(self, key: bytes, record: Record) -> None:
        self._kvs[key] = encode_record(record)

    def node(
        self,
        node_id: int,
        *,
        live: bool | None = True,
        state: str = "joined",
        down_since: int = 0,
        host: str = "",
        labels: Mapping[str, str] | None = None,
        has_rows: bool = False,
    ) -> None:
        """Add a node. ``live`` None: it never reported."""
        host = host or f"h{node_id}:8088"
        record = Node(
            id=node_id,
            host=host,
            labels=labels or {},
            state=state,
            reports_liveness=live is not None,
            down_since=down_since,
            has_rows=has_rows,
        )
        self.put(keys.node(node_id), record)
        self._kvs[keys.host_name(host)] = encode_name_ref(node_id)
        if live:
            self.put(keys.liveness(node_id), Liveness(node_id=node_id, instance=1, since=NOW - DAY, host=host))

    def policy(
        self,
        database: str,
        name: str,
        *,
        replicas: int = 2,
        duration: str = "INF",
        group_duration: str = "7d",
        node_selector: Mapping[str, str] | None = None,
        move_after: int = 0,
        move_to: Mapping[str, str] | None = None,
    ) -> RetentionPolicy:
        new = database not in self._databases
        database_id = self._databases.setdefault(database, len(self._databases) + 1)
        policy = RetentionPolicy(
            id=len(self._policies) + 1,
            database_id=database_id,
            name=name,
            replicas=replicas,
            duration=Duration.parse(duration),
            group_duration=Duration.parse(group_duration),
            node_selector=node_selector or {},
            move_after=Duration(move_after),
            move_to=move_to or {},
        )
        if new:
            record = Database(id=database_id, name=database, default_policy_id=policy.id)
            self.put(keys.database_info(database_id), record)
            self._kvs[keys.database_name(database)] = encode_name_ref(database_id)
        self.put(keys.policy_info(database_id, policy.id), policy)
        self._kvs[keys.policy_name(database_id, name)] = encode_name_ref(policy.id)
        self._policies[database, name] = policy
        return policy

    def group(
        self,
        group_id: int,
        path: tuple[str, str],
        start: str | int,
        shards: dict[int, Sequence[ShardOwner]],
        *,
        length: int = WEEK,
        deleted_at: int | None = None,
        truncated_at: int | None = None,
        former_owners: tuple[int, ...] = (),
    ) -> None:
        policy = self._policies[path]
        begin = at(start) if isinstance(start, str) else start
        group = ShardGroup(
            id=group_id,
            database_id=policy.database_id,
            policy_id=policy.id,
            start=begin,
            end=begin + length,
            deleted_at=deleted_at,
            truncated_at=truncated_at,
            shards=tuple(
                Shard(id=shard, owners=tuple(owners), last_attempt=2, former_owners=former_owners)
                for shard, owners in shards.items()
            ),
        )
        self.put(keys.group(policy.database_id, policy.id, begin, group_id), group)

    def progress(
        self,
        path: tuple[str, str],
        shard: int,
        node: int,
        *,
        attempt: int,
        done: int,
        total: int,
        rate: int,
        updated: int,
    ) -> None:
        policy = self._policies[path]
        record = CopyProgress(
            database_id=policy.database_id,
            policy_id=policy.id,
            shard_id=shard,
            node_id=node,
            attempt=attempt,
            bytes_done=done,
            bytes_total=total,
            bytes_per_second=rate,
            updated=updated,
        )
        self.put(keys.progress(policy.database_id, policy.id, shard, node), record)

    def sizes(self, node_id: int, sizes: dict[int, int]) -> None:
        """``sizes``: the bytes of the node's copies, by shard id."""
        for page in set(map(page_of, sizes)):
            listed = {shard: size for shard, size in sorted(sizes.items()) if page_of(shard) == page}
            report = SizeReport(node_id=node_id, page=page, shards=tuple(listed), sizes=tuple(listed.values()))
            self.put(keys.sizes(node_id, page), report)

    def doubt(self, node_id: int, *shard_ids: int, pulled: Sequence[int] = (), problem: str = "") -> ClusterBuilder:
        """Report these shards in doubt, and the nodes from which they have ``pulled``."""
        pulls = tuple(Pulls(node_id=source, shards=shard_ids) for source in pulled)
        report = DoubtReport(shards=shard_ids, pulls=pulls, problem=problem)
        self.put(keys.starts(node_id), NodeStarts(node_id=node_id, doubts=report))
        if self.snapshot().is_live(node_id):
            self.put(keys.liveness(node_id), self.snapshot().liveness(node_id).model_copy(update={"schema_version": 2}))
        return self

    def raw(self, key: bytes, value: bytes) -> None:
        self._kvs[key] = value

    def snapshot(self) -> Snapshot:
        loader = SnapshotLoader(0)
        loader.add(KeyValue(key, value, 1, 1000 + place, 1) for place, (key, value) in enumerate(self._kvs.items()))
        return loader.finish(SNAPSHOT_INFO.revision)


def owner(node_id: int, status: str = "active", **fields: object) -> ShardOwner:
    known = OwnerStatus(status) if status in set(OwnerStatus) else status
    return ShardOwner.model_validate({"node_id": node_id, "status": known, **fields})


def contract_example() -> ClusterBuilder:
    """12 shards of two policies on 4 nodes: one node is down, one shard is unavailable, one is being copied."""
    cluster = ClusterBuilder()
    for node_id in (1, 2, 4):
        cluster.node(node_id)
    cluster.node(3, live=False, down_since=NOW - 360 * 10**9)
    week, autogen = ("logs", "week"), ("metrics", "autogen")
    cluster.policy(*week, duration="30d")
    cluster.policy(*autogen)
    failed = owner(4, "failed", reason="disk full", since=at("2026-11-25T09:00:00Z"), attempt=1)
    cluster.group(12, week, "2026-11-09", {21: [failed, owner(3)]})
    copying = owner(2, "copying", source=1, attempt=2, retries=1, since=at("2026-11-25T11:55:00Z"))
    cluster.group(10, autogen, "2026-11-23", {18: [owner(1), copying]})
    cluster.progress(
        autogen, 18, 2, attempt=2, done=2150 * MIB, total=5000 * MIB, rate=12 * MIB, updated=NOW - 2 * 10**9
    )
    cluster.group(9, autogen, "2026-11-16", {17: [owner(1), owner(2)]})
    for weeks in range(2, 10):
        start = at("2026-11-23") - weeks * WEEK
        cluster.group(20 + weeks, autogen, start, {30 + weeks: [owner(1), owner(2)]})
    cluster.group(40, autogen, "2026-11-30", {50: [owner(1), owner(4, "leaving")]})
    return cluster
