"""Sizes in bytes as people write them, such as ``8GiB``."""

from __future__ import annotations

import re
from fractions import Fraction
from typing import Final

from etcdmeta.errors import InvalidInput
from etcdmeta.model.names import format_size
from etcdmeta.model.size_record import to_size

AnySize = str | int
"""A number of bytes, or text such as ``"1GiB"``."""

MAX_SIZE: Final = 2**63 - 1
"""The largest size that a setting can have. Programs in other languages can read it as a signed number."""

_SIZE_PATTERN: Final = re.compile(r"([0-9]{1,19}(?:\.[0-9]{1,9}(?= ?[KMGT]))?) ?(B|KiB|MiB|GiB|TiB)?", re.IGNORECASE)
"""A number and an optional unit. A fraction needs a unit above bytes."""
_SIZE_UNITS: Final = {"": 1, "b": 1, "kib": 1 << 10, "mib": 1 << 20, "gib": 1 << 30, "tib": 1 << 40}
_SIZE_RULE: Final = "a size is above 0: a whole number of bytes, or a number with KiB, MiB, GiB or TiB"


def parse_size(text: str, *, remedy: str = "write it as 8589934592 or 8GiB") -> int:
    """Parses a number of bytes such as ``8589934592``, ``8GiB`` or ``1.5 GiB``. Raises `InvalidInput`, also for 0."""
    match = _SIZE_PATTERN.fullmatch(text.strip())
    size = int(Fraction(match[1]) * _SIZE_UNITS[(match[2] or "").lower()]) if match else 0
    if size < 1:
        raise InvalidInput(f"{text[:60]!r} is not a valid size", value=text[:60], rule=_SIZE_RULE, remedy=remedy)
    return size


def to_size_setting(value: AnySize | None) -> int | None:
    """Converts the argument for a size that can be turned off. ``off`` becomes 0. Raises `InvalidInput`."""
    remedy = "write it as 1GiB or 500MiB; off removes the setting"
    if value is None:
        return None
    if isinstance(value, str):
        return 0 if value.lower() == "off" else parse_size(value, remedy=remedy)
    size = to_size(value)
    if size is None:
        raise InvalidInput(f"{value!r} is not a valid size", value=value, rule=_SIZE_RULE, remedy=remedy)
    return size


def format_size_setting(size: int | None) -> str:
    """Formats a size that can be turned off: ``1.0 GiB``, or ``off`` for 0 and None."""
    return format_size(size) if size else "off"


def format_exact_size(size: int) -> str:
    """Formats a size for a command, such as ``1536MiB``. `parse_size` gives the same number."""
    unit = next((unit for unit in ("TiB", "GiB", "MiB", "KiB") if size % _SIZE_UNITS[unit.lower()] == 0), "")
    return f"{size // _SIZE_UNITS[unit.lower()]}{unit}"
