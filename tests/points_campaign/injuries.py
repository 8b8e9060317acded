"""What the campaign has done to shards' files, as far as the checker must know it."""

import math
import time
from dataclasses import dataclass, field

from etcdmeta.demo.census import assign_points
from etcdmeta.model.entities import ShardGroup


@dataclass
class Injury:
    """The damage to one copy, from the fault until it has healed. ``victim`` and ``keeper`` are ids of nodes.

    The keeper had an intact and complete copy at the fault. ``may_lack_rows``: nothing on the victim shows that rows
    are gone, so reads and other copies may lack them, too, until the next verification. ``tombstones``: those that
    both had at the fault.
    """

    group: ShardGroup
    shard_id: int
    victim: int
    keeper: int
    may_lack_rows: bool
    tombstones: frozenset[bytes] = frozenset()
    ended_at: float = field(default=math.inf, init=False)

    @property
    def copy(self):
        return self.shard_id, self.victim

    def end(self):
        self.ended_at = time.monotonic()

    def excuses_copy(self, shard_id, node_id):
        """Whether that copy may lack points. One that was made from the victim's does."""
        return self.may_lack_rows and shard_id == self.shard_id and node_id != self.keeper

    def find_excused(self, points):
        """Those that a read may lack, or may have although they are deleted."""
        return assign_points(points, [self.group])[self.shard_id,] if self.may_lack_rows else set()
