"""Formats single values as text: sizes, times and owners."""

from __future__ import annotations

import math
from datetime import UTC, datetime, timedelta
from functools import lru_cache

from etcdmeta.model.durations import SECOND
from etcdmeta.model.entities import CopyProgress
from etcdmeta.model.health import NodeAvailability, OwnerDetails, TotalCopyProgress, format_seconds
from etcdmeta.model.names import format_size as format_size  # noqa: PLC0414 - screens get all formats here
from etcdmeta.model.times import format_time


def format_rate(bytes_per_second: int | None) -> str:
    """``12 MiB/s``; "" for None."""
    return "" if bytes_per_second is None else f"{format_size(bytes_per_second)}/s"


def describe_copy(copy: CopyProgress | TotalCopyProgress | None) -> list[str]:
    """``43 %``, ``12 MiB/s``, ``4 min left``: what is known of the progress."""
    if copy is None:
        return []
    facts = [] if copy.fraction is None else [f"{to_percent(copy.fraction)} %"]
    if copy.bytes_per_second:
        facts.append(format_rate(copy.bytes_per_second))
    if copy.seconds_left is not None:
        facts.append(f"{format_seconds(copy.seconds_left)} left")
    return facts


def format_owner_words(owner: OwnerDetails) -> str:
    """``n1:active``, ``n3:copying:43%``, ``n4:active:down``, ``n5:active:full``."""
    text = f"n{owner.node_id}:{owner.shown_status}"
    if owner.progress is not None and owner.progress.fraction is not None:
        text += f":{to_percent(owner.progress.fraction)}%"
    if owner.availability in (NodeAvailability.DOWN, NodeAvailability.GONE):
        text += f":{owner.availability}"
    if owner.impairment:
        text += f":{owner.impairing_problem.kind if owner.impairing_problem else owner.impairment}"
    return text


def to_percent(fraction: float) -> int:
    """Convert to percent, rounded down: only what is complete shows 100 %."""
    return int(fraction * 100)


_EPOCH = datetime(1970, 1, 1, tzinfo=UTC)
_DAY_SECONDS = 86_400


def format_optional_time(nanoseconds: int | None) -> str:
    """The time in RFC 3339 format; "" for None."""
    return "" if nanoseconds is None else format_time(nanoseconds)


def format_time_to_second(nanoseconds: int) -> str:
    """The time in RFC 3339 format, without fractions of a second: ``2026-11-25T11:00:00Z``."""
    return format_time(nanoseconds // SECOND * SECOND)


@lru_cache(maxsize=4096)
def format_period(start: int, end: int) -> str:
    """``2026-11-09 – 2026-11-16``. Hours and minutes are shown if one of the times is not midnight (UTC)."""
    first, last = _to_datetime(start), _to_datetime(end)
    if start % (_DAY_SECONDS * SECOND) == 0 and end % (_DAY_SECONDS * SECOND) == 0:
        return f"{first:%F} – {last:%F}"
    if first.date() == last.date():
        return f"{first:%F %R} – {last:%R}"
    return f"{first:%F %R} – {last:%F %R}"


@lru_cache(maxsize=4096)
def format_period_start(start: int) -> str:
    """``2026-11-09``: the beginning of a period, if there is no room for the end."""
    first = _to_datetime(start)
    if start % (_DAY_SECONDS * SECOND) == 0:
        return f"{first:%F}"
    return f"{first:%F %R}"


def format_age(seconds: float) -> str:
    """``0.1 s``, ``40 s``, ``6 min``: below 10 seconds with one decimal."""
    return f"{seconds:.1f} s" if seconds < 10 else format_seconds(seconds)


def describe_lag(seconds: float) -> str:
    """``0.1 s behind``, for the age of a snapshot, which is infinite if it is unknown."""
    return f"{format_age(seconds)} behind" if math.isfinite(seconds) else "age unknown"


def _to_datetime(nanoseconds: int) -> datetime:
    return _EPOCH + timedelta(seconds=nanoseconds // SECOND)
