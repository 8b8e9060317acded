"""If the source of a copy goes down, the copy continues from another node, and the limits of plans still hold."""

from __future__ import annotations

import threading
from typing import TYPE_CHECKING, Any

import pytest

from etcdmeta.commands.shard import BeginCopy, FailOwner, FinishCopy
from etcdmeta.model.plans import Move, PlanLimits, PlanState
from etcdmeta.model.states import OwnerStatus
from etcdmeta.services.applier import PlanApplier, RetryPolicy
from tests.copies.shard_files import CopyGate, copying_node, has_same_files, make_transfer, rig_with_files
from tests.rigs.parts import PartsRig
from tests.rigs.waiting import TIMEOUT
from tests.services.applying.plans import SnapshotHistory, make_draft, running_applier, start_plan
from tests.sizes import soak
from tests.store.worlds import World, etcd_world, wait_until

if TYPE_CHECKING:
    from pathlib import Path

    from etcdmeta.store import MetaStore


@pytest.mark.long
def test_copy_continues_from_another_source(local: World, tmp_path: Path) -> None:
    """The source changes in one transaction, so the copy is always seen as running."""
    place, gate = rig_with_files(local, tmp_path, replicas=2), CopyGate()
    place.set_live(1, 2)
    with copying_node(place, 3, make_transfer(place, 3, gate=gate)):
        place.store.begin_copy(1, 1, 3)
        history = SnapshotHistory(place.store)
        assert gate.reached.wait(TIMEOUT)
        place.set_down(1)
        wait_until(lambda: len(gate.jobs) == 2, "another attempt")
        gate.open.set()
        owner = place.wait_status(3, OwnerStatus.ACTIVE)
    assert owner is not None
    first, second = gate.jobs
    assert (first.source.node_id, first.source.agent, first.attempt) == (1, "a1:1", 1)
    assert (second.source.node_id, second.source.agent, second.attempt) == (2, "a2:1", 2)
    assert owner.attempt == 2
    assert has_same_files(place, 3)
    history.close()
    statuses = [str(snapshot.shard(1).owner(3).status) for snapshot in history.snapshots]  # type: ignore[union-attr]
    assert [status for status, next_ in zip(statuses, [*statuses[1:], ""], strict=True) if status != next_] == [
        "copying",
        "active",
    ]


@pytest.mark.parametrize("is_source_down", [True, False], ids=["source is down", "source fails"])
def test_a_late_failure_does_not_undo_a_finished_copy(etcd_cluster, etcd_prefix, tmp_path, monkeypatch, is_source_down):
    """The owner would look as if it had never had the shard, and a drain would remove it without a replacement."""

    def finish_first(commands, **options):
        """The node has finished the attempt before, but its cache does not show that when it decides."""
        if not isinstance(commands[0], FailOwner):
            return execute_all(commands, **options)
        execute_all([FinishCopy(shard_id=1, node_id=3, attempt=1)])
        try:
            return execute_all(commands, **options)
        finally:
            is_answered.set()

    with PartsRig(etcd_world(etcd_cluster, etcd_prefix), tmp_path).populate(replicas=2, shards=1) as rig:
        rig.store.begin_copy(1, 1, 3)
        rig.nodes[1].crash()
        if is_source_down:
            rig.set_down(1)
        execute_all = rig.store.execute_all
        is_answered = threading.Event()
        monkeypatch.setattr(rig.store, "execute_all", finish_first)
        with rig.nodes[3].running():
            assert is_answered.wait(TIMEOUT)
        owner = rig.store.read_consistent().shard(1).owner(3)
        assert (owner.status, owner.attempt) == (OwnerStatus.ACTIVE, 1)


class NoRetry(RetryPolicy):
    """After a failure, nothing is tried again during the test."""

    def delay_after(self, tries: int) -> float:
        return 1e6 * tries


@pytest.mark.long
def test_plan_retries_immediately_if_the_source_is_down(local: World, tmp_path: Path) -> None:
    """The new attempt starts immediately. After other failures, there is a delay."""
    gate = CopyGate()
    place = rig_with_files(local, tmp_path, replicas=2)
    store = place.store
    place.set_live(1, 2)
    plan = start_plan(store, make_draft(Move(1, 2, 3, 1)))
    applier = PlanApplier(store, retries=NoRetry())
    with (
        copying_node(place, 3, make_transfer(place, 3, gate=gate)),
        running_applier(applier, plan.id),
    ):
        assert gate.reached.wait(TIMEOUT)
        place.set_down(1)
        wait_until(lambda: len(gate.jobs) == 2, "another attempt")
        gate.open.set()
        place.wait_status(3, OwnerStatus.ACTIVE)
        assert [(job.source.node_id, job.attempt) for job in gate.jobs] == [(1, 1), (2, 2)]


class SlowStore:
    """The store of a node that starts its own copies late, after others have started theirs."""

    def __init__(self, store: MetaStore, started_copies: int) -> None:
        self._store, self._begun = store, started_copies

    def __getattr__(self, name: str) -> Any:
        return getattr(self._store, name)

    def execute(self, command: Any, **named: Any) -> Any:
        if isinstance(command, BeginCopy):
            self._store.wait_for(lambda snapshot: len(snapshot.tables.progress) >= self._begun, TIMEOUT)
        return self._store.execute(command, **named)


@pytest.mark.long
@pytest.mark.parametrize("limits", [PlanLimits(per_target=2, per_source=2), soak(PlanLimits(per_target=9, at_once=2))])
def test_limits_hold_when_a_source_goes_down(local: World, tmp_path: Path, limits: PlanLimits) -> None:
    """Six shards are copied to node 3, first from node 1, and after it went down from node 2."""
    limit, gate = 2, CopyGate()
    place = rig_with_files(local, tmp_path, shards=6, replicas=2)
    store = place.store
    place.set_live(1, 2)
    plan = start_plan(store, make_draft(*[Move(shard, 2, 3, 1) for shard in place.shards]), limits=limits)
    history = SnapshotHistory(store)
    place.nodes[3].store = SlowStore(store, limit)  # type: ignore[assignment]
    applier = PlanApplier(store, retries=RetryPolicy(first_delay=0.01))
    transfer = make_transfer(place, 3, gate=gate)
    with copying_node(place, 3, transfer, at_once=9), running_applier(applier, plan.id):
        wait_until(lambda: len(gate.jobs) == limit, "as many copies as may run")
        place.set_down(1)
        wait_until(lambda: len([job for job in gate.jobs if job.source.node_id == 2]) >= limit, "from the other one")
        gate.open.set()
        store.wait_for(lambda snapshot: snapshot.plan(plan.id).state == PlanState.DONE, TIMEOUT)
    history.close()
    history.check_limits(plan)
