"""Points in time: integer nanoseconds since 1970-01-01T00:00:00Z, in the range of InfluxDB 1.x.

Python's datetime has a resolution of microseconds, so it is used for whole seconds only.
"""

from __future__ import annotations

import re
from datetime import UTC, datetime, timedelta
from typing import Final, NamedTuple

from etcdmeta.errors import InvalidDuration, InvalidTime
from etcdmeta.model.durations import MICROSECOND, MILLISECOND, SECOND, Duration, count_nanoseconds, parse_typed_duration

# InfluxDB 1.x reserves the lowest and highest values of int64 (its MinNanoTime and MaxNanoTime).
MIN_TIME: Final = -9223372036854775806
MAX_TIME: Final = 9223372036854775806

YEAR_1971: Final = 365 * 24 * 3600 * SECOND
"""As nanoseconds, a present time in any other unit is before this."""

AnyTime = datetime | int
"""A datetime with a time zone, or nanoseconds since 1970."""

_EPOCH: Final = datetime(1970, 1, 1, tzinfo=UTC)
_PRESENT: Final = range(10**17, 10**19)
"""From 1973 to 2286."""
_MAX_TEXT_LENGTH: Final = 100
_RANGE: Final = "from 1677-09-21T00:12:43.145224194Z to 2262-04-11T23:47:16.854775806Z"
_EXAMPLES: Final = "write it as 2026-11-23T00:00:00Z, 2026-11-23, now, now-2h or integer nanoseconds"
_RFC3339: Final = re.compile(
    r"([0-9]{4})-([0-9]{2})-([0-9]{2})"
    r"(?:[Tt ]([0-9]{2}):([0-9]{2}):([0-9]{2})(?:\.([0-9]{1,9}))?([Zz]|[+-][0-9]{2}:[0-9]{2}))?"
)
_RELATIVE: Final = re.compile(r"now(?:([+-])(.+))?", re.IGNORECASE)
_INTEGER: Final = re.compile(r"[+-]?[0-9]+")


class CalendarTime(int):
    """Nanoseconds since 1970 that were given as a date, so their unit is not in doubt."""

    __slots__ = ()


class OtherUnit(NamedTuple):
    """A unit of time other than nanoseconds, and its length."""

    name: str
    nanoseconds: int


_SECONDS: Final = OtherUnit("seconds", SECOND)
_OTHER_UNITS: Final = (_SECONDS, OtherUnit("milliseconds", MILLISECOND), OtherUnit("microseconds", MICROSECOND))


def guess_other_unit(time: int) -> OtherUnit | None:
    """The unit in which a number is a present time, if that is not nanoseconds."""
    if time >= YEAR_1971 or isinstance(time, CalendarTime):
        return None
    return next((unit for unit in _OTHER_UNITS if int(time) * unit.nanoseconds in _PRESENT), None)


def check_time(nanoseconds: int) -> int:
    """Return the time if InfluxDB can store it. Raises `InvalidTime` otherwise."""
    if MIN_TIME <= nanoseconds <= MAX_TIME:
        return nanoseconds
    raise InvalidTime(f"time {nanoseconds} is out of range", value=nanoseconds, rule=f"times range {_RANGE}")


def to_time(value: AnyTime) -> int:
    """Convert a caller's time into nanoseconds since 1970.

    Raises `InvalidTime` for a datetime without a time zone, and for what is probably seconds: a float, or an integer
    that would be 0.1 to 10 seconds after 1970 began.
    """
    # The NaT of pandas is a datetime without a zone, whose utcoffset raises an error.
    if isinstance(value, datetime) and value.tzinfo is not None and value.utcoffset() is not None:
        return CalendarTime(check_time(count_nanoseconds(value - _EPOCH)))
    if isinstance(value, int) and guess_other_unit(value) != _SECONDS:
        return check_time(value)
    is_like_seconds = isinstance(value, int | float) and abs(value) < 10**10
    remedy = "in Python, use time.time_ns() or datetime.now(UTC)"
    raise InvalidTime(
        f"time {value} looks like seconds" if is_like_seconds else f"invalid time: {value!r}",
        value=value,
        rule="a time is integer nanoseconds since 1970, or a date and time with a time zone",
        remedy=f"multiply seconds by 1000000000; {remedy}" if is_like_seconds else remedy,
    )


def parse_time(text: str, *, now: int) -> int:
    """Parse a time into nanoseconds since 1970. Raises `InvalidTime`.

    Accepts RFC 3339 with up to 9 decimals, a date (midnight UTC), ``now``, ``now-2h``, ``now+1d`` and integer
    nanoseconds. ``now`` is the caller's clock in nanoseconds.
    """
    if len(text) > _MAX_TEXT_LENGTH:
        raise _syntax_error(text[:_MAX_TEXT_LENGTH] + "…")
    if relative := _RELATIVE.fullmatch(text):
        return _check_parsed(text, now + _parse_offset(text, relative[1], relative[2]))
    if _INTEGER.fullmatch(text):
        return _check_parsed(text, int(text))
    if absolute := _RFC3339.fullmatch(text):
        return _check_parsed(text, _parse_rfc3339(text, absolute))
    raise _syntax_error(text)


def parse_typed_time(text: str, *, now: int) -> int:
    """`parse_time` for what a person has written.

    Refuses numbers other than 0 that have fewer than 18 digits. As nanoseconds they are within about three years of
    1970, so they are more likely a date, or seconds, milliseconds or microseconds.
    """
    text = text.strip()
    parsed = parse_time(text, now=now)
    if (relative := _RELATIVE.fullmatch(text)) and relative[2]:
        parse_typed_duration(relative[2], allow_forever=False)
    if _INTEGER.fullmatch(text) and 0 < abs(to_time(parsed)) < 10**17:
        raise InvalidTime(
            f"time {text} is ambiguous: as nanoseconds it is {format_time(parsed)}",
            value=text,
            rule="a number is nanoseconds since 1970, and has at least 18 digits",
            remedy=_EXAMPLES,
        )
    return parsed


def format_time(nanoseconds: int) -> str:
    """Format as RFC 3339 in UTC with as many decimals as necessary: ``2026-11-23T00:00:00.5Z``.

    Raises `InvalidTime` outside of the years 1 … 9999.
    """
    seconds, remainder = divmod(nanoseconds, SECOND)
    try:
        moment = _EPOCH + timedelta(seconds=seconds)
    except OverflowError as overflow:
        raise InvalidTime(
            f"time {nanoseconds} is out of range", value=nanoseconds, rule="a calendar has the years 1 to 9999"
        ) from overflow
    decimals = f".{remainder:09d}".rstrip("0") if remainder else ""
    return f"{moment.replace(tzinfo=None).isoformat()}{decimals}Z"


def _check_parsed(text: str, nanoseconds: int) -> int:
    """`check_time` for the parsed value of ``text``. The error names the text instead of the number."""
    try:
        return check_time(nanoseconds)
    except InvalidTime as invalid:
        raise InvalidTime(f"time {text!r} is out of range", value=text, rule=invalid.rule) from None


def _parse_offset(text: str, sign: str | None, length: str | None) -> int:
    if sign is None or length is None:
        return 0
    try:
        duration = Duration.parse(length)
    except InvalidDuration as invalid:
        raise _syntax_error(text) from invalid
    return duration if sign == "+" else -duration


def _parse_rfc3339(text: str, match: re.Match[str]) -> int:
    year, month, day = int(match[1]), int(match[2]), int(match[3])
    hour, minute, second = (int(match[group] or 0) for group in (4, 5, 6))
    try:
        moment = datetime(year, month, day, hour, minute, second, tzinfo=UTC)
    except ValueError as impossible:
        raise _no_such_time(text, str(impossible)) from impossible
    zone = match[8] or "Z"
    offset = 0
    if zone not in "Zz":
        hours, minutes = int(zone[1:3]), int(zone[4:6])
        if hours > 23 or minutes > 59:
            raise _no_such_time(text, "an offset from UTC is at most 23:59")
        offset = (hours * 60 + minutes) * 60
        if zone[0] == "-":
            offset = -offset
    elapsed = moment - _EPOCH
    seconds = elapsed.days * 86_400 + elapsed.seconds - offset
    return seconds * SECOND + int((match[7] or "").ljust(9, "0"))


def _no_such_time(text: str, rule: str) -> InvalidTime:
    return InvalidTime(f"there is no time {text!r}", value=text, rule=rule, remedy=_EXAMPLES)


def _syntax_error(text: str) -> InvalidTime:
    return InvalidTime(
        f"{text!r} is not a time",
        value=text,
        rule="a time is RFC 3339 with Z or an offset and at most 9 decimals, a date, now ± a duration, or nanoseconds",
        remedy=_EXAMPLES,
    )
