"""`KeyLog`: what a read of one key may return. It knows neither versions nor clocks, and uses no code of the nodes."""

import math
from dataclasses import dataclass


@dataclass(eq=False)
class Change:
    """A write of the line ``point``, or a deletion if that is None. One that has failed never ends.

    ``is_excused``: a read could have lacked earlier changes meanwhile, so this one may be ordered before them.
    """

    point: str | None
    began: float
    ended: float = math.inf
    is_excused: bool = False


class KeyLog:
    def __init__(self):
        self._changes = [Change(None, -math.inf, -math.inf)]

    def begin(self, point, now):
        self._changes.append(Change(point, now))
        return self._changes[-1]

    def list_points(self):
        return {change.point for change in self._changes} - {None}

    def find_allowed(self, began, lost=frozenset()):
        """Returns the lines that a read since that time may have, and None if it may have none.

        ``lost``: the lines that damage has destroyed, or whose tombstones it has.
        """
        certain = [each for each in self._changes if not each.is_excused and each.point not in lost]
        latest = max(each.began for each in certain if each.ended < began)
        return {each.point for each in self._changes if each.ended >= latest or each.point in lost}

    def has_deletion_since(self, began):
        """Whether a deletion is concurrent with a request that has begun at that time."""
        return any(each.point is None and each.ended >= began for each in self._changes)
