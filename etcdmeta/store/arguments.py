"""Converts arguments as people write them: durations and the values of enums."""

from __future__ import annotations

from datetime import timedelta
from enum import StrEnum
from typing import TYPE_CHECKING, TypeVar

from etcdmeta.consensus.interrupts import LazyModule
from etcdmeta.errors import (
    InvalidDuration,
    InvalidInput,
)
from etcdmeta.model.durations import Duration, parse_typed_duration, require_duration_unit

if TYPE_CHECKING:
    from etcdmeta.commands import catalog as commands
else:
    commands = LazyModule("etcdmeta.commands.catalog")  # defining all commands takes 30 ms; many processes only read


AnyDuration = str | int | Duration | timedelta


E = TypeVar("E", bound=StrEnum)


def to_duration(value: AnyDuration) -> Duration:
    """``value``: text as in InfluxQL or Go, nanoseconds, or a timedelta. Raises `InvalidDuration`."""
    if isinstance(value, str):
        return parse_typed_duration(value)
    if isinstance(value, timedelta | bool):
        return Duration.of(value)
    try:
        is_in_range = 0 <= value < 2**63
    except (TypeError, OverflowError):  # The latter is what NumPy's timedelta64 raises.
        rule = "a duration is text, integer nanoseconds or a timedelta"
        raise InvalidDuration(f"invalid duration: {value!r}", value=value, rule=rule) from None
    if not is_in_range:
        raise InvalidDuration(
            f"invalid duration: {value} ns", value=value, rule="a duration is 0 (forever) to 2^63-1 nanoseconds"
        )
    return Duration(value)


def to_optional_duration(value: AnyDuration | None) -> Duration | None:
    """Converts a setting of a policy. Unlike `to_duration`, it also applies `require_duration_unit` to an integer."""
    return None if value is None else to_duration(require_duration_unit(value))


def to_move_after(value: AnyDuration | None) -> Duration | None:
    """Like `to_optional_duration`, and ``off`` is 0."""
    is_off = isinstance(value, str) and value.lower() == "off"
    return Duration(0) if is_off else to_optional_duration(value)


def parse_enum(enum: type[E], text: str) -> E:
    """The member of an enumeration with this value, ignoring case. Raises `InvalidInput`."""
    for member in enum:
        if member.value.lower() == text.lower():
            return member
    raise InvalidInput(f"invalid value {text!r}", value=text, rule=f"allowed values are {', '.join(enum)}")
