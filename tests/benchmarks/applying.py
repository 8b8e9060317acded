"""Applying a plan. The baseline is the rate of raw transactions by 16 threads.

The benchmark counts the steps that the applier commits. There are three per move: start the copy, set the old owner to
leaving, and remove it. Each step is an operation with its own compares and its own ledger entry, and compares the
leader lock. Up to thirty steps share a transaction. The baseline counts single transactions, as in
`tests.benchmarks.commands`.

The nodes commit the end of each copy. These commits are not counted. `tests.benchmarks.finisher` makes them cheap, but
they use the same CPU. The plan's limits are high, so that they do not slow it down. The time is measured from the start
of the applier until the plan is done, without the time to store and start the plan.
"""

from __future__ import annotations

import time
from collections.abc import Iterator
from contextlib import closing

from etcdmeta.embedded import Cluster
from etcdmeta.model.plans import Move, PlanKind, PlanLimits, PlanState
from etcdmeta.placement import PlanDraft
from etcdmeta.records import keys
from etcdmeta.records.keys import Keyspace
from etcdmeta.records.transaction import Put, Transaction
from etcdmeta.services.applier import PlanApplier
from etcdmeta.store import Fence, MetaStore
from tests.benchmarks.commands import THREADS, StatusToggle, raw_rate
from tests.benchmarks.dataset import NODES, make_cluster, open_store, shard_of
from tests.benchmarks.finisher import CopyFinisher
from tests.benchmarks.measure import Pair, Result, Scale, ratio
from tests.benchmarks.raw import RawCommand, RawMember, Recorder

_OURS, _BASELINE = "ours1", "base1"
_GROUPS = 10_000
_LIMITS = PlanLimits(per_target=128, per_source=128, at_once=128)
_STEPS = 3
_TIMEOUT = 120.0


def run(scale: Scale) -> Iterator[Result]:
    groups = min(_GROUPS, scale.groups)
    for members in (1, 3):
        moves = min(groups, 4 * scale.operations)
        setting = f"{members} member{'s' if members > 1 else ''}, {groups:,} groups, {moves:,} moves"
        with Cluster(members=members, unsafe_no_fsync=True) as cluster:
            pairs = _measure_rounds(list(cluster.endpoints), groups, moves, scale)
        what = f"steps of a plan that the applier commits ÷ raw transactions by {THREADS} threads"
        yield ratio(what, setting, pairs, unit="/s")


def _measure_rounds(endpoints: list[str], groups: int, moves: int, scale: Scale) -> list[Pair]:
    source, target = make_cluster(endpoints, _OURS, groups), Keyspace(_BASELINE)
    store, strategy = open_store(endpoints, _OURS)
    with store, closing(RawMember(endpoints[0])) as member:
        commands = _raw_commands(store, strategy, source, target, member)
        direct_latencies = store.add_node("node-4.example.com:8088").id
        lock = Transaction((), (Put(source.absolute(keys.leader("plans")), b"bench"),))
        revision = strategy.transact(lock, deadline=time.monotonic() + _TIMEOUT).header.revision
        fence = Fence(keys.leader("plans"), revision, "the leader lock of plans")
        pairs = []
        ends = NODES[0], direct_latencies
        with CopyFinisher(endpoints[0], _OURS):
            for count in (moves // 4, *[moves] * scale.rounds):
                done = _apply_plan(store, fence, *ends, count)
                pairs.append(Pair(done, raw_rate(commands, member, max(2, scale.operations // 4))))
                _apply_plan(store, fence, *reversed(ends), count)
        return pairs[1:]


def _raw_commands(
    store: MetaStore, strategy: Recorder, source: Keyspace, target: Keyspace, member: RawMember
) -> list[RawCommand]:
    commands = []
    for group_id in range(1, THREADS + 1):
        toggle = StatusToggle(store, group_id)
        toggle.run()
        toggle.run()
        commands.append(RawCommand(strategy.transaction, source, target))
        commands[-1].begin(member)
    return commands


def _apply_plan(store: MetaStore, fence: Fence, source_node: int, target_node: int, count: int) -> float:
    """Applies a plan and returns the number of steps per second."""
    moves = tuple(Move(shard_of(group_id), source_node, target_node) for group_id in range(1, count + 1))
    plan = store.propose(PlanDraft(PlanKind.REBALANCE, moves), limits=_LIMITS)
    store.start_plan(plan.id)
    applier = PlanApplier(store, lambda: fence)
    start_time = time.perf_counter()
    applier.run(plan.id)
    duration = time.perf_counter() - start_time
    if store.snapshot().plan(plan.id).state != PlanState.DONE or applier.steps < _STEPS * count:
        raise RuntimeError(f"the plan is not done after {applier.steps} of {_STEPS * count} steps")
    return _STEPS * count / duration
