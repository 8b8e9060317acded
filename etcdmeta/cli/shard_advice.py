"""Suggests the next commands for shards that are not healthy: ``Next:`` in `shard status` and `shard explain`."""

from __future__ import annotations

import shlex
from collections import Counter
from collections.abc import Mapping, Sequence
from itertools import islice

from etcdmeta.cli.shard_status import PlannedMove, StatusView
from etcdmeta.cli.text import pluralize
from etcdmeta.model.entities import Node
from etcdmeta.model.health import Health, NodeAvailability, OwnerDetails, ShardStatus
from etcdmeta.model.names import format_policy
from etcdmeta.model.plans import PlanState
from etcdmeta.model.snapshot import Snapshot
from etcdmeta.model.states import NodeState, OwnerStatus

_UNREACHABLE = (NodeAvailability.DOWN, NodeAvailability.GONE)

# --- For all shards of a view


def suggest_next_command(view: StatusView) -> str:
    """Return the command to type next; "" if there is nothing to do, or if the view shows the past."""
    if view.past:
        return ""
    verdict = view.summary.verdict
    if verdict is Health.UNKNOWN:
        return "etcdmeta health"
    if verdict is not Health.OK:
        return f"etcdmeta shard explain {view.statuses[0].shard_id}"
    if view.summary.copying:
        return "etcdmeta shard status --copying --watch"
    if any(status.shared_zone for status in view.statuses):
        return "etcdmeta plan rebalance"
    return "" if view.statuses or view.filtered else _suggest_first_shard(view.snapshot)


def _suggest_first_shard(snapshot: Snapshot) -> str:
    """Return the next step towards the first shard. Where only the user can choose a name, that is a command's help."""
    if not any(node.takes_shards for node in snapshot.nodes()):
        return "etcdmeta node join --help  # shards need a node"
    for database in snapshot.databases():
        if policy := database.default_policy or next(iter(database.policies()), None):
            return f"etcdmeta group create {shlex.quote(format_policy(database.name, policy.name))} --at now"
    if snapshot.databases():
        return "etcdmeta rp create --help  # shards need a retention policy"
    return "etcdmeta db create --help  # shards need a database"


def suggest_more_commands(view: StatusView, *, many: bool) -> list[tuple[str, str]]:
    """Return commands that help several shards at once, each with the reason to use it.

    With ``many`` shards, which the screen does not show completely, this includes the node that is down and owns most
    of them.
    """
    suggestions = []
    if many:
        shards_by_down_node = Counter(
            owner.node_id
            for status in view.statuses
            for owner in status.owners
            if owner.availability is NodeAvailability.DOWN
        )
        for node_id, shards in shards_by_down_node.most_common(1):
            why = f"down, {pluralize(shards, 'shard')}; or node replace if it is lost"
            suggestions.append((f"etcdmeta node show {node_id}", why))
    # The worst shards come first, so the first two repairable ones are found quickly.
    if len(list(islice(filter(is_repairable, view.statuses), 2))) > 1:
        suggestions.append(("etcdmeta shard repair --dry-run", "all at once"))
    paused = [plan.id for plan in view.snapshot.plans() if plan.state == PlanState.PAUSED]
    if paused and not view.filtered:
        suggestions.append((f"etcdmeta plan apply {paused[0]}", "it is paused"))
    return suggestions


def is_repairable(status: ShardStatus) -> bool:
    """Whether `shard repair` can do something for the shard.

    It can if an owner serves the shard, and others are lost or missing.
    """
    if status.is_deleted or status.health in (Health.OK, Health.UNKNOWN):
        return False
    staying = [owner for owner in status.owners if owner.status != OwnerStatus.LEAVING]
    lost = any(owner.availability in _UNREACHABLE or owner.status == OwnerStatus.FAILED for owner in staying)
    return any(owner.serves for owner in status.owners) and (lost or len(staying) < status.wanted)


# --- For one shard


def suggest_shard_commands(
    status: ShardStatus, nodes: Mapping[int, Node], plans: Sequence[PlannedMove]
) -> tuple[str, ...]:
    """Return the commands that help this shard, the most helpful first; none if there is nothing to do.

    ``nodes`` must include removed ones; ``plans`` are the shard's moves in active plans.
    """
    if status.is_deleted:
        return ()
    if status.health is Health.UNKNOWN:
        return ("etcdmeta health",)
    active_plans = [planned.plan for planned in plans if not planned.is_settled]
    paused = [f"etcdmeta plan apply {plan.id}" for plan in active_plans if plan.state == PlanState.PAUSED]
    running = [f"etcdmeta plan show {plan.id}" for plan in active_plans if plan.state != PlanState.PAUSED]
    if status.health is Health.SURPLUS:
        return tuple(dict.fromkeys([*paused, *running])) or (_remove_newest_owner(status),)
    copying = any(owner.status == OwnerStatus.COPYING for owner in status.owners)
    repair = [] if active_plans or not is_repairable(status) else [f"etcdmeta shard repair {status.shard_id}"]
    commands = [*paused, *repair, *_suggest_for_owners(status, nodes), *running]
    if status.health is not Health.OK and not status.ready:
        commands += [
            f"etcdmeta node show {o.node_id}" for o in status.owners if o.availability is NodeAvailability.DOWN
        ]
    elif commands in ([], repair) and status.health is Health.DEGRADED and not copying:
        commands.append(_copy_to_new_node(status, next(owner.node_id for owner in status.owners if owner.serves)))
    if not commands and status.health is Health.UNAVAILABLE:
        # There is no copy to restore from. The history shows which nodes had the data.
        commands.append(f"etcdmeta shard timeline {status.shard_id}")
        commands += [f"etcdmeta node show {owner.node_id}" for owner in status.owners]
    if copying:
        goal = "active" if status.health is Health.OK else "ok"
        commands.append(f"etcdmeta shard wait {status.shard_id} --for {goal}")
    return tuple(dict.fromkeys(commands))


def _suggest_for_owners(status: ShardStatus, nodes: Mapping[int, Node]) -> list[str]:
    """Return commands that replace single owners by hand, if another owner can be the source of a copy."""
    commands = []
    for owner in status.owners:
        sources = [other.node_id for other in status.owners if other.serves and other.node_id != owner.node_id]
        if not sources:
            continue
        if owner.status == OwnerStatus.FAILED and _can_copy_again(owner, nodes):
            commands.append(f"etcdmeta shard copy {status.shard_id} --from {sources[0]} --to {owner.node_id}")
        elif owner.status == OwnerStatus.COPYING and owner.availability not in _UNREACHABLE:
            if owner.record.source not in sources:
                commands += [
                    f"etcdmeta shard cancel {status.shard_id} {owner.node_id}",
                    f"etcdmeta shard copy {status.shard_id} --from {sources[0]} --to {owner.node_id}",
                ]
        elif owner.availability is NodeAvailability.GONE and status.ready >= status.wanted:
            commands.append(f"etcdmeta shard remove-owner {status.shard_id} {owner.node_id}")
        elif owner.availability in _UNREACHABLE or owner.status == OwnerStatus.FAILED:
            if owner.availability is NodeAvailability.DOWN:
                commands.append(f"etcdmeta node show {owner.node_id}")
            if status.health is Health.DEGRADED:
                commands.append(_copy_to_new_node(status, sources[0]))
    return commands


def _copy_to_new_node(status: ShardStatus, source: int) -> str:
    """The user replaces ``NODE`` by the node of their choice."""
    return f"etcdmeta shard copy {status.shard_id} --from {source} --to NODE"


def _can_copy_again(owner: OwnerDetails, nodes: Mapping[int, Node]) -> bool:
    node = nodes.get(owner.node_id)
    return owner.availability not in _UNREACHABLE and node is not None and node.state == NodeState.JOINED


def _remove_newest_owner(status: ShardStatus) -> str:
    """Of too many owners, remove the one that was added last: it is the least likely to be in use."""
    newest = [owner for owner in status.owners if owner.serves][-1]
    return f"etcdmeta shard remove-owner {status.shard_id} {newest.node_id}"
