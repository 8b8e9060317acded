"""What to do about the running copies of a shard, and about owners that must catch up."""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from itertools import islice

from etcdmeta.model.catch_up import NoCatchUp, why_no_catch_up
from etcdmeta.model.health import (
    CATCHING_UP,
    DAMAGED,
    OwnerDetails,
    ShardStatus,
)
from etcdmeta.model.leftover_files_rules import find_listed_leftovers, is_known_to_use_copying
from etcdmeta.model.moves import PlannedMove, find_active_moves
from etcdmeta.model.names import format_size, pluralize
from etcdmeta.model.other_etcd import find_move_away
from etcdmeta.model.plans import PlanState
from etcdmeta.model.snapshot import Snapshot
from etcdmeta.model.states import OwnerStatus
from etcdmeta.quoting import quote_text
from etcdmeta.report.advice import Advice, find_target_nodes
from etcdmeta.report.leftover_notices import format_delete_on_nodes, name_shards
from etcdmeta.report.silent_nodes import find_silent_nodes


def restart_blocked_copies(status: ShardStatus, plans: Sequence[PlannedMove], targets: set[int]) -> Iterator[Advice]:
    """Cancel each blocked copy, and begin it again unless a plan or the owner itself will do that."""
    sources = list_serving_owners(status)
    if not sources:
        return
    for owner in filter(_gets_copy, status.owners):
        if not _is_blocked(owner, sources):
            continue
        yield cancel_copy(status, owner, plans)
        restarts_without_help = owner.catching_up or find_unsettled_plans(plans)
        if not restarts_without_help and owner.node_id in targets:
            # The old source may be the reason, so another one is preferred.
            source = next((node for node in sources if node != owner.record.source), sources[0])
            command = f"etcdmeta shard copy {status.shard_id} --from {source} --to {owner.node_id}"
            yield Advice(command, "then try again")


def wait_for_copies(status: ShardStatus) -> list[Advice]:
    """Offer to wait if the shard is being copied, and none of the copies is blocked or waits for disk space."""
    copies, sources = list(filter(_gets_copy, status.owners)), list_serving_owners(status)
    if not copies or any(_is_blocked(owner, sources) or owner.missing_bytes for owner in copies):
        return []
    goal = "ok" if status.ready + len(copies) == status.wanted else "active"
    return [Advice(f"etcdmeta shard wait {status.shard_id} --for {goal}")]


def advise_on_missing_space(snapshot: Snapshot, statuses: Iterable[ShardStatus], max_nodes: int) -> Iterator[Advice]:
    """Yield the ways out for the first ``max_nodes`` of the nodes on which copies wait for disk space."""
    by_node: defaultdict[int, dict[int, OwnerDetails]] = defaultdict(dict)
    for status in statuses:
        for owner in status.owners:
            # An impairment has its own advice, and must end first.
            if owner.missing_bytes and not owner.impairment and not status.is_deleted:
                by_node[owner.node_id][status.shard_id] = owner
    for node_id in sorted(by_node)[:max_nodes]:
        yield from _make_space(snapshot, node_id, by_node[node_id])


def _make_space(snapshot: Snapshot, node_id: int, waiting: Mapping[int, OwnerDetails]) -> Iterator[Advice]:
    """``waiting``: the node's copies that wait, by shard id."""
    # Each copy compares itself with the same free space, so their amounts do not add up.
    amount = format_size(max(owner.missing_bytes for owner in waiting.values()))
    if len(waiting) > 1:
        amount = f"at least {amount}"
    yield Advice(
        remark=f"n{node_id} ({snapshot.node(node_id).host}) waits for {amount} of disk space to copy "
        f"{name_shards(waiting)}. Free space there, or enlarge the disk. It then continues by itself."
    )
    if former := find_listed_leftovers(snapshot, node_id):
        yield Advice(format_delete_on_nodes([node_id]), f"frees the files of {pluralize(len(former), 'former shard')}")
    for shard_id, owner in waiting.items():
        # A plan would begin its copy again, and an owner that catches up has most of the data.
        if not owner.catching_up and not find_unsettled_plans(find_active_moves(snapshot, shard_id)):
            yield Advice(f"etcdmeta shard cancel {shard_id} {node_id}", "only to give up this copy")
            return


def cancel_copy(status: ShardStatus, owner: OwnerDetails, plans: Iterable[PlannedMove]) -> Advice:
    if owner.catching_up:  # to cancel would remove an owner that has most of the data
        command = f"etcdmeta shard set-status {status.shard_id} {owner.node_id} failed --reason 'no progress'"
        return Advice(command, f"the copy makes no progress; n{owner.node_id} starts it again")
    command = f"etcdmeta shard cancel {status.shard_id} {owner.node_id}"
    why = "the copy makes no progress" if owner.stalled else "its source does not serve the shard"
    for plan, move, *_ in plans:
        if plan.state == PlanState.RUNNING and move.to_node == owner.node_id:
            return Advice(f"{command} --force", f"{why}; plan {plan.id} starts it again")
    return Advice(command, why)


def find_unsettled_plans(plans: Sequence[PlannedMove]) -> dict[int, PlanState | str]:
    """The state of each plan that has not finished its move of the shard, by the plan's id."""
    return {planned.plan.id: planned.plan.state for planned in plans if not planned.is_settled}


def list_serving_owners(status: ShardStatus) -> list[int]:
    """The owners that serve the shard now, and can therefore be the source of a copy."""
    return [owner.node_id for owner in status.owners if owner.serves]


def _is_blocked(owner: OwnerDetails, sources: Sequence[int]) -> bool:
    """For an owner that gets a copy: whether the copy makes no progress, or has no source that serves."""
    if owner.stalled:
        return True
    if _is_behind(owner):  # an owner that catches up chooses another source by itself
        return not sources
    return owner.record.source not in sources


def _gets_copy(owner: OwnerDetails) -> bool:
    """Whether the owner's node is up, and copies the shard or is expected to."""
    if owner.impairment and owner.status != OwnerStatus.COPYING:
        return False
    if owner.condition == DAMAGED:
        return owner.is_up and not owner.has_failed
    return owner.condition in (OwnerStatus.COPYING, CATCHING_UP)


def _is_behind(owner: OwnerDetails) -> bool:
    """Whether the owner's node is up, and is expected to catch up. A damaged owner that still serves is about to."""
    if owner.impairment:
        return False
    if owner.condition == DAMAGED:
        return owner.is_up and (owner.catching_up or owner.record.serves)
    return owner.condition == CATCHING_UP


def advise_on_catching_up(
    snapshot: Snapshot, counted: Iterable[tuple[ShardStatus, int]], max_nodes: int
) -> list[Advice]:
    """Say for each node that is up and has a source whether it needs help to catch up. Those that do come first."""
    by_node: dict[int, list[tuple[ShardStatus, OwnerDetails]]] = {}
    failures_by_node: defaultdict[int, Counter[str]] = defaultdict(Counter)
    for status, number in counted:
        for owner in status.owners:
            if status.ready and _is_behind(owner):
                by_node.setdefault(owner.node_id, []).append((status, owner))
                if owner.catch_up_failure:
                    failures_by_node[owner.node_id][owner.catch_up_failure] += number
    silent = find_silent_nodes(snapshot, (status for owned in by_node.values() for status, _ in owned))
    advice, repairs, unaided = [], [], []
    for node_id, owned in sorted(by_node.items()):
        node = snapshot.node(node_id)
        needs = (_find_help_to_catch_up(snapshot, status, owner) for status, owner in owned)
        if needed := next(filter(None, needs), None):
            advice.append(needed)
        elif node_id in silent and not any(owner.record.keeps_failing_by_itself for _, owner in owned):
            text = (
                f"n{node_id} ({node.host}) does not answer, and has missed writes: check that its database runs and "
                "can be reached. After a crash, a node still counts as live for some seconds."
            )
            advice.append(Advice(remark=text))
        elif failures := failures_by_node[node_id]:
            text = (
                f"n{node_id} ({node.host}) could not catch up at {pluralize(failures.total(), 'shard')}: "
                f"{quote_text(failures.most_common(1)[0][0])}. "
                "It tries again by itself; if this stays, remove the cause."
            )
            advice.append(Advice(remark=text))
            hopeless = (s for s, o in owned if o.record.keeps_failing_by_itself and _has_free_node(snapshot, s))
            repairs += [
                Advice(f"etcdmeta shard repair {s.shard_id}", f"replaces n{node_id}") for s in islice(hopeless, 1)
            ]
        elif not any(owner.stalled or owner.missing_bytes for _, owner in owned):
            is_damaged = any(owner.record.damage for _, owner in owned)
            what = "has a damaged copy, which heals" if is_damaged else "missed writes and catches up"
            text = f"n{node_id} {what} by itself: no operator is needed{_describe_doubt(snapshot, node_id)}."
            unaided.append(Advice(remark=text + " If this recurs, check its disk." * is_damaged))
    return [*dict.fromkeys(advice), *unaided][:max_nodes] + repairs[:1]


def _describe_doubt(snapshot: Snapshot, node_id: int) -> str:
    """What must hold for the node to catch up, as far as the metadata does not show it."""
    if not snapshot.is_live(node_id):
        return " if its database runs"
    return "" if is_known_to_use_copying(snapshot, node_id) else " if its database uses Copying"


def _find_help_to_catch_up(snapshot: Snapshot, status: ShardStatus, owner: OwnerDetails) -> Advice | None:
    """For an owner that has a source. None if nothing lasting keeps it from catching up by itself."""
    if owner.status != OwnerStatus.FAILED:
        return None
    node = f"n{owner.node_id}"
    match why_no_catch_up(snapshot, snapshot.shard(status.shard_id), owner.record):
        case NoCatchUp.NO_GATE:
            source = next(other.node_id for other in status.owners if other.serves)
            command = f"etcdmeta shard copy {status.shard_id} --from {source} --to {owner.node_id}"
            return Advice(command, f"{node} has no gate, so it does not catch up by itself")
        case NoCatchUp.READ_ONLY:
            if (move := find_move_away(snapshot)) is not None:
                return Advice(remark=f"No owner can catch up in the old etcd; {move.how_to_follow}.")
            return Advice("etcdmeta cluster read-only off", "until then, no owner can catch up")
        case NoCatchUp.LEFT_TO_PLAN:
            return Advice(remark=f"{node} missed writes during its first copy, which only its plan repeats.")
        case _:
            return None


def _has_free_node(snapshot: Snapshot, status: ShardStatus) -> bool:
    return bool(find_target_nodes(snapshot) - {owner.node_id for owner in status.owners})
