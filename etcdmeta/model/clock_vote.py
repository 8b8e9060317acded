"""Decides which time a node uses, from its own clock and its readings of other nodes' clocks.

Each clock is given as an *origin*: its time minus this process's monotonic clock, in nanoseconds. An origin stays the
same while its clock runs normally, so a reading remains useful long after it was taken.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final, NamedTuple

from etcdmeta.model.durations import SECOND

TOLERANCE: Final = SECOND
"""Clocks agree unless they certainly differ by more than this."""


class Reading(NamedTuple):
    """The range in which the origin of a clock lies. It is as wide as the time from the question to the answer."""

    low: int
    high: int

    @property
    def middle(self) -> int:
        return (self.low + self.high) // 2

    def agrees_with(self, other: Reading) -> bool:
        return self.low - TOLERANCE <= other.high and other.low - TOLERANCE <= self.high

    def confirms(self, origin: int) -> bool:
        return self.agrees_with(Reading(origin, origin))


def find_majority(own: int, readings: Sequence[Reading]) -> Reading | None:
    """A clock with which more than half of all clocks agree, preferably the own one. None if there is none."""
    own_reading = Reading(own, own)
    clocks = [own_reading, *readings]
    for candidate in clocks:
        agreeing = sorted(clock for clock in clocks if clock.agrees_with(candidate))
        if len(agreeing) > 1 and 2 * len(agreeing) > len(clocks):
            return own_reading if own_reading in agreeing else agreeing[len(agreeing) // 2]
    return None


def choose_origin(own: int, so_far: int, readings: Sequence[Reading], *, expects_more: bool) -> int:
    """The origin of the time to use. ``so_far``: the one in use. ``expects_more``: some readings are missing."""
    majority = find_majority(own, readings)
    if majority is not None:
        # Keeping the time in use avoids a step by the uncertainty of the reading.
        return so_far if majority.low <= so_far <= majority.high else majority.middle
    # Without a majority, a clock that has jumped away from the others is more suspect than they are.
    if expects_more or any(reading.confirms(so_far) for reading in readings):
        return so_far
    return own
