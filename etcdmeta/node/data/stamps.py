"""What a coordinator and an owner tell each other about automatic versions (schemas/README.md, "Versions")."""

from __future__ import annotations

from typing import Final, NamedTuple

from etcdmeta import clock
from etcdmeta.model.durations import SECOND

BOUND_LEAD: Final = 2 * SECOND
"""An owner saves a bound this far ahead of a shard's time, so that few writes wait for the disk.

After a restart the bound is the greatest version. A longer lead would keep new versions ahead of the clocks.
"""
MAX_VERSION: Final = 9_200_000_000 * SECOND
"""The limit for automatic versions. It is in the year 2261, and leaves room within 64 bits."""
LATEST_CLOCK: Final = 8_000_000_000 * SECOND
"""A later clock counts as this one, so that a shard's versions can go on growing for decades."""
MEMORY_SECONDS: Final = 600.0
"""The nodes forget the time of a shard that takes no writes for so long. Its versions can then return to the clocks."""


class Stamp(NamedTuple):
    """Comes with rows or tombstones. None of their automatic versions is above ``greatest``.

    A new write also has the ``moment`` of `clock.counter` at which it got its versions, and the ``origin`` of its
    sender's time for the shard. Writes with the same ``sequence``, unless that is 0, have versions in the order of
    their calls, so they need not be compared with each other.
    """

    greatest: int
    moment: int | None = None
    origin: int = 0
    sequence: int = 0


class GreatestVersion(NamedTuple):
    """An owner's answer. ``time`` is the present time of the shard, or 0. It only spares further stamps.

    ``is_complete``: the copy has all acknowledged writes, so no automatic version of theirs is above ``version``.
    """

    version: int
    time: int = 0
    is_complete: bool = True


RULE_UNKNOWN: Final = GreatestVersion(0)
"""Stands for the answer of an owner that keeps no greatest versions. The clocks decide then."""


def find_origin(now: int) -> int:
    """Returns the *origin* of a clock that shows this time now: its time minus that of the monotonic clock."""
    return now - int(clock.monotonic() * SECOND)


def find_time(origin: int) -> int:
    """The inverse of `find_origin`."""
    return origin + int(clock.monotonic() * SECOND)
