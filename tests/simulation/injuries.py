"""`Injury`: which points of a shard the damage has hit. All others must stay on every serving owner."""

import math
from collections import defaultdict

from etcdmeta.demo.census import assign_points
from tests.points_campaign.questions import parse_point

_DELETABLE = "gone"
"""The measurements of the lane ``delete`` begin with this."""


class Injury:
    """All damage to the copies of one shard, from the first until all its owners are sound again.

    ``may_lack_rows``: some damage has left no trace, or has hit the last copy. Only then may a read or another copy
    lack the points that were hit.
    """

    def __init__(self, group, shard_id):
        self.group, self.shard_id = group, shard_id
        self.times = defaultdict(set)
        """Those of the rows that were hit, by the id of the node."""
        self.undeleted = set()
        """The ids of the nodes that have lost tombstones, or have got erased rows back."""
        self.may_lack_rows = False
        self.ended_at = math.inf

    def find_excused(self, points, node_id=None):
        """Those that a read or this node may lack, or may have although they are deleted."""
        node_ids = list(self.times) if self.may_lack_rows else [node_id]
        times = set().union(*(self.times.get(each, ()) for each in node_ids))
        hit = {point for point in points if parse_point(point).time in times}
        if self.undeleted.intersection(node_ids):
            hit |= find_deletable(points)
        return assign_points(hit, [self.group])[self.shard_id,]


def find_deletable(points):
    return {point for point in points if point.startswith(_DELETABLE)}
