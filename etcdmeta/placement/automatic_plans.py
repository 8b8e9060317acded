"""When a service must not start a plan: the caution that ``repair``, ``replicas`` and ``tiering`` share.

`etcdmeta.services.automatic_plans` has the parts that need a leader.
"""

from __future__ import annotations

from collections.abc import Collection
from typing import Final, NamedTuple

from etcdmeta.model.durations import DAY
from etcdmeta.model.moves import is_settled
from etcdmeta.model.plans import MovePlan, PlanKind
from etcdmeta.model.snapshot import Snapshot
from etcdmeta.model.unreachable import is_over_a_third
from etcdmeta.placement.active_plans import ActivePlanChanges
from etcdmeta.placement.obstacles import find_obstacles

MAX_SHARDS_PER_PLAN: Final = 100
MAX_BLOCKED_PLANS: Final = 3
"""With so many of its own, ``repair`` sends no further shards to the nodes that block them, and the others wait."""
FURTHER_COPIES_REASON: Final = "further copies (automatic)"
"""The reason of the plans of the service ``replicas``. Their kind is ``replication``, like those of an operator."""


def find_absent_nodes(snapshot: Snapshot) -> set[int]:
    """Returns the ids of the nodes that are down or unreachable."""
    return {node.id for node in snapshot.nodes() if not snapshot.capabilities(node.id).is_reachable}


def describe_outage(snapshot: Snapshot, now: int) -> str:
    """Returns a text such as ``2 of 5 nodes are down`` if more than a third are absent, and "" otherwise.

    The cause is then probably a lost rack or network, so that moving data would make it worse.
    """
    absent, owners = find_absent_nodes(snapshot), snapshot.owner_counts()
    # A dead node that was repaired long ago says nothing about this outage.
    emptied = (node_id for node_id in absent if not owners.get(node_id))
    settled = {node_id for node_id in emptied if 0 < (snapshot.absent_since(node_id) or 0) < now - DAY}
    absent, nodes = absent - settled, len(snapshot.nodes()) - len(settled)
    if not is_over_a_third(len(absent), nodes):
        return ""
    is_any_unreachable = any(snapshot.capabilities(node_id).is_unreachable for node_id in absent)
    return f"{len(absent)} of {nodes} nodes are {'down or unreachable' if is_any_unreachable else 'down'}"


class EarlierPlans(NamedTuple):
    """The active plans of one kind.

    - ``awaited``: one that can still make progress, or is paused. The next plan waits for it.
    - ``blocked``: those of which each remaining move has an obstacle. ``blocking_nodes``: the nodes of these obstacles.
    """

    awaited: MovePlan | None
    blocked: list[MovePlan]
    blocking_nodes: set[int]

    @property
    def are_too_many_blocked(self) -> bool:
        return len(self.blocked) >= MAX_BLOCKED_PLANS


def find_earlier_plans(snapshot: Snapshot, kind: PlanKind, now: int) -> EarlierPlans:
    """Returns the active plans of this kind, divided by whether they are blocked."""
    awaited: MovePlan | None = None
    blocked: list[MovePlan] = []
    blocking_nodes: set[int] = set()
    for plan in snapshot.plans():
        if plan.kind != kind or not plan.is_active:
            continue
        obstacles = find_obstacles(snapshot, plan, now)
        left = {move.shard_id for move in snapshot.plan_moves(plan.id) if not is_settled(snapshot, plan, move)}
        if not obstacles or left.difference(*(obstacle.shard_ids for obstacle in obstacles)):
            awaited = awaited or plan
        else:
            blocked.append(plan)
            blocking_nodes.update(obstacle.node_id for obstacle in obstacles if obstacle.node_id)
    return EarlierPlans(awaited, blocked, blocking_nodes)


def is_plan_of_further_copies(plan: MovePlan) -> bool:
    return plan.kind == PlanKind.REPLICATION and plan.reason == FURTHER_COPIES_REASON


def find_automatic_moves(snapshot: Snapshot, node_ids: Collection[int]) -> dict[int, MovePlan]:
    """Returns the active plans of ``tiering`` and ``replicas``, by the id of each of their shards on these nodes.

    No operator has started them, so a drain waits for them, instead of ending without these shards.
    """
    busy = {shard_id: snapshot.plan(plan_id) for shard_id, plan_id in ActivePlanChanges(snapshot).busy_shards.items()}
    return {
        shard_id: plan
        for shard_id, plan in busy.items()
        if plan.kind == PlanKind.TIERING or is_plan_of_further_copies(plan)
        if any(map(snapshot.shard(shard_id).owner, node_ids))
    }
