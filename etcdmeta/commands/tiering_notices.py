"""The notices about a policy's moves by age: what a new rule will move, and how to turn it off."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence, Set
from typing import Final

from etcdmeta.commands.node_selector_notices import describe_sizes
from etcdmeta.model.disks import LOW_WATERMARK
from etcdmeta.model.entities import RetentionPolicy
from etcdmeta.model.labels import show_node_selector
from etcdmeta.model.names import format_policy, format_size, list_some, name_nodes, pluralize
from etcdmeta.model.node_preferences import NodePreferences, TierLookup
from etcdmeta.model.plans import MovePlan, PlanKind
from etcdmeta.model.snapshot import PolicyView, Snapshot
from etcdmeta.model.tiering import TIERING_DELAY, DueShard, find_due_shards, find_least_stay
from etcdmeta.placement.automatic_plans import find_absent_nodes, find_earlier_plans
from etcdmeta.placement.overdue_moves import describe_halt
from etcdmeta.quoting import quote_arguments

_MAX_NAMED_POLICIES: Final = 3


# --- When the rule is set


def describe_tiering(
    snapshot: Snapshot, database: str, settings: RetentionPolicy, existing: PolicyView | None, now: int
) -> list[str]:
    """Returns the notices of a command that leaves a policy with these settings. ``existing``: None for a new one."""
    if not settings.has_tiering:
        return []
    name = format_policy(database, settings.name)
    before = None if existing is None else existing.record
    if before is not None and _has_same_effect(before, settings):
        return []
    if _expires_before_move(settings):
        return [_describe_early_expiry(name, settings)]
    notices = [] if existing is None else [_describe_extent(existing, name, settings, now)]
    notices += _describe_delays(snapshot, now)
    if settings.node_selector == settings.move_to:
        notices.append(f"--nodes and --move-to of {name} are the same, so the age of a group changes nothing")
    if not settings.node_selector:
        notices.append(f"new groups of {name} use all nodes, also those for old shards; --nodes keeps them off those")
    notices += _describe_missing_gates(snapshot)
    return notices


def _has_same_effect(before: RetentionPolicy, after: RetentionPolicy) -> bool:
    """Whether the rule is the same, and no new duration makes its moves begin or end."""
    is_same_rule = (before.move_after, before.move_to) == (after.move_after, after.move_to)
    return is_same_rule and _expires_before_move(before) == _expires_before_move(after)


def _expires_before_move(settings: RetentionPolicy) -> bool:
    return bool(settings.duration) and settings.duration <= settings.move_after + find_least_stay(settings)


def _describe_early_expiry(name: str, settings: RetentionPolicy) -> str:
    return (
        f"no shard of {name} will move after {settings.move_after.influxql()}, because its groups expire after "
        f"{settings.duration.influxql()}, and stay where they are in their last {find_least_stay(settings).influxql()}"
        "; lower --move-after"
    )


def _describe_extent(policy: PolicyView, name: str, settings: RetentionPolicy, now: int) -> str:
    """Returns how many copies and bytes the new settings will move at once, and whether they fit."""
    snapshot = policy.snapshot
    due = find_due_shards(policy, now, settings)
    if not due:
        return f"no copy of {name} has to move yet"
    unmatched = NodePreferences(snapshot.nodes()).find_unmatched(settings, is_old=True)
    targets = {node.id for node in snapshot.nodes() if node.takes_shards} - unmatched
    sizes = [_find_size(snapshot, shard) for shard in due]
    copies = [size for shard, size in zip(due, sizes, strict=True) for _ in range(_count_moves(shard, targets))]
    if not copies:
        return f"{pluralize(len(due), 'shard')} of {name} should move now, but no matching node is free"
    fit = _describe_fit(snapshot, _count_takeable_bytes(due, sizes, targets), copies)
    return (
        f"{pluralize(len(copies), 'copy', 'copies')} of {name} ({describe_sizes(copies)}) will move to "
        f"{show_node_selector(settings.move_to)}, in {TIERING_DELAY.influxql()} at the earliest; {fit}"
    )


def _count_moves(shard: DueShard, targets: Set[int]) -> int:
    return min(len(shard.misplaced), len(targets - shard.owners))


def _find_size(snapshot: Snapshot, shard: DueShard) -> int | None:
    """Returns the size of the largest copy that is reported. This builds no model of the group."""
    sizes = (snapshot.copy_size(shard.id, node_id) for node_id in shard.owners)
    return max((size for size in sizes if size is not None), default=None)


def _count_takeable_bytes(due: Sequence[DueShard], sizes: Sequence[int | None], targets: Set[int]) -> dict[int, int]:
    """Returns for each target the known bytes of the shards that it does not own. It can take one copy of each."""
    takeable = dict.fromkeys(sorted(targets), sum(filter(None, sizes)))
    for shard, size in zip(due, sizes, strict=True):
        for node_id in targets & shard.owners:
            takeable[node_id] -= size or 0
    return takeable


def _describe_fit(snapshot: Snapshot, takeable: Mapping[int, int], copies: Sequence[int | None]) -> str:
    """Returns whether the targets have room for copies of these sizes. ``takeable``: see `_count_takeable_bytes`."""
    rooms = {
        node_id: max(0, int(LOW_WATERMARK * disk.total_bytes) - disk.used_bytes)
        for node_id in takeable
        if (disk := snapshot.disk_usage(node_id))
    }
    if unreported := takeable.keys() - rooms.keys():
        return f"whether they fit is unknown, because the free space on {name_nodes(unreported)} is not reported"
    # A large disk cannot make up for a small one, because it takes no second copy of a shard.
    missing = sum(filter(None, copies)) - sum(min(room, takeable[node_id]) for node_id, room in rooms.items())
    limit = f"up to {100 * LOW_WATERMARK:.0f} % of the disks of {name_nodes(rooms)}"
    if missing > 0:
        return f"they do not fit: {format_size(missing)} are missing {limit}, and the copies without room will stay"
    free = f"{format_size(sum(rooms.values()))} are free {limit}"
    return f"whether they fit is unknown: {free}" if None in copies else f"they fit: {free}"


def _describe_delays(snapshot: Snapshot, now: int) -> Iterator[str]:
    """Yields a notice if the moves cannot begin now, or if some must wait for nodes that are down."""
    if halt := describe_halt(snapshot, find_earlier_plans(snapshot, PlanKind.TIERING, now), now):
        yield f"no shard moves for now: {halt}"
    elif absent := find_absent_nodes(snapshot):
        yield f"the moves from and to {name_nodes(absent)} wait, because such a node must be up and reachable"


def _describe_missing_gates(snapshot: Snapshot) -> Iterator[str]:
    """Yields a warning if a node has no gate, so that a move can lose points: see `etcdmeta.model.ungated`."""
    if ungated := [node.id for node in snapshot.nodes() if not node.uses_gate]:
        yield (
            f"points written during the move of a shard can be lost, backfill included: the database on "
            f"{name_nodes(ungated)} does not use the gate; choose an age after which no point arrives"
        )


# --- When an operator aborts or undoes a plan


def describe_undo_of_tiering(snapshot: Snapshot, undoes: int, now: int) -> list[str]:
    """Returns a notice if the service will reverse an undo. ``undoes``: the id of the undone plan, or 0."""
    undone = snapshot.find_plan(undoes) if undoes else None
    return [] if undone is None else describe_return_of_moves(snapshot, undone, now)


def describe_return_of_moves(snapshot: Snapshot, plan: MovePlan, now: int) -> list[str]:
    """Returns a notice if the service will repeat the moves of a plan that is aborted or undone."""
    if plan.kind != PlanKind.TIERING:
        return []
    lookup = TierLookup(snapshot, now)
    tiers = filter(None, (lookup.of_shard(move.shard_id) for move in snapshot.plan_moves(plan.id)))
    names = sorted({format_policy(tier.policy.database.name, tier.policy.name) for tier in tiers if tier.is_old})
    if not names:
        return []
    commands = [f"`{_format_turn_off(policy_name)}`" for policy_name in names]
    return [
        f"the service tiering will move these shards again after about {TIERING_DELAY.influxql()}; to turn the rule "
        f"off, run {list_some(commands, _MAX_NAMED_POLICIES)}"
    ]


def _format_turn_off(policy_name: str) -> str:
    return f"etcdmeta rp alter {quote_arguments(policy_name, options='--move-after off')}"
