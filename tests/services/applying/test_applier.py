"""`PlanApplier`: it completes plans even if processes are killed and copies fail.

No shard ever loses a serving owner meanwhile, and the limits of the plan hold.
"""

from __future__ import annotations

import threading
from contextlib import suppress
from typing import TYPE_CHECKING, Any

import pytest

from etcdmeta.commands.node import DrainNode
from etcdmeta.commands.plan import AdvanceMove
from etcdmeta.errors import Fenced, InvalidInput, MoveBlocked, NodeUnavailable, PlanConflict
from etcdmeta.model.moves import MoveState, move_state
from etcdmeta.model.plans import Move, PlanKind, PlanLimits, PlanState
from etcdmeta.model.states import NodeState
from etcdmeta.placement import plan_undo
from etcdmeta.services.applier import PlanApplier
from etcdmeta.services.scheduler import RetryPolicy
from etcdmeta.store import Fence
from tests.services.applying.plans import (
    SnapshotHistory,
    add_nodes,
    create_shards,
    finishing_copies,
    make_draft,
    owner_statuses,
    running_applier,
    start_plan,
)
from tests.sizes import soak
from tests.store.conftest import runs_on
from tests.store.invariants import check_snapshot
from tests.store.worlds import TIMEOUT, World, wait_until

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from etcdmeta.commands.base import Command
    from etcdmeta.model.plans import MovePlan
    from etcdmeta.store import MetaStore

FAST_RETRIES = RetryPolicy(first_delay=0.01)


class ProcessKilled(BaseException):
    """Ends an applier like SIGKILL would: no code handles it."""


class KilledAtCommit:
    """A store that simulates the death of its user, at the commit with number ``at``.

    ``committed``: whether this last transaction is still committed.
    """

    def __init__(self, store: MetaStore, at: int, *, committed: bool) -> None:
        self._store = store
        self._at = at
        self._committed = committed
        self.commits = 0

    def __getattr__(self, name: str) -> Any:
        return getattr(self._store, name)

    def execute(self, *args: Any, **kwargs: Any) -> Any:
        return self._commit(self._store.execute, *args, **kwargs)

    def execute_all(self, *args: Any, **kwargs: Any) -> Any:
        return self._commit(self._store.execute_all, *args, **kwargs)

    def _commit(self, execute: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        self.commits += 1
        if self.commits < self._at:
            return execute(*args, **kwargs)
        if self.commits == self._at and self._committed:
            execute(*args, **kwargs)
        raise ProcessKilled


class BatchRecorder:
    """A store that records how many commands are in each transaction.

    ``before_first`` is called before the first of them.
    """

    def __init__(self, store: MetaStore, before_first: Callable[[], object] = lambda: None) -> None:
        self._store = store
        self._before_first = before_first
        self.batch_sizes: list[int] = []

    def __getattr__(self, name: str) -> Any:
        return getattr(self._store, name)

    def execute_all(self, commands: Sequence[Command], **kwargs: Any) -> Any:
        if not self.batch_sizes:
            self._before_first()
        self.batch_sizes.append(len(commands))
        return self._store.execute_all(commands, **kwargs)


def apply_plan(store: MetaStore, plan_id: int, *appliers: PlanApplier) -> MovePlan:
    """Apply a plan until it has ended or is paused. The copies finish at once."""
    with finishing_copies(store):
        for applier in appliers or (PlanApplier(store, retries=FAST_RETRIES),):
            applier.run(plan_id)
    return store.snapshot().plan(plan_id)


def start_mixed_plan(store: MetaStore) -> tuple[list[int], MovePlan]:
    """Two shards move to another node, one gets an additional owner, and one loses an owner that it does not need."""
    shards = create_shards(store, 4)
    new, spare = add_nodes(store, 2)
    store.begin_copy(shards[3], 1, spare)
    store.finish_copy(shards[3], spare, 1)
    moves = [Move(shards[0], 1, new), Move(shards[1], 2, new), Move(shards[2], 0, new), Move(shards[3], 1, 0)]
    return shards, start_plan(store, make_draft(*moves), limits=PlanLimits(per_target=2, per_source=1, at_once=2))


@runs_on("etcd")
def test_plan_is_applied(world: World) -> None:
    store = world.open()
    history = SnapshotHistory(store)
    shards = create_shards(store, 6)
    new, other = add_nodes(store, 2)
    history.snapshots.clear()
    moves = [Move(shard, 1, (new, other)[n % 2]) for n, shard in enumerate(shards)]
    plan = start_plan(store, make_draft(*moves), reason="two more nodes", limits=PlanLimits(at_once=3))
    done = apply_plan(store, plan.id)
    assert (done.state, done.reason, done.moves) == (PlanState.DONE, "two more nodes", 6)
    for n, shard in enumerate(shards):
        assert owner_statuses(store.snapshot(), shard) == {2: "active", (new, other)[n % 2]: "active"}
    history.close()
    history.check_service(shards)
    assert history.check_limits(plan) > 1
    check_snapshot(store.snapshot())


@pytest.mark.long
@pytest.mark.parametrize(
    ("limits", "largest"),
    [
        (PlanLimits(per_target=9, per_source=1, at_once=9), 1),
        (PlanLimits(per_target=1, per_source=9, at_once=9), 2),
        (PlanLimits(per_target=9, per_source=9, at_once=3), 3),
    ],
)
def test_limits_hold_at_each_generation(local: World, limits: PlanLimits, largest: int) -> None:
    """Eight shards move from one node to two others."""
    store = local.open()
    shards = create_shards(store, 8, nodes=1, replicas=1)
    new = add_nodes(store, 2)
    history = SnapshotHistory(store)
    plan = start_plan(store, make_draft(*(Move(s, 1, new[n % 2]) for n, s in enumerate(shards))), limits=limits)
    with running_applier(PlanApplier(store, retries=FAST_RETRIES), plan.id):
        store.wait_for(lambda snapshot: len(snapshot.tables.progress) == largest, TIMEOUT)
        with finishing_copies(store):
            store.wait_for(lambda snapshot: snapshot.plan(plan.id).has_ended, TIMEOUT)
    history.close()
    history.check_service(shards)
    assert history.check_limits(plan) == largest


@pytest.mark.long
@pytest.mark.parametrize("committed", [soak(False), True], ids=["before the commit", "after the commit"])
def test_another_applier_continues_after_each_step(local: World, committed: bool) -> None:
    """The first applier is killed at its first commit, then at its second one, and so on."""
    killed = 0
    while True:
        local.rename(f"killed{killed}")
        store = local.open()
        shards, plan = start_mixed_plan(store)
        history = SnapshotHistory(store)
        dying = KilledAtCommit(store, killed + 1, committed=committed)
        with finishing_copies(store):
            try:
                PlanApplier(dying, retries=FAST_RETRIES, max_steps=1).run(plan.id)  # type: ignore[arg-type]
            except ProcessKilled:
                killed += 1
                PlanApplier(store, retries=FAST_RETRIES).run(plan.id)
            else:
                break
        history.close()
        assert store.snapshot().plan(plan.id).state == PlanState.DONE
        assert [len(owner_statuses(store.snapshot(), shard)) for shard in shards] == [2, 2, 3, 2]
        history.check_service([shards[0], shards[1], shards[2]])
        history.check_limits(plan)
        check_snapshot(store.snapshot())
    # There are 10 commits: 3 for each of two moves, 1 for the new owner, 2 for the removed one, and 1 for the plan. If
    # the last one is committed, the applier may see that the plan is done before it sees the exception.
    assert killed >= (9 if committed else 10)


@runs_on("local")
def test_applier_on_another_store_continues(world: World) -> None:
    store, other = world.open(), world.open()
    shards, plan = start_mixed_plan(store)
    history = SnapshotHistory(store)
    with finishing_copies(store), pytest.raises(ProcessKilled):
        PlanApplier(KilledAtCommit(store, 3, committed=True), retries=FAST_RETRIES).run(plan.id)  # type: ignore[arg-type]
    other.read_consistent()
    assert apply_plan(other, plan.id).state == PlanState.DONE
    history.close()
    history.check_service(shards[:3])


@pytest.mark.long
@runs_on("etcd")
def test_two_appliers_at_once(world: World) -> None:
    """Even without a leader lock, no step is done twice, and no shard loses service."""
    one, two = world.open(), world.open()
    shards, plan = start_mixed_plan(one)
    history = SnapshotHistory(one)
    with (
        finishing_copies(one),
        running_applier(PlanApplier(one, retries=FAST_RETRIES)),
        running_applier(PlanApplier(two, retries=FAST_RETRIES)),
    ):
        one.wait_for(lambda snapshot: snapshot.plan(plan.id).has_ended, TIMEOUT)
    history.close()
    history.check_service(shards[:3])
    assert [len(owner_statuses(one.snapshot(), shard)) for shard in shards] == [2, 2, 3, 2]


@pytest.mark.long
@pytest.mark.parametrize("steps", range(1, 8))  # there are no more steps as long as one copy is running
def test_plan_is_aborted_after_each_step(local: World, steps: int) -> None:
    store = local.open()
    shards, plan = start_mixed_plan(store)
    history = SnapshotHistory(store)
    with finishing_copies(store, lambda shard, _: shard != shards[1]):  # one copy keeps running
        with pytest.raises(ProcessKilled):
            PlanApplier(KilledAtCommit(store, steps, committed=True), retries=FAST_RETRIES, max_steps=1).run(plan.id)  # type: ignore[arg-type]
        store.abort_plan(plan.id, "enough")
        PlanApplier(store, retries=FAST_RETRIES).run(plan.id)
    ended = store.snapshot().plan(plan.id)
    assert (ended.state, ended.note) == (PlanState.ABORTED, "enough")
    for shard in shards:
        assert set(owner_statuses(store.snapshot(), shard).values()) == {"active"}
    history.close()
    history.check_service(shards[:3])
    check_snapshot(store.snapshot())


def test_plan_is_undone(local: World) -> None:
    store = local.open()
    shards, plan = start_mixed_plan(store)
    before = [{1: "active", 2: "active"}] * 2
    assert apply_plan(store, plan.id).state == PlanState.DONE
    reverse_moves = [Move(m.shard_id, m.to_node, m.from_node) for m in store.snapshot().plan_moves(plan.id)]
    undo = start_plan(store, make_draft(*reverse_moves[:2], kind=PlanKind.UNDO, undoes=plan.id))
    assert apply_plan(store, undo.id).state == PlanState.DONE
    assert [owner_statuses(store.snapshot(), shard) for shard in shards[:2]] == before
    undone = store.snapshot().plan(plan.id)
    assert (undone.state, undone.undone_by) == (PlanState.UNDONE, undo.id)
    with pytest.raises(PlanConflict):
        store.propose(make_draft(*reverse_moves[:2], kind=PlanKind.UNDO, undoes=plan.id))


@pytest.mark.long
@pytest.mark.parametrize("steps", [n if n % 3 == 1 else soak(n) for n in range(1, 13)])  # more than there are
def test_plan_is_undone_after_each_step(local: World, steps: int) -> None:
    """The plan is aborted after a number of steps, and so is the plan that undoes it. A third plan undoes the rest."""
    store = local.open()
    shards, plan = start_mixed_plan(store)
    before = [owner_statuses(store.snapshot(), shard) for shard in shards]
    history = SnapshotHistory(store)
    for attempt in range(3):
        current = plan if attempt == 0 else start_plan(store, plan_undo(store.snapshot(), plan.id))
        with finishing_copies(store), suppress(ProcessKilled):
            PlanApplier(KilledAtCommit(store, steps, committed=True), retries=FAST_RETRIES, max_steps=1).run(current.id)  # type: ignore[arg-type]
            store.wait_for(lambda snapshot, current=current: snapshot.plan(current.id).has_ended, TIMEOUT)
        if store.snapshot().plan(current.id).state == PlanState.DONE:
            if attempt > 0:
                break
            continue
        with pytest.raises(PlanConflict, match="is running"):
            store.propose(plan_undo(store.snapshot(), current.id))
        store.abort_plan(current.id)
        assert apply_plan(store, current.id).state == PlanState.ABORTED
    else:
        last_undo = start_plan(store, plan_undo(store.snapshot(), plan.id))
        assert apply_plan(store, last_undo.id).state == PlanState.DONE
    history.close()
    assert [owner_statuses(store.snapshot(), shard) for shard in shards] == before
    assert store.snapshot().plan(plan.id).state == PlanState.UNDONE
    history.check_service(shards[:3])
    check_snapshot(store.snapshot())


def test_node_state_follows_the_plan(local: World) -> None:
    store = local.open()
    shards = create_shards(store, 2)
    new = add_nodes(store, 1)[0]
    moves = [Move(shard, 1, new) for shard in shards]
    decommission = start_plan(store, make_draft(*moves, kind=PlanKind.DECOMMISSION, subjects=(1,)))
    assert store.snapshot().node(1).state == NodeState.DRAINING
    store.abort_plan(decommission.id)
    assert store.snapshot().node(1).state == NodeState.JOINED
    assert apply_plan(store, decommission.id).state == PlanState.ABORTED
    replacement = start_plan(store, make_draft(*moves, kind=PlanKind.REPLACE, subjects=(1,), replacement=new))
    assert store.snapshot().node(1).state == NodeState.REMOVING
    assert apply_plan(store, replacement.id).state == PlanState.DONE
    assert store.snapshot().node(1).state == NodeState.REMOVED
    check_snapshot(store.snapshot())


def test_paused_replacement_continues_with_another_node_if_its_target_drains(local: World) -> None:
    store = local.open()
    shard = create_shards(store, 1)[0]
    new = add_nodes(store, 2)[0]
    draft = make_draft(Move(shard, 1, new), kind=PlanKind.REPLACE, subjects=(1,), replacement=new)
    proposed, paused = store.propose(draft), store.pause_plan(start_plan(store, draft).id)
    store.execute(DrainNode(node_id=new))
    assert apply_plan(store, store.start_plan(paused.id).id).state == PlanState.DONE
    assert owner_statuses(store.snapshot(), shard).keys().isdisjoint({1, new})
    with pytest.raises(NodeUnavailable, match="cannot be the replacement"):
        store.start_plan(proposed.id)


def test_node_that_still_owns_a_shard_is_not_removed(local: World) -> None:
    store = local.open()
    shards = create_shards(store, 2)
    new = add_nodes(store, 1)[0]
    plan = start_plan(store, make_draft(Move(shards[0], 1, new), kind=PlanKind.REPLACE, subjects=(1,)))
    with finishing_copies(store), running_applier(PlanApplier(store, retries=FAST_RETRIES), plan.id):
        note = store.wait_for(lambda s: s.plan(plan.id).note, TIMEOUT)
        store.remove_owner(shards[1], 1, force=True, reason="lost")
        store.wait_for(lambda s: s.plan(plan.id).state == PlanState.DONE, TIMEOUT)
    assert store.snapshot().node(1).state == NodeState.REMOVED
    assert note == (
        f"cannot end: node 1 still owns 1 shard: {shards[1]}; `etcdmeta shard explain {shards[1]}` shows why it "
        f"was not moved; to give up this copy, run `etcdmeta shard remove-owner {shards[1]} 1`"
    )


@pytest.mark.parametrize("end", ["done", soak("failed"), soak("cancelled"), "aborted"])
def test_source_of_a_copy_is_not_removed_until_the_copy_ends(local: World, end: str) -> None:
    """One shard moves from node 1 and from node 2. Each copy reads from the node that the other move removes."""
    store, may_finish_all = local.open(), threading.Event()
    shard = create_shards(store, 1)[0]
    new, other = add_nodes(store, 2)
    plan = start_plan(store, make_draft(Move(shard, 1, new, 2), Move(shard, 2, other, 1)))
    history = SnapshotHistory(store)

    def may_finish(shard_id: int, node_id: int) -> bool:
        return may_finish_all.is_set() or (
            node_id == new and owner_statuses(store.latest(), shard).get(other) == "copying"
        )

    applier = PlanApplier(store, retries=RetryPolicy(first_delay=0.01 if end == "done" else 1000))
    with finishing_copies(store, may_finish), running_applier(applier, plan.id):
        store.wait_for(
            lambda s: owner_statuses(s, shard) == {1: "active", 2: "active", new: "active", other: "copying"}, TIMEOUT
        )
        with pytest.raises(MoveBlocked, match=f"node {other} copies shard {shard} from node 1"):
            store.execute(AdvanceMove(plan_id=plan.id, number=0))
        if end == "done":
            may_finish_all.set()
            store.create_database("d2")  # any change: `finishing_copies` checks again
        elif end == "failed":
            store.fail_owner(shard, other, "disk")
        elif end == "cancelled":
            store.drain_node(other)  # the plan cancels a copy to a node that drains
        else:
            store.abort_plan(plan.id)
        expected = {
            "done": {new: "active", other: "active"},
            # The failed copy starts again at once, from node 2, because its source is gone.
            "failed": {2: "active", new: "active", other: "copying"},
            "cancelled": {2: "active", new: "active"},
            "aborted": {2: "active", new: "active"},
        }
        store.wait_for(lambda s: owner_statuses(s, shard) == expected[end], TIMEOUT)
        if end in {"done", "aborted"}:
            store.wait_for(lambda s: s.plan(plan.id).has_ended, TIMEOUT)
    history.close()
    history.check_service([shard])
    history.check_sources()
    if end == "failed":
        # This state lasts for one commit, so `wait_for` could miss it.
        source_is_removed = {2: "active", new: "active", other: "failed"}
        assert source_is_removed in [owner_statuses(snapshot, shard) for snapshot in history.snapshots]


def test_blocked_move_continues_when_its_target_can_take_shards(local: World) -> None:
    store = local.open()
    shard = create_shards(store, 1)[0]
    new = add_nodes(store, 1)[0]
    plan = start_plan(store, make_draft(Move(shard, 1, new)))
    store.update_node(new, state=NodeState.DRAINING)
    with pytest.raises(MoveBlocked, match="draining"):
        store.execute(AdvanceMove(plan_id=plan.id, number=0))
    with finishing_copies(store), running_applier(PlanApplier(store, retries=FAST_RETRIES), plan.id):
        store.update_node(new, state=NodeState.JOINED)
        store.wait_for(lambda s: s.plan(plan.id).state == PlanState.DONE, TIMEOUT)


def test_refused_step_does_not_delay_others_in_its_transaction(local: World) -> None:
    store = local.open()
    shards = create_shards(store, 4)
    new, draining = add_nodes(store, 2)
    moves = [Move(shard, 1, draining if n == 2 else new) for n, shard in enumerate(shards)]
    plan = start_plan(store, make_draft(*moves), limits=PlanLimits(per_target=4, per_source=4))
    recorder = BatchRecorder(store, lambda: store.update_node(draining, state=NodeState.DRAINING))
    no_retries = RetryPolicy(first_delay=2 * TIMEOUT)
    with finishing_copies(store), running_applier(PlanApplier(recorder, retries=no_retries), plan.id):  # type: ignore[arg-type]
        others = [shard for n, shard in enumerate(shards) if n != 2]
        store.wait_for(
            lambda s: all(owner_statuses(s, shard) == {2: "active", new: "active"} for shard in others), TIMEOUT
        )
    assert recorder.batch_sizes[0] == 4
    assert draining not in owner_statuses(store.snapshot(), shards[2])


@pytest.mark.long
def test_steps_are_divided_if_the_transaction_is_too_large(local: World) -> None:
    """30 copies between 60 nodes: the compares of all nodes are too many for one transaction."""
    store = local.open()
    shards = create_shards(store, 30, nodes=30, replicas=1)
    new = add_nodes(store, 30, first=100)
    moves = [Move(shard, *owner_statuses(store.snapshot(), shard), new[n]) for n, shard in enumerate(shards)]
    assert len({move.from_node for move in moves}) == 30
    plan = start_plan(store, make_draft(*moves), limits=PlanLimits(at_once=30))
    recorder = BatchRecorder(store)
    history = SnapshotHistory(store)
    with finishing_copies(store):
        PlanApplier(recorder, retries=FAST_RETRIES).run(plan.id)  # type: ignore[arg-type]
    history.close()
    history.check_service(shards)
    assert store.snapshot().plan(plan.id).state == PlanState.DONE
    assert recorder.batch_sizes[:3] == [30, 15, 15]


def test_paused_plan_starts_no_step(local: World) -> None:
    store = local.open()
    shard = create_shards(store, 1)[0]
    new = add_nodes(store, 1)[0]
    plan = start_plan(store, make_draft(Move(shard, 1, new)))
    store.execute(AdvanceMove(plan_id=plan.id, number=0))
    store.pause_plan(plan.id, "backup")
    paused = apply_plan(store, plan.id)
    assert (paused.state, paused.note) == (PlanState.PAUSED, "backup")
    with pytest.raises(PlanConflict, match="paused"):
        store.execute(AdvanceMove(plan_id=plan.id, number=0))
    store.start_plan(plan.id)
    assert apply_plan(store, plan.id).state == PlanState.DONE


def test_plans_must_not_move_the_same_owner(local: World) -> None:
    store = local.open()
    shards = create_shards(store, 2)
    new, other = add_nodes(store, 2)
    first = start_plan(store, make_draft(Move(shards[0], 1, new)))
    for move in (Move(shards[0], 1, other), Move(shards[0], 2, new), Move(shards[0], new, other)):
        with pytest.raises(PlanConflict, match=f"plan {first.id} "):
            store.start_plan(store.propose(make_draft(move)).id)
    replace_node = make_draft(Move(shards[0], 1, other), kind=PlanKind.REPLACE, subjects=(1,))
    store.start_plan(store.propose(replace_node).id)  # allowed, because all shards must leave a replaced node
    store.start_plan(store.propose(make_draft(Move(shards[1], 2, new))).id)
    with pytest.raises(InvalidInput, match="two moves"):
        store.propose(make_draft(Move(shards[0], 1, new), Move(shards[0], 2, new)))


@pytest.mark.long
def test_large_plan_is_stored_in_pages_and_a_larger_one_refused(local: World) -> None:
    store = local.open()
    create_shards(store, 1)
    moves = [Move(shard_id, 1, 2, 0, shard_id) for shard_id in range(100, 20_600)]
    plan = store.propose(make_draft(*moves))
    assert (plan.state, plan.moves, plan.pages) == (PlanState.PROPOSED, 20_500, 41)
    assert store.snapshot().plan_moves(plan.id) == tuple(moves)
    assert store.snapshot().find_move(plan.id, 20_499) == moves[-1]
    started_plan = store.start_plan(plan.id)
    assert move_state(store.snapshot(), moves[0]) is MoveState.VOID
    assert apply_plan(store, started_plan.id).state == PlanState.DONE
    with pytest.raises(InvalidInput, match="at most 200000"):
        store.propose(make_draft(*[Move(1, 1, 2)] * 200_001))


@pytest.mark.long
def test_old_plans_are_deleted(local: World) -> None:
    store = local.open()
    store.init_cluster()
    for _ in range(55):
        store.abort_plan(store.propose(make_draft()).id)
    assert [plan.id for plan in store.snapshot().plans()] == list(range(5, 56))


@pytest.mark.long
def test_applier_ends_when_it_is_no_longer_the_leader(local: World) -> None:
    store = local.open()
    _, plan = start_mixed_plan(store)
    with pytest.raises(Fenced):
        PlanApplier(store, lambda: Fence(b"lead/plans", 7, "the leader lock of plans")).run(plan.id)
    with pytest.raises(Fenced):
        PlanApplier(store, lambda: None).run(plan.id)
    assert all(move_state(store.snapshot(), m) is MoveState.WAITING for m in store.snapshot().plan_moves(plan.id))


def test_stop_ends_all_threads(local: World) -> None:
    store = local.open()
    _, plan = start_mixed_plan(store)
    applier, before = PlanApplier(store), set(threading.enumerate())
    with running_applier(applier):
        wait_until(lambda: store.snapshot().tables.progress, "a copy has started")
    assert store.snapshot().plan(plan.id).state == PlanState.RUNNING
    assert not any("etcdmeta-applier" in thread.name for thread in set(threading.enumerate()) - before)
