"""Gives automatic versions to the rows of a batch, for each of their shards (schemas/README.md, "Versions")."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass, field

import pyarrow.compute as pc

from etcdmeta import clock
from etcdmeta.node.asking.routed_rows import RoutedRows
from etcdmeta.node.data.batches import ROW_SCHEMA, Batch, int64, join_batches, replace_column
from etcdmeta.node.data.stamps import BOUND_LEAD, LATEST_CLOCK, MEMORY_SECONDS, GreatestVersion, Stamp, to_nanoseconds


@dataclass(slots=True)
class _ShardClock:
    """``origin``: the shard's time at the moment 0. ``greatest``: of the versions given or heard of."""

    origin: int
    greatest: int = 0
    used_at: float = 0.0


class ShardClocks:
    """The time of each shard that this node writes to. It never goes back, and is at least ``now``.

    It runs on with the monotonic clock. As an offset from ``now``, it would repeat each jump of that clock.
    """

    def __init__(self, now: Callable[[], int]) -> None:
        self._now = now
        self._shards: dict[int, _ShardClock] = {}
        self._next_sweep = 0.0

    def stamp(self, shard_id: int, count: int) -> Stamp:
        """Takes ``count`` consecutive versions."""
        time, moment = min(self._now(), LATEST_CLOCK), clock.monotonic()
        shard = self._advance(shard_id, time, moment)
        time = shard.origin + to_nanoseconds(moment)
        shard.greatest = max(time, shard.greatest + 1) + count - 1
        return Stamp(shard.greatest, moment, time)

    def learn(self, shard_id: int, answer: GreatestVersion) -> None:
        """Makes the next versions greater than the answer's. Only as much as it proves goes into the shard's time."""
        shard = self._advance(shard_id, max(answer.time, answer.version - BOUND_LEAD), clock.monotonic())
        shard.greatest = max(shard.greatest, answer.version)

    def _advance(self, shard_id: int, time: int, moment: float) -> _ShardClock:
        if moment >= self._next_sweep:
            self._next_sweep = moment + MEMORY_SECONDS
            self._shards = {key: each for key, each in self._shards.items() if moment < each.used_at + MEMORY_SECONDS}
        origin = time - to_nanoseconds(moment)
        if (shard := self._shards.get(shard_id)) is None:
            shard = self._shards[shard_id] = _ShardClock(origin)
        shard.origin, shard.used_at = max(shard.origin, origin), moment
        return shard


@dataclass(slots=True)
class ShardStamp:
    """The versions from ``first`` on, and by node id what the owners have answered."""

    first: int
    stamp: Stamp
    answers: dict[int, GreatestVersion] = field(default_factory=dict)

    def note_answer(self, node_id: int, answer: GreatestVersion) -> None:
        """Keeps the first complete one. The answer to a repeated send may count this very write."""
        if (earlier := self.answers.get(node_id)) is None or not earlier.is_complete:
            self.answers[node_id] = answer


class Stamping:
    """One try of a batch. All owners of a shard get the same versions.

    ``checked``: the ids of the shards whose greatest versions this try has found. Later tries have them in
    ``checked_before``, and are above them. A still greater one is of a concurrent write, and causes no further try.
    """

    def __init__(self, clocks: ShardClocks, checked_before: frozenset[int] = frozenset()) -> None:
        self.shards: dict[int, ShardStamp] = {}
        self.checked: set[int] = set()
        self.checked_before = checked_before
        self._clocks = clocks
        self._stamped: dict[tuple[object, ...], Batch] = {}

    def follow(self) -> Stamping:
        """Returns the next try."""
        return Stamping(self._clocks, self.checked_before | self.checked)

    def stamp_rows(self, shard_id: int, parts: Sequence[RoutedRows]) -> tuple[Batch, ShardStamp | None]:
        """Returns the rows to send, and no stamp if they all have their own versions."""
        if not any(part.has_automatic for part in parts):
            return join_batches([part.rows.select(ROW_SCHEMA.names) for part in parts]), None
        positions = parts[0].positions
        if (shard := self.shards.get(shard_id)) is None:
            stamp = self._clocks.stamp(shard_id, len(positions))
            shard = self.shards[shard_id] = ShardStamp(stamp.greatest - len(positions) + 1, stamp)
        if (key := (shard_id, *parts)) not in self._stamped:
            shift = shard.first - positions.start
            self._stamped[key] = join_batches([_fill_versions(part.rows, shift) for part in parts])
        return self._stamped[key], shard


def _fill_versions(rows: Batch, shift: int) -> Batch:
    given, automatic = rows["version"], pc.add(rows["position"], int64(shift))
    versions = automatic if given.null_count == len(given) else pc.coalesce(given, automatic)
    return replace_column(rows.select(ROW_SCHEMA.names), "version", versions)
