"""The planner that rebalances the cluster.

It applies the rule of `ClusterLayout.choose_target` to the existing owners, one after the other, in four steps:

1. An owner moves if another node is in a zone with fewer owners of the shard.
2. Nodes above the high watermark give up shards until they are expected at the low one.
3. Between nodes that use the gate, the hot copies are levelled, and then the precreated ones.
4. All owners are levelled. A node gives up its cold shards first, then precreated ones, and hot ones last. Otherwise
   new nodes would get all writes. Among cold shards, the newest move first, because the others expire sooner.

To level, an owner moves if its node is still at least as loaded as the target afterwards, and the target's disk stays
within the `levelling_limit`. A node that an earlier plan has relieved is no target. The fullest nodes come first, so
that nearly every move is needed. In rare cases, exchanging several owners could still level the loads by one.
"""

from __future__ import annotations

import heapq
from collections import Counter, defaultdict
from collections.abc import Callable, Sequence

from etcdmeta.model.disks import HIGH_WATERMARK, LOW_WATERMARK, DiskLevel, level_of
from etcdmeta.model.entities import ZONE_LABEL
from etcdmeta.model.plans import PlanKind
from etcdmeta.model.snapshot import Snapshot
from etcdmeta.model.states import REPLICA_STATUSES, OwnerStatus
from etcdmeta.placement.disk_forecast import is_measuring
from etcdmeta.placement.layout import ClusterLayout, PlanDraft, ShardPlacement
from etcdmeta.placement.ranking import NodeLoads, Rank, Trouble

_HasPart = Callable[[ShardPlacement, int], bool]
"""Like `ClusterLayout.has_part_of_group`."""


def plan_rebalance(snapshot: Snapshot, *, zone_label: str = ZONE_LABEL, now: int | None = None) -> PlanDraft:
    """Spreads the owners of each shard over the zones, relieves full disks, and gives each node its share.

    Only live nodes that accept new shards take part. Owners on other nodes stay. So do owners that are copying, leaving
    or failed, and shards that an active plan moves. A node with a storage problem gets no shards.

    ``now`` (nanoseconds) decides which shards are hot. Without it, hot copies are not levelled, and the oldest shards
    move first.
    """
    layout = ClusterLayout(snapshot, zone_label, now=now)
    placements = _find_movable_shards(layout)
    hottest_first = _spread_and_relieve(layout, placements)
    _Leveller(layout, hottest_first).level()
    for placement in placements:
        _record_moves(layout, placement)
    return layout.to_draft(PlanKind.REBALANCE)


def add_relief(layout: ClusterLayout) -> None:
    """Adds the moves of the first two steps of `plan_rebalance` to a layout. Levelling takes much longer."""
    placements = _find_movable_shards(layout)
    _spread_and_relieve(layout, placements)
    for placement in placements:
        _record_moves(layout, placement)


def _find_movable_shards(layout: ClusterLayout) -> list[ShardPlacement]:
    return [placement for placement in layout.placements.values() if _can_move(layout, placement)]


def _spread_and_relieve(layout: ClusterLayout, placements: Sequence[ShardPlacement]) -> list[ShardPlacement]:
    """Returns the placements with the hottest first."""
    for placement in placements:
        if len({layout.zone_of(node) for node in placement.planned_nodes}) < len(placement.planned_nodes):
            _spread_over_zones(layout, placement)
    ranks = _rank_written_groups(layout)
    hottest_first = sorted(placements, key=lambda placement: -ranks.get(placement.group, 0))
    _relieve_disks(layout, hottest_first)
    return hottest_first


def _rank_written_groups(layout: ClusterLayout) -> dict[int, int]:
    """Returns 2 for each hot group, and 1 for each precreated one, by id. Without a time, the rank is a group's end."""
    if layout.now is not None:
        return dict.fromkeys(layout.precreated_groups, 1) | dict.fromkeys(layout.hot_groups, 2)
    snapshot = layout.snapshot
    policies = [policy for database in snapshot.databases() for policy in database.policies()]
    tables = (snapshot.tables.policy(policy.database.id, policy.id) for policy in policies)
    return {group_id: end for table in tables if table is not None for _, end, group_id in table.serving}


def _can_move(layout: ClusterLayout, placement: ShardPlacement) -> bool:
    """Whether the shard can be moved. Otherwise it is left out of the draft."""
    if not layout.can_plan_moves(placement):
        return False
    if not layout.has_source(placement):
        layout.leave_out(placement, layout.why_no_source(placement))
        return False
    return True


def _movable_owners(layout: ClusterLayout, placement: ShardPlacement) -> list[int]:
    """Returns the active owners on nodes that take part. Owners that this plan has added can move on."""
    return [
        node
        for node in sorted(placement.planned_nodes - placement.catching_up)
        if node in layout.target_nodes and placement.owners.get(node, OwnerStatus.ACTIVE) in REPLICA_STATUSES
    ]


def _zone_gain(layout: ClusterLayout, placement: ShardPlacement, node: int, target: Rank | None) -> int:
    """Above 0 if a move would improve the spread over the zones. Below 0 if it would harm it, or must not be made."""
    if target is None or target.trouble is not Trouble.NONE:
        return -1
    return layout.owners_per_zone(placement, node)[layout.zone_of(node)] - target.owners_in_zone


def _spread_over_zones(layout: ClusterLayout, placement: ShardPlacement) -> None:
    while owners := _movable_owners(layout, placement):
        node = layout.choose_owner_to_remove(placement, owners)
        target = layout.rank_best_target(placement, node)
        if target is None or _zone_gain(layout, placement, node, target) <= 0:
            return
        layout.change_owners(placement, node, target.node)


# --- Full disks


def _relieve_disks(layout: ClusterLayout, hottest_first: Sequence[ShardPlacement]) -> None:
    """Files that wait for their deletion count as gone. Otherwise each further plan would take more shards away."""
    snapshot, disks = layout.snapshot, layout.disks
    nodes = [
        node
        for node in sorted(layout.target_nodes)
        if level_of(snapshot.disk_usage(node)) is DiskLevel.ABOVE_HIGH
        if disks.final_fraction(node) > HIGH_WATERMARK and not is_measuring(snapshot, node)
        if disks.least_fraction(node) < HIGH_WATERMARK  # otherwise other files fill the disk, and no move helps
    ]
    if not nodes:
        return

    def grows_and_can_move(placement: ShardPlacement) -> bool:
        is_written = placement.group in layout.hot_groups or placement.group in layout.precreated_groups
        return is_written and placement.planned_nodes <= layout.gated_nodes

    # The last ones move first. Shards that are written would fill the disk again.
    owned = _sort_by_owner(layout, sorted(hottest_first, key=grows_and_can_move))
    while nodes:
        node = max(nodes, key=disks.final_fraction)
        goal = LOW_WATERMARK if disks.least_fraction(node) < LOW_WATERMARK else HIGH_WATERMARK
        if owned[node] and disks.final_fraction(node) > goal:
            _move_for_relief(layout, owned[node].pop(), node)
        else:
            nodes.remove(node)


def _move_for_relief(layout: ClusterLayout, placement: ShardPlacement, node: int) -> None:
    disks = layout.disks
    excluded: set[int] = set()
    if placement.group in layout.hot_groups:
        if placement.planned_nodes <= layout.gated_nodes:
            excluded = layout.target_nodes - layout.gated_nodes
        elif not disks.final_fraction_without(placement, node) <= HIGH_WATERMARK < disks.final_fraction(node):
            return  # the move can lose points, so it must be the one that relieves the node
    target = layout.rank_best_target(placement, node, excluded)
    if target is None or _zone_gain(layout, placement, node, target) < 0:
        return
    if not target.is_above_low_watermark or disks.final_fraction(node) > HIGH_WATERMARK:
        layout.change_owners(placement, node, target.node)


def _sort_by_owner(
    layout: ClusterLayout, placements: Sequence[ShardPlacement]
) -> defaultdict[int, list[ShardPlacement]]:
    owned: defaultdict[int, list[ShardPlacement]] = defaultdict(list)
    for placement in placements:
        for node in _movable_owners(layout, placement):
            owned[node].append(placement)
    return owned


# --- Equal loads


class _Leveller:
    """Levels the hot copies, the precreated ones, and all owners, until no move improves any of the three."""

    def __init__(self, layout: ClusterLayout, hottest_first: Sequence[ShardPlacement]) -> None:
        self._layout = layout
        self._placements = hottest_first
        self._written_loads = [self._count_copies(groups) for groups in (layout.hot_groups, layout.precreated_groups)]
        hot, precreated = self._written_loads
        self._loads_by_group = dict.fromkeys(layout.hot_groups, hot) | dict.fromkeys(
            layout.precreated_groups, precreated
        )

    def _count_copies(self, groups: set[int]) -> NodeLoads:
        layout = self._layout
        placements = [placement for placement in layout.placements.values() if placement.group in groups]
        copies = Counter(node for placement in placements for node in placement.planned_nodes)
        return NodeLoads(copies, layout.target_nodes & layout.gated_nodes, layout.weights, layout.zones)

    def level(self) -> None:
        self._level_written_copies()
        while True:
            if self._layout.has_shares:
                # An uneven cold group is better than a needless move of a shard that is being written.
                not_hot = [
                    placement for placement in self._placements if placement.group not in self._layout.hot_groups
                ]
                self._level_shares(self._layout.loads, not_hot)
                self._level_shares(self._layout.loads, self._placements)
            else:
                self._level(self._layout.loads, self._placements, self._layout.has_part_of_group)
            if not self._level_written_copies():
                return

    def _level_shares(self, loads: NodeLoads, placements: Sequence[ShardPlacement]) -> bool:
        """Levels first within the nodes' parts of each group, and then beyond them.

        A group from before the weights can have too few shards for the shares. Returns whether any owner has moved.
        """
        mean_load = loads.mean_load()

        def has_enough(placement: ShardPlacement, node: int) -> bool:
            # A node that got more than its share now would have to pass another shard on later.
            return loads.load(node) >= mean_load or self._layout.has_part_of_group(placement, node)

        has_moved = self._level(loads, placements, has_enough, is_strict=True)
        return self._level(loads, placements, _never) or has_moved

    def _level_written_copies(self) -> bool:
        has_moved = False
        for loads in self._written_loads:
            placements = [placement for placement in self._placements if self._written_loads_of(placement) is loads]
            has_moved |= self._level_shares(loads, placements)
        return has_moved

    def _written_loads_of(self, placement: ShardPlacement) -> NodeLoads | None:
        """None if the shard is cold, or if a move could lose points that are written meanwhile."""
        loads = self._loads_by_group.get(placement.group)
        return loads if loads is not None and placement.planned_nodes <= self._layout.gated_nodes else None

    def _level(
        self, loads: NodeLoads, placements: Sequence[ShardPlacement], has_part: _HasPart, *, is_strict: bool = False
    ) -> bool:
        """``is_strict``: a node for which ``has_part`` is true gets nothing. Returns whether any owner has moved."""
        rounds = 0
        while self._level_once(loads, placements, has_part, is_strict):
            rounds += 1
        return rounds > 0

    def _level_once(
        self, loads: NodeLoads, placements: Sequence[ShardPlacement], has_part: _HasPart, is_strict: bool
    ) -> bool:
        """Moves owners away from the fullest nodes, the last placements first. Returns whether any has moved."""
        if not any(any(loads.find_takers(node)) for node in loads.targets):
            return False
        owned = _sort_by_owner(self._layout, placements)
        fullest = [(-loads.load_with_one_less(node), node) for node in owned]
        heapq.heapify(fullest)
        has_moved = False
        while fullest:
            _, node = heapq.heappop(fullest)
            while owned[node] and any(loads.find_takers(node)):
                placement = owned[node].pop()
                if not self._has_taker(loads, placement, node):
                    continue
                target = self._rank_target_with_room(loads, placement, node, has_part)
                if target is None or (is_strict and target.has_part_of_group):
                    continue
                if self._is_improvement(loads, placement, node, target):
                    self._move(placement, node, target.node)
                    heapq.heappush(fullest, (-loads.load_with_one_less(node), node))
                    has_moved = True
                    break
        return has_moved

    def _has_taker(self, loads: NodeLoads, placement: ShardPlacement, node: int) -> bool:
        """A quick test before all nodes are ranked, because the emptiest nodes often have the shard or no room."""
        return any(
            self._layout.can_get_copy(placement, taker) and self._has_room(taker, placement, node)
            for taker in loads.find_takers(node)
        )

    def _has_room(self, target: int, placement: ShardPlacement, old_owner: int) -> bool:
        if target in self._layout.relieved_nodes:
            return False
        disks = self._layout.disks
        return disks.has_room_to_level(target, disks.size_of(placement), old_owner)

    def _rank_target_with_room(
        self, loads: NodeLoads, placement: ShardPlacement, node: int, has_part: _HasPart
    ) -> Rank | None:
        """The best target whose disk has room. One that improves the spread over the zones may be fuller."""
        layout = self._layout
        too_full: set[int] = set()
        while target := layout.rank_best_target(placement, node, too_full, loads=loads, has_part=has_part):
            if self._has_room(target.node, placement, node):
                return target
            if _zone_gain(layout, placement, node, target) > 0:
                return target
            too_full.add(target.node)
        return None

    def _is_improvement(self, loads: NodeLoads, placement: ShardPlacement, node: int, target: Rank) -> bool:
        gain = _zone_gain(self._layout, placement, node, target)
        if gain != 0:
            return gain > 0
        if not loads.has_too_many(node, target.node):
            return False
        written = self._loads_by_group.get(placement.group)
        if written is None or not written.targets:
            return True
        # Levelling all owners must not undo the levelling of the written ones, or plans would move shards to and fro.
        return not written.would_get_worse(node, target.node)

    def _move(self, placement: ShardPlacement, node: int, target: int) -> None:
        self._layout.change_owners(placement, node, target)
        if written := self._loads_by_group.get(placement.group):
            written.change(node, -1)
            written.change(target, 1)


def _never(_placement: ShardPlacement, _node: int) -> bool:
    return False


def _record_moves(layout: ClusterLayout, placement: ShardPlacement) -> None:
    """Records the moves from the initial to the planned owners. Pairs nodes of the same zone if possible."""
    initial = placement.initial_nodes
    removed, added = sorted(initial - placement.planned_nodes), sorted(placement.planned_nodes - initial)
    for node in removed:
        added.sort(key=lambda other: (layout.zone_of(other) != layout.zone_of(node), other))
        layout.record_move(placement, node, added.pop(0))
