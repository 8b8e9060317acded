"""The progress of a plan's moves, and the next step of each.

None of this is stored. It is derived from the owners of the shard and the state of the nodes, so any process can
continue a plan. A move has an old owner (`Move.from_node`) and a new owner (`Move.to_node`), and these states::

    waiting → copying → copied → leaving → done

A move without an old owner is done after the copy. A move without a new owner starts with leaving. A failed copy is
retried. A move is ``void`` if nothing is left to do because the shard, both owners or the new node were removed. If the
new node stops taking shards, its copy is cancelled, and the move gets another target if a node is free
(`needs_new_target`). `etcdmeta.model.retargeting` has the other reasons for that.

An owner that had a complete copy and missed writes catches up by itself. That does not set a move back: if it is the
new owner, the move stays copied or done, and the old owner stays until the new one serves again. If it is the old
owner, it is removed when one that serves would be. It need not catch up first, or a node with a full disk could never
be drained.

A damaged owner is never a source, and never counts as the copy for which another one is removed. The same holds for a
copy in doubt while it must pull first, and the owner that it needs for that stays.

Liveness, impairments and disk space only decide whether a move waits. The safety of a step does not depend on them:
the commands check the owners' statuses, and compare them in their transaction.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Sequence
from enum import StrEnum
from typing import TYPE_CHECKING, Final, NamedTuple

from etcdmeta.model.auto_replicas import count_replicas_of_drain
from etcdmeta.model.copy_space import bytes_missing, bytes_needed, has_room_to_try, is_known_to_fit
from etcdmeta.model.doubted_shards import describe_pulling, list_dependents, list_pulling
from etcdmeta.model.doubts import list_sources
from etcdmeta.model.entities import Node, Shard, ShardGroup, ShardOwner, find_min_copies
from etcdmeta.model.leftover_files_rules import describe_discarded, find_discarded
from etcdmeta.model.names import format_size
from etcdmeta.model.plans import Move, MovePlan, PlanKind, PlanLimits, PlanState
from etcdmeta.model.states import NodeState, OwnerStatus

if TYPE_CHECKING:
    from etcdmeta.model.snapshot import Snapshot


class MoveState(StrEnum):
    """The state of a move. The module's docstring defines the values."""

    WAITING = "waiting"
    COPYING = "copying"
    FAILED = "failed"
    COPIED = "copied"
    LEAVING = "leaving"
    DONE = "done"
    VOID = "void"


SETTLED_MOVE_STATES: Final = frozenset({MoveState.DONE, MoveState.VOID})
"""The states in which nothing is left to do."""
UNCOPIED_MOVE_STATES: Final = frozenset({MoveState.WAITING, MoveState.COPYING, MoveState.FAILED})
"""The states in which the new owner, if the move has one, must still copy."""


class MoveStep(StrEnum):
    """One step of a move: it changes the status of one owner."""

    BEGIN_COPY = "begin copy"  # new owner: not an owner, or failed → copying
    CANCEL_COPY = "cancel"  # new owner: copying or failed → not an owner
    BEGIN_LEAVING = "leave"  # old owner: active → leaving
    CANCEL_LEAVING = "stay"  # old owner: leaving → active
    REMOVE_LEAVING = "remove"  # old owner: leaving → not an owner
    REMOVE_INCOMPLETE = "drop"  # old owner without a complete copy: copying or failed → not an owner


class MoveAssessment(NamedTuple):
    """The state of a move, and what to do next.

    ``next_step`` is None if nothing can be done now. ``blocked_reason`` says why the move cannot continue. It is empty
    if the move can continue, waits for its copy or for the plan's limits (see `limit_reason`), or is settled.
    """

    state: MoveState
    next_step: MoveStep | None = None
    blocked_reason: str = ""


def move_state(snapshot: Snapshot, move: Move) -> MoveState:
    """The state of a move, whatever the state of its plan."""
    found = find_live_shard(snapshot, move.shard_id)
    if found is None:
        return MoveState.VOID
    shard = found[1]
    old_owner = shard.owner(move.from_node) if move.from_node else None
    if not move.to_node:
        if old_owner is None:
            return MoveState.DONE if move.from_node else MoveState.VOID
        return MoveState.LEAVING if old_owner.status == OwnerStatus.LEAVING else MoveState.WAITING
    new_owner = shard.owner(move.to_node)
    if new_owner is None:
        pointless = (move.from_node and old_owner is None) or not _can_become_owner(snapshot, move.to_node)
        return MoveState.VOID if pointless else MoveState.WAITING
    if not new_owner.serves and not new_owner.has_fallen_behind:
        if new_owner.status == OwnerStatus.COPYING:
            return MoveState.COPYING
        # Waiting: a status that only a newer version knows.
        return MoveState.FAILED if new_owner.status == OwnerStatus.FAILED else MoveState.WAITING
    if old_owner is None:
        return MoveState.DONE
    return MoveState.LEAVING if old_owner.status == OwnerStatus.LEAVING else MoveState.COPIED


def assess_move(snapshot: Snapshot, plan: MovePlan, move: Move, *, as_last_resort: bool = False) -> MoveAssessment:
    """The state and the next step of a move of this plan.

    While the plan is running, the move continues. While it is aborting, a started move is finished or cancelled. In any
    other state of the plan, the move waits.

    ``as_last_resort``: a copy that is not expected to fit may begin if its target `has_room_to_try`.
    """
    state = move_state(snapshot, move)
    if state in SETTLED_MOVE_STATES:
        return MoveAssessment(state)
    found = find_live_shard(snapshot, move.shard_id)
    assert found is not None  # otherwise the move would be void
    is_running = plan.state == PlanState.RUNNING
    if is_running:
        assessment = _assess_running(snapshot, *found, plan, move, state)
    elif plan.state == PlanState.ABORTING:
        assessment = MoveAssessment(state, _next_step_while_aborting(snapshot, *found, plan, move, state))
    else:
        return MoveAssessment(state, None, f"plan {plan.id} is {plan.state}")
    if assessment.next_step is MoveStep.BEGIN_COPY:
        may_try = as_last_resort and has_room_to_try(snapshot, move.to_node)
        if not may_try and (lack_of_space := describe_lack_of_space(snapshot, move)):
            return MoveAssessment(state, None, lack_of_space)
    drops_copy = assessment.next_step in {MoveStep.CANCEL_COPY, MoveStep.REMOVE_INCOMPLETE}
    if drops_copy and not found[1].intact_owners():
        # Even a failed copy may be the only one whose data can still be saved. Only an operator may remove it.
        reason = f"{_describe_no_intact_copy(found[1])}, so the plan removes none of its copies"
        return MoveAssessment(state, None, reason if is_running else "")
    return assessment


def limit_reason(snapshot: Snapshot, plan: MovePlan, move: Move, load: CopyLoad | None = None) -> str:
    """Which limit of the plan delays the copy of this move. Empty if none does. ``load`` avoids counting the copies."""
    if assess_move(snapshot, plan, move).next_step is not MoveStep.BEGIN_COPY:
        return ""
    load = CopyLoad.from_snapshot(snapshot) if load is None else load
    source = choose_source(snapshot, move, load) or 0
    return load.limit_reason(plan.limits, source=source, target=move.to_node, fits=is_known_to_fit(snapshot, move))


def is_settled(snapshot: Snapshot, plan: MovePlan, move: Move) -> bool:
    """Whether nothing is left to do for the move.

    It is done or void. While the plan is aborting, it is also settled if the shard can stay as it is.
    """
    assessment = assess_move(snapshot, plan, move)
    return assessment.state in SETTLED_MOVE_STATES or (
        plan.state == PlanState.ABORTING and assessment.next_step is None
    )


def needs_new_target(snapshot: Snapshot, move: Move) -> bool:
    """Whether the move is still to begin, but its target is draining, being removed or removed."""
    target = snapshot.find_node(move.to_node)
    found = None if target is None or target.takes_shards else find_live_shard(snapshot, move.shard_id)
    if found is None or found[1].owner(move.to_node) is not None:
        return False
    return not move.from_node or found[1].owner(move.from_node) is not None


def may_copy(snapshot: Snapshot, node: Node) -> bool:
    """Whether a database seems to run on the node: it is live, or it has a gate and never had an agent."""
    live = snapshot.is_live(node.id)
    return node.uses_gate if live is None else live


def find_silent_targets(snapshot: Snapshot, moves: Sequence[Move]) -> set[int]:
    """The nodes that must still copy for these moves, but are down, or have shown no sign of life."""
    silent = {node.id for node in snapshot.nodes() if node.takes_shards and not may_copy(snapshot, node)}
    waiting, working = set(), set()
    for move in (move for move in moves if move.to_node in silent):
        state, progress = move_state(snapshot, move), snapshot.progress(move.shard_id, move.to_node)
        if state in UNCOPIED_MOVE_STATES:
            waiting.add(move.to_node)
        has_copied = state is MoveState.DONE or (progress is not None and progress.bytes_done)
        if has_copied and snapshot.is_live(move.to_node) is None:
            working.add(move.to_node)
    return waiting - working


def nodes_in_active_moves(snapshot: Snapshot) -> defaultdict[int, set[int]]:
    """The old and new owners in all moves of active plans, by shard id.

    Settled moves count, too: their state is derived from these owners, so a change could make them begin again.
    """
    nodes: defaultdict[int, set[int]] = defaultdict(set)
    for plan in snapshot.plans():
        for move in snapshot.plan_moves(plan.id) if plan.is_active else ():
            nodes[move.shard_id] |= {move.from_node, move.to_node}
    return nodes


def choose_source(snapshot: Snapshot, move: Move, load: CopyLoad) -> int | None:
    """The best node to copy the shard from. None if no node that is up serves an intact copy.

    Among the `allowed_sources`, these criteria decide, in this order: the last attempt did not fail from this source;
    the plan names it; it is not leaving, because it would have to stay until the copy is done; it is the source of the
    fewest running copies.
    """
    found = find_live_shard(snapshot, move.shard_id)
    if found is None:
        return None
    failed_source, candidates = _failed_source(found[1], move), allowed_sources(snapshot, move)

    def rank(owner: ShardOwner) -> tuple[bool, bool, bool, int, int]:
        node_id = owner.node_id
        leaving = owner.status == OwnerStatus.LEAVING
        return node_id == failed_source, node_id != move.source, leaving, load.per_source[node_id], node_id

    return min(candidates, key=rank).node_id if candidates else None


def allowed_sources(snapshot: Snapshot, move: Move) -> Sequence[ShardOwner]:
    """The owners from which a plan may copy the shard now.

    If the old owner serves an intact copy on a node that is up, it is the only one, even if it is busy: it may have
    points that the others lack, and the move deletes its copy. A source that the move names is an exception. So is
    an old owner whose node is no source or from which a copy has failed, if all use the gate: then each of them has
    all points.

    An owner whose node is no source (see `NodeCapabilities`) is allowed only if no other one is.
    """
    found = find_live_shard(snapshot, move.shard_id)
    if found is None:
        return ()
    owners = _source_owners(snapshot, found[1], move.to_node)
    nodes = [owner.node_id for owner in owners]
    has_old_owner_failed = _failed_source(found[1], move) == move.from_node
    is_old_owner_suspect = has_old_owner_failed or not snapshot.capabilities(move.from_node).is_source
    may_skip_old_owner = is_old_owner_suspect and all(uses_gate(snapshot, node) for node in nodes)
    if move.from_node in nodes and not may_skip_old_owner:
        owners = [owner for owner in owners if owner.node_id in {move.from_node, move.source}]
    return [owner for owner in owners if snapshot.capabilities(owner.node_id).is_source] or owners


def uses_gate(snapshot: Snapshot, node_id: int) -> bool:
    """`Node.uses_gate`; False for an unknown node."""
    node = snapshot.find_node(node_id)
    return node is not None and node.uses_gate


def available_sources(snapshot: Snapshot, move: Move) -> frozenset[int]:
    """The ids of all nodes from which the shard can be copied now."""
    found = find_live_shard(snapshot, move.shard_id)
    if found is None:
        return frozenset()
    return frozenset(owner.node_id for owner in _source_owners(snapshot, found[1], move.to_node))


class PlannedMove(NamedTuple):
    """One move of a shard, with its plan. ``blocked``: why it cannot continue now; "" if it can."""

    plan: MovePlan
    move: Move
    state: MoveState = MoveState.WAITING
    blocked: str = ""

    @property
    def is_settled(self) -> bool:
        """Whether the plan has nothing more to do for the shard."""
        return self.state in SETTLED_MOVE_STATES


def find_active_moves(snapshot: Snapshot, shard_id: int) -> list[PlannedMove]:
    """Find the shard's moves, finished ones included, in plans that are running, paused or aborting."""
    found = []
    for plan in snapshot.plans():
        if plan.is_active:
            for move in snapshot.plan_moves(plan.id):
                if move.shard_id == shard_id:
                    assessment = assess_move(snapshot, plan, move)
                    found.append(PlannedMove(plan, move, assessment.state, assessment.blocked_reason))
    return found


# --- The rules


def _assess_running(
    snapshot: Snapshot, group: ShardGroup, shard: Shard, plan: MovePlan, move: Move, state: MoveState
) -> MoveAssessment:
    """The next step of a move while its plan is running."""
    if state in {MoveState.COPYING, MoveState.FAILED}:
        target = snapshot.find_node(move.to_node)
        if target is None or not target.takes_shards:
            return MoveAssessment(state, MoveStep.CANCEL_COPY)  # the shard would have to leave that node again
    if state is MoveState.COPYING:
        return MoveAssessment(state)
    if move.to_node and state in {MoveState.WAITING, MoveState.FAILED}:
        reason = _copy_blocked_reason(snapshot, shard, move)
        return MoveAssessment(state, None, reason) if reason else MoveAssessment(state, MoveStep.BEGIN_COPY)
    old_owner = shard.owner(move.from_node)
    assert old_owner is not None  # otherwise the move would be done
    new_owner = shard.owner(move.to_node)
    if new_owner is not None and new_owner.is_catching_up:
        if not snapshot.capabilities(move.to_node).is_reachable:
            return MoveAssessment(state, None, describe_down(snapshot, move.to_node, "the new owner"))
        doing = "is damaged, and must heal first" if new_owner.damage else "is catching up"
        return MoveAssessment(state, None, f"the new owner, node {move.to_node}, {doing}")
    if old_owner.status in {OwnerStatus.COPYING, OwnerStatus.FAILED}:
        will_serve = _will_serve_again(snapshot, old_owner)
        reason = _removal_blocked_reason(snapshot, group, shard, old_owner, plan, move) if will_serve else ""
        return MoveAssessment(state, None if reason else MoveStep.REMOVE_INCOMPLETE, reason)
    if not old_owner.serves:
        return MoveAssessment(state, None, _unknown_status(old_owner))
    reason = _removal_blocked_reason(snapshot, group, shard, old_owner, plan, move)
    if reason:
        return MoveAssessment(state, None, reason)
    is_leaving = old_owner.status == OwnerStatus.LEAVING
    return MoveAssessment(state, MoveStep.REMOVE_LEAVING if is_leaving else MoveStep.BEGIN_LEAVING)


def _next_step_while_aborting(
    snapshot: Snapshot, group: ShardGroup, shard: Shard, plan: MovePlan, move: Move, state: MoveState
) -> MoveStep | None:
    """The next step of a move while its plan is aborting.

    Running copies are cancelled. After a finished copy, the old owner is removed if that is allowed; otherwise both
    owners stay. An old owner that is leaving without a successor becomes active again. A new owner that has already
    replaced the old one stays, whatever has happened to it since.
    """
    old_owner = shard.owner(move.from_node) if move.from_node else None
    is_leaving = old_owner is not None and old_owner.status == OwnerStatus.LEAVING
    new_owner = shard.owner(move.to_node)
    if old_owner is None and (move.from_node or (new_owner is not None and new_owner.source is None)):
        return None  # only an owner that has finished its copy has no source
    if state is MoveState.COPYING:
        return MoveStep.CANCEL_COPY
    if state is MoveState.FAILED and not (plan.kind == PlanKind.REPAIR and not move.from_node):
        return MoveStep.CANCEL_COPY  # in a repair, the owner had already failed before the plan
    if state in {MoveState.COPIED, MoveState.LEAVING} and move.to_node:
        next_step = _assess_running(snapshot, group, shard, plan, move, state).next_step
        return next_step or (MoveStep.CANCEL_LEAVING if is_leaving else None)
    return MoveStep.CANCEL_LEAVING if is_leaving else None


def _copy_blocked_reason(snapshot: Snapshot, shard: Shard, move: Move) -> str:
    """Why the shard cannot be copied to the new node now, apart from its space. Empty if it can."""
    new_owner = shard.owner(move.to_node)
    if new_owner is not None and new_owner.status != OwnerStatus.FAILED:
        return _unknown_status(new_owner)
    node = snapshot.find_node(move.to_node)
    if node is None or not node.takes_shards:
        return f"node {move.to_node} is {'unknown' if node is None else node.state} and takes no shards"
    if not snapshot.capabilities(move.to_node).is_reachable:
        return describe_down(snapshot, move.to_node)
    if new_owner is None and shard.id in find_discarded(snapshot, move.to_node):
        return describe_discarded(move.to_node, shard.id)
    if _source_owners(snapshot, shard, move.to_node):
        return ""
    if pulling := list_pulling(snapshot, shard):
        return describe_pulling(shard.id, pulling)
    serving = [owner.node_id for owner in shard.intact_owners() if owner.node_id != move.to_node]
    if not serving:
        return f"{_describe_no_intact_copy(shard)}, so there is nothing to copy from"
    if any(map(snapshot.database_problem, serving)):
        return f"shard {shard.id} cannot be copied now: {', '.join(describe_down(snapshot, n) for n in serving)}"
    are = "is" if len(serving) == 1 else "are"
    return f"shard {shard.id} cannot be copied now: {_format_nodes(serving)}, which could be the source, {are} down"


def describe_lack_of_space(snapshot: Snapshot, move: Move) -> str:
    """For an unfinished copy. Empty unless it is known not to fit."""
    missing = bytes_missing(snapshot, move)
    return f"waits for {format_size(missing)} of space on node {move.to_node}" if missing else ""


def _describe_no_intact_copy(shard: Shard) -> str:
    if shard.serving_owners():
        return f"the only serving copy of shard {shard.id} is damaged"
    return f"no node serves shard {shard.id}"


class _Removal(NamedTuple):
    """The removal of a move's old owner, which serves the shard or will again."""

    snapshot: Snapshot
    shard: Shard
    old_node: int
    is_old_node_up: bool
    others: list[ShardOwner]
    """All owners that remain."""
    active_nodes: list[int]
    """The nodes of those among them that count as replicas."""
    replicas: int
    """What the policy wants."""

    @property
    def leaves_enough(self) -> bool:
        return len(self.active_nodes) >= self.replicas


def _removal_blocked_reason(
    snapshot: Snapshot, group: ShardGroup, shard: Shard, old_owner: ShardOwner, plan: MovePlan, move: Move
) -> str:
    """Why the old owner, which serves the shard or will again, cannot be removed now. Empty if it can."""
    policy = snapshot.policy_of(group)
    # The screens also assess a drain before its start, which lowers the replicas.
    is_preview = plan.subjects and not plan.prior_states and policy.record.has_auto_replicas
    others = [owner for owner in shard.owners if owner.node_id != old_owner.node_id]
    pulling = [node_id for node_id in list_pulling(snapshot, shard) if node_id != old_owner.node_id]
    removal = _Removal(
        snapshot=snapshot,
        shard=shard,
        old_node=old_owner.node_id,
        is_old_node_up=snapshot.capabilities(old_owner.node_id).is_up,
        others=others,
        active_nodes=[owner.node_id for owner in others if owner.is_replica and owner.node_id not in pulling],
        replicas=count_replicas_of_drain(snapshot, plan.subjects) if is_preview else policy.replicas,
    )
    is_relied_on = move.to_node in pulling if move.to_node else not removal.leaves_enough
    if pulling and (is_relied_on or list_dependents(snapshot, shard, old_owner.node_id)):
        return describe_pulling(shard.id, pulling)
    if move.to_node:
        successor_reason = _new_owner_not_ready(removal, move.to_node)
    else:
        successor_reason = _too_few_replicas(removal)
    if not removal.is_old_node_up:
        # The other rules keep the old owner because it is still of use, which a node that is down is not.
        return successor_reason
    return (
        _others_are_catching_up(removal)
        or successor_reason
        or _others_have_failed(removal)
        or _old_owner_is_a_source(removal)
        or _others_are_down(removal)
        or _writes_would_fail(removal, move.to_node)
    )


def _new_owner_not_ready(removal: _Removal, node_id: int) -> str:
    """One copy replaces the other, so a shard with fewer replicas than its policy wants can be moved, too."""
    new_owner = removal.shard.owner(node_id)
    if new_owner is not None and new_owner.damage:
        return f"the new owner, node {node_id}, is damaged"
    if new_owner is None or not new_owner.is_replica:
        return f"the new owner, node {node_id}, is leaving the shard itself"
    capabilities = removal.snapshot.capabilities(node_id)
    if not capabilities.is_reachable:
        return describe_down(removal.snapshot, node_id, "the new owner")
    if not (capabilities.serves_reads and capabilities.is_source):
        return f"the new owner, node {node_id}, cannot use its storage"
    return ""


def _too_few_replicas(removal: _Removal) -> str:
    if removal.leaves_enough:
        return ""
    remaining = _format_active_owners(len(removal.active_nodes))
    return f"shard {removal.shard.id} would have {remaining}, and its policy wants {removal.replicas}"


def _others_are_catching_up(removal: _Removal) -> str:
    """The move does not wait for an owner that is down or keeps failing, because a repair would wait for the move."""
    if removal.leaves_enough:
        return ""
    if not removal.shard.intact_owners():
        return ""  # Nobody can catch up without a source.
    returning = [owner for owner in removal.others if _will_serve_again(removal.snapshot, owner)]
    reachable = [owner for owner in returning if removal.snapshot.capabilities(owner.node_id).is_reachable]
    awaited = [owner.node_id for owner in reachable if not owner.keeps_failing]
    if not awaited:
        return ""
    return f"{_format_nodes(awaited)} must catch up with shard {removal.shard.id} first"


def _others_have_failed(removal: _Removal) -> str:
    if removal.leaves_enough:
        return ""
    failed = [owner.node_id for owner in removal.others if _is_out_of_service(owner)]
    if not failed:
        return ""
    active = len(removal.active_nodes)
    without_failures = min(removal.replicas, active + len(failed))
    return (
        f"{_format_nodes(failed)} failed at shard {removal.shard.id}: it would have "
        f"{_format_active_owners(active)} instead of {without_failures}"
    )


def _is_out_of_service(owner: ShardOwner) -> bool:
    """Whether the owner is no replica, and neither a move nor a catch-up is about to change that."""
    is_moving = owner.status in {OwnerStatus.LEAVING, OwnerStatus.COPYING}
    return not (owner.is_replica or is_moving or owner.is_catching_up)


def _old_owner_is_a_source(removal: _Removal) -> str:
    """The old owner stays until the copies from it are done. Those that failed, or whose node is down, do not count."""
    copying = [owner for owner in removal.others if owner.status == OwnerStatus.COPYING]
    from_old_owner = [owner.node_id for owner in copying if owner.source == removal.old_node]
    targets = [node_id for node_id in from_old_owner if removal.snapshot.capabilities(node_id).is_reachable]
    if not targets:
        return ""
    copy = "copies" if len(targets) == 1 else "copy"
    return f"{_format_nodes(targets)} {copy} shard {removal.shard.id} from node {removal.old_node}"


def _others_are_down(removal: _Removal) -> str:
    snapshot = removal.snapshot
    others = [snapshot.capabilities(node_id) for node_id in removal.active_nodes]
    if any(other.serves_reads for other in others):
        return ""
    if any(other.is_reachable for other in others):
        return f"no other owner of shard {removal.shard.id} can use its storage"
    if any(other.is_unreachable for other in others):
        return f"no other owner of shard {removal.shard.id} can be reached"
    where = "has a database" if any(map(snapshot.database_problem, removal.active_nodes)) else "is on a node"
    return f"no other owner of shard {removal.shard.id} {where} that is up"


def _writes_would_fail(removal: _Removal, successor: int) -> str:
    """The old owner stays while the shard's writes need it.

    With a successor that takes writes, the shard is as well off as before the move, and a repair waits for its end.
    """

    def takes_writes(node_id: int) -> bool:
        return removal.snapshot.capabilities(node_id).takes_writes

    def is_writable(owners: Sequence[ShardOwner]) -> bool:
        writers = sum(owner.has_intact_copy and takes_writes(owner.node_id) for owner in owners)
        return writers >= find_min_copies(owners, removal.replicas)

    if is_writable(removal.others) or not is_writable(removal.shard.owners) or (successor and takes_writes(successor)):
        return ""
    return f"without node {removal.old_node}, shard {removal.shard.id} could be read but not written"


def _will_serve_again(snapshot: Snapshot, owner: ShardOwner) -> bool:
    return owner.has_fallen_behind and snapshot.capabilities(owner.node_id).is_up


def _failed_source(shard: Shard, move: Move) -> int | None:
    """The source of the move's last copy, if that has failed."""
    new_owner = shard.owner(move.to_node)
    return new_owner.source if new_owner is not None and new_owner.status == OwnerStatus.FAILED else None


def _source_owners(snapshot: Snapshot, shard: Shard, target: int) -> Sequence[ShardOwner]:
    return [owner for owner in list_sources(snapshot, shard) if owner.node_id != target]


def _can_become_owner(snapshot: Snapshot, node_id: int) -> bool:
    """Whether the node accepts shards, or may do so later. A draining node may; one that is being removed may not."""
    node = snapshot.find_node(node_id)
    return node is not None and node.state not in {NodeState.REMOVING, NodeState.REMOVED}


def find_live_shard(snapshot: Snapshot, shard_id: int) -> tuple[ShardGroup, Shard] | None:
    """The shard and its group. None if the group is deleted."""
    group = snapshot.find_group_of_shard(shard_id)
    shard = None if group is None or group.is_deleted else group.shard(shard_id)
    return None if group is None or shard is None else (group, shard)


def describe_down(snapshot: Snapshot, node_id: int, role: str = "") -> str:
    """Says that a node is down, or only its database, or that it is unreachable."""
    name = f"{role}, node {node_id}," if role else f"node {node_id}"
    if snapshot.capabilities(node_id).is_unreachable:
        return f"{name} is unreachable"
    return f"the database of {name} is down" if snapshot.database_problem(node_id) else f"{name} is down"


def _unknown_status(owner: ShardOwner) -> str:
    return f"node {owner.node_id} has status {owner.status!r}, which only a newer version of etcdmeta knows"


def _format_active_owners(count: int) -> str:
    return f"{count} active owner{'' if count == 1 else 's'}"


def _format_nodes(ids: Sequence[int]) -> str:
    return ("node " if len(ids) == 1 else "nodes ") + ", ".join(map(str, ids))


# --- Running copies


class CopyLoad:
    """The number of running copies: in total, to each node and from each node.

    The limits of a plan apply to all of them, also to the copies of other plans and to those started manually.
    A copy to a node that is down does not count: it would occupy the source that its own replacement needs. For the
    same reason, one that waits for space counts only for its target.

    ``reserved_bytes``: by target, what the running copies will still add to its disk.
    ``waiting``: by target, how many of its copies wait for space.
    """

    __slots__ = ("per_source", "per_target", "reserved_bytes", "total", "waiting")

    def __init__(self) -> None:
        self.total = 0
        self.waiting: Counter[int] = Counter()
        self.reserved_bytes: Counter[int] = Counter()
        self.per_target: Counter[int] = Counter()
        self.per_source: Counter[int] = Counter()

    @classmethod
    def from_snapshot(cls, snapshot: Snapshot) -> CopyLoad:
        """Count the copies in a snapshot. Each has a progress record, so only the groups of these are decoded."""
        load = cls()
        for shard_id, node_id in snapshot.tables.progress:
            shard = snapshot.find_shard(shard_id)
            owner = None if shard is None else shard.owner(node_id)
            if owner is None or owner.status != OwnerStatus.COPYING:
                continue
            move = Move(shard_id, to_node=node_id)
            if bytes_missing(snapshot, move):
                load.per_target[node_id] += 1
                load.waiting[node_id] += 1
            elif snapshot.capabilities(node_id).is_up:
                load.add(owner.source or 0, node_id, bytes_needed(snapshot, move))
        return load

    def add(self, source: int, target: int, needed_bytes: int = 0) -> None:
        """Count one more copy."""
        self.reserved_bytes[target] += needed_bytes
        self.total += 1
        self.per_source[source] += 1
        self.per_target[target] += 1

    def limit_reason(self, limits: PlanLimits, *, source: int = 0, target: int = 0, fits: bool = False) -> str:
        """Why the limits do not allow another copy from ``source`` to ``target`` now. Empty if they do.

        0 stands for any node. ``fits``: the copy is known to fit, so it may pass if all others to its target wait.
        There is only one such place, because with wrong sizes all copies of a plan would begin and wait.
        """
        if self.total >= limits.at_once:
            return f"{_format_copies(self.total)} running, and the plan allows {limits.at_once} at once"
        may_pass = fits and self.waiting[target] == self.per_target[target]
        places = limits.per_target + 1 if may_pass else limits.per_target
        if target and self.per_target[target] >= places:
            copies = _format_copies(self.per_target[target], f" to node {target}")
            return f"{copies} running, and the plan allows {limits.per_target}"
        if source and self.per_source[source] >= limits.per_source:
            copies = _format_copies(self.per_source[source], f" from node {source}")
            return f"{copies} running, and the plan allows {limits.per_source}"
        return ""


def _format_copies(count: int, where: str = "") -> str:
    return f"1 copy{where} is" if count == 1 else f"{count} copies{where} are"


# --- The nodes that a plan drains, removes or replaces


def node_states_while_active(snapshot: Snapshot, plan: MovePlan) -> dict[int, str]:
    """The states that the plan gives to its subjects when it starts, by node id.

    They are draining, or removing if the plan removes them. A plan that undoes another one gives them the states that
    they had before that one.
    """
    if plan.undoes:
        undone = snapshot.find_plan(plan.undoes)
        return {} if undone is None else dict(undone.prior_states)
    return dict.fromkeys(plan.subjects, NodeState.REMOVING if plan.will_remove_subjects else NodeState.DRAINING)


def node_states_after_undo(snapshot: Snapshot, undone: MovePlan) -> dict[int, str]:
    """The states that undoing the plan ``undone`` gives back to its subjects, by node id.

    Only a node that still has the state from that plan is changed. Aborting a plan restores the states, so nothing is
    left to do for an aborted one.
    """
    if undone.state != PlanState.DONE:
        return {}
    given = node_states_while_active(snapshot, undone)
    nodes = {node_id: snapshot.find_node(node_id) for node_id in undone.prior_states}
    return {
        node_id: undone.prior_states[node_id]
        for node_id, node in nodes.items()
        if node is not None and node.state == given.get(node_id) and node.state != NodeState.REMOVED
    }
