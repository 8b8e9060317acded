"""`ClusterSize`: the decisions that depend on the number of nodes ("Large clusters" in schemas/README.md).

Every cache receives every write. If all nodes reported what they all notice at the same moment, the events that etcd
sends would grow with the square of the nodes. So in a large cluster a few nodes speak for all, and for the rest the
nodes take turns. A round of turns grows with the nodes, so that together they report at the same rate at any size.
"""

from __future__ import annotations

import math
from bisect import bisect_left
from collections.abc import Callable, Collection, Sequence
from statistics import median_low
from typing import Final

from etcdmeta.model.durations import SECOND
from etcdmeta.model.report_schedule import Pace
from etcdmeta.model.snapshot import Snapshot
from etcdmeta.model.verification_record import MAX_SPANS

MAX_NODES_OF_SMALL_CLUSTER: Final = 20
"""With the default TTL an agent reports every 5 s at most, so this many stay within the routine rate without turns."""
WITNESSES: Final = 5
"""So many live nodes, those with the lowest ids, tell the others the time."""

_TURNS_IN_USUAL_PERIOD = 30
_ROUTINE_TURN, _SOON_TURN = SECOND // 4, SECOND // 40
_SHORTEST_ANSWER_PAUSE_SECONDS, _LONGEST_ANSWER_PAUSE_SECONDS = 0.5, 5.0
_RETURN_TIME_OF_EACH_NODE = SECOND // 5
"""With authentication, each sign-in takes about half of that on one of etcd's cores."""
_SPANS_IN_LARGE_CLUSTER = 32
GOLDEN_RATIO = (math.sqrt(5) - 1) / 2


class ClusterSize:
    """The rules for these nodes, whose ids must be sorted. A time is a float of seconds, or an int of nanoseconds."""

    def __init__(self, node_ids: Sequence[int]) -> None:
        self._node_ids = node_ids

    @classmethod
    def of(cls, snapshot: Snapshot) -> ClusterSize:
        """Counts the nodes that have a liveness record."""
        return cls(snapshot.tables.live_node_ids)

    @classmethod
    def of_members(cls, snapshot: Snapshot) -> ClusterSize:
        """Also counts the nodes that are down. When all start or return together, hardly any looks live at first."""
        return cls([node.id for node in snapshot.nodes()])

    @property
    def nodes(self) -> int:
        """All decisions take the count from here, so that a test can give a few nodes the rules of any size."""
        return len(self._node_ids)

    @property
    def _is_large(self) -> bool:
        return self.nodes > MAX_NODES_OF_SMALL_CLUSTER

    # --- Who reports, and when

    @property
    def max_speakers(self) -> int | None:
        """How many nodes, from the lowest id on, report what all would report alike. None if all do."""
        return WITNESSES if self._is_large else None

    def is_speaker(self, node_id: int) -> bool:
        return self.max_speakers is None or bisect_left(self._node_ids, node_id) < self.max_speakers

    @property
    def delays_reports(self) -> bool:
        """Whether nodes hold back what nobody acts on. Their generations, rates and disks can then be minutes old."""
        return self._is_large

    def report_period(self, usual: float) -> float:
        """With many nodes, five minutes become 10 s for each node, and 5 s become a sixth of a second for each."""
        return usual * max(1, self.nodes / _TURNS_IN_USUAL_PERIOD)

    def pace_in_turns(self, node_id: int, period: float, *, is_soon: bool = False) -> Pace | None:
        """Once in a period, and only after the node's own part of it. None if the nodes need no turns."""
        # The golden ratio spreads any range of ids evenly, even if the nodes are just starting and see few others.
        part = node_id * GOLDEN_RATIO % 1
        return Pace(pause=period, turn=part * period, is_soon=is_soon) if self._is_large else None

    def time_until_liveness_turn(self, node_id: int, time_of_day: int, *, is_soon: bool) -> int:
        """These turns follow the order of the ids. If clocks differ some coincide, but a node has one in a round."""
        if not self._is_large:
            return 0
        place = bisect_left(self._node_ids, node_id)
        is_listed = node_id in self._node_ids[place : place + 1]
        turns = self.nodes if is_listed else self.nodes + 1
        length = _SOON_TURN if is_soon else _ROUTINE_TURN
        return (place * length - time_of_day) % (turns * length)

    @property
    def max_verified_spans(self) -> int:
        """Each `RaiseStartCount` writes their whole record again: to every cache, and into etcd's history."""
        return _SPANS_IN_LARGE_CLUSTER if self._is_large else MAX_SPANS

    # --- Clocks

    @property
    def needs_peer_clock(self) -> bool:
        """Whether retention waits for another node's time. If none has one, the speakers have only just gone down."""
        return self._is_large

    @property
    def avoids_clock_questions(self) -> bool:
        """Whether a node puts up with late records and answers, because all nodes would ask again at once."""
        return self._is_large

    @property
    def question_pause(self) -> int:
        """While etcd is slow, all nodes together repeat one question a second at most."""
        return self.nodes * SECOND

    def answer_pause(self, delay: float) -> float:
        """One answer serves all who ask in this pause. While writes arrive with a delay, more would add to it."""
        pause = min(max(_SHORTEST_ANSWER_PAUSE_SECONDS, 2 * delay), _LONGEST_ANSWER_PAUSE_SECONDS)
        return pause if self._is_large else 0.0

    # --- The load on etcd

    @property
    def has_long_ledger(self) -> bool:
        """Whether the ledger grows every second. Its routine entries are then pruned early, and readers avoid it."""
        return self._is_large

    def pace_of_ledger_read(self, node_id: int) -> Pace:
        """In a large cluster, one node in a second may read the whole ledger."""
        return self.pace_in_turns(node_id, float(self.nodes)) or Pace()

    def ephemeral_check_delay(self, usual: float, random: Callable[[], float]) -> float:
        """A check reads a key of each live node, so the delay grows with them. Caches must not all read together."""
        return usual * self.nodes / MAX_NODES_OF_SMALL_CLUSTER * (0.5 + random()) if self._is_large else usual

    @property
    def return_time(self) -> int:
        """How long etcd may take to give all nodes their leases back."""
        return self.nodes * _RETURN_TIME_OF_EACH_NODE

    # --- Screens

    def shortens_node_table(self, terminal_height: int) -> bool:
        return self._is_large and self.nodes >= terminal_height

    def room_for_repair(self, rooms: Collection[int]) -> int:
        """The bytes that a repair can count on. Among many nodes some disk is always full, and planners avoid it."""
        return median_low(rooms) if self._is_large else min(rooms)
