"""Works out plans: which shards to move to which nodes.

Each function ``plan_…`` takes a snapshot and returns a `PlanDraft` with the moves. Nothing is stored.
`etcdmeta.commands.plan` stores a plan and carries it out.

- `plan_rebalance` is in `etcdmeta.placement.rebalance`, the other planners in `etcdmeta.placement.planners`.
- `etcdmeta.placement.tiering` moves old shards, and `etcdmeta.placement.overdue_moves` says why some stay.
- `etcdmeta.placement.automatic_plans` says when a service must not start a plan.
- `etcdmeta.placement.layout` has what they share, such as the choice of a node for a new copy.
- `etcdmeta.placement.active_plans` says how running plans will change the owners.
- `etcdmeta.placement.pools` keeps the loads of policies with different node selectors apart.
- `etcdmeta.placement.ranking` has the order of the nodes, and `etcdmeta.placement.disk_forecast` their disks.
- `etcdmeta.placement.plan_space` says whether the moves of a draft or a plan fit on the disks.
- `etcdmeta.placement.past_reliefs` keeps a rebalance from undoing an earlier one that relieved a full disk.
- `etcdmeta.placement.imbalance` tells the screens what a rebalance would help with.
- `etcdmeta.placement.new_groups` chooses the owners of a new shard group.
- `etcdmeta.placement.new_targets` corrects running plans, and `etcdmeta.placement.obstacles` says why one is blocked.
"""

from etcdmeta.placement.imbalance import Relief, UnderusedNode, find_reliefs, find_underused_nodes
from etcdmeta.placement.layout import Balance, LeftOutShard, PlanDraft, measure_balance
from etcdmeta.placement.new_targets import choose_new_targets
from etcdmeta.placement.plan_space import PlannedDisk, forecast_disks
from etcdmeta.placement.planners import (
    choose_first_owners,
    plan_decommission,
    plan_repair,
    plan_replacement,
    plan_replication,
    plan_undo,
)
from etcdmeta.placement.rebalance import plan_rebalance

__all__ = [
    "Balance",
    "LeftOutShard",
    "PlanDraft",
    "PlannedDisk",
    "Relief",
    "UnderusedNode",
    "choose_first_owners",
    "choose_new_targets",
    "find_reliefs",
    "find_underused_nodes",
    "forecast_disks",
    "measure_balance",
    "plan_decommission",
    "plan_rebalance",
    "plan_repair",
    "plan_replacement",
    "plan_replication",
    "plan_undo",
]
