"""Sizes in bytes as people write them, such as ``8GiB`` or ``500GB``."""

from __future__ import annotations

import re
from fractions import Fraction
from typing import Final

from etcdmeta.errors import InvalidInput
from etcdmeta.model.names import format_size
from etcdmeta.model.size_record import to_size

AnySize = str | int
"""Text such as ``"1GiB"``, or a number of bytes that is 0 or at least 1 MiB."""

MAX_SIZE: Final = 2**63 - 1
"""The largest size that a setting can have. Programs in other languages can read it as a signed number."""
LEAST_WITHOUT_UNIT: Final = 2**20
"""Whoever gives a smaller number probably means megabytes or gigabytes."""

_UNITS: Final = {"B": 1} | {
    prefix + suffix: base**power
    for power, prefix in enumerate("KMGTP", 1)
    for suffix, base in (("B", 1000), ("iB", 1024))
}
"""In ascending order."""
_FACTORS: Final = {"": 1} | {unit.lower(): factor for unit, factor in _UNITS.items()}
_SIZE_PATTERN: Final = re.compile(r"([0-9]{1,19}(?:\.[0-9]{1,9}(?= ?[KMGTP]))?) ?([A-Z]*)", re.IGNORECASE | re.ASCII)
"""A number and an optional unit. A fraction needs a unit above bytes."""
_SIZE_RULE: Final = "a size is above 0, in B, in KB, MB, GB, TB or PB (powers of 1000), or in KiB to PiB (of 1024)"


class ByteSize(int):
    """A number of bytes whose unit is beyond doubt, however small it is."""

    __slots__ = ()


def parse_size(text: str, *, remedy: str = "write it as 500MB, 1.5GB or 8GiB") -> ByteSize:
    """Parses a size such as ``8589934592``, ``10gb`` or ``1.5 GiB``. Raises `InvalidInput`, also for 0."""
    match = _SIZE_PATTERN.fullmatch(text.strip())
    number, unit = match.groups() if match else ("0", "")
    size = int(Fraction(number) * _FACTORS.get(unit.lower(), 0))
    if size < 1:
        if unit and (prefix := unit.upper().removesuffix("I")) + "iB" in _UNITS:
            remedy = f"write {number}{prefix}B or {number}{prefix}iB"
        raise InvalidInput(f"{text[:60]!r} is not a valid size", value=text[:60], rule=_SIZE_RULE, remedy=remedy)
    if not unit and size < LEAST_WITHOUT_UNIT:
        raise InvalidInput(
            f"size {size} has no unit",
            value=size,
            rule="a number alone counts bytes, and is at least 1 MiB",
            remedy=f"add the unit, such as {size}MB, {size}GB or {size}GiB; {size}B if you mean bytes",
        )
    return ByteSize(size)


def to_size_setting(value: AnySize | None) -> int | None:
    """Converts the argument for a size that can be turned off. ``off`` becomes 0. Raises `InvalidInput`."""
    remedy = "write it as 500MB, 1.5GB or 8GiB; off removes the setting"
    if value is None or isinstance(value, ByteSize):
        return value
    if isinstance(value, str):
        return 0 if value.lower() == "off" else parse_size(value, remedy=remedy)
    size = to_size(value)
    if size is None:
        raise InvalidInput(f"{value!r} is not a valid size", value=value, rule=_SIZE_RULE, remedy=remedy)
    return size and parse_size(str(size), remedy=remedy)


def format_size_setting(size: int | None) -> str:
    """Formats a size that can be turned off: ``1.0 GiB``, or ``off`` for 0 and None."""
    return format_size(size) if size else "off"


def describe_size_setting(size: int) -> str:
    """Like `format_size_setting`, with the exact size first if that rounds it: ``10GB (9.3 GiB)``."""
    shown = format_size_setting(size)
    return shown if not size or parse_size(shown) == size else f"{format_exact_size(size)} ({shown})"


def format_exact_size(size: int) -> str:
    """Formats a size for a command, such as ``1536MiB``. `parse_size` gives the same number."""
    unit = next(unit for unit in reversed(_UNITS) if size % _UNITS[unit] == 0)
    return f"{size // _UNITS[unit]}{unit}"
