"""How soon an agent writes its liveness record again.

Every cache receives every record. If all agents reported their generation after each commit, the events that etcd sends
would grow with the square of the nodes. So in a large cluster the agents take turns with their routine reports, and
all of them together write `ROUTINE_REPORTS_PER_SECOND` at most. Anything that an operator or another node acts on is
not routine, and does not wait for a turn.
"""

from __future__ import annotations

from collections.abc import Collection
from enum import Enum, auto
from typing import Final

from etcdmeta.model.disks import DiskLevel, level_of
from etcdmeta.model.durations import SECOND
from etcdmeta.model.entities import DiskUsage, Liveness
from etcdmeta.model.load import is_busy

ROUTINE_REPORTS_PER_SECOND: Final = 4
MAX_AGENTS_WITHOUT_TURNS: Final = 20
"""With the default TTL an agent reports every 5 s at most, so this many stay within the rate without turns."""
_TURN_LENGTH: Final = SECOND // ROUTINE_REPORTS_PER_SECOND


class Urgency(Enum):
    """When a changed record is written."""

    ROUTINE = auto()
    """Like `SOON`, but in a large cluster the agent also waits for its turn."""
    SOON = auto()
    """Half a TTL after the last write."""
    AT_ONCE = auto()
    """Routing, placement or plans depend on it."""


def urgency_of_change(stored: Liveness, new: Liveness) -> Urgency:
    """How soon ``new`` must replace the record in etcd."""
    if not stored.has_same_problems(new) or _is_urgent_disk_change(stored.disk, new.disk):
        return Urgency.AT_ONCE
    if new.clock_report != stored.clock_report:
        return Urgency.AT_ONCE  # only a prompt answer tells another node the time
    if new.other_etcd != stored.other_etcd:
        return Urgency.AT_ONCE  # it keeps an etcd that was left read-only
    if new.generation < stored.generation:
        return Urgency.SOON  # etcd was restored
    if _is_notable_age_change(stored.cache_age, new.cache_age):
        return Urgency.SOON
    if is_busy(new.load) != is_busy(stored.load):
        return Urgency.SOON
    routine_fields = {
        "generation": stored.generation,
        "cache_age": stored.cache_age,
        "clock": stored.clock,
        "load": stored.load,
    }
    return Urgency.ROUTINE if new.model_copy(update=routine_fields) == stored else Urgency.SOON


def _is_urgent_disk_change(stored: DiskUsage | None, new: DiskUsage | None) -> bool:
    if stored is None or new is None:
        return stored != new
    if level_of(stored) != level_of(new):
        return True
    # The next rebalance waits for a measurement that includes the last moves and deletions.
    return level_of(new) is DiskLevel.ABOVE_HIGH and new.revision > stored.revision


def _is_notable_age_change(stored: int, new: int) -> bool:
    """Whether a cache has fallen behind, has caught up, or has doubled or halved its age.

    An age grows every second. If all caches lag because etcd is overloaded, reports of each step would keep it so.
    """
    return stored != new and max(stored, new) >= 2 * min(stored, new)


def agents_take_turns(live_node_ids: Collection[int]) -> bool:
    """Whether routine reports wait for a turn. ``live_node_ids``: the nodes that have a liveness record."""
    return len(live_node_ids) > MAX_AGENTS_WITHOUT_TURNS


def time_until_turn(live_node_ids: Collection[int], node_id: int, now: int) -> int:
    """Nanoseconds from ``now`` to the next turn of the node's agent.

    The turns follow the order of the ids, and need no coordination. If clocks differ, some turns coincide, but each
    agent still has only one in each round.
    """
    others = [other for other in live_node_ids if other != node_id]
    place = sum(other < node_id for other in others)
    round_length = (len(others) + 1) * _TURN_LENGTH
    return (place * _TURN_LENGTH - now) % round_length
