"""Checks the arguments that are a number of seconds, such as a timeout."""

from __future__ import annotations

import math
from numbers import Real

from etcdmeta.errors import InvalidInput


def check_seconds(seconds: float, name: str = "timeout") -> float:
    """Returns the seconds. Raises `InvalidInput` if they are not a number."""
    if not is_number(seconds):
        raise InvalidInput(
            f"invalid {name}: {seconds!r}",
            value=seconds,
            rule="it is a number of seconds",
            remedy=f"for example {name}=5",
        )
    return seconds


def check_optional_seconds(seconds: float | None, name: str = "timeout") -> float | None:
    return None if seconds is None else check_seconds(seconds, name)


def is_number(value: object) -> bool:
    """NaN does not count, because such a deadline never passes."""
    return isinstance(value, (float, int, Real)) and not math.isnan(value)  # `Real` alone is slow
