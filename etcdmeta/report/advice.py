"""What an operator should do next about shards and nodes that are not healthy.

Everything is calculated from one snapshot. The step that moves the least data comes first: a node that is down is
started, not replaced. The table of troubles in docs/operating.md has the result for each trouble.

Advice never leads in a circle: of `shard status`, `plan show`, `shard explain` and `node show`, a screen points only to
later ones. They point to `health` only while the data is not current, and it points to them only while it is.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from itertools import islice
from typing import NamedTuple

from etcdmeta.model.catch_up import NoCatchUp, why_no_catch_up
from etcdmeta.model.disks import DiskLevel, level_of
from etcdmeta.model.durations import SECOND
from etcdmeta.model.entities import FLAPPING_COUNT, FLAPPING_WINDOW, Liveness, Node, StorageProblem, StorageProblemKind
from etcdmeta.model.health import (
    CATCHING_UP,
    DAMAGED,
    Health,
    NodeAvailability,
    OwnerDetails,
    ShardStatus,
    count_kinds,
    format_seconds,
)
from etcdmeta.model.moves import PlannedMove, find_active_moves, find_silent_targets
from etcdmeta.model.names import format_policy, pluralize
from etcdmeta.model.plans import PlanState
from etcdmeta.model.shard_statuses import evaluate_node_shards
from etcdmeta.model.snapshot import Snapshot
from etcdmeta.model.states import NodeState, OwnerStatus
from etcdmeta.model.times import format_time
from etcdmeta.quoting import quote_arguments

_UNREACHABLE = (NodeAvailability.DOWN, NodeAvailability.GONE)
_INCOMPLETE = (OwnerStatus.FAILED, OwnerStatus.COPYING)

_CountedShards = Sequence[tuple[ShardStatus, int]]
"""One shard of each kind, and how many shards are of that kind. See `count_kinds`."""


class Advice(NamedTuple):
    """A command, and a remark that says when or why to run it.

    If ``command`` is empty, ``remark`` consists of sentences about something that must be done by hand.
    """

    command: str = ""
    remark: str = ""


MAKE_ROOM = "add or start a node, or lower the policy's replicas"
CHECK_ETCD = Advice("etcdmeta health", "the data is not current")
WATCH_COPIES = Advice("etcdmeta shard status --copying --watch")
AFTER_RESTORE = (
    Advice("etcdmeta cluster recover --dry-run", "shows what the agents still have"),
    Advice("etcdmeta cluster accept-restore", "gives up the lost changes"),
)


def without_repeats(advice: Iterable[Advice]) -> list[Advice]:
    """Keep only the first step with each command. Several troubles can have the same way out."""
    steps: dict[str, Advice] = {}
    for step in advice:
        steps.setdefault(step.command or step.remark, step)
    return list(steps.values())


# --- For many shards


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
    unhealthy = _select_unhealthy(counted)
    down = _rank_down_nodes(unhealthy)

    advice = advise_on_down_nodes(snapshot, down, now, max_nodes)
    advice += advise_on_storage_problems(snapshot, _all_troubled_nodes(samples), now, max_nodes)
    if not down and not filtered:
        advice += islice(_show_stuck_plans(snapshot), 1)
    advice += _cancel_first_stalled_copy(snapshot, samples)
    advice += _advise_on_first_lack_of_nodes(unhealthy)
    advice += _advise_on_catching_up(snapshot, unhealthy, max_nodes)
    advice += _choose_next_screen(samples)
    if not down:  # a repair of everything would also replace the nodes that only need to be started
        advice += _repair_all_at_once(snapshot, unhealthy)
    if advice and not filtered:
        advice += _resume_first_paused_plan(snapshot)
    return advice


def _select_unhealthy(counted: _CountedShards) -> _CountedShards:
    return [(status, number) for status, number in counted if status.health is not Health.OK]


def _rank_down_nodes(unhealthy: _CountedShards) -> list[int]:
    """The owners that are down. Those with most unavailable shards come first, then those with most unhealthy ones."""
    affected, unavailable = Counter[int](), Counter[int]()
    for status, number in unhealthy:
        for node in _down_nodes(status):
            affected[node] += number
            if not status.ready:
                unavailable[node] += number
    return sorted(affected, key=lambda node: (-unavailable[node], -affected[node], node))


def _all_troubled_nodes(samples: Sequence[ShardStatus]) -> list[int]:
    """The nodes with a storage problem that own a shard which is not deleted."""
    return sorted({node for status in samples if not status.is_deleted for node in _troubled_nodes(status)})


def _cancel_first_stalled_copy(snapshot: Snapshot, samples: Sequence[ShardStatus]) -> list[Advice]:
    """Leaves out shards that no owner serves, because a new copy would have no source."""
    for status in samples:
        if status.is_deleted or not status.ready:
            continue
        for owner in status.owners:
            if owner.stalled:
                return [_cancel_copy(status, owner, find_active_moves(snapshot, status.shard_id))]
    return []


def _advise_on_first_lack_of_nodes(unhealthy: _CountedShards) -> list[Advice]:
    for status, _ in unhealthy:
        if _lacks_nodes(status):
            return _add_node_or_lower_replicas(status)
    return []


def _choose_next_screen(samples: Sequence[ShardStatus]) -> list[Advice]:
    """Return the one command that shows more about the worst finding; nothing if there is no finding."""
    if status := _find_shard_to_explain(samples):
        return [Advice(f"etcdmeta shard explain {status.shard_id}")]
    owners = (owner for status in samples if not status.is_deleted for owner in status.owners)
    if any(owner.status == OwnerStatus.COPYING for owner in owners):
        return [WATCH_COPIES]
    if any(status.shared_zone for status in samples):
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


def _repair_all_at_once(snapshot: Snapshot, unhealthy: _CountedShards) -> list[Advice]:
    """Offer it for two or more shards. For a single one, `shard explain` has the exact command."""
    targets = _target_nodes(snapshot)
    repairable = sum(number for status, number in unhealthy if _is_repairable(status, targets))
    return [Advice("etcdmeta shard repair", "all at once")] if repairable > 1 else []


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


# --- For one shard


def advise_on_shard(snapshot: Snapshot, status: ShardStatus, plans: Sequence[PlannedMove], now: int) -> list[Advice]:
    """Return what helps this shard, the most helpful first; nothing if all is well.

    ``plans`` are the shard's moves in active plans. ``now`` is in nanoseconds.
    """
    if status.is_deleted:
        return []
    if status.health is Health.UNKNOWN:
        return [CHECK_ETCD]
    targets = _target_nodes(snapshot)

    # First come the steps that lose no points.
    advice = advise_on_down_nodes(snapshot, _down_nodes(status), now)
    advice += advise_on_storage_problems(snapshot, _troubled_nodes(status), now)
    advice += _advise_on_catching_up(snapshot, [(status, 1)], len(status.owners))
    advice += _restart_blocked_copies(status, plans, targets)
    if _lacks_nodes(status):
        advice += _add_node_or_lower_replicas(status)

    # If no intact copy can be reached, the remaining ways out can lose points.
    if _has_only_incomplete_copies(status):
        return advice + _give_up_data(status, plans)
    if is_served_only_damaged(status):
        return advice + _advise_on_last_damaged_copy(status)
    advice += _advise_on_unreachable_intact_copies(status)

    # While a plan moves the shard, changing its owners is left to that plan.
    if unsettled := _unsettled_plans(plans):
        advice += _continue_plans(unsettled)
        advice += _wait_for_copies(status)
    else:
        advice += _correct_owners(snapshot, status, targets)
        advice += _wait_for_copies(status)
        advice += _advise_on_draining_owners(snapshot, status, targets)

    if advice or status.health is Health.OK:
        return advice
    return _explain_why_nothing_helps(snapshot, status, targets, now)


def _unsettled_plans(plans: Sequence[PlannedMove]) -> dict[int, PlanState | str]:
    """The state of each plan that has not finished its move of the shard, by the plan's id."""
    return {planned.plan.id: planned.plan.state for planned in plans if not planned.is_settled}


def _serving_nodes(status: ShardStatus) -> list[int]:
    """The owners that serve the shard now, and can therefore be the source of a copy."""
    return [owner.node_id for owner in status.owners if owner.serves]


def _is_blocked(owner: OwnerDetails, sources: Sequence[int]) -> bool:
    """For an owner that gets a copy: whether the copy makes no progress, or has no source that serves."""
    if owner.stalled:
        return True
    if _is_behind(owner):  # an owner that catches up chooses another source by itself
        return not sources
    return owner.record.source not in sources


def _restart_blocked_copies(status: ShardStatus, plans: Sequence[PlannedMove], targets: set[int]) -> Iterator[Advice]:
    """Cancel each blocked copy, and begin it again unless a plan or the owner itself will do that."""
    sources = _serving_nodes(status)
    if not sources:
        return
    for owner in filter(_gets_copy, status.owners):
        if not _is_blocked(owner, sources):
            continue
        yield _cancel_copy(status, owner, plans)
        restarts_without_help = owner.catching_up or _unsettled_plans(plans)
        if not restarts_without_help and owner.node_id in targets:
            # The old source may be the reason, so another one is preferred.
            source = next((node for node in sources if node != owner.record.source), sources[0])
            command = f"etcdmeta shard copy {status.shard_id} --from {source} --to {owner.node_id}"
            yield Advice(command, "then try again")


def _lacks_nodes(status: ShardStatus) -> bool:
    """Whether the shard is served, but the cluster has too few nodes for the copies that its policy wants."""
    return bool(status.ready and status.missing_nodes)


def _has_only_incomplete_copies(status: ShardStatus) -> bool:
    """Whether the shard has owners, and each of them has failed or is still copying."""
    return bool(status.owners) and all(owner.status in _INCOMPLETE for owner in status.owners)


def _advise_on_unreachable_intact_copies(status: ShardStatus) -> list[Advice]:
    """If nobody serves the shard and no intact copy is on a node that is up, offer to use a failed copy instead."""
    intact = [owner for owner in status.owners if owner.record.has_intact_copy]
    if _serving_nodes(status) or not intact:
        return []
    # Forcing a copy is refused while an intact one is on a live node, even if its storage hangs.
    if any(owner.is_up for owner in intact):
        return []
    nodes = " and ".join(f"n{owner.node_id}" for owner in intact)
    return _force_best_copy(status, f"only if the data of {nodes} is gone for good")


def _continue_plans(states: Mapping[int, PlanState | str]) -> Iterator[Advice]:
    for plan_id, state in states.items():
        if state == PlanState.ABORTING:
            yield Advice(f"etcdmeta plan abort {plan_id}", "completes the abort")
        elif state == PlanState.PAUSED:
            yield Advice(f"etcdmeta plan apply {plan_id}", "it is paused")
        else:
            yield Advice(f"etcdmeta plan apply {plan_id}", "waits for the plan")


def _correct_owners(snapshot: Snapshot, status: ShardStatus, targets: set[int]) -> list[Advice]:
    """For a shard that no plan moves: remove a surplus owner, or else repair, or else copy to the failed owners."""
    shard, sources = status.shard_id, _serving_nodes(status)
    if status.health is Health.SURPLUS:
        # An owner with a storage problem goes first. Otherwise the one added last is the least likely to be in use.
        unwanted = next(filter(snapshot.storage_problem, sources), sources[-1])
        return [Advice(f"etcdmeta shard remove-owner {shard} {unwanted}")]
    if _is_repairable(status, targets):
        down = _down_nodes(status)
        return [Advice(f"etcdmeta shard repair {shard}", f"only if n{down[0]} is gone for good" if down else "")]
    if not sources:
        return []
    failed = [owner.node_id for owner in status.owners if owner.has_failed and owner.node_id in targets]
    return [Advice(f"etcdmeta shard copy {shard} --from {sources[0]} --to {node}") for node in failed]


def _wait_for_copies(status: ShardStatus) -> list[Advice]:
    """Offer to wait if the shard is being copied, and none of the copies is blocked."""
    copies, sources = list(filter(_gets_copy, status.owners)), _serving_nodes(status)
    if not copies or any(_is_blocked(owner, sources) for owner in copies):
        return []
    goal = "ok" if status.ready + len(copies) == status.wanted else "active"
    return [Advice(f"etcdmeta shard wait {status.shard_id} --for {goal}")]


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
    """There are enough nodes, but those that could take a copy are down, or have a storage problem."""
    unusable = [node.id for node in snapshot.nodes() if node.takes_shards and node.id not in targets]
    return [
        *advise_on_down_nodes(snapshot, [node for node in unusable if not snapshot.is_live(node)], now),
        *advise_on_storage_problems(snapshot, [node for node in unusable if snapshot.is_live(node)], now),
    ]


def is_served_only_damaged(status: ShardStatus) -> bool:
    """Whether the shard has serving owners by their status, and all of them are damaged."""
    serving = [owner.record for owner in status.owners if owner.record.serves]
    return bool(serving) and all(record.damage for record in serving)


def _advise_on_last_damaged_copy(status: ShardStatus) -> list[Advice]:
    serving = [owner for owner in status.owners if owner.record.serves]
    repair = f"etcdmeta shard repair {status.shard_id}"
    if not any(owner.is_up for owner in serving):
        node = f"n{serving[0].node_id}"
        forced = _force_best_copy(status, f"only if the data of {node} is gone for good")
        return [Advice(repair, f"when {node} is back; gives up what no copy has intact"), *forced]
    if any(owner.record.damage_accepted for owner in serving):
        return [Advice(repair, "the loss is accepted; waits, then merges all copies")]
    return [Advice(repair, "merges all copies; gives up what none has intact")]


def _gets_copy(owner: OwnerDetails) -> bool:
    """Whether the owner's node is up, and copies the shard or is expected to."""
    if owner.storage_problem and owner.status != OwnerStatus.COPYING:
        return False
    if owner.condition == DAMAGED:
        return owner.is_up and not owner.has_failed
    return owner.condition in (OwnerStatus.COPYING, CATCHING_UP)


def _is_behind(owner: OwnerDetails) -> bool:
    """Whether the owner's node is up, and is expected to catch up. A damaged owner that still serves is about to."""
    if owner.storage_problem:
        return False
    if owner.condition == DAMAGED:
        return owner.is_up and (owner.catching_up or owner.record.serves)
    return owner.condition == CATCHING_UP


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


def _advise_on_catching_up(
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
    advice, repairs, unaided = [], [], []
    for node_id, owned in sorted(by_node.items()):
        node = snapshot.node(node_id)
        needs = (_find_help_to_catch_up(snapshot, status, owner) for status, owner in owned)
        if needed := next(filter(None, needs), None):
            advice.append(needed)
        elif failures := failures_by_node[node_id]:
            text = (
                f"n{node_id} ({node.host}) could not catch up at {pluralize(failures.total(), 'shard')}: "
                f"{failures.most_common(1)[0][0]}. It tries again by itself; if this stays, remove the cause."
            )
            advice.append(Advice(remark=text))
            hopeless = (s for s, o in owned if o.record.keeps_failing_by_itself and _has_free_node(snapshot, s))
            repairs += [
                Advice(f"etcdmeta shard repair {s.shard_id}", f"replaces n{node_id}") for s in islice(hopeless, 1)
            ]
        elif not any(owner.stalled for _, owner in owned):
            is_damaged = any(owner.record.damage for _, owner in owned)
            what = "has a damaged copy, which heals" if is_damaged else "missed writes and catches up"
            condition = "" if snapshot.is_live(node_id) else " if its database runs"
            text = f"n{node_id} {what} by itself: no operator is needed{condition}."
            unaided.append(Advice(remark=text + " If this recurs, check its disk." * is_damaged))
    return [*dict.fromkeys(advice), *unaided][:max_nodes] + repairs[:1]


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
            return Advice("etcdmeta cluster read-only off", "until then, no owner can catch up")
        case NoCatchUp.LEFT_TO_PLAN:
            return Advice(remark=f"{node} missed writes during its first copy, which only its plan repeats.")
        case _:
            return None


def _has_free_node(snapshot: Snapshot, status: ShardStatus) -> bool:
    return bool(_target_nodes(snapshot) - {owner.node_id for owner in status.owners})


def _force_best_copy(status: ShardStatus, condition: str) -> list[Advice]:
    """Offer the failed owner that probably has most points: it had a complete copy, and was the last to fail."""

    def rank(owner: OwnerDetails) -> tuple[bool, bool, bool, bool, int]:
        record = owner.record
        served_until_failure = record.source is None
        was_complete = served_until_failure or (record.is_catching_up and record.has_served)
        # An owner that only missed writes has an intact disk. A damaged one has more than one that lost its files.
        return was_complete, record.is_catching_up, not record.damage, served_until_failure, record.since or 0

    failed = [o for o in status.owners if o.status == OwnerStatus.FAILED and o.availability not in _UNREACHABLE]
    if not failed:
        return []
    best = max(failed, key=rank).record
    command = f"etcdmeta shard set-status {status.shard_id} {best.node_id} active --force --reason 'best copy left'"
    lost = f"the points that n{best.node_id} lacks" + ", and its damaged ones" * bool(best.damage)
    advice = [Advice(command, f"{condition}; gives up {lost}")]
    if len(status.owners) > 1:
        advice.append(Advice(f"etcdmeta shard verify {status.shard_id}", "afterwards; brings the copies together"))
    return advice


def _cancel_copy(status: ShardStatus, owner: OwnerDetails, plans: Iterable[PlannedMove]) -> Advice:
    if owner.catching_up:  # to cancel would remove an owner that has most of the data
        command = f"etcdmeta shard set-status {status.shard_id} {owner.node_id} failed --reason 'no progress'"
        return Advice(command, f"the copy makes no progress; n{owner.node_id} starts it again")
    command = f"etcdmeta shard cancel {status.shard_id} {owner.node_id}"
    why = "the copy makes no progress" if owner.stalled else "its source does not serve the shard"
    for plan, move, *_ in plans:
        if plan.state == PlanState.RUNNING and move.to_node == owner.node_id:
            return Advice(f"{command} --force", f"{why}; plan {plan.id} starts it again")
    return Advice(command, why)


def _give_up_data(status: ShardStatus, plans: Sequence[PlannedMove]) -> list[Advice]:
    """For a shard of which no owner has a complete copy. Only a shard without owners can get an empty one."""
    forced = _force_best_copy(status, "if its files are usable")
    is_damaged = all(owner.record.damage for owner in status.owners)
    state = "Every copy is damaged, and none can heal" if is_damaged else "No owner has a complete copy"
    return [
        Advice(f"etcdmeta shard timeline {status.shard_id}", "shows which nodes had the data"),
        Advice(remark=f"{state}. Save the files that are left."),
        *forced,
        Advice(remark="Otherwise give all its data up:" if forced else "Then give the data up:"),
        *(Advice(_cancel_copy(status, owner, plans).command) for owner in status.owners),
        Advice(f"etcdmeta shard repair {status.shard_id}", "assigns an empty owner"),
    ]


def _add_node_or_lower_replicas(status: ShardStatus) -> list[Advice]:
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


def _is_repairable(status: ShardStatus, targets: set[int]) -> bool:
    """Whether `shard repair` can replace, add or remove an owner. ``targets``: the nodes that can get copies."""
    if not status.owners:
        return bool(targets)
    if not status.ready or status.health is Health.OK:
        return False
    staying = [owner for owner in status.owners if owner.status != OwnerStatus.LEAVING]
    lost = {o.node_id for o in staying if o.availability in _UNREACHABLE or o.has_failed}
    if lost & targets or (lost and status.ready >= status.wanted):
        return True
    return bool((lost or len(staying) < status.wanted) and targets - {owner.node_id for owner in status.owners})


def _down_nodes(status: ShardStatus) -> list[int]:
    return [owner.node_id for owner in status.owners if owner.availability is NodeAvailability.DOWN]


def _troubled_nodes(status: ShardStatus) -> list[int]:
    return [owner.node_id for owner in status.owners if owner.storage_problem]


def _target_nodes(snapshot: Snapshot) -> set[int]:
    """The nodes to which a copy can succeed."""
    up = {node.id for node in snapshot.nodes() if node.takes_shards and snapshot.is_live(node.id) is not False}
    return up - snapshot.all_storage_problems().keys()


# --- For nodes whose storage hangs or is full


def advise_on_storage_problems(
    snapshot: Snapshot, node_ids: Sequence[int], now: int, max_nodes: int = 3
) -> list[Advice]:
    """Return the first step for the first ``max_nodes`` of these nodes, and where to find all ways out.

    Each node has a storage problem. ``now`` is in nanoseconds.
    """
    advice = [mend_storage(snapshot, snapshot.node(node_id), now) for node_id in node_ids[:max_nodes]]
    if node_ids:
        advice.append(Advice(f"etcdmeta node show {' '.join(map(str, node_ids))}", "shows the other ways out"))
    return advice


def advise_on_storage(snapshot: Snapshot, node: Node, now: int) -> Iterator[Advice]:
    """Yield all ways out for a node with a storage problem: mend the disk, delete files, or move its shards."""
    yield mend_storage(snapshot, node, now)
    targets = _target_nodes(snapshot)
    shards = [shard for shard, _ in evaluate_node_shards(snapshot, node.id, now).kinds()]
    can_drain = any(shard.ready and targets - {owner.node_id for owner in shard.owners} for shard in shards)
    drain, delete_files = f"etcdmeta node drain {node.id}", f"etcdmeta cluster delete-files {node.id}"
    if snapshot.storage_problem(node.id, StorageProblemKind.FULL) is None or snapshot.storage_hangs(node.id):
        if can_drain:
            yield Advice(drain, "only if its storage stays like this")
        return
    leftovers = snapshot.leftovers(node.id)
    former_shards = 0 if leftovers is None else len(leftovers.shard_ids)
    if former_shards:
        yield Advice(delete_files, f"frees the files of {pluralize(former_shards, 'former shard')}")
    if not shards:
        return
    if can_drain:
        yield Advice(drain, "moves its shards to other nodes")
    else:
        yield Advice(remark="No other node can take its shards. Add one, and look here again.")
    yield Advice(remark="Or give data up: drop a database, or delete old shard groups.")
    if former_shards:
        yield Advice(remark="Afterwards, delete the files again: only this frees the space.")
    else:
        yield Advice(delete_files, "afterwards; only this frees the space")


def mend_storage(snapshot: Snapshot, node: Node, now: int) -> Advice:
    """Return the first step for a node with a storage problem."""
    problems = snapshot.storage_problems(node.id)
    step = "Check its disk and the log of its database."
    if problems[0].kind == StorageProblemKind.FULL:
        step = _first_step_for_full_disk(snapshot, node)
    facts = "; ".join(_describe_storage_problem(problem, now) for problem in problems)
    return Advice(remark=f"n{node.id} ({node.host}): {facts}. {step} It then catches up by itself.")


def _first_step_for_full_disk(snapshot: Snapshot, node: Node) -> str:
    level = level_of(snapshot.disk_usage(node.id))
    if level is None or level is DiskLevel.ABOVE_HIGH:
        return "Free space there, or enlarge the disk."
    # A node ends its report only after the room has lasted some seconds. Nobody should give data up meanwhile.
    return (
        "But its disk has room now. If space was just freed, wait 10 s and look again before you do anything else. "
        "If this stays, check its inodes and quota."
    )


def _describe_storage_problem(problem: StorageProblem, now: int) -> str:
    """``disk full for 5 min (no space left on device)``."""
    duration = f" for {format_seconds((now - problem.since) / SECOND)}" if problem.since else ""
    detail = f" ({problem.detail})" if problem.detail else ""
    return f"{problem.summary}{duration}{detail}"


# --- For nodes that are down


def advise_on_down_nodes(snapshot: Snapshot, node_ids: Sequence[int], now: int, max_nodes: int = 3) -> list[Advice]:
    """Return the advice to start the first ``max_nodes`` of these nodes, and where to find more.

    ``now`` is in nanoseconds.
    """
    advice = [_start_node(snapshot, snapshot.node(node_id), now) for node_id in node_ids[:max_nodes]]
    if node_ids:
        remark = f"if {'one' if node_ids[1:] else 'it'} was rebuilt, or is gone for good"
        if more := len(node_ids) - len(advice):
            remark = f"{more} more down; or {remark}"
        advice.append(Advice(f"etcdmeta node show {' '.join(map(str, node_ids))}", remark))
    return advice


def advise_on_lost_node(snapshot: Snapshot, node: Node, now: int) -> Iterator[Advice]:
    """Yield all ways out for a node that is down: start it, replace it, or give its data up.

    A node in maintenance is expected back, so the other ways out follow only when its period has ended.
    """
    yield _start_node(snapshot, node, now)
    if node.is_in_maintenance(now):
        yield Advice(remark="Or wait for the work on it to end: nothing is repaired away from it meanwhile.")
        yield Advice(
            f"etcdmeta node end-maintenance {node.id}",
            "only if it was rebuilt, or is gone for good; then look here again",
        )
        return
    counted = evaluate_node_shards(snapshot, node.id, now).kinds()
    shards = [shard for shard, _ in counted]
    if not shards:
        yield Advice(f"etcdmeta node remove {node.id}", "only if it was rebuilt, or is gone for good")
        return
    last_copies = sum(number for shard, number in counted if _has_last_copy(shard, node.id))
    if all(shard.ready for shard in shards):
        yield from _replace_or_remove(snapshot, node, shards)
    if node.uses_gate:
        result = f"gives up the only copy of {pluralize(last_copies, 'shard')}" if last_copies else "copies them again"
        yield Advice(
            remark="If its shard files and its gate's file are lost, but not its agent's directory, start its database "
            f'once with shard_files="lost" (reference node: --shard-files lost). That {result}.'
        )
    yield Advice(remark="If its data is lost, for example because it was rebuilt with an empty disk:")
    for shard in shards:
        if not shard.ready and (forced := _force_best_copy(shard, "another node may have a part of it")):
            yield from forced
            yield Advice(remark="Look here again for further such shards, before you go on.")
            break
    remove = f"etcdmeta node remove {node.id} --force --reason 'data lost'"
    if last_copies:
        yield Advice(f"{remove} --allow-last", f"gives up the only copy of {pluralize(last_copies, 'shard')}")
    else:
        yield Advice(remove)
    yield Advice("etcdmeta shard repair", "after its agent has started as a new node")


def _replace_or_remove(snapshot: Snapshot, node: Node, shards: Sequence[ShardStatus]) -> Iterator[Advice]:
    """For a node that is down, and whose ``shards`` all have another owner that serves."""
    targets = _target_nodes(snapshot)
    free = targets - {owner.node_id for shard in shards for owner in shard.owners}
    if spare := [target for target in sorted(free) if _is_spare(snapshot, target, node)]:
        yield Advice(f"etcdmeta node replace {node.id} {spare[-1]}", "only if it is gone for good")
        return
    beginning = "If it is gone for good"
    if all(targets - {owner.node_id for owner in shard.owners} for shard in shards):
        yield Advice(f"etcdmeta node remove {node.id}", "only if it is gone for good; copies its shards")
        beginning = "To replace it instead"
    yield Advice(remark=f"{beginning}, start an agent on a new machine, and look here again for the exact command.")
    yield Advice("etcdmeta node replace --help", "explains that command")


def _is_spare(snapshot: Snapshot, candidate_id: int, lost: Node) -> bool:
    """Whether the candidate has no shards, or has joined since the loss. A new node soon gets shards of new groups."""
    if not snapshot.owner_counts().get(candidate_id):
        return True
    down_since = snapshot.down_since(lost.id)
    return down_since is not None and snapshot.node(candidate_id).joined_at > down_since


def _has_last_copy(status: ShardStatus, node_id: int) -> bool:
    """Whether no other serving owner is as good as this node. A damaged copy cannot replace an intact one."""
    serving = [owner.record for owner in status.owners if owner.record.serves]
    best = [record for record in serving if not record.damage] or serving
    return [record.node_id for record in best] == [node_id]


def advise_on_flapping(reports: Sequence[Liveness]) -> list[Advice]:
    """``reports``: those of the nodes that are flapping, at least one."""
    end = max(sorted(report.interruptions)[-FLAPPING_COUNT] for report in reports) + FLAPPING_WINDOW
    return [
        Advice(
            remark=f"A flapping node restarted or lost its lease {FLAPPING_COUNT} times in "
            f"{format_seconds(FLAPPING_WINDOW / SECOND)}: its agent's log says why. Without another interruption, "
            f"this clears at {format_time(-(-end // SECOND) * SECOND)}."
        ),
        Advice(f"etcdmeta node show {' '.join(str(report.node_id) for report in reports)}"),
    ]


def part_to_start(snapshot: Snapshot, node_id: int) -> str:
    """What must be started on a node that is down: ``agent`` or ``database``."""
    return "database" if snapshot.database_problem(node_id) else "agent"


def _serves_on_return(status: ShardStatus, node_id: int) -> bool:
    owner = next(owner.record for owner in status.owners if owner.node_id == node_id)
    return owner.has_intact_copy or ((owner.serves or owner.is_catching_up) and status.ready > 0)


def _start_node(snapshot: Snapshot, node: Node, now: int) -> Advice:
    state = "is down"
    if down_since := snapshot.down_since(node.id):
        since, seconds = format_time(down_since // SECOND * SECOND), (now - down_since) / SECOND
        state = f"has been down since {since} ({format_seconds(seconds)})"
    if problem := snapshot.database_problem(node.id):
        text = f"The database of n{node.id} ({node.host}) {state}: {problem}. Its agent runs; start the database there."
    else:
        text = f"n{node.id} ({node.host}) {state}: start its agent there."
    if shards := evaluate_node_shards(snapshot, node.id, now).of_kind(
        lambda status: _serves_on_return(status, node.id)
    ):
        unavailable = len(shards.of_kind(lambda status: not status.ready))
        text += f" That brings back {pluralize(len(shards), 'shard')}"
        text += f" ({unavailable:,} unavailable now)." if unavailable else "."
    if node.is_in_maintenance(now):
        text = f"n{node.id} is in maintenance until {format_time(node.maintenance_until)}. {text}"
    return Advice(remark=text)
