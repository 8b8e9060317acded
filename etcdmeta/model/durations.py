"""Durations: integer nanoseconds, with the text formats of InfluxQL and Go.

InfluxQL writes ``30d``, ``1h30m`` and ``INF``, which is stored as 0 and means "forever" for a retention policy. Go
writes ``168h0m0s`` and ``1.5s``. A number without a unit is in nanoseconds.
"""

from __future__ import annotations

import re
from datetime import timedelta
from typing import Any, Final, Self, TypeVar

from pydantic import GetCoreSchemaHandler, GetJsonSchemaHandler
from pydantic_core import core_schema

from etcdmeta.errors import InvalidDuration

NANOSECOND: Final = 1
MICROSECOND: Final = 1_000
MILLISECOND: Final = 1_000_000
SECOND: Final = 1_000_000_000
MINUTE: Final = 60 * SECOND

_MAX_NANOSECONDS: Final = 2**63 - 1
_MAX_TEXT_LENGTH: Final = 100
_EXAMPLES: Final = "write it as 30d, 1h30m, 168h0m0s or INF"
_BARE_NUMBER: Final = re.compile(r"[0-9]{1,100}(\.[0-9]+)?")

_T = TypeVar("_T")

_UNITS: Final = {
    "ns": NANOSECOND,
    "u": MICROSECOND,
    "us": MICROSECOND,
    "µ": MICROSECOND,  # the micro sign …
    "µs": MICROSECOND,
    "μ": MICROSECOND,  # … and the Greek letter: Go accepts both
    "μs": MICROSECOND,
    "ms": MILLISECOND,
    "s": SECOND,
    "m": MINUTE,
    "h": 60 * MINUTE,
    "d": 24 * 60 * MINUTE,
    "w": 7 * 24 * 60 * MINUTE,
}
_NUMBER_AND_UNIT: Final = re.compile(
    r"([0-9]+)(?:\.([0-9]+))?(" + "|".join(sorted(_UNITS, key=len, reverse=True)) + ")",
)


def count_nanoseconds(span: timedelta) -> int:
    """The exact length. The ``Timedelta`` of pandas is a subclass that has nanoseconds beyond the microseconds."""
    microseconds = (span.days * 86_400 + span.seconds) * 1_000_000 + span.microseconds
    nanoseconds: int = getattr(span, "nanoseconds", 0)
    return microseconds * MICROSECOND + nanoseconds


class Duration(int):
    """A duration in nanoseconds, from 0 to 2^63-1. Raises `InvalidDuration` outside of that range.

    Arithmetic returns plain integers, because a difference can be negative.
    """

    __slots__ = ()

    def __new__(cls, nanoseconds: int = 0) -> Self:
        if not 0 <= nanoseconds <= _MAX_NANOSECONDS:
            rule = (
                "a duration is not negative"
                if nanoseconds < 0
                else "the longest duration is 2562047h47m16.854775807s (about 292 years)"
            )
            raise InvalidDuration(
                f"a duration of {nanoseconds} ns is out of range", value=nanoseconds, rule=rule, remedy=_EXAMPLES
            )
        return super().__new__(cls, nanoseconds)

    @classmethod
    def of(cls, value: object) -> Duration:
        """Convert text, integer nanoseconds or a timedelta. Raises `InvalidDuration` for anything else."""
        if isinstance(value, Duration):
            return value
        if isinstance(value, str):
            return cls.parse(value)
        if isinstance(value, timedelta):
            return cls(count_nanoseconds(value))
        if isinstance(value, int) and not isinstance(value, bool):
            return cls(value)
        raise InvalidDuration(
            f"a {type(value).__name__} is not a duration",
            value=value,
            rule="a duration is text, integer nanoseconds or a timedelta",
        )

    @classmethod
    def parse(cls, text: str) -> Duration:
        """Parse InfluxQL or Go text. Raises `InvalidDuration`."""
        if len(text) > _MAX_TEXT_LENGTH:
            raise _syntax_error(text[:_MAX_TEXT_LENGTH] + "…")
        if text.upper() == "INF":
            return cls(0)
        if text.isascii() and text.isdigit():
            return cls._from_parsed(text, int(text))
        if text.startswith("-"):
            raise InvalidDuration(
                f"duration {text!r} is negative", value=text, rule="a duration is not negative", remedy=_EXAMPLES
            )
        total = 0
        position = 0
        while (part := _NUMBER_AND_UNIT.match(text, position)) is not None:
            whole, decimals, unit = part[1], part[2] or "", part[3]
            nanoseconds, remainder = divmod(int(whole + decimals) * _UNITS[unit], 10 ** len(decimals))
            if remainder:
                raise InvalidDuration(
                    f"duration {text!r} has a fraction of a nanosecond",
                    value=text,
                    rule="a duration is a whole number of nanoseconds",
                )
            total += nanoseconds
            position = part.end()
        if position != len(text) or not text:
            raise _syntax_error(text)
        return cls._from_parsed(text, total)

    @classmethod
    def _from_parsed(cls, text: str, nanoseconds: int) -> Duration:
        """The parsed value of ``text``. An error about its range names the text instead of the number."""
        try:
            return cls(nanoseconds)
        except InvalidDuration as invalid:
            raise InvalidDuration(
                f"duration {text!r} is out of range", value=text, rule=invalid.rule, remedy=invalid.remedy
            ) from None

    def __str__(self) -> str:
        """Format as Go does: ``168h0m0s``, ``1.5s``, ``0s``."""
        nanoseconds = int(self)
        if nanoseconds == 0:
            return "0s"
        for unit, name in ((NANOSECOND, "ns"), (MICROSECOND, "µs"), (MILLISECOND, "ms")):
            if nanoseconds < 1000 * unit:
                return _format_decimal(nanoseconds, unit) + name
        minutes, below_a_minute = divmod(nanoseconds, MINUTE)
        hours, minutes = divmod(minutes, 60)
        seconds = _format_decimal(below_a_minute, SECOND) + "s"
        if hours:
            return f"{hours}h{minutes}m{seconds}"
        return f"{minutes}m{seconds}" if minutes else seconds

    def __repr__(self) -> str:
        return f"Duration.parse({self.influxql()!r})"

    def influxql(self) -> str:
        """Format for InfluxQL, in the largest unit that gives a whole number: ``1w``, ``90m``; ``INF`` for 0."""
        nanoseconds = int(self)
        if nanoseconds == 0:
            return "INF"
        for name in ("w", "d", "h", "m", "s", "ms", "u"):
            count, remainder = divmod(nanoseconds, _UNITS[name])
            if not remainder:
                return f"{count}{name}"
        return f"{nanoseconds}ns"

    @classmethod
    def __get_pydantic_core_schema__(cls, source: Any, handler: GetCoreSchemaHandler) -> core_schema.CoreSchema:
        return core_schema.no_info_plain_validator_function(
            cls.of, serialization=core_schema.plain_serializer_function_ser_schema(int)
        )

    @classmethod
    def __get_pydantic_json_schema__(
        cls, schema: core_schema.CoreSchema, handler: GetJsonSchemaHandler
    ) -> dict[str, Any]:
        return {"type": "integer", "minimum": 0, "maximum": _MAX_NANOSECONDS, "description": "nanoseconds"}


HOUR: Final = Duration(60 * MINUTE)
DAY: Final = Duration(24 * HOUR)
WEEK: Final = Duration(7 * DAY)


def needs_duration_unit(number: float) -> bool:
    """Whether a number is unlikely to mean nanoseconds: it would be less than an hour, and no whole seconds."""
    return number < HOUR and number % SECOND != 0


def require_duration_unit(value: _T) -> _T:
    """Return a duration in the form in which it was given. Raises `InvalidDuration` for a number that needs a unit.

    The number may be text. A `Duration` and a timedelta have their unit. Other mistakes are left to the conversion.
    """
    text = str(value).strip()
    if _BARE_NUMBER.fullmatch(text) and needs_duration_unit(float(text)):
        raise InvalidDuration(
            f"duration {text!r} has no unit",
            value=value,
            rule="the units are ns, u, ms, s, m (minutes), h, d and w",
            remedy=f"add the unit, such as {text}s for seconds",
        )
    return value


def parse_typed_duration(text: str, *, allow_forever: bool = True) -> Duration:
    """Parse a duration that a person has written. Raises `InvalidDuration`, also by `require_duration_unit`."""
    text = text.strip()
    duration = Duration.parse(require_duration_unit(text))
    if text.upper() == "INF" and not allow_forever:
        raise InvalidDuration(
            "this duration cannot be INF",
            value=text,
            rule="only a policy lasts forever",
            remedy="write it as 30m or 2d",
        )
    return duration


def _format_decimal(nanoseconds: int, unit: int) -> str:
    """``nanoseconds`` as a number of ``unit``, with as many decimals as necessary."""
    whole, remainder = divmod(nanoseconds, unit)
    if not remainder:
        return str(whole)
    decimals = str(unit + remainder)[1:].rstrip("0")
    return f"{whole}.{decimals}"


def _syntax_error(text: str) -> InvalidDuration:
    return InvalidDuration(
        f"{text!r} is not a duration",
        value=text,
        rule="a duration consists of numbers with the units ns, u, ms, s, m (minutes), h, d or w, or is INF",
        remedy=_EXAMPLES,
    )
