"""The last steps of a rebalance, which give each node its share of the hot copies and of all copies.

An owner moves if its node is still at least as loaded as the target afterwards, and the target's disk stays within the
`levelling_limit`. A node that an earlier plan has relieved is no target. The fullest nodes come first, so that nearly
every move is needed. In rare cases, exchanging several owners could still level the loads by one.
"""

from __future__ import annotations

import heapq
from collections import Counter, defaultdict
from collections.abc import Callable, Iterable, Sequence

from etcdmeta.model.node_preferences import Unmatched
from etcdmeta.placement.layout import ClusterLayout, NodeTest, ShardPlacement
from etcdmeta.placement.ranking import NodeLoads, Rank
from etcdmeta.placement.rebalance_rules import find_zone_gain, group_by_owner, has_room

_HasPart = Callable[[ShardPlacement], NodeTest]
"""Like `ClusterLayout.make_part_test`."""


def level_loads(layout: ClusterLayout, hottest_first: Sequence[ShardPlacement]) -> None:
    """Levels each pool among its matching nodes, and the copies for which those are too few among the others."""
    written_groups = layout.hot_groups | layout.precreated_groups
    written = _group_by_pool(placement for placement in layout.placements.values() if placement.group in written_groups)
    for unmatched, placements in _group_by_pool(hottest_first).items():
        pool = layout.pools[unmatched]
        has_shares = bool(pool.shares)
        _Leveller(layout, pool.matching, placements, written[unmatched], has_shares=has_shares).level()
        if not unmatched or not pool.matching.targets:
            continue  # Without any matching node, the selector may be a mistake, which must not scatter the shards.
        # Any other misplaced copy only waits for room, and would move twice.
        lacking_nodes = [each for each in placements if layout.wanted_owners(each) > len(pool.matching.targets)]
        _Leveller(layout, pool.others, lacking_nodes, written[unmatched], has_shares=has_shares).level()


def _group_by_pool(placements: Iterable[ShardPlacement]) -> defaultdict[Unmatched, list[ShardPlacement]]:
    by_pool = defaultdict[Unmatched, list[ShardPlacement]](list)
    for placement in placements:
        by_pool[placement.unmatched].append(placement)
    return by_pool


class _Leveller:
    """Levels the hot copies, the precreated ones, and all owners, until no move improves any of the three.

    Owners move only between the targets of ``loads``. ``written``: the pool's hot and precreated shards, also those
    that cannot move. ``has_shares``: whether a group can give a node several shards.
    """

    def __init__(
        self,
        layout: ClusterLayout,
        loads: NodeLoads,
        hottest_first: Sequence[ShardPlacement],
        written: Sequence[ShardPlacement],
        *,
        has_shares: bool,
    ) -> None:
        self._layout = layout
        self._loads = loads
        self._placements = hottest_first
        self._has_shares = has_shares
        hot = [placement for placement in written if placement.group in layout.hot_groups]
        precreated = [placement for placement in written if placement.group in layout.precreated_groups]
        self._written_loads = [self._count_copies(hot), self._count_copies(precreated)]
        self._loads_by_group = {
            placement.group: loads
            for loads, placements in zip(self._written_loads, (hot, precreated), strict=True)
            for placement in placements
        }

    def _count_copies(self, placements: Iterable[ShardPlacement]) -> NodeLoads:
        layout = self._layout
        copies = Counter(node for placement in placements for node in placement.planned_nodes)
        return NodeLoads(copies, layout.gated_nodes.intersection(self._loads.targets), layout.weights, layout.zones)

    def level(self) -> None:
        self._level_written_copies()
        while True:
            if self._has_shares:
                # An uneven cold group is better than a needless move of a shard that is being written.
                not_hot = [
                    placement for placement in self._placements if placement.group not in self._layout.hot_groups
                ]
                self._level_shares(self._loads, not_hot)
                self._level_shares(self._loads, self._placements)
            else:
                self._level(self._loads, self._placements, self._layout.make_part_test)
            if not self._level_written_copies():
                return

    def _level_shares(self, loads: NodeLoads, placements: Sequence[ShardPlacement]) -> bool:
        """Levels first within the nodes' parts of each group, and then beyond them.

        A group from before the weights can have too few shards for the shares. Returns whether any owner has moved.
        """
        mean_load = loads.mean_load()

        def has_enough(placement: ShardPlacement) -> NodeTest:
            has_part = self._layout.make_part_test(placement)
            # A node that got more than its share now would have to pass another shard on later.
            return lambda node: loads.load(node) >= mean_load or has_part(node)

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
        owned = group_by_owner(placements, loads.targets)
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
        layout = self._layout
        size = layout.disks.size_of(placement)
        return any(
            layout.can_get_copy(placement, taker) and has_room(layout, size, node, taker)
            for taker in loads.find_takers(node)
        )

    def _rank_target_with_room(
        self, loads: NodeLoads, placement: ShardPlacement, node: int, has_part: _HasPart
    ) -> Rank | None:
        """The best target whose disk has room. One that improves the spread over the zones may be fuller."""
        layout = self._layout
        too_full: set[int] = set()
        while target := layout.rank_best_target(placement, loads, node, too_full, has_part=has_part(placement)):
            if has_room(layout, layout.disks.size_of(placement), node, target.node):
                return target
            if find_zone_gain(layout, placement, node, target) > 0:
                return target
            too_full.add(target.node)
        return None

    def _is_improvement(self, loads: NodeLoads, placement: ShardPlacement, node: int, target: Rank) -> bool:
        gain = find_zone_gain(self._layout, placement, node, target)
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


def _never(_placement: ShardPlacement) -> NodeTest:
    return lambda _node: False
