"""When a node of a large cluster commits a routine report. Nothing here reads a clock; times are in seconds.

Each commit reaches every cache. A new shard group or a common start gives all nodes something to report in the same
moment. So each node waits for its own part of a period, and the period grows with the cluster. All nodes together then
report at the same rate, whatever their number is.
"""

from __future__ import annotations

import math

_NODES_WITH_SHORTEST_PERIOD = 30
_GOLDEN_RATIO = (math.sqrt(5) - 1) / 2


def stretch_period(shortest: float, nodes: int) -> float:
    """The period of a report among this many live nodes."""
    return shortest * max(1, nodes / _NODES_WITH_SHORTEST_PERIOD)


def find_phase(node_id: int) -> float:
    """The node's part of a period, from 0 to 1. Any range of ids is spread evenly."""
    return node_id * _GOLDEN_RATIO % 1


class ReportTurn:
    """The turn of one node for one kind of report. It comes once in a period, and a change waits one period at most."""

    def __init__(self, node_id: int) -> None:
        self._phase = find_phase(node_id)
        self._reported_at = -math.inf
        self._due_at: float | None = None
        """It does not move with the period. Otherwise a failure of many nodes would bring many turns forward."""

    def is_due(self, now: float, period: float) -> bool:
        """To be asked only while there is something to report. The wait begins with the first such call."""
        if self._due_at is None:
            self._due_at = max(now + self._phase * period, self._reported_at + period)
        return now >= self._due_at

    @property
    def due_at(self) -> float:
        """Infinite while nothing waits for the turn."""
        return math.inf if self._due_at is None else self._due_at

    def note_report(self, now: float) -> None:
        self._reported_at, self._due_at = now, None
