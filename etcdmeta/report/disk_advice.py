"""What an operator should do about disks that fill, and about storage that hangs or is full.

If a disk is above the high watermark, `find_reliefs_of` plans its relief, to know whether that helps. So screens that
are drawn at each change only point to `node show`. The rules of `etcdmeta.report.advice` apply here, too.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence

from etcdmeta.model.disks import DiskLevel
from etcdmeta.model.moves import MoveState, move_state
from etcdmeta.model.names import name_nodes, pluralize
from etcdmeta.model.plans import PlanKind, PlanState
from etcdmeta.model.snapshot import Snapshot
from etcdmeta.model.states import NodeState
from etcdmeta.placement import Relief, find_reliefs
from etcdmeta.report.advice import Advice
from etcdmeta.report.disks import find_disks_above, name_disks
from etcdmeta.report.impairment_advice import advise_on_impaired_nodes
from etcdmeta.report.leftover_files import make_leftover_items
from etcdmeta.report.leftover_notices import format_delete_on_nodes
from etcdmeta.report.storage_advice import advise_on_storage, mend_storage
from etcdmeta.report.trouble_kinds import TroubleKind

_MAX_NODES = 3
"""For how many nodes a step is repeated."""


def advise_on_disks(snapshot: Snapshot, node_ids: Collection[int], reliefs: Sequence[Relief], now: int) -> list[Advice]:
    """Return the steps for those of these nodes that have a storage problem, or are above the high watermark.

    ``reliefs``: the result of `find_reliefs_of`, for at least these nodes. ``now`` is in nanoseconds.
    """
    reliefs = [relief for relief in reliefs if relief.node_id in node_ids]
    measured = [relief.node_id for relief in reliefs]
    troubled = [node_id for node_id in snapshot.all_storage_problems() if node_id in node_ids]
    full = [node_id for node_id in troubled if node_id in measured]
    others = [node_id for node_id in troubled if node_id not in measured]
    if len(others) == 1 and not reliefs:  # all ways out fit on the screen only for one node
        return list(advise_on_storage(snapshot, snapshot.node(others[0]), now))
    return [
        *advise_on_impaired_nodes(snapshot, others, now),
        *(mend_storage(snapshot, snapshot.node(node_id), now) for node_id in full[:_MAX_NODES]),
        *_relieve(snapshot, reliefs),
    ]


def advise_on_watermarks(snapshot: Snapshot, now: int) -> list[Advice]:
    """Return only the steps that bring disks back to the high watermark."""
    return list(_relieve(snapshot, find_reliefs_of(snapshot, [node.id for node in snapshot.nodes()], now)))


def find_rebalance_warnings(snapshot: Snapshot, now: int) -> list[str]:
    """Return a warning about the disks that a new rebalance leaves above the high watermark, if there are any."""
    reliefs = find_reliefs_of(snapshot, [node.id for node in snapshot.nodes()], now)
    left = [relief for relief in reliefs if not (relief.moves and relief.is_enough)]
    steps = _relieve(snapshot, left, offer_rebalance=False)
    finding = TroubleKind.DISK_NEARLY_FULL.wording.format(name_disks({relief.node_id: relief.disk for relief in left}))
    return [f"{finding}. {_join_steps(steps)}"] if left else []


def _join_steps(advice: Iterable[Advice]) -> str:
    """The steps as sentences in one line."""
    return " ".join(f"Run `{step.command}` ({step.remark})." if step.command else step.remark for step in advice)


def find_reliefs_of(snapshot: Snapshot, node_ids: Collection[int], now: int) -> list[Relief]:
    """The fullest comes first. A node that cannot be a source gives no shards away, so it is left out."""
    working = (node_id for node_id in node_ids if snapshot.capabilities(node_id).is_source)
    disks = find_disks_above(snapshot, DiskLevel.ABOVE_HIGH, working)
    reliefs = {relief.node_id: relief for relief in find_reliefs(snapshot, now)} if disks else {}
    return [reliefs[node_id] for node_id in disks if node_id in reliefs]


def _relieve(snapshot: Snapshot, reliefs: Sequence[Relief], *, offer_rebalance: bool = True) -> Iterator[Advice]:
    """Yield the steps in the order in which they are taken. Each command appears once, for all nodes that need it."""
    waiting = _count_waiting_files(snapshot, reliefs)
    undrained = [relief.node_id for relief in reliefs if _needs_drain(snapshot, relief)]
    movable = [relief for relief in reliefs if _is_helped_by_rebalance(relief)] if offer_rebalance else []
    moving = [relief.node_id for relief in reliefs if relief.active_plan or relief in movable]

    emptied = {*undrained, *moving}

    yield from _delete_waiting_files(reliefs, waiting, emptied)
    yield from _continue_plans(snapshot, reliefs)
    for node_id in undrained[:_MAX_NODES]:
        yield Advice(f"etcdmeta node drain {node_id}", "it is draining, but no plan moves its shards")
    if movable:
        yield _rebalance(snapshot, movable)
    yield from _delete_moved_files(emptied, waiting)
    yield from _make_room([relief for relief in reliefs if _stays_full(relief) and relief.node_id not in undrained])


def _is_helped_by_rebalance(relief: Relief) -> bool:
    return relief.moves > 0 and not _is_filled_by_other_files(relief)


def _stays_full(relief: Relief) -> bool:
    return not (relief.is_enough or relief.is_measuring)


def _delete_waiting_files(
    reliefs: Sequence[Relief], waiting: Mapping[int, int], emptied: Collection[int]
) -> Iterator[Advice]:
    """``waiting``: the result of `_count_waiting_files`.

    The command also names the nodes that are ``emptied`` next, so that the same one serves after the moves.
    """
    if waiting:
        shards = pluralize(sum(waiting.values()), "former shard")
        yield Advice(format_delete_on_nodes({*waiting, *emptied}), f"frees the files of {shards}")
    yield from _describe_other_files([relief for relief in reliefs if relief.node_id not in waiting])


def _delete_moved_files(node_ids: Collection[int], waiting: Mapping[int, int]) -> Iterator[Advice]:
    """The step after the moves. It does not repeat the command that deletes the ``waiting`` files."""
    if not node_ids:
        return
    why = "moved files stay, and only this frees the space"
    if waiting:
        yield Advice(remark=f"Afterwards, delete the files again: {why}.")
    else:
        yield Advice(format_delete_on_nodes(node_ids), f"afterwards; {why}")


def _count_waiting_files(snapshot: Snapshot, reliefs: Sequence[Relief]) -> dict[int, int]:
    """By node id, the number of shards whose files `cluster delete-files` would free."""
    counts: dict[int, int] = {}
    for relief in reliefs:
        items = make_leftover_items(snapshot, relief.node_id) if relief.leftover_shards else None
        # The node may not have listed the files of the last moves yet, so the others are subtracted.
        others = sum(len(item.shards) for item in items or () if item.due or item.problem)
        if relief.leftover_shards > others:
            counts[relief.node_id] = relief.leftover_shards - others
    return counts


def _describe_other_files(reliefs: Sequence[Relief]) -> Iterator[Advice]:
    """For nodes on which `cluster delete-files` would free nothing now."""
    if keeping := [relief.node_id for relief in reliefs if relief.leftover_shards]:
        yield Advice("etcdmeta cluster files", f"shows the files that {name_nodes(keeping)} could not delete yet")
    if measuring := [relief.node_id for relief in reliefs if relief.is_measuring and not relief.leftover_shards]:
        yield Advice(remark=f"The files on {name_nodes(measuring)} have just changed. Look again in a few seconds.")


def _continue_plans(snapshot: Snapshot, reliefs: Sequence[Relief]) -> Iterator[Advice]:
    for plan_id in sorted({relief.active_plan for relief in reliefs if relief.active_plan}):
        nodes = name_nodes(relief.node_id for relief in reliefs if relief.active_plan == plan_id)
        if snapshot.plan(plan_id).state == PlanState.PAUSED:
            yield Advice(f"etcdmeta plan apply {plan_id}", f"it is paused, and would move shards off {nodes}")
        else:
            yield Advice(f"etcdmeta plan apply {plan_id}", f"waits while it moves shards off {nodes}")


def _needs_drain(snapshot: Snapshot, relief: Relief) -> bool:
    """A rebalance leaves a draining node alone."""
    is_helped = relief.active_plan or relief.moves or relief.is_enough
    return not is_helped and snapshot.node(relief.node_id).state == NodeState.DRAINING


def _rebalance(snapshot: Snapshot, reliefs: Sequence[Relief]) -> Advice:
    """An operator who has created the rebalance already must start it, and needs no second one."""
    node_ids = {relief.node_id for relief in reliefs}
    for plan in reversed(list(snapshot.plans())):
        if plan.kind == PlanKind.REBALANCE and plan.state == PlanState.PROPOSED:
            moves = snapshot.plan_moves(plan.id)
            if node_ids <= {move.from_node for move in moves if move_state(snapshot, move) is MoveState.WAITING}:
                remark = f"starts the rebalance that moves shards off {name_nodes(node_ids)}"
                return Advice(f"etcdmeta plan apply {plan.id}", remark)
    shards = pluralize(sum(relief.moves for relief in reliefs), "shard")
    return Advice("etcdmeta plan rebalance", f"to move {shards} off {name_nodes(node_ids)}; apply the plan")


def _make_room(reliefs: Sequence[Relief]) -> Iterator[Advice]:
    """For nodes that stay above the high watermark, whatever is moved or deleted."""
    foreign = [relief.node_id for relief in reliefs if _is_filled_by_other_files(relief)]
    if foreign:
        yield Advice(
            remark=f"Files that are not the database's fill {name_nodes(foreign)}. Delete them, or enlarge the disk."
        )
    if crowded := [relief.node_id for relief in reliefs if relief.node_id not in foreign]:
        yield Advice(
            remark=f"Not enough shards can leave {name_nodes(crowded)}: the others are down or lack room, or replicas "
            "and zones forbid it. Add a node, enlarge the disk, or shorten a policy's duration."
        )


def _is_filled_by_other_files(relief: Relief) -> bool:
    """Whether the disk would be above the high watermark even without the database."""
    disk = relief.disk
    if disk.database_bytes is None:
        return False
    return DiskLevel.of_fraction((disk.used_bytes - disk.database_bytes) / disk.total_bytes) is DiskLevel.ABOVE_HIGH
