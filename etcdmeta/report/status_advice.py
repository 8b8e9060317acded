"""What helps many shards at once: the steps below the table of `shard status`."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import replace
from itertools import islice

from etcdmeta.model.health import Health, ShardStatus, count_kinds
from etcdmeta.model.moves import find_active_moves, find_silent_targets
from etcdmeta.model.names import format_policy, name_nodes, pluralize
from etcdmeta.model.plans import PlanState
from etcdmeta.model.snapshot import Snapshot
from etcdmeta.model.states import OwnerStatus
from etcdmeta.placement import find_underused_nodes
from etcdmeta.quoting import quote_arguments
from etcdmeta.report.advice import (
    CHECK_ETCD,
    SEE_SHARDS,
    WATCH_COPIES,
    Advice,
    find_target_nodes,
    show_nodes,
    without_repeats,
)
from etcdmeta.report.copy_advice import advise_on_catching_up, advise_on_missing_space, cancel_copy
from etcdmeta.report.doubt_advice import advise_on_pulls, list_absent_holders
from etcdmeta.report.hold_notices import advise_on_hold
from etcdmeta.report.idle_nodes import advise_on_idle_nodes, find_idle_nodes
from etcdmeta.report.misplaced import advise_on_misplaced, are_matching_targets_in_shared_zone
from etcdmeta.report.repair_advice import advise_on_space_for_repair, is_repair_left_to_plans
from etcdmeta.report.shard_advice import (
    add_node_or_lower_replicas,
    advise_on_owners,
    is_left_to_service,
    is_repairable,
    lacks_nodes,
    list_needed_down_nodes,
    list_unreachable_owners,
)
from etcdmeta.report.trouble_kinds import TroubleKind
from etcdmeta.report.troubles import Facts
from etcdmeta.report.verdicts import Trouble, list_steps

_CountedShards = Sequence[tuple[ShardStatus, int]]
"""One shard of each kind, and how many shards are of that kind. See `count_kinds`."""


def advise_on_status(facts: Facts, troubles: Sequence[Trouble], max_nodes: int) -> list[Advice]:
    """The steps for the shards, and then those for the other troubles. A cluster without any may get a hint."""
    snapshot, statuses, now = facts.snapshot, facts.statuses, facts.now
    counted = [trouble for trouble in troubles if trouble.counts]
    of_hold, of_shards = advise_on_hold(snapshot), []
    if statuses or not counted:
        of_shards = advise_on_shards(snapshot, statuses, now, filtered=facts.filtered, max_nodes=max_nodes)
    # A repair waits for the release, but a shard that cannot be read does not.
    is_unreadable = any(status.health is Health.UNAVAILABLE for status, _ in statuses.kinds())
    advice = of_shards + of_hold if is_unreadable else of_hold + of_shards
    owners = (owner for status, _ in statuses.kinds() if status.health is not Health.OK for owner in status.owners)
    named = {owner.node_id for owner in owners if owner.impairment or not owner.is_up}
    named.update(node_id for status, _ in statuses.kinds() for node_id in list_absent_holders(status))
    others = [_shorten_steps(trouble) for trouble in counted if named.isdisjoint(trouble.node_ids)]
    advice += list_steps(others, screen=SEE_SHARDS.command)
    if not (counted or facts.filtered):
        advice += [*advise_on_idle_nodes(find_idle_nodes(snapshot, now)), *_advise_on_underused_nodes(snapshot, now)]
    return without_repeats(advice)


def _shorten_steps(trouble: Trouble) -> Trouble:
    """Those for a disk need a rebalance to be planned, which takes too long for a screen that is redrawn."""
    remarks = {TroubleKind.STORAGE: "shows the ways out", TroubleKind.DISK_NEARLY_FULL: "says how to relieve the disk"}
    remark = remarks.get(trouble.kind)
    return replace(trouble, steps=show_nodes(trouble.node_ids, remark)) if remark else trouble


def _advise_on_underused_nodes(snapshot: Snapshot, now: int) -> Iterator[Advice]:
    underused = find_underused_nodes(snapshot, now)
    if len(underused) > 1:
        names = name_nodes(node.node_id for node in underused)
        yield Advice("etcdmeta plan rebalance", f"{names} own far less than their shares")
    elif underused:
        owns = f"n{underused[0].node_id} owns {pluralize(underused[0].owners, 'shard')}"
        yield Advice("etcdmeta plan rebalance", f"{owns}; its share is {underused[0].share:,.0f}")


def advise_on_shards(
    snapshot: Snapshot, statuses: Sequence[ShardStatus], now: int, *, filtered: bool = False, max_nodes: int = 3
) -> list[Advice]:
    """Return what helps these shards, the most helpful first; nothing if all is well.

    ``statuses`` are sorted worst first, and ``filtered`` if they are not all of the cluster. ``now`` is in nanoseconds.
    For ``max_nodes``, see `advise_on_down_nodes`.
    """
    if not statuses:
        return [] if filtered else [_create_first_shard(snapshot)]
    # Shards of one kind need the same advice, so one sample stands for all of them.
    counted = count_kinds(statuses)
    samples = [status for status, _ in counted]
    if samples[0].health is Health.UNKNOWN:
        return [CHECK_ETCD]
    unhealthy = [(status, number) for status, number in counted if status.health is not Health.OK]
    down = sorted({node for status, _ in unhealthy for node in list_needed_down_nodes(snapshot, status)})

    advice = advise_on_owners(snapshot, statuses, down, now, max_nodes)
    if not down and not filtered:
        advice += islice(_show_stuck_plans(snapshot), 1)
    advice += advise_on_missing_space(snapshot, samples, max_nodes)
    advice += _cancel_first_stalled_copy(snapshot, samples)
    advice += _advise_on_first_lack_of_nodes(unhealthy)
    advice += advise_on_pulls(snapshot, samples, max_nodes)
    advice += advise_on_catching_up(snapshot, unhealthy, max_nodes)
    advice += _choose_next_screen(snapshot, samples, now) or advise_on_misplaced(snapshot, statuses, now)
    is_any_absent = bool(down) or any(map(list_unreachable_owners, samples))
    advice += _advise_on_repair(snapshot, unhealthy, now, is_any_absent=is_any_absent)
    if advice and not filtered:
        advice += _resume_first_paused_plan(snapshot)
    return advice


def _cancel_first_stalled_copy(snapshot: Snapshot, samples: Sequence[ShardStatus]) -> list[Advice]:
    """Leaves out shards that no owner serves, because a new copy would have no source."""
    for status in samples:
        if status.is_deleted or not status.ready:
            continue
        for owner in status.owners:
            if owner.stalled:
                return [cancel_copy(status, owner, find_active_moves(snapshot, status.shard_id))]
    return []


def _advise_on_first_lack_of_nodes(unhealthy: _CountedShards) -> list[Advice]:
    for status, _ in unhealthy:
        if lacks_nodes(status):
            return add_node_or_lower_replicas(status)
    return []


def _choose_next_screen(snapshot: Snapshot, samples: Sequence[ShardStatus], now: int) -> list[Advice]:
    """Return the one command that shows more about the worst finding; nothing if there is no finding."""
    if status := _find_shard_to_explain(samples):
        return [Advice(f"etcdmeta shard explain {status.shard_id}")]
    owners = (owner for status in samples if not status.is_deleted for owner in status.owners)
    if any(owner.status == OwnerStatus.COPYING for owner in owners):
        return [WATCH_COPIES]
    in_one_zone = (status for status in samples if status.shared_zone)
    if not all(are_matching_targets_in_shared_zone(snapshot, status, now) for status in in_one_zone):
        return [Advice("etcdmeta plan rebalance")]
    return []


def _find_shard_to_explain(samples: Sequence[ShardStatus]) -> ShardStatus | None:
    """The worst unhealthy shard, or else the first healthy one that has a failed owner."""
    for status in samples:
        if status.health is not Health.OK:
            return status
    for status in samples:
        if not status.is_deleted and any(owner.condition == "failed" for owner in status.owners):
            return status
    return None


def _advise_on_repair(snapshot: Snapshot, unhealthy: _CountedShards, now: int, *, is_any_absent: bool) -> list[Advice]:
    """Offer it for two or more shards. For a single one, `shard explain` has the exact command."""
    targets = find_target_nodes(snapshot)
    repairable = sum(number for status, number in unhealthy if is_repairable(status, targets))
    if repairable and (lack_of_space := advise_on_space_for_repair(snapshot, now)):
        return lack_of_space
    if is_any_absent or repairable < 2:
        return []  # A repair of everything would also replace the nodes that only need to be started, or reached.
    if all(status.owners for status, _ in unhealthy) and is_repair_left_to_plans(snapshot, now):
        return []
    if all(is_left_to_service(snapshot, status) for status, _ in unhealthy):
        return [Advice("etcdmeta shard repair", "only if the service replicas does not do it")]
    return [Advice("etcdmeta shard repair", "all at once")]


def _resume_first_paused_plan(snapshot: Snapshot) -> list[Advice]:
    for plan in snapshot.plans():
        if plan.state == PlanState.PAUSED:
            return [Advice(f"etcdmeta plan apply {plan.id}", "it is paused")]
    return []


def _show_stuck_plans(snapshot: Snapshot) -> Iterator[Advice]:
    """The shards of such a plan are usually healthy, so nothing else points to it."""
    for plan in snapshot.plans():
        moves = snapshot.plan_moves(plan.id) if plan.state == PlanState.RUNNING else ()
        if find_silent_targets(snapshot, moves):
            yield Advice(f"etcdmeta plan show {plan.id}", "it cannot continue")


def _create_first_shard(snapshot: Snapshot) -> Advice:
    """Return the next step towards the first shard. Where only the user can choose a name, that is a command's help."""
    if not any(node.takes_shards for node in snapshot.nodes()):
        return Advice("etcdmeta node join --help", "shards need a node")
    for database in snapshot.databases():
        if policy := database.default_policy or next(iter(database.policies()), None):
            return Advice(
                "etcdmeta group create "
                + quote_arguments(format_policy(database.name, policy.name), options="--at now")
            )
    if snapshot.databases():
        return Advice("etcdmeta rp create --help", "shards need a retention policy")
    return Advice("etcdmeta db create --help", "shards need a database")
