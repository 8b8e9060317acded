"""Planning with three node selectors, for the 200 nodes of `planning`. The baseline is the same cluster without them.

Three policies have a third of the shards each. Each matches two thirds of the nodes, so that any two selectors overlap.
If all copies are on matching nodes, both sides have about as many moves to plan. In the last case the selectors are
new, and a third of all copies is misplaced. That is many times the moves of the baseline.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from functools import partial

from etcdmeta.cache.builder import SnapshotLoader
from etcdmeta.model.snapshot import Snapshot
from etcdmeta.placement import plan_decommission, plan_rebalance, plan_repair, plan_replacement, plan_replication
from etcdmeta.records import keys
from etcdmeta.records.pb import records_pb2 as pb
from etcdmeta.records.transaction import KeyValue
from tests.benchmarks.dataset import DATABASE, HOUR, start_of
from tests.benchmarks.measure import Pair, Result, Scale, ratio, seconds
from tests.benchmarks.planning import NODES, Planner

_POLICIES = (1, 2, 3)
_FULL_NODES = NODES - NODES // 20


@dataclass(frozen=True)
class _Case:
    what: str
    planner: Planner
    owners: int = 3
    down: tuple[int, ...] = ()
    is_placed: bool = True


_CASES = (
    _Case("rebalance after 10 nodes were added", plan_rebalance),
    _Case("decommission of one node", lambda snapshot: plan_decommission(snapshot, [1])),
    _Case("replacement of one node", lambda snapshot: plan_replacement(snapshot, 2, NODES)),
    _Case("change from 2 owners to 3", plan_replication, owners=2),
    _Case("repair after one node failed", plan_repair, down=(1,)),
    _Case("rebalance of a third of all copies, which are misplaced", plan_rebalance, is_placed=False),
)


def run(scale: Scale) -> Iterator[Result]:
    for case in _CASES:
        ours, baseline = (make_snapshot(scale.groups, case, with_selectors=wanted) for wanted in (True, False))
        moves = [len(case.planner(snapshot).moves) for snapshot in (ours, baseline)]
        pairs = [
            Pair(1e3 * seconds(partial(case.planner, ours)), 1e3 * seconds(partial(case.planner, baseline)))
            for _ in range(max(1, scale.rounds // 2))
        ]
        setting = f"no etcd; {NODES} nodes, {scale.groups:,} shards, {moves[0]:,} and {moves[1]:,} moves"
        yield ratio(f"planning a {case.what} with three selectors ÷ without", setting, pairs, unit="ms")


def make_snapshot(shards: int, case: _Case, *, with_selectors: bool) -> Snapshot:
    records = [*_make_nodes(case), *_make_policies(with_selectors), *_make_groups(shards, case)]
    loader = SnapshotLoader(0)
    loader.add(KeyValue(key, message.SerializeToString(), 2, 2) for key, message in records)
    return loader.finish(2)


def _matches(node: int, policy: int) -> bool:
    return node % 3 != policy % 3


def _make_nodes(case: _Case) -> Iterator[tuple[bytes, pb.Node]]:
    for node in range(1, NODES + 1):
        labels = {"zone": f"z{node % 4}"} | {f"for{policy}": "yes" for policy in _POLICIES if _matches(node, policy)}
        yield keys.node(node), pb.Node(id=node, host=f"n{node}:8088", labels=labels, reports_liveness=node in case.down)


def _make_policies(with_selectors: bool) -> Iterator[tuple[bytes, pb.Database | pb.RetentionPolicy]]:
    yield keys.database_info(1), pb.Database(id=1, name=DATABASE.encode())
    for policy in _POLICIES:
        selector = {f"for{policy}": "yes"} if with_selectors else {}
        record = pb.RetentionPolicy(
            id=policy, name=b"p%d" % policy, replicas=3, group_duration=HOUR, node_selector=selector
        )
        yield keys.policy_info(1, policy), record


def _make_groups(shards: int, case: _Case) -> Iterator[tuple[bytes, pb.ShardGroup]]:
    """Each group has one shard. Its owners follow each other in a list whose neighbours are in different zones."""
    for policy in _POLICIES:
        usable = [node for node in range(1, _FULL_NODES + 1) if _matches(node, policy) or not case.is_placed]
        by_zone = [[node for node in usable if node % 4 == zone] for zone in range(4)]
        nodes = [node for one_of_each_zone in zip(*by_zone, strict=False) for node in one_of_each_zone]
        for index, group_id in enumerate(range(policy, shards + 1, len(_POLICIES))):
            start = start_of(group_id)
            group = pb.ShardGroup(id=group_id, start=start, end=start + HOUR)
            shard = group.shards.add(id=group_id)
            first = index * case.owners + index // len(nodes)
            for place in range(case.owners):
                shard.owners.add(node_id=nodes[(first + place) % len(nodes)], since=start)
            yield keys.group(1, policy, start, group_id), group
