"""The automatic versions that a node gives to points (schemas/README.md, "Versions")."""

from __future__ import annotations

import secrets
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import NamedTuple

from etcdmeta import clock
from etcdmeta.model.durations import MILLISECOND, SECOND
from etcdmeta.node.data.stamps import (
    BOUND_LEAD,
    LATEST_CLOCK,
    MEMORY_SECONDS,
    GreatestVersion,
    Stamp,
    find_origin,
    find_time,
)
from etcdmeta.replication import Destination

MAX_LEAD = 10 * SECOND
"""More than the time can go back among clocks that agree. A larger step is the correction of a wrong clock."""
_MIN_OFFSET = MILLISECOND
"""A write takes longer, so a smaller one would spare no stamp. It would only cost the write its sequence."""


class Reservation(NamedTuple):
    """The ``versions`` of a write by the node's clock, before any shard's offset. `Stamp` describes the rest.

    ``versions_origin`` is that of a clock which has shown the first version, and errs upwards. ``clock_origin`` errs
    downwards. So a pause of the thread never looks like an offset.
    """

    versions: range
    versions_origin: int
    clock_origin: int
    moment: int
    sequence: int


class Versions:
    """They follow the time ``now``, and increase from point to point. Belongs to one thread."""

    def __init__(self, now: Callable[[], int]) -> None:
        self._now = now
        self._next = 0
        self._sequence = _draw_sequence()

    def reserve(self, count: int) -> int:
        """Returns the first of ``count`` consecutive versions."""
        return self.reserve_for_write(count).versions.start

    def reserve_for_write(self, count: int) -> Reservation:
        monotonic, now = find_time(0), min(self._now(), LATEST_CLOCK)
        # If the versions stayed ahead after a correction, they would take further shards with them.
        if self._next > now + MAX_LEAD:
            self._next, self._sequence = now, _draw_sequence()
        first = max(now, self._next)
        self._next = first + count
        return Reservation(
            range(first, self._next), first - monotonic, find_origin(now), clock.counter(), self._sequence
        )


def _draw_sequence() -> int:
    return secrets.randbits(62)


class ShardTimes:
    """The time of each shard that this node writes to, as far as its owners have told it.

    It runs on with the monotonic clock. As a difference from the node's clock, it would repeat each jump of that.
    """

    def __init__(self) -> None:
        self._origins: dict[int, int] = {}
        self._used: set[int] = set()
        self._next_sweep = 0.0

    def learn(self, shard_id: int, answer: GreatestVersion) -> None:
        """Advances the shard's time to that of an answer. Its version may be a bound, and so counts for 2 s less."""
        if (now := clock.monotonic()) >= self._next_sweep:
            self._origins = {used: self._origins[used] for used in self._used}
            self._used, self._next_sweep = set(), now + MEMORY_SECONDS
        origin = find_origin(max(answer.time, answer.version - BOUND_LEAD))
        self._origins[shard_id] = max(origin, self._origins.get(shard_id, origin))
        self._used.add(shard_id)

    def find_origin(self, shard_id: int, own: int) -> int:
        """Returns the origin of the shard's time, or ``own`` if the shard is not ahead of that."""
        origin = self._origins.get(shard_id, own)
        return origin if origin >= own + _MIN_OFFSET else own


@dataclass(slots=True)
class ShardStamp:
    """For one try in one shard: all owners get the reserved versions plus ``shift``, the least of which is ``first``.

    ``answers``, and the ``owners`` that have given them: by the id of the node.
    """

    shift: int
    first: int
    stamp: Stamp
    answers: dict[int, GreatestVersion] = field(default_factory=dict)
    owners: dict[int, Destination] = field(default_factory=dict)

    def note_answer(self, owner: Destination, answer: GreatestVersion) -> None:
        """Keeps the first complete one. The answer to a repeated send may count later writes."""
        if (earlier := self.answers.get(owner.node_id)) is None or not earlier.is_complete:
            self.answers[owner.node_id], self.owners[owner.node_id] = answer, owner


class WriteVersions:
    """The automatic versions of one write in each shard. They never decrease, so its later points win.

    ``found``: by the id of the shard, its greatest version at the beginning of the write. Any greater one is of a
    concurrent write, so nothing is sent again for that.
    """

    def __init__(self, reservation: Reservation, times: ShardTimes) -> None:
        self.found: dict[int, int] = {}
        self._reservation = reservation
        self._times = times
        self._shifts: dict[int, int] = {}

    def stamp(self, shard_id: int) -> ShardStamp:
        versions, versions_origin, clock_origin, moment, sequence = self._reservation
        offset = self._times.find_origin(shard_id, versions_origin) - versions_origin
        shift = self._shifts[shard_id] = max(offset, self._shifts.get(shard_id, 0))
        origin = self._times.find_origin(shard_id, clock_origin)
        stamp = Stamp(versions[-1] + shift, moment, origin, sequence=0 if shift else sequence)
        return ShardStamp(shift, versions.start + shift, stamp)

    def find_below(self, shard_id: int) -> int:
        """Returns the version just below those that the write has in a shard, or would have without a shift."""
        return self._reservation.versions.start + self._shifts.get(shard_id, 0) - 1

    def raise_above(self, shard_id: int, version: int) -> None:
        """Makes the write's next stamps in this shard greater than the version."""
        self._times.learn(shard_id, GreatestVersion(version))
        self._shifts[shard_id] = max(version + 1 - self._reservation.versions.start, self._shifts.get(shard_id, 0))
