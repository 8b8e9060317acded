"""Refuses the times of a deletion that probably lack a unit or ``now()``.

InfluxQL counts numbers and durations from 1970. But ``-1h`` is how Flux and Graphite spell "an hour ago", and many
programs count in milliseconds. As a start, such a time selects the whole history. As an end, it selects nothing.
"""

from __future__ import annotations

from enum import Enum, auto
from typing import Final, NamedTuple

from etcdmeta.errors import InvalidQuery
from etcdmeta.model.times import format_time

TIME_REMEDY: Final = "write it like '2026-01-05T12:00:00Z', '2026-01-05', now() - 1h or 1767614400s"

_YEAR: Final = 365 * 24 * 3600 * 10**9
_SMALL_TIMES: Final = range(-59, 1_000_001)
"""These are no recent date in any unit, and no age in seconds. They occur in trials, and in ``time > 0``."""
_LONGEST_AGE: Final = 10 * _YEAR
"""A longer duration is probably a date in seconds, such as 1767614400s."""
_YEAR_1980: Final = 315_532_800 * 10**9
"""Each doubtful time is before this one."""


class Spelling(Enum):
    """What a time begins with, before any duration is added to it."""

    DATE = auto()
    """Also ``now()``."""
    NUMBER = auto()
    DURATION = auto()


class WrittenTime(NamedTuple):
    """A time in a statement."""

    nanoseconds: int
    spelling: Spelling

    @property
    def is_doubtful(self) -> bool:
        """Whether its author has probably meant a recent time."""
        if self.nanoseconds in _SMALL_TIMES:
            return False
        if self.spelling is Spelling.DURATION:
            return self.nanoseconds <= _LONGEST_AGE
        if self.spelling is Spelling.NUMBER:
            return abs(self.nanoseconds) < _YEAR
        # A program that takes milliseconds for nanoseconds also prints a date in 1970.
        return 0 < self.nanoseconds < _YEAR


def check_start(start: WrittenTime, end: int) -> None:
    """Raises `InvalidQuery` if a doubtful start would delete recent points."""
    if start.is_doubtful and end > _YEAR_1980:
        raise _refusal("begins", start, "if you do mean that time, add AND time < '1980-01-01'")


def make_end_refusal(end: WrittenTime) -> InvalidQuery:
    """Returns the error for a doubtful end before all points of the database."""
    return _refusal("ends", end, "the database has no points of that time")


def _refusal(verb: str, time: WrittenTime, advice: str) -> InvalidQuery:
    what = f"a range that {verb} at {format_time(time.nanoseconds)}"
    return InvalidQuery(
        f"cannot delete by {what}",
        value=what,
        rule="numbers and durations count from 1970, not from now, and a number without a unit is nanoseconds",
        remedy=f"{TIME_REMEDY}; {advice}",
    )
