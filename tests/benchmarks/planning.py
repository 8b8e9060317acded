"""Planning moves for 200 nodes, without etcd. The baseline is reading every group, shard and owner once.

Each shard has three owners. The cases are:

- A rebalance after a twentieth of the nodes was added, with four zones, with three, and with none. With three zones
  each shard must have an owner in each zone, and the loads cannot become equal, because one zone has 66 nodes and the
  others have 67. Without zones the planner has the most choice.
- Replacing, decommissioning and repairing one node, which has as many shards as the others.
- Raising the number of replicas from 2 to 3, so that every shard needs a move.

The baseline reads with the public `Snapshot.groups`. Planners read less, and create no models. For the slowest case the
ratio to such a scan is reported, too.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator

from etcdmeta.cache.builder import SnapshotLoader
from etcdmeta.model.snapshot import Snapshot
from etcdmeta.model.states import SERVING_STATUSES
from etcdmeta.placement import (
    PlanDraft,
    plan_decommission,
    plan_rebalance,
    plan_repair,
    plan_replacement,
    plan_replication,
)
from etcdmeta.records import keys
from etcdmeta.records.pb import records_pb2 as pb
from etcdmeta.records.transaction import KeyValue
from tests.benchmarks.dataset import DATABASE, HOUR, group_key, shard_of, start_of
from tests.benchmarks.measure import Pair, Result, Scale, ratio, seconds

NODES = 200
_NEW = NODES // 20
_ZONES = 4
_FIRST_DOWN = 1


Planner = Callable[[Snapshot], PlanDraft]


def run(scale: Scale) -> Iterator[Result]:
    slowest: list[Pair] = []
    for what, snapshot, planner in _cases(scale.groups):
        moves = len(planner(snapshot).moves)
        setting = f"no etcd; {NODES} nodes, {scale.groups:,} groups, {moves:,} moves"
        pairs, scans = [], []
        for _ in range(max(1, scale.rounds // 2)):
            duration = 1e3 * seconds(lambda: planner(snapshot))  # noqa: B023
            pairs.append(Pair(duration, 1e3 * seconds(lambda: read_once(snapshot))))  # noqa: B023
            scans.append(Pair(duration, 1e3 * seconds(lambda: scan_once(snapshot))))  # noqa: B023
        slowest = max(slowest, scans, key=lambda found: sum(pair.ours for pair in found))
        yield ratio(f"planning a {what} ÷ reading the snapshot once", setting, pairs, unit="ms")
    what = "… the slowest of these ÷ a scan of who owns what, without making models"
    yield ratio(what, f"no etcd; {NODES} nodes, {scale.groups:,} groups", slowest, unit="ms")


def _cases(groups: int) -> Iterator[tuple[str, Snapshot, Planner]]:
    """Yields a description, a snapshot and a planner. Only one snapshot is in memory at a time."""
    full, rebalance = NODES - _NEW, f"rebalance after {_NEW} nodes were added"
    snapshot = make_snapshot(groups, zones=_ZONES)
    yield f"{rebalance}, {_ZONES} zones", snapshot, plan_rebalance
    yield "decommission of one node", snapshot, lambda snapshot: plan_decommission(snapshot, [full])
    yield "replacement of one node", snapshot, lambda snapshot: plan_replacement(snapshot, full, NODES)
    yield f"{rebalance}, 3 zones: as many as owners", make_snapshot(groups, zones=3), plan_rebalance
    yield f"{rebalance}, no zones", make_snapshot(groups, zones=0), plan_rebalance
    snapshot = make_snapshot(groups, zones=_ZONES, owners=2, wanted=3)
    yield "change from 2 owners to 3", snapshot, plan_replication
    snapshot = make_snapshot(groups, zones=_ZONES, down=(_FIRST_DOWN,))
    yield "repair after one node failed", snapshot, plan_repair


def read_once(snapshot: Snapshot) -> int:
    """Reads every group, shard and owner with the public methods. Returns the number of owners that serve."""
    return sum(
        owner.status in SERVING_STATUSES
        for group in snapshot.groups()
        for shard in group.shards
        for owner in shard.owners
    )


def scan_once(snapshot: Snapshot) -> int:
    """Reads only what a planner needs, and in the same way. Returns the number of owners."""
    placements_of = snapshot.decoder.group_placements
    return sum(len(owners) for row in snapshot.tables.groups.values() for _, owners in placements_of(row[0]))


def make_snapshot(groups: int, *, zones: int, owners: int = 3, wanted: int = 3, down: tuple[int, ...] = ()) -> Snapshot:
    """Creates a snapshot in which all nodes but the newest have equal loads. With ``zones`` 0 there are no labels."""
    loader = SnapshotLoader(0)
    loader.add(_records(groups, zones, owners, wanted, down))
    return loader.finish(groups + 10)


def _records(groups: int, zones: int, owners: int, wanted: int, down: tuple[int, ...]) -> Iterator[KeyValue]:
    cluster = pb.Cluster(cluster_id=1, epoch=1, oldest_reader=1, oldest_writer=1)
    yield KeyValue(keys.CLUSTER, cluster.SerializeToString(), 1, 1)
    yield KeyValue(keys.GENERATION, pb.Generation(nonce=1).SerializeToString(), 1, 1)
    for node in range(1, NODES + 1):
        labels = {"zone": f"z{node % zones}"} if zones else {}
        record = pb.Node(id=node, host=f"n{node}:8088", labels=labels, reports_liveness=node in down)
        yield KeyValue(keys.node(node), record.SerializeToString(), 2, 2)
    database = pb.Database(id=1, name=DATABASE.encode(), default_policy_id=1)
    policy = pb.RetentionPolicy(id=1, name=b"autogen", replicas=wanted, group_duration=HOUR)
    reference = pb.NameRef(id=1).SerializeToString()
    yield KeyValue(keys.database_name(DATABASE), reference, 2, 2)
    yield KeyValue(keys.database_info(1), database.SerializeToString(), 2, 2)
    yield KeyValue(keys.policy_name(1, "autogen"), reference, 2, 2)
    yield KeyValue(keys.policy_info(1, 1), policy.SerializeToString(), 2, 2)
    full = NODES - _NEW
    for group_id in range(1, groups + 1):
        start = start_of(group_id)
        message = pb.ShardGroup(id=group_id, start=start, end=start + HOUR)
        shard = message.shards.add(id=shard_of(group_id))
        # The owners of a shard are in different zones. Each round over the nodes combines other nodes.
        first = group_id * owners + group_id // full
        for place in range(owners):
            shard.owners.add(node_id=1 + (first + place) % full, since=start)
        yield KeyValue(group_key(group_id), message.SerializeToString(), group_id + 2, group_id + 2)
