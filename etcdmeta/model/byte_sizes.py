"""Sizes in bytes as people write them, such as ``8GiB``."""

from __future__ import annotations

import re
from typing import Final

from etcdmeta.errors import InvalidInput

AnySize = str | int

MAX_SIZE: Final = 2**63 - 1
"""The largest size that a setting can have. Programs in other languages can read it as a signed number."""

_SIZE_PATTERN: Final = re.compile(r"([0-9]{1,19}) ?(B|KiB|MiB|GiB|TiB)?", re.IGNORECASE)
_SIZE_UNITS: Final = {"": 1, "b": 1, "kib": 1 << 10, "mib": 1 << 20, "gib": 1 << 30, "tib": 1 << 40}
_SIZE_RULE: Final = "a size is a whole number of bytes above 0, or such a number with KiB, MiB, GiB or TiB"


def parse_size(text: str, *, remedy: str = "write it as 8589934592 or 8GiB") -> int:
    """Parses a number of bytes such as ``8589934592`` or ``8GiB``. Raises `InvalidInput`, also for 0."""
    match = _SIZE_PATTERN.fullmatch(text.strip())
    size = int(match[1]) * _SIZE_UNITS[(match[2] or "").lower()] if match else 0
    if size < 1:
        raise InvalidInput(f"{text[:60]!r} is not a valid size", value=text[:60], rule=_SIZE_RULE, remedy=remedy)
    return size


def to_size_setting(value: AnySize | None) -> int | None:
    """Converts the argument for a size that can be turned off. ``off`` becomes 0. Raises `InvalidInput`."""
    remedy = "write it as 1GiB or 1536MiB, or turn it off with off"
    if isinstance(value, bool):
        raise InvalidInput(f"{value} is not a valid size", value=value, rule=_SIZE_RULE, remedy=remedy)
    if not isinstance(value, str):
        return value
    return 0 if value.lower() == "off" else parse_size(value, remedy=remedy)
