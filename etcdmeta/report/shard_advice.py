"""What helps one shard: the steps of `shard explain`."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence

from etcdmeta.model.health import Health, NodeAvailability, ShardStatus, count_kinds
from etcdmeta.model.moves import PlannedMove
from etcdmeta.model.names import format_policy, pluralize
from etcdmeta.model.plans import PlanState
from etcdmeta.model.snapshot import Snapshot
from etcdmeta.model.states import NodeState, OwnerStatus
from etcdmeta.quoting import quote_arguments
from etcdmeta.report.advice import CHECK_ETCD, MAKE_ROOM, Advice, find_target_nodes
from etcdmeta.report.copy_advice import (
    advise_on_catching_up,
    advise_on_missing_space,
    find_unsettled_plans,
    list_serving_owners,
    restart_blocked_copies,
    wait_for_copies,
)
from etcdmeta.report.data_loss_advice import (
    advise_on_last_damaged_copy,
    advise_on_unreachable_intact_copies,
    delete_group_again,
    give_up_data,
    has_only_incomplete_copies,
    is_served_only_damaged,
    list_down_former_owners,
    was_deleted_for_size,
)
from etcdmeta.report.doubt_advice import advise_on_absent_holders, advise_on_pulls, list_absent_holders
from etcdmeta.report.impairment_advice import advise_on_impaired_nodes
from etcdmeta.report.misplaced import advise_on_misplaced_shard
from etcdmeta.report.node_advice import advise_on_down_nodes, rank_down_nodes
from etcdmeta.report.repair_advice import advise_on_space_for_repair
from etcdmeta.report.restore_troubles import SEE_UNLISTED_FILES, advise_on_awaited_nodes


def advise_on_shard(snapshot: Snapshot, status: ShardStatus, plans: Sequence[PlannedMove], now: int) -> list[Advice]:
    """Return what helps this shard, the most helpful first; nothing if all is well.

    ``plans`` are the shard's moves in active plans. ``now`` is in nanoseconds.
    """
    if status.is_deleted:
        return []
    if status.health is Health.UNKNOWN:
        return [CHECK_ETCD]
    if awaited := advise_on_awaited_nodes(snapshot, now):
        return awaited
    if was_deleted_for_size(status):
        return delete_group_again(status)
    if status.unlisted_on and status.ready:
        return [SEE_UNLISTED_FILES]
    targets = find_target_nodes(snapshot)

    # First come the steps that lose no points.
    down = dict.fromkeys([*list_needed_down_nodes(snapshot, status), *list_down_former_owners(snapshot, status)])
    advice = advise_on_owners(snapshot, [status], list(down), now)
    if pulls := advise_on_pulls(snapshot, [status], len(status.owners)):
        return advice + pulls  # What else it needs shows afterwards.
    if not status.ready and any(owner.is_binding for owner in status.owners):
        return [*advice, *advise_on_absent_holders(snapshot, status)]
    advice += advise_on_catching_up(snapshot, [(status, 1)], len(status.owners))
    advice += advise_on_missing_space(snapshot, [status], len(status.owners))
    advice += restart_blocked_copies(status, plans, targets)
    if lacks_nodes(status):
        advice += add_node_or_lower_replicas(status)

    # If no intact copy can be reached, the remaining ways out can lose points.
    if has_only_incomplete_copies(status):
        return advice + give_up_data(snapshot, status, plans)
    if is_served_only_damaged(status):
        return advice + advise_on_last_damaged_copy(snapshot, status)
    advice += advise_on_unreachable_intact_copies(snapshot, status)

    # While a plan moves the shard, changing its owners is left to that plan.
    if unsettled := find_unsettled_plans(plans):
        advice += _continue_plans(unsettled)
        advice += wait_for_copies(status)
    else:
        advice += _correct_owners(snapshot, status, targets, now)
        advice += wait_for_copies(status)
        advice += _advise_on_draining_owners(snapshot, status, targets)
        advice += advise_on_misplaced_shard(snapshot, status, now)
    advice += advise_on_absent_holders(snapshot, status)

    if advice or status.health is Health.OK:
        return advice
    return _explain_why_nothing_helps(snapshot, status, targets, now)


def advise_on_owners(
    snapshot: Snapshot, statuses: Sequence[ShardStatus], down_ids: list[int], now: int, max_nodes: int = 3
) -> list[Advice]:
    """Return how to start these nodes, and to mend the owners that have an impairment; the most helpful node first."""
    samples = [status for status, _ in count_kinds(statuses) if not status.is_deleted]
    impaired = {owner.node_id for status in samples for owner in status.owners if owner.impairment}
    impaired.update(i for status in samples for i in list_absent_holders(status) if snapshot.capabilities(i).impairment)
    ranked = rank_down_nodes(statuses, [*down_ids, *sorted(impaired)])
    start = advise_on_down_nodes(snapshot, [node for node in ranked if node not in impaired], now, max_nodes)
    mend = advise_on_impaired_nodes(snapshot, [node for node in ranked if node in impaired], now, max_nodes)
    return mend + start if impaired.intersection(ranked[:1]) else start + mend


def lacks_nodes(status: ShardStatus) -> bool:
    """Whether the shard is served, but the cluster has too few nodes for the copies that its policy wants."""
    return bool(status.ready and status.missing_nodes)


def _continue_plans(states: Mapping[int, PlanState | str]) -> Iterator[Advice]:
    for plan_id, state in states.items():
        if state == PlanState.ABORTING:
            yield Advice(f"etcdmeta plan abort {plan_id}", "completes the abort")
        elif state == PlanState.PAUSED:
            yield Advice(f"etcdmeta plan apply {plan_id}", "it is paused")
        else:
            yield Advice(f"etcdmeta plan apply {plan_id}", "waits for the plan")


def _correct_owners(snapshot: Snapshot, status: ShardStatus, targets: set[int], now: int) -> list[Advice]:
    """For a shard that no plan moves: remove a surplus owner, or else repair, or else copy to the failed owners."""
    shard, sources = status.shard_id, list_serving_owners(status)
    if status.health is Health.SURPLUS:
        return [Advice(f"etcdmeta shard remove-owner {shard} {_choose_surplus_owner(snapshot, status)}")]
    if is_repairable(status, targets):
        if lack_of_space := advise_on_space_for_repair(snapshot, now, {shard}):
            return lack_of_space
        return [Advice(f"etcdmeta shard repair {shard}", _describe_when_to_repair(snapshot, status))]
    if not sources:
        return []
    failed = [owner.node_id for owner in status.owners if owner.has_failed and owner.node_id in targets]
    return [Advice(f"etcdmeta shard copy {shard} --from {sources[0]} --to {node}") for node in failed]


def _choose_surplus_owner(snapshot: Snapshot, status: ShardStatus) -> int:
    """An impaired owner goes first, then a misplaced one. Otherwise the one added last is least likely to be in use."""
    serving = list_serving_owners(status)
    impaired = [node for node in serving if snapshot.capabilities(node).impairment]
    misplaced = [owner.node_id for owner in status.owners if owner.misplaced and owner.node_id in serving]
    return next(iter(impaired or misplaced), serving[-1])


def is_left_to_service(snapshot: Snapshot, status: ShardStatus) -> bool:
    """Whether the shard lacks only owners that the service ``replicas`` adds."""
    if not 0 < status.ready == len(status.owners) < status.wanted:
        return False
    is_auto = snapshot.policy(status.database, status.policy).record.has_auto_replicas
    return is_auto and all(node.uses_gate for node in snapshot.nodes())


def _describe_when_to_repair(snapshot: Snapshot, status: ShardStatus) -> str:
    if is_left_to_service(snapshot, status):
        return "only if the service replicas does not do it"
    if down := list_down_owners(status):
        return f"only if n{down[0]} is gone for good"
    if unreachable := list_unreachable_owners(status):
        return f"only if n{unreachable[0]} stays unreachable"
    return ""


def _explain_why_nothing_helps(snapshot: Snapshot, status: ShardStatus, targets: set[int], now: int) -> list[Advice]:
    """For an unhealthy shard to which no other advice applies."""
    if not status.owners:
        return [Advice(remark="No live node takes shards: start or add one, and look here again.")]
    if not status.ready:
        return [Advice(f"etcdmeta shard timeline {status.shard_id}", "shows which nodes had the data")]
    if any(owner.condition == "unknown" for owner in status.owners):
        return [Advice(remark="Use the newer version of etcdmeta that has stored the unknown status.")]
    return _advise_on_unusable_targets(snapshot, targets, now)


def _advise_on_unusable_targets(snapshot: Snapshot, targets: set[int], now: int) -> list[Advice]:
    """There are enough nodes, but those that could take a copy are down, or have an impairment."""
    unusable = [node.id for node in snapshot.nodes() if node.takes_shards and node.id not in targets]
    return [
        *advise_on_down_nodes(snapshot, [node for node in unusable if not snapshot.capabilities(node).is_up], now),
        *advise_on_impaired_nodes(snapshot, [node for node in unusable if snapshot.capabilities(node).is_up], now),
    ]


def _advise_on_draining_owners(snapshot: Snapshot, status: ShardStatus, targets: set[int]) -> Iterator[Advice]:
    """For a shard that no plan moves. If no owner serves it, a drain could not move it either."""
    if not status.ready:
        return
    owners = {owner.node_id for owner in status.owners}
    for node in snapshot.nodes():
        if node.id in owners and node.state == NodeState.DRAINING:
            is_stuck = targets <= owners and len(targets) < status.wanted
            cause = f"no other node can take over: {MAKE_ROOM}" if is_stuck else "no plan moves this shard"
            yield Advice(remark=f"n{node.id} is draining, but {cause}.")
            yield Advice(f"etcdmeta node drain {node.id}", "afterwards" if is_stuck else "")
            yield Advice(f"etcdmeta node undrain {node.id}", "only if it should keep its shards")


def add_node_or_lower_replicas(status: ShardStatus) -> list[Advice]:
    policy, possible = format_policy(status.database, status.policy), status.wanted - status.missing_nodes
    return [
        Advice(
            remark=f"{policy} wants {status.wanted} copies, but only {pluralize(possible, 'node')} can hold one: "
            "add a node or lower --replicas."
        ),
        Advice(
            "etcdmeta rp alter " + quote_arguments(policy, options=f"--replicas {possible}"), "if no node will be added"
        ),
    ]


def is_repairable(status: ShardStatus, targets: set[int]) -> bool:
    """Whether `shard repair` can replace, add or remove an owner. ``targets``: the nodes that can get copies."""
    if not status.owners:
        return bool(targets)
    if not status.ready or status.health is Health.OK:
        return False
    staying = [owner for owner in status.owners if owner.status != OwnerStatus.LEAVING]
    lost = {o.node_id for o in staying if not o.capabilities.is_reachable or o.has_failed}
    if lost & targets or (lost and status.ready >= status.wanted):
        return True
    has_new_target = not targets <= {owner.node_id for owner in status.owners}
    return bool(lost or len(staying) < status.wanted) and has_new_target


def list_down_owners(status: ShardStatus) -> list[int]:
    return [owner.node_id for owner in status.owners if owner.availability is NodeAvailability.DOWN]


def list_needed_down_nodes(snapshot: Snapshot, status: ShardStatus) -> list[int]:
    """The owners that are down, and the former ones from which an owner must pull."""
    holders = [node_id for node_id in list_absent_holders(status) if snapshot.is_live(node_id) is False]
    return list(dict.fromkeys([*list_down_owners(status), *holders]))


def list_unreachable_owners(status: ShardStatus) -> list[int]:
    return [owner.node_id for owner in status.owners if owner.capabilities.is_unreachable]
