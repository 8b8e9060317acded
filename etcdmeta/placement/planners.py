"""The planners for draining and replacing nodes, for replication, for repair, and for undoing a plan.

Each of them leaves out shards that it cannot help, and says why in `PlanDraft.left_out`.

``now`` (nanoseconds) decides which groups are old, and so prefer the nodes of their policy's ``move_to``. Without it,
the time that the nodes have reported last does.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from itertools import zip_longest

from etcdmeta.errors import InvalidInput
from etcdmeta.model.auto_replicas import list_auto_policies
from etcdmeta.model.copy_space import bytes_missing
from etcdmeta.model.disks import DiskLevel
from etcdmeta.model.entities import ZONE_LABEL
from etcdmeta.model.leftover_files_rules import describe_discarded
from etcdmeta.model.moves import MoveState, move_state, node_states_after_undo
from etcdmeta.model.plans import Move, PlanKind
from etcdmeta.model.retargeting import find_nodes_in_maintenance
from etcdmeta.model.snapshot import Snapshot
from etcdmeta.model.states import REPLICA_STATUSES, SERVING_STATUSES, NodeState, OwnerStatus, StoredOwnerStatus
from etcdmeta.placement.active_plans import OwnerChange
from etcdmeta.placement.layout import NO_ROOM, NO_TARGET, ClusterLayout, PlanDraft, ShardPlacement


def _pack(make_layout: Callable[[], ClusterLayout], add_moves: Callable[[ClusterLayout], None]) -> ClusterLayout:
    """Plans the oldest shards first, or the largest first if only that fits.

    Small shards that are spread evenly can leave no disk with room for a large one.
    """
    layout = make_layout()
    add_moves(layout)
    if not layout.lacks_space():
        return layout
    packed = make_layout()
    packed.sort_largest_first()
    add_moves(packed)
    return layout if packed.lacks_space() else packed


# --- Drain or replace nodes


def plan_decommission(
    snapshot: Snapshot,
    node_ids: Sequence[int],
    *,
    remove: bool = False,
    zone_label: str = ZONE_LABEL,
    now: int | None = None,
) -> PlanDraft:
    """Moves all shards away from some nodes, and spreads them over the others.

    ``remove``: the plan also removes the nodes at the end. Raises `NodeNotFound`.
    """
    subjects = tuple(sorted({snapshot.node(node).id for node in node_ids}))
    layout = _pack(
        lambda: ClusterLayout(snapshot, zone_label, without=subjects, ages_at=now),
        lambda layout: _move_everything_off(layout, subjects, 0),
    )
    return layout.to_draft(PlanKind.DECOMMISSION, subjects=subjects, remove_subjects=remove)


def plan_replacement(
    snapshot: Snapshot, old: int, new: int, *, zone_label: str = ZONE_LABEL, now: int | None = None
) -> PlanDraft:
    """Moves all shards from node ``old`` to node ``new``. The plan removes the old node at the end.

    Shards that have another owner in the zone of ``new`` go to a node in another zone, if there is one.

    Raises `NodeNotFound`, and `InvalidInput` if ``new`` is the same node, is down, or accepts no new shards.
    """
    subjects = (snapshot.node(old).id,)
    layout = ClusterLayout(snapshot, zone_label, without=subjects, ages_at=now)
    if snapshot.node(new).id == old or new not in layout.target_nodes:
        why = "it is the same node" if new == old else "it is down, or accepts no new shards"
        raise InvalidInput(
            f"node {new} cannot replace node {old}: {why}",
            value=new,
            rule="the replacement is another node that is joined and live",
            remedy="`etcdmeta node list` shows the nodes and their states",
        )
    _move_everything_off(layout, subjects, new)
    return layout.to_draft(PlanKind.REPLACE, subjects=subjects, replacement=new, remove_subjects=True)


def _move_everything_off(layout: ClusterLayout, subjects: tuple[int, ...], replacement: int) -> None:
    for placement in layout.placements.values():
        nodes = [node for node in subjects if node in placement.owners]
        if nodes and not replacement and _leaves_other_nodes(layout, placement, nodes):
            for node in nodes:
                # The other plan may be aborted, so this one does not count on its copies: it replaces each owner.
                if target := layout.choose_working_target(placement, node):
                    layout.add_move(placement, node, target)
                else:
                    layout.leave_out(placement, f"{NO_TARGET} from node {node}")
        elif nodes and layout.can_plan_moves(placement):
            stuck = [node for node in nodes if not _move_off(layout, placement, node, subjects, replacement)]
            _handle_stuck_owners(layout, placement, stuck, subjects)


def _leaves_other_nodes(layout: ClusterLayout, placement: ShardPlacement, nodes: Collection[int]) -> bool:
    """Whether active plans only move the shard off other drained nodes, so that it can leave these at the same time."""
    changes = layout.active_plans.changes.get(placement.shard_id)
    if not changes or placement.unknown_statuses or not layout.has_source(placement):
        return False
    plan = layout.snapshot.plan(layout.active_plans.busy_shards[placement.shard_id])
    return plan.kind == PlanKind.DECOMMISSION and all(
        all(change) and change.removed not in layout.target_nodes and set(change).isdisjoint(nodes)
        for change in changes
    )


def _move_off(
    layout: ClusterLayout, placement: ShardPlacement, node: int, subjects: tuple[int, ...], replacement: int
) -> bool:
    """Moves one owner off a node, or just removes it if enough other copies remain.

    Returns False if the shard could be copied, but no node is free.
    """
    remaining = [owner for owner in _active_owners(layout, placement) if owner not in subjects]
    if len(remaining) + len(_added_nodes(placement)) >= layout.wanted_owners(placement):
        layout.add_move(placement, node, 0)
    elif not layout.has_source(placement):
        layout.leave_out(placement, layout.why_no_source(placement))
    else:
        target = layout.choose_working_target(placement, node)
        if target is not None and replacement and layout.can_get_copy(placement, replacement):
            zones = layout.owners_per_zone(placement, node)
            if zones[layout.zone_of(replacement)] <= zones[layout.zone_of(target)]:
                target = replacement
        if target is None:
            return False
        layout.add_move(placement, node, target)
    return True


def _handle_stuck_owners(
    layout: ClusterLayout, placement: ShardPlacement, stuck: list[int], subjects: tuple[int, ...]
) -> None:
    """Removes owners that no node can replace, as long as the policy does not need them. The others stay."""
    active = _active_owners(layout, placement)
    remaining = [node for node in active if node not in subjects or node in stuck]
    for node in sorted(stuck, key=lambda node: node in active):  # first the owners that do not serve
        others = [other for other in remaining if other != node]
        if len(others) + len(_added_nodes(placement)) >= layout.wanted_owners(placement):
            layout.add_move(placement, node, 0)
            stuck.remove(node)
            remaining = others
    if stuck:
        nodes = f"node{'s' * (len(stuck) > 1)} {', '.join(map(str, stuck))}"
        layout.leave_out(placement, f"{NO_TARGET} from {nodes}")


def _active_owners(layout: ClusterLayout, placement: ShardPlacement) -> list[int]:
    """Returns the reachable nodes that are active owners of a shard."""
    active = (node for node, status in placement.owners.items() if status in REPLICA_STATUSES)
    return [node for node in active if node in layout.reachable_nodes]


def _added_nodes(placement: ShardPlacement) -> list[int]:
    """Returns the nodes that this draft adds as owners of a shard."""
    return [node for node in placement.planned_nodes if node not in placement.owners]


# --- Replication and repair


def choose_first_owners(snapshot: Snapshot, shards: Collection[int] | None = None) -> dict[int, int]:
    """Chooses a node for each shard that has no owners, by shard id. ``shards``: only these.

    A shard is missing in the result if each live node that takes shards has discarded files of it, or there is none.
    """
    layout, owners = ClusterLayout(snapshot), {}
    for shard_id, placement in layout.placements.items():
        if placement.owners or (shards is not None and shard_id not in shards):
            continue
        if target := layout.choose_working_target(placement):
            owners[shard_id] = target
            layout.change_owners(placement, 0, target)
    return owners


def plan_replication(
    snapshot: Snapshot,
    *,
    database: str | None = None,
    policy: str | None = None,
    zone_label: str = ZONE_LABEL,
    now: int | None = None,
) -> PlanDraft:
    """Gives each shard as many owners as its policy wants, by adding or removing some.

    ``database``, ``policy``: only shards of these. Owners are removed so that the others are spread over the zones. A
    shard without a live owner that serves it keeps all its owners, because their files may be the only ones left.
    Raises `DatabaseNotFound`, `PolicyNotFound`.
    """
    only_database = None if database is None else snapshot.database(database).id
    only_policy = None if database is None or policy is None else snapshot.policy(database, policy).id
    layout = _pack(
        lambda: ClusterLayout(snapshot, zone_label, ages_at=now),
        lambda layout: _match_policies(layout, only_database, only_policy),
    )
    return layout.to_draft(PlanKind.REPLICATION)


def _match_policies(layout: ClusterLayout, only_database: int | None, only_policy: int | None) -> None:
    for placement in layout.placements.values():
        if only_database not in {None, placement.policy[0]} or only_policy not in {None, placement.policy[1]}:
            continue
        wanted = layout.wanted_owners(placement)
        if len(placement.initial_nodes) == wanted or not layout.can_plan_moves(placement):
            continue
        if not layout.has_source(placement):
            layout.leave_out(placement, layout.why_no_source(placement))
            continue
        _remove_surplus_owners(layout, placement, wanted)
        _add_owners(layout, placement, wanted)


def plan_further_copies(snapshot: Snapshot, now: int, max_shards: int) -> PlanDraft | None:
    """Adds the owners that shards lack whose replicas follow the nodes, as far as sound nodes have room for them.

    The newest shards come first, because they take the writes. Returns None if no such shard lacks an owner.
    """
    policies = {
        (policy.database.id, policy.id)
        for policy in list_auto_policies(snapshot)
        for owners in snapshot.shard_index().sections.get((policy.database.id, policy.id, False), ())
        if 0 < len(owners) < policy.replicas
    }
    if not policies:
        return None
    layout, shards = ClusterLayout(snapshot, ages_at=now, is_repair=True), 0
    unsound = layout.troubled_nodes | layout.failing_nodes
    for placement in reversed(layout.placements.values()):
        wanted, moves = layout.wanted_owners(placement), len(layout.moves)
        if placement.policy not in policies or len(placement.initial_nodes) >= wanted:
            continue
        if layout.can_plan_moves(placement) and layout.has_source(placement):
            _add_owners(layout, placement, wanted, only_what_fits=True, excluded=unsound)
        shards += len(layout.moves) > moves
        if shards == max_shards:
            break
    return layout.to_draft(PlanKind.REPLICATION)


def plan_repair(
    snapshot: Snapshot,
    *,
    shards: Collection[int] | None = None,
    zone_label: str = ZONE_LABEL,
    is_due: Callable[[int, int], bool] = lambda _shard, _node: True,
    now: int | None = None,
    only_what_fits: bool = False,
) -> PlanDraft:
    """Replaces lost copies: those that have failed, and those on nodes that are down, unreachable or removed.

    A failed copy on a live node is copied to the same node again, unless it keeps failing, or is misplaced and has a
    better place. Other lost copies go to other nodes. If a shard has fewer owners than its policy wants, more are
    added. An owner that catches up on a live node is only lost if it keeps failing, or if the node takes no writes.

    ``shards``: only these. ``is_due``: gets the ids of shard and node for each lost copy, with node 0 for missing
    owners. If it returns False, that is not repaired. ``now``: nodes that are in maintenance then keep their copies.
    ``only_what_fits``: leave out the copies for which no node has room.
    """
    spared = frozenset() if now is None else find_nodes_in_maintenance(snapshot, now)
    layout = _pack(
        lambda: ClusterLayout(snapshot, zone_label, ages_at=now, is_repair=True),
        lambda layout: _replace_lost_copies(layout, shards, is_due, spared, only_what_fits),
    )
    return layout.to_draft(PlanKind.REPAIR)


def _replace_lost_copies(
    layout: ClusterLayout,
    shards: Collection[int] | None,
    is_due: Callable[[int, int], bool],
    spared: frozenset[int],
    only_what_fits: bool,
) -> None:
    for placement in layout.placements.values():
        if shards is not None and placement.shard_id not in shards:
            continue
        # Not the planned nodes: a shard that an active plan repairs must be named as left out.
        initial = placement.initial_nodes
        lost = [node for node in layout.find_lost_owners(placement) if is_due(placement.shard_id, node)]
        for node in sorted(spared.intersection(lost)):
            layout.leave_out(placement, f"node {node} is in maintenance")
            lost.remove(node)
        wanted, has_source = layout.wanted_owners(placement), layout.has_source(placement)
        lacks_owners = len(initial) < wanted and is_due(placement.shard_id, 0)
        if has_source and not lost and not lacks_owners:
            continue
        if not _waits_for_repair(layout, placement, lost) and not layout.can_plan_moves(placement):
            continue
        if not has_source:
            layout.leave_out(placement, layout.why_no_source(placement))
            continue
        adds_owners = lacks_owners and placement.shard_id not in layout.active_plans.busy_shards
        _repair_shard(layout, placement, lost, adds_owners=adds_owners, only_what_fits=only_what_fits)


def _repair_shard(
    layout: ClusterLayout, placement: ShardPlacement, lost: Sequence[int], *, adds_owners: bool, only_what_fits: bool
) -> None:
    """Restores the ``lost`` owners, and with ``adds_owners`` adds those that the policy wants beyond them."""
    wanted = layout.wanted_owners(placement)
    # A misplaced copy on a live node may do without a new node. It comes last, so that it takes none from another.
    misplaced = [node for node in lost if node in placement.unmatched and node in layout.target_nodes]
    restored: set[int] = set()
    for node in lost:
        if node not in misplaced:
            restored |= _restore_owner(layout, placement, node, wanted, restored, only_what_fits)
    if adds_owners:
        _add_owners(layout, placement, wanted, only_what_fits)
    for node in misplaced:
        restored |= _restore_owner(layout, placement, node, wanted, restored, only_what_fits)


def _waits_for_repair(layout: ClusterLayout, placement: ShardPlacement, lost: Collection[int]) -> bool:
    """Whether active plans have made their copies, but cannot remove the old owners because another one has failed."""
    changes = layout.active_plans.changes.get(placement.shard_id)
    return (
        bool(changes and not placement.unknown_statuses)
        and any(placement.owners[node] == OwnerStatus.FAILED for node in lost)
        and all(placement.owners.get(c.added) in REPLICA_STATUSES and set(c).isdisjoint(lost) for c in changes or ())
    )


def _restore_owner(
    layout: ClusterLayout,
    placement: ShardPlacement,
    node: int,
    wanted: int,
    restored: Collection[int],
    only_what_fits: bool,
) -> set[int]:
    """Replaces one lost owner, or removes it if there are enough others.

    ``restored``: nodes that got a new copy before. Returns the node that gets one now, if any.
    """
    if _count_good_owners(layout, placement, node, restored) >= wanted:
        layout.add_move(placement, node, 0)
        return set()
    target = layout.choose_working_target(placement, node, placement.owners)
    if target in layout.troubled_nodes and layout.snapshot.capabilities(node).impairment:
        target = None  # A copy to another impaired node would fail, too.
    has_other_room = target is not None and layout.disks.fits(placement, target)
    if _should_copy_again(layout, placement, node, target):
        has_room = not bytes_missing(layout.snapshot, Move(placement.shard_id, to_node=node))
        if has_room or not (has_other_room or only_what_fits):
            layout.add_move(placement, 0, node)  # the node is fine, only its copy has failed
            return {node}
    elif target is None:
        layout.leave_out(placement, f"{NO_TARGET} from node {node}")
        return set()
    if target is None or (only_what_fits and not has_other_room):
        layout.leave_out(placement, NO_ROOM)
        return set()
    layout.add_move(placement, node, target)
    return {target}


def _count_good_owners(layout: ClusterLayout, placement: ShardPlacement, lost: int, restored: Collection[int]) -> int:
    """Counts the planned owners that are ``restored``, or that are active, reachable and not the ``lost`` one."""
    active = set(_active_owners(layout, placement)) - {lost}
    return len(placement.planned_nodes & active.union(restored))


def _should_copy_again(layout: ClusterLayout, placement: ShardPlacement, node: int, target: int | None) -> bool:
    """Whether a lost copy should be made again on its own node. ``target``: the best other node, if one is free."""
    if node not in layout.target_nodes or layout.snapshot.capabilities(node).impairment:
        return False
    if target is not None and _is_better_place(layout, placement, node, target):
        return False
    owner = layout.snapshot.shard(placement.shard_id).owner(node)
    if owner is None:
        return False
    return not (owner.keeps_failing_by_itself and (target or owner.is_catching_up))


def _is_better_place(layout: ClusterLayout, placement: ShardPlacement, node: int, target: int) -> bool:
    """Whether the node's copy is misplaced, and the target is a sound matching node below the high watermark."""
    if node not in placement.unmatched or target in placement.unmatched:
        return False
    level = layout.disks.level_with(target, layout.disks.size_of(placement))
    return layout.is_sound(target) and level is not DiskLevel.ABOVE_HIGH


def _add_owners(
    layout: ClusterLayout,
    placement: ShardPlacement,
    wanted: int,
    only_what_fits: bool = False,
    excluded: Collection[int] = (),
) -> None:
    while (count := len(placement.planned_nodes)) < wanted:
        target = layout.choose_working_target(placement, excluded=excluded)
        if target is None:
            why = f"not enough nodes: the policy wants {wanted} copies, there is room for {count}"
            if barred := layout.target_nodes.intersection(layout.nodes_with_discarded.get(placement.shard_id, ())):
                why = describe_discarded(min(barred), placement.shard_id)
            layout.leave_out(placement, why)
            return
        if only_what_fits and not layout.disks.fits(placement, target):
            layout.leave_out(placement, NO_ROOM)
            return
        layout.add_move(placement, 0, target)


def _remove_surplus_owners(layout: ClusterLayout, placement: ShardPlacement, wanted: int) -> None:
    """Removes owners beyond the wanted number. First those that do not serve, then impaired, then misplaced ones."""
    while len(placement.planned_nodes) > wanted:
        if placement.catching_up:
            layout.leave_out(placement, f"node {min(placement.catching_up)} is catching up; try again afterwards")
            return
        not_serving = [
            node
            for node in placement.planned_nodes
            if placement.owners[node] not in SERVING_STATUSES or node not in layout.reachable_nodes
        ]
        active = sum(placement.owners[node] in REPLICA_STATUSES for node in placement.planned_nodes)
        troubled = sorted(node for node in placement.planned_nodes if layout.snapshot.capabilities(node).impairment)
        removed = layout.choose_owner_to_remove(placement, not_serving or troubled or sorted(placement.planned_nodes))
        if placement.owners[removed] in REPLICA_STATUSES and active <= wanted:
            layout.leave_out(placement, f"the policy wants {wanted} copies, and only {active} owners are active")
            return
        layout.add_move(placement, removed, 0)


# --- Undo a plan


def plan_undo(snapshot: Snapshot, plan_id: int) -> PlanDraft:
    """Reverses the moves of a plan that has ended, the last move first. Raises `PlanNotFound`.

    A plan that was aborted may have added owners next to the old ones. These are removed. The nodes that the plan
    drained accept shards again. A move cannot be reversed if the old node accepts no shards, if the shard was moved
    again since, or if its policy wants more owners now.
    """
    layout = ClusterLayout(snapshot)
    states = node_states_after_undo(snapshot, snapshot.plan(plan_id))
    rejoining = {node for node, state in states.items() if state == NodeState.JOINED and node in layout.live_nodes}
    targets = {*layout.target_nodes, *rejoining}
    for placement, changes in _changes_to_undo(layout, snapshot.plan_moves(plan_id)):
        for removed, added in _pair_changes(changes):
            why = _why_not_undoable(layout, targets, placement, removed, added)
            if why:
                layout.leave_out(placement, why)
            else:
                layout.add_move(placement, removed, added)
    return layout.to_draft(PlanKind.UNDO, undoes=plan_id)


def _changes_to_undo(
    layout: ClusterLayout, moves: Sequence[Move]
) -> Iterator[tuple[ShardPlacement, list[OwnerChange]]]:
    """Yields each shard that the plan changed and that can be moved, with the changes that would reverse it."""
    changes: defaultdict[int, list[OwnerChange]] = defaultdict(list)
    for move in reversed(moves):
        placement = layout.placements.get(move.shard_id)
        if placement is None:
            continue
        owners, state = placement.owners, move_state(layout.snapshot, move)
        if state is MoveState.DONE:
            changes[move.shard_id].append(OwnerChange(move.to_node, move.from_node))
        elif state is MoveState.COPIED and owners[move.from_node] in REPLICA_STATUSES:
            # The plan was aborted after the copy, and both owners have stayed.
            changes[move.shard_id].append(OwnerChange(move.to_node, 0))
        elif move.to_node in owners and move.from_node not in owners:
            layout.leave_out(placement, _describe_not_serving(owners, move))
        elif state in {MoveState.COPIED, MoveState.LEAVING} and move.to_node:
            layout.leave_out(placement, f"the previous owner, node {move.from_node}, is {owners[move.from_node]}")
        elif move.from_node and move.to_node and not {move.from_node, move.to_node} & owners.keys():
            why = f"moved again since: neither node {move.from_node} nor node {move.to_node} is an owner"
            layout.leave_out(placement, why)
    for shard_id, shard_changes in changes.items():
        if layout.can_plan_moves(layout.placements[shard_id]):
            yield layout.placements[shard_id], shard_changes


def _describe_not_serving(owners: Mapping[int, StoredOwnerStatus], move: Move) -> str:
    if not move.from_node and owners[move.to_node] == OwnerStatus.FAILED:
        # The plan may have been a repair of this failed copy, so that removing the owner could be wrong.
        return f"the copy on node {move.to_node} has failed: repair or cancel it"
    return f"node {move.to_node}, which the plan added, does not serve any more"


def _pair_changes(changes: Sequence[OwnerChange]) -> Iterator[OwnerChange]:
    """Combines changes that only remove an owner with those that only add one.

    As one move, the old owner serves until the new one has its copy.
    """
    yield from (change for change in changes if all(change))
    removed = [change.removed for change in changes if not change.added]
    added = [change.added for change in changes if not change.removed]
    yield from map(OwnerChange._make, zip_longest(removed, added, fillvalue=0))


def _why_not_undoable(
    layout: ClusterLayout, targets: Collection[int], placement: ShardPlacement, removed: int, added: int
) -> str:
    """Returns why a change cannot be made, or an empty string.

    A plan with such a move would never end, because `etcdmeta.model.moves` would keep the move waiting.
    """
    if removed and placement.owners.get(removed) not in REPLICA_STATUSES:
        return f"node {removed}, which the plan added, does not serve any more"
    if added and added not in targets:
        return f"the previous owner, node {added}, is down or accepts no new shards"
    if added and added in placement.owners:
        return f"node {added} is an owner again"
    if added and not layout.has_source(placement):
        return layout.why_no_source(placement)
    return _why_owner_must_stay(layout, placement, removed, added) if removed else ""


def _why_owner_must_stay(layout: ClusterLayout, placement: ShardPlacement, removed: int, added: int) -> str:
    """Returns why an owner could not be removed once all copies are complete, or an empty string.

    These are the rules by which `etcdmeta.model.moves` decides whether an old owner can be removed.
    """
    wanted = layout.wanted_owners(placement)
    owners = {
        node: placement.owners.get(node, OwnerStatus.ACTIVE) for node in placement.planned_nodes if node != removed
    }
    active = [node for node, status in owners.items() if status in REPLICA_STATUSES]
    failed = [node for node, status in owners.items() if status == OwnerStatus.FAILED]
    is_live = removed in layout.live_nodes
    if added:
        active.append(added)
        if is_live and failed and len(active) < wanted:
            return f"the copy on node {failed[0]} has failed: repair it first"
        return ""
    if len(active) < wanted:
        fewer = "fewer owners" if len(placement.planned_nodes) <= wanted else "fewer active owners"
        return f"without node {removed}, there would be {fewer} than the policy wants"
    if is_live and not any(node in layout.reachable_nodes for node in active):
        return f"without node {removed}, no live node would have a complete copy"
    return ""
