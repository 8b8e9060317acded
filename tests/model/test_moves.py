"""The state and the next step of a plan's moves."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from etcdmeta.model.durations import HOUR, Duration
from etcdmeta.model.entities import Database, Node, RetentionPolicy, Shard, ShardGroup, ShardOwner
from etcdmeta.model.moves import (
    CopyLoad,
    MoveState,
    MoveStep,
    assess_move,
    choose_source,
    is_settled,
    move_state,
)
from etcdmeta.model.plans import Move, MovePlan, PlanKind, PlanLimits, PlanState
from etcdmeta.model.snapshot import Snapshot
from etcdmeta.model.states import NodeState
from etcdmeta.records import keys
from tests.model.snapshots import SnapshotBuilder

OLD, NEW, OTHER, TARGET = 1, 2, 3, 4
RUNNING = MovePlan(id=1, kind=PlanKind.REBALANCE, state=PlanState.RUNNING)
ABORTING = RUNNING.model_copy(update={"state": PlanState.ABORTING})
MOVED, ADDED, REMOVED = Move(1, OLD, NEW), Move(1, 0, NEW), Move(1, OLD, 0)


def make_snapshot(
    owners: dict[int, str],
    *,
    target: str = "joined",
    down: tuple[int, ...] = (),
    deleted: bool = False,
    wanted: int = 2,
    source: int = OTHER,
) -> Snapshot:
    """A snapshot with shard 1 and these owners, copied from ``source``. Node 2 has the state ``target``."""
    builder = SnapshotBuilder()
    builder.put(keys.database_info(1), Database(id=1, name="d"))
    policy = RetentionPolicy(
        id=1, database_id=1, name="p", replicas=wanted, duration=Duration(0), group_duration=Duration(HOUR)
    )
    builder.put(keys.policy_info(1, 1), policy)
    for node in (OLD, NEW, OTHER, TARGET):
        state = NodeState(target) if node == NEW else NodeState.JOINED
        builder.put(keys.node(node), Node(id=node, host=f"h{node}:1", state=state, reports_liveness=node in down))
    made = tuple(ShardOwner(node_id=n, status=status, source=source) for n, status in owners.items())
    shards = (Shard(id=1, owners=made),)
    group = ShardGroup(
        id=1, database_id=1, policy_id=1, start=0, end=HOUR, shards=shards, deleted_at=5 if deleted else None
    )
    builder.put(keys.group(1, 1, 0, 1), group)
    return builder.build()


ROWS = [
    (MOVED, {OLD: "active", OTHER: "active"}, MoveState.WAITING, MoveStep.BEGIN_COPY, None),
    (MOVED, {OLD: "active", NEW: "copying"}, MoveState.COPYING, None, MoveStep.CANCEL_COPY),
    (MOVED, {OLD: "active", NEW: "failed"}, MoveState.FAILED, MoveStep.BEGIN_COPY, MoveStep.CANCEL_COPY),
    (
        MOVED,
        {OLD: "active", OTHER: "active", NEW: "active"},
        MoveState.COPIED,
        MoveStep.BEGIN_LEAVING,
        MoveStep.BEGIN_LEAVING,
    ),
    (
        MOVED,
        {OLD: "leaving", OTHER: "active", NEW: "active"},
        MoveState.LEAVING,
        MoveStep.REMOVE_LEAVING,
        MoveStep.REMOVE_LEAVING,
    ),
    (
        MOVED,
        {OLD: "active", NEW: "active"},
        MoveState.COPIED,
        MoveStep.BEGIN_LEAVING,
        MoveStep.BEGIN_LEAVING,
    ),  # the shard had too few owners before the move, too
    (MOVED, {OLD: "active", OTHER: "failed", NEW: "active"}, MoveState.COPIED, None, None),
    (MOVED, {OLD: "leaving", OTHER: "failed", NEW: "active"}, MoveState.LEAVING, None, MoveStep.CANCEL_LEAVING),
    (
        MOVED,
        {OLD: "leaving", OTHER: "active", NEW: "failed"},
        MoveState.FAILED,
        MoveStep.BEGIN_COPY,
        MoveStep.CANCEL_COPY,
    ),
    (
        MOVED,
        {OLD: "failed", OTHER: "active", NEW: "active"},
        MoveState.COPIED,
        MoveStep.REMOVE_INCOMPLETE,
        MoveStep.REMOVE_INCOMPLETE,
    ),
    (MOVED, {OTHER: "active", NEW: "active"}, MoveState.DONE, None, None),
    (MOVED, {OTHER: "active", NEW: "failed"}, MoveState.FAILED, MoveStep.BEGIN_COPY, None),
    (MOVED, {OTHER: "active", NEW: "leaving"}, MoveState.DONE, None, None),
    (MOVED, {OLD: "active", NEW: "leaving"}, MoveState.COPIED, None, None),
    (MOVED, {OTHER: "active"}, MoveState.VOID, None, None),
    (MOVED, {OLD: "odd", OTHER: "active", NEW: "active"}, MoveState.COPIED, None, None),
    (MOVED, {OLD: "active", NEW: "odd"}, MoveState.WAITING, None, None),
    (ADDED, {OTHER: "active"}, MoveState.WAITING, MoveStep.BEGIN_COPY, None),
    (ADDED, {}, MoveState.WAITING, None, None),
    (ADDED, {OTHER: "active", NEW: "copying"}, MoveState.COPYING, None, MoveStep.CANCEL_COPY),
    (ADDED, {OTHER: "active", NEW: "failed"}, MoveState.FAILED, MoveStep.BEGIN_COPY, MoveStep.CANCEL_COPY),
    (ADDED, {OTHER: "active", NEW: "active"}, MoveState.DONE, None, None),
    (REMOVED, {OLD: "active", NEW: "active", OTHER: "active"}, MoveState.WAITING, MoveStep.BEGIN_LEAVING, None),
    (REMOVED, {OLD: "active", OTHER: "active"}, MoveState.WAITING, None, None),
    (REMOVED, {OLD: "failed", OTHER: "active"}, MoveState.WAITING, MoveStep.REMOVE_INCOMPLETE, None),
    (
        REMOVED,
        {OLD: "leaving", NEW: "active", OTHER: "active"},
        MoveState.LEAVING,
        MoveStep.REMOVE_LEAVING,
        MoveStep.CANCEL_LEAVING,
    ),
    (REMOVED, {OTHER: "active"}, MoveState.DONE, None, None),
    # While no owner serves the shard, no copy is removed: it may be the only one that can be saved.
    (REMOVED, {OLD: "failed", OTHER: "failed"}, MoveState.WAITING, None, None),
    (MOVED, {OLD: "failed", NEW: "failed"}, MoveState.FAILED, None, None),
]


@pytest.mark.parametrize(("move", "owners", "state", "running", "aborting"), ROWS)
def test_state_and_next_step(
    move: Move, owners: dict[int, str], state: MoveState, running: MoveStep | None, aborting: MoveStep | None
) -> None:
    snapshot = make_snapshot(owners)
    assert move_state(snapshot, move) is state
    assert assess_move(snapshot, RUNNING, move).next_step is running
    assert assess_move(snapshot, ABORTING, move).next_step is aborting
    assert is_settled(snapshot, ABORTING, move) == (aborting is None)
    stuck = running is None and state not in {MoveState.DONE, MoveState.VOID, MoveState.COPYING}
    assert bool(assess_move(snapshot, RUNNING, move).blocked_reason) == stuck


def test_new_owner_accepts_no_shards() -> None:
    before_copy = {OLD: "active", OTHER: "active"}
    assert "draining" in assess_move(make_snapshot(before_copy, target="draining"), RUNNING, MOVED).blocked_reason
    assert move_state(make_snapshot(before_copy, target="removing"), MOVED) is MoveState.VOID
    copying = make_snapshot({OLD: "active", NEW: "copying"}, target="removing")
    assert assess_move(copying, RUNNING, MOVED) == (MoveState.COPYING, MoveStep.CANCEL_COPY, "")
    assert move_state(make_snapshot({}, deleted=True), MOVED) is MoveState.VOID
    assert move_state(make_snapshot({}), Move(77, OLD, NEW)) is MoveState.VOID


def test_blocked_by_nodes_that_are_down() -> None:
    before_copy = {OLD: "active", OTHER: "active"}
    assert "down" in assess_move(make_snapshot(before_copy, down=(NEW,)), RUNNING, MOVED).blocked_reason
    assert "down" in assess_move(make_snapshot(before_copy, down=(OLD, OTHER)), RUNNING, MOVED).blocked_reason
    assert (
        "down" in assess_move(make_snapshot({**before_copy, NEW: "active"}, down=(NEW,)), RUNNING, MOVED).blocked_reason
    )
    # If the old owner is down, it can be removed although another owner has failed.
    assert assess_move(
        make_snapshot({OLD: "active", OTHER: "failed", NEW: "active"}, down=(OLD,)), RUNNING, MOVED
    ).next_step
    all_active = make_snapshot({OLD: "active", NEW: "active", OTHER: "active"}, down=(NEW, OTHER))
    assert "up" in assess_move(all_active, RUNNING, REMOVED).blocked_reason


FROM_OLD = {OLD: "active", NEW: "active", OTHER: "active", TARGET: "copying"}


@pytest.mark.parametrize("move", [MOVED, REMOVED])
@pytest.mark.parametrize("status", ["active", "leaving"])
def test_source_of_another_copy_is_not_removed(move: Move, status: str) -> None:
    owners = {**FROM_OLD, OLD: status}
    blocked = make_snapshot(owners, source=OLD)
    assert assess_move(blocked, RUNNING, move).next_step is None
    assert assess_move(blocked, RUNNING, move).blocked_reason == f"node {TARGET} copies shard 1 from node {OLD}"
    # While the plan is aborting, a move does not wait. The old owner stays instead.
    stays = MoveStep.CANCEL_LEAVING if status == "leaving" else None
    assert assess_move(blocked, ABORTING, move).next_step is stays
    # The old owner can be removed if the copy is done, failed, cancelled or from another source, or if a node is down.
    not_blocked = [
        make_snapshot({**owners, TARGET: "active"}, source=OLD),
        make_snapshot({**owners, TARGET: "failed"}, source=OLD),
    ]
    not_blocked += [
        make_snapshot({n: s for n, s in owners.items() if n != TARGET}),
        make_snapshot(owners, source=OTHER),
    ]
    not_blocked += [make_snapshot(owners, source=OLD, down=(TARGET,)), make_snapshot(owners, source=OLD, down=(OLD,))]
    for snapshot in not_blocked:
        assert assess_move(snapshot, RUNNING, move).next_step is (
            MoveStep.REMOVE_LEAVING if status == "leaving" else MoveStep.BEGIN_LEAVING
        )


def test_leaving_owner_is_not_the_preferred_source() -> None:
    snapshot = make_snapshot({OLD: "leaving", OTHER: "active"})
    assert choose_source(snapshot, ADDED, CopyLoad()) == OTHER
    assert choose_source(snapshot, ADDED._replace(source=OLD), CopyLoad()) == OLD


def test_choose_source() -> None:
    load = CopyLoad()
    both = make_snapshot({OLD: "active", OTHER: "active"})
    assert choose_source(both, MOVED, load) == OLD
    assert choose_source(both, MOVED._replace(source=OTHER), load) == OTHER
    load.add(OLD, 9)
    assert choose_source(both, ADDED, load) == OTHER
    assert choose_source(both, MOVED, load) == OLD  # however busy it is
    assert choose_source(make_snapshot({OLD: "leaving", OTHER: "active"}), MOVED, load) == OLD
    assert choose_source(make_snapshot({OLD: "failed", OTHER: "active"}), MOVED, load) == OTHER
    assert load.limit_reason(PlanLimits(per_source=1), source=OLD)
    assert not load.limit_reason(PlanLimits(per_source=1), source=OTHER)
    assert choose_source(make_snapshot({OLD: "active", OTHER: "active"}, down=(OLD,)), MOVED, CopyLoad()) == OTHER
    failed = make_snapshot({OLD: "active", OTHER: "active", NEW: "failed"})  # copied from OTHER
    assert choose_source(failed, MOVED._replace(source=OTHER), CopyLoad()) == OLD


NODES = st.integers(0, 4)
STATUSES = st.sampled_from(["active", "copying", "leaving", "failed", "odd"])


@given(
    owners=st.dictionaries(st.integers(1, 4), STATUSES),
    move=st.builds(Move, st.integers(0, 2), NODES, NODES, NODES),
    state=st.sampled_from(PlanState),
    target=st.sampled_from(NodeState),
    deleted=st.booleans(),
    wanted=st.integers(1, 4),
    down=st.lists(st.integers(1, 3)).map(tuple),
    source=st.integers(1, 4),
)
def test_every_combination_has_a_state(
    owners: dict[int, str],
    move: Move,
    state: PlanState,
    target: str,
    deleted: bool,
    wanted: int,
    down: tuple[int, ...],
    source: int,
) -> None:
    snapshot = make_snapshot(owners, target=target, down=down, deleted=deleted, wanted=wanted, source=source)
    plan = RUNNING.model_copy(update={"state": state})
    assessment = assess_move(snapshot, plan, move)
    assert assessment.state is move_state(snapshot, move)
    assert not (assessment.next_step and assessment.blocked_reason)
    if assessment.state in {MoveState.DONE, MoveState.VOID}:
        assert assessment.next_step is None
