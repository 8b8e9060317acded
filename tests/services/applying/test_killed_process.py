"""A process that applies a plan is killed several times. Each time, another process continues."""

from __future__ import annotations

import subprocess
import sys
from contextlib import ExitStack
from pathlib import Path
from typing import TYPE_CHECKING

import pytest

from etcdmeta.model.plans import Move, PlanLimits, PlanState
from etcdmeta.records import keys
from etcdmeta.records.transaction import Delete, Put
from tests.services.applying.plans import (
    SnapshotHistory,
    add_nodes,
    count_serving,
    create_shards,
    finishing_copies,
    make_draft,
    owner_statuses,
    start_plan,
)
from tests.store.invariants import check_snapshot
from tests.store.worlds import TIMEOUT, World, etcd_world

if TYPE_CHECKING:
    import random

    from etcdmeta.embedded import Cluster

SHARD_COUNT = 24
MAX_KILLS = 5
REPOSITORY = Path(__file__).parents[3]
LEADER_KEY = keys.leader("plans")


class ApplierProcess:
    """A process that runs ``applier_process.py``. It waits until `begin` makes it the leader."""

    def __init__(self, world: World, endpoints: tuple[str, ...], plan_id: int) -> None:
        self._world = world
        command = [sys.executable, "-m", "tests.services.applying.applier_process", world.cluster, str(plan_id)]
        self._process = subprocess.Popen(
            [*command, *endpoints], cwd=REPOSITORY, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True
        )

    def begin(self) -> None:
        """Make this process the leader. Transactions that the last leader sent before it died fail from now on."""
        assert self._process.stdin is not None
        self.expect_line("ready")
        self._world.commit(Delete(self._world.keyspace.absolute(LEADER_KEY)))
        create_revision = self._world.commit(Put(LEADER_KEY, b"next")).header.revision
        self._process.stdin.write(f"{create_revision}\n")
        self._process.stdin.flush()

    def expect_line(self, line: str) -> None:
        assert self._process.stdout is not None
        assert self._process.stdout.readline().strip() == line

    def kill(self) -> None:
        self._process.kill()
        with self._process:  # closes its pipes and waits for it
            pass


@pytest.mark.long
def test_plan_is_done_although_its_appliers_are_killed(
    etcd_cluster: Cluster, etcd_prefix: str, rng: random.Random, request: pytest.FixtureRequest
) -> None:
    """Each process is killed with SIGKILL after a random number of generations.

    In all generations, each shard keeps its number of serving owners, and the limits of the plan hold.
    """
    world = etcd_world(etcd_cluster, etcd_prefix)
    request.addfinalizer(world.close)
    store = world.open()
    shards = create_shards(store, SHARD_COUNT)
    new_nodes = add_nodes(store, 3)
    moves = [Move(shard, rng.choice([0, 1, 2]), rng.choice(new_nodes)) for shard in shards]
    plan = start_plan(store, make_draft(*moves), limits=PlanLimits(per_target=2, per_source=3, at_once=4))
    history = SnapshotHistory(store)
    first = store.snapshot()
    kills = 0
    with ExitStack() as processes, finishing_copies(store):
        waiting: list[ApplierProcess] = []

        def add_process() -> None:
            waiting.append(ApplierProcess(world, etcd_cluster.endpoints, plan.id))
            processes.callback(waiting[-1].kill)

        add_process()
        while True:
            if kills < MAX_KILLS:
                add_process()  # the next process is ready when this one is killed
            process = waiting.pop(0)
            start = store.read_consistent().generation
            process.begin()
            end = start + (rng.randint(1, 5) if kills < MAX_KILLS else 1_000_000)
            store.wait_for(lambda s, end=end: s.generation >= end or s.plan(plan.id).has_ended, TIMEOUT)
            if store.snapshot().plan(plan.id).has_ended:
                process.expect_line("done")
                break
            process.kill()
            kills += 1
    assert kills >= 3
    last = store.read_consistent()
    history.close()
    history.check_service(shards)
    history.check_limits(plan)
    check_snapshot(last)
    assert last.plan(plan.id).state == PlanState.DONE
    for move in moves:
        assert owner_statuses(last, move.shard_id) == dict.fromkeys({1, 2, move.to_node} - {move.from_node}, "active")
    # Snapshots that are read from the history of etcd show the same.
    for generation in rng.sample(range(first.generation, last.generation + 1), 5):
        past = store.snapshot_at(generation)
        assert all(count_serving(past, shard) >= 2 for shard in shards)
