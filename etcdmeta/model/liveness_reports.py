"""How soon an agent writes its liveness record again.

Every cache receives every record. If all agents reported each commit, or anything else that they all notice at the same
moment, the events that etcd sends would grow with the square of the nodes. So in a large cluster only a few agents
report their generation and their clock. For the other changes the agents take turns, which limits the writes of the
whole cluster. Only what another node must act on at once does not wait.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Sequence, Sized
from enum import Enum, auto
from typing import Final

from etcdmeta.model.disks import DiskLevel, level_of
from etcdmeta.model.durations import SECOND
from etcdmeta.model.entities import DiskUsage, Liveness
from etcdmeta.model.load import is_busy

MAX_NODES_OF_SMALL_CLUSTER: Final = 20
"""With the default TTL an agent reports every 5 s at most, so this many stay within the routine rate without turns."""
WITNESSES: Final = 5
"""So many live nodes, those with the lowest ids, tell the others the time."""


class Urgency(Enum):
    """When a changed record is written. In a small cluster, that is half a TTL after the last write at the latest."""

    NONE = auto()
    """Nobody needs this from each node of a large cluster. There it only goes along with the next write."""
    ROUTINE = auto()
    """In a large cluster the agent waits for its turn."""
    SOON = auto()
    """Likewise, but these turns are shorter. They matter when the same thing happens to all nodes."""
    AT_ONCE = auto()
    """Routing, placement or plans depend on it."""


_TURN_LENGTHS: Final = {Urgency.ROUTINE: SECOND // 4, Urgency.SOON: SECOND // 40}


def urgency_of_change(stored: Liveness, new: Liveness) -> Urgency:
    """How soon ``new`` must replace the record in etcd."""
    if not stored.has_same_problems(new) or _is_urgent_disk_change(stored.disk, new.disk):
        return Urgency.AT_ONCE
    if new.clock_report != stored.clock_report:
        return Urgency.AT_ONCE  # only a prompt answer tells another node the time
    if new.clock and not stored.clock:
        return Urgency.AT_ONCE  # the node takes the place of a witness, whose time retention needs
    if new.other_etcd != stored.other_etcd:
        return Urgency.AT_ONCE  # it keeps an etcd that was left read-only
    if new.generation < stored.generation:
        return Urgency.SOON  # etcd was restored
    if new.cache_age and not stored.cache_age:
        # Its further course is routine. If all caches lag because etcd is overloaded, more reports would keep it so.
        return Urgency.SOON
    if is_busy(new.load) != is_busy(stored.load):
        return Urgency.SOON
    # Old interruptions are dropped from the record, but its readers ignore them anyway.
    passing_fields = {"generation": stored.generation, "clock": stored.clock, "interruptions": stored.interruptions}
    rest = new.model_copy(update=passing_fields)
    if rest == stored:
        return Urgency.NONE
    routine_fields = {"cache_age": stored.cache_age, "load": stored.load}
    return Urgency.ROUTINE if rest.model_copy(update=routine_fields) == stored else Urgency.SOON


def _is_urgent_disk_change(stored: DiskUsage | None, new: DiskUsage | None) -> bool:
    if stored is None or new is None:
        return stored != new
    if level_of(stored) != level_of(new):
        return True
    # The next rebalance waits for a measurement that includes the last moves and deletions.
    return level_of(new) is DiskLevel.ABOVE_HIGH and new.revision > stored.revision


def is_large_cluster(nodes: Sized) -> bool:
    """Whether the rules for a large cluster apply. ``nodes``: those that have a liveness record, or are expected to."""
    return len(nodes) > MAX_NODES_OF_SMALL_CLUSTER


def speaks_for_cluster(live_node_ids: Sequence[int], node_id: int) -> bool:
    """Whether a node reports what all nodes would report alike. In a large cluster, only those with the lowest ids do.

    ``live_node_ids`` must be sorted.
    """
    return not is_large_cluster(live_node_ids) or node_id <= live_node_ids[WITNESSES - 1]


def time_until_turn(live_node_ids: Sequence[int], node_id: int, now: int, urgency: Urgency = Urgency.ROUTINE) -> int:
    """Nanoseconds from ``now`` to the next turn of the node's agent. ``live_node_ids`` must be sorted.

    The turns follow the order of the ids, and need no coordination. If clocks differ, some turns coincide, but each
    agent still has only one in each round.
    """
    place = bisect_left(live_node_ids, node_id)
    is_listed = place < len(live_node_ids) and live_node_ids[place] == node_id
    turns = len(live_node_ids) if is_listed else len(live_node_ids) + 1
    turn_length = _TURN_LENGTHS[urgency]
    return (place * turn_length - now) % (turns * turn_length)
