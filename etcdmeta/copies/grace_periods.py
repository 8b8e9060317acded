"""How long a node has run without owning each shard of which it has files. "Leftover files" in schemas/README.md."""

from __future__ import annotations

import logging
import math
import threading
from collections.abc import Callable, Collection, Iterable, Mapping
from pathlib import Path
from typing import NamedTuple

from etcdmeta.copies.context import JobContext
from etcdmeta.copies.file_inventory import find_unowned
from etcdmeta.copies.grace_file import LastLook, SavedPeriod, SavedPeriods, read_periods, write_periods
from etcdmeta.copies.job import NodeJob, Sleep, Urgency
from etcdmeta.model.durations import SECOND
from etcdmeta.model.snapshot import Snapshot
from etcdmeta.records.codec import parse_group
from etcdmeta.store import MetaStore
from etcdmeta.store.listeners import Publication

log = logging.getLogger(__name__)

_FOREVER_SECONDS = 100 * 365 * 86_400
"""The record calls a longer grace period endless, because its end might not fit into 64 bits."""
_SAVES_PER_PERIOD = 20
_LONGEST_PAUSE_SECONDS = 60.0
"""Between two saves. A crash loses the time since the last one."""


def to_nanoseconds(grace: float) -> int | None:
    """None if the period is endless."""
    return max(0, round(grace * SECOND)) if grace < _FOREVER_SECONDS else None


class _Period(NamedTuple):
    """``start`` is in seconds of the monotonic clock. ``end`` is only for screens: nanoseconds since 1970.

    The node has not been an owner between the start and the shard's ``last_attempt``. See `SavedPeriod`.
    """

    start: float
    end: int | None
    last_attempt: int | None


class _Periods(NamedTuple):
    last_look: LastLook
    by_shard: Mapping[int, _Period]


class UnownedShards:
    """Finds the shards that the node has not owned while it has run for ``grace`` seconds.

    Only the monotonic clocks of its processes measure that time, so a wrong system clock has no effect. The time begins
    again after a restore. One thread at a time may use this, and any other may call `describe`.
    """

    def __init__(self, store: MetaStore, node_id: int, grace: float, monotonic: Callable[[], float]) -> None:
        self.grace = grace
        self._store = store
        self._node_id = node_id
        self._monotonic = monotonic
        self._running_since = monotonic()
        self._periods = _Periods(LastLook(cluster_id=0, node_id=node_id, epoch=0, generation=0), {})

    @property
    def epoch(self) -> int:
        """The cluster's epoch when the node last looked at its files. 0 before the first look."""
        return self._periods.last_look.epoch

    def resume(self, saved: SavedPeriods, current: Snapshot) -> None:
        """Continues the periods of an earlier process, before the first look.

        ``current`` must come from a linearizable read.

        A node becomes an owner only by a commit that raises the shard's ``last_attempt``, and never of a shard that is
        gone. So that commit ends a saved period before the node takes any data.
        """
        now, then = self._describe_look(current), saved.last_look
        if (now.cluster_id, now.node_id) != (then.cluster_id, then.node_id):
            return
        if now.epoch != then.epoch or now.generation < then.generation:
            return  # etcd was restored, so attempts may repeat.
        attempts = _read_last_attempts(current, self._node_id, [period.shard_id for period in saved.periods])
        unchanged = [period for period in saved.periods if (period.shard_id, period.last_attempt) in attempts.items()]
        # After a crash, the proof has to wait for the end of the old lease. It covers that time, too.
        waited = self._monotonic() - self._running_since
        extended = [period._replace(seconds=period.seconds + waited) for period in unchanged]
        self._periods = _Periods(now, self._continue_from_now(extended))

    def find_expired(self, shard_ids: Collection[int], followed: Snapshot | None = None) -> list[int]:
        """Returns those of the shards whose grace period is over. It begins for new ones, and ends for all others.

        The caller has passed all shards to `forget` that the node has owned before the snapshot ``followed``.
        """
        snapshot = self._store.latest()
        look = self._describe_look(snapshot)
        unowned = (find_unowned(snapshot, self._node_id, shard_ids) if look.epoch else None) or set()
        # After a restore of etcd, all periods begin again.
        running = self._periods.by_shard if look.epoch == self.epoch else {}
        continued = _read_last_attempts(followed or snapshot, self._node_id, unowned.intersection(running))
        by_shard = {i: running[i]._replace(last_attempt=last_attempt) for i, last_attempt in continued.items()}
        new = _read_last_attempts(snapshot, self._node_id, unowned - by_shard.keys())
        by_shard |= self._continue_from_now(SavedPeriod(i, 0.0, last_attempt) for i, last_attempt in new.items())
        self._periods, now = _Periods(look, by_shard), self._monotonic()
        return [shard_id for shard_id, period in by_shard.items() if now - period.start >= self.grace]

    def forget(self, shard_ids: Collection[int]) -> None:
        """The node has owned these shards again, if only for a moment."""
        if shard_ids:
            kept = {i: period for i, period in self._periods.by_shard.items() if i not in shard_ids}
            self._periods = self._periods._replace(by_shard=kept)

    def delete_at(self, shard_id: int) -> int | None:
        """When the shard's grace period ends, as a time of day. None if it has not begun, or never ends."""
        period = self._periods.by_shard.get(shard_id)
        return None if period is None else period.end

    def find_next_end(self, expired: Collection[int]) -> float:
        """When the first of the other periods ends, by the monotonic clock. Infinite if none is running."""
        starts = (period.start for i, period in self._periods.by_shard.items() if i not in expired)
        return min(starts, default=math.inf) + self.grace

    def describe(self) -> SavedPeriods:
        periods, now = self._periods, self._monotonic()
        saved = [SavedPeriod(i, now - period.start, period.last_attempt) for i, period in periods.by_shard.items()]
        return SavedPeriods(periods.last_look, saved)

    def _describe_look(self, snapshot: Snapshot) -> LastLook:
        cluster = snapshot.cluster
        cluster_id, epoch = (0, 0) if cluster is None else (cluster.cluster_id, cluster.epoch)
        return LastLook(cluster_id, self._node_id, epoch, snapshot.generation)

    def _continue_from_now(self, periods: Iterable[SavedPeriod]) -> dict[int, _Period]:
        """Reads the clocks once, so that periods with the same seconds have the same end, and are listed as one."""
        now, time_of_day, length = self._monotonic(), self._store.internal.clock.now(), to_nanoseconds(self.grace)
        by_shard = {}
        for period in periods:
            end = None if length is None else time_of_day + max(0, length - round(period.seconds * SECOND))
            by_shard[period.shard_id] = _Period(now - period.seconds, end, period.last_attempt)
        return by_shard


def _read_last_attempts(snapshot: Snapshot, node_id: int, shard_ids: Collection[int]) -> dict[int, int | None]:
    """Leaves out the shards that the node owns. One that the metadata does not have gets None."""
    attempts: dict[int, int | None] = dict.fromkeys(shard_ids)
    tables = snapshot.tables
    for group_id in {tables.shards.get(shard_id) for shard_id in shard_ids}:
        if group_id is None or (row := tables.groups.get(group_id)) is None:
            continue
        value, _, _, database_id, policy_id = row
        if tables.policy(database_id, policy_id) is None:
            continue
        for shard in parse_group(snapshot.decoder.keep_shards(value, attempts)).shards:
            if shard.id not in attempts:
                continue
            attempts[shard.id] = shard.last_attempt
            if any(owner.node_id == node_id for owner in shard.owners):
                del attempts[shard.id]
    return attempts


class GraceSaving(NodeJob):
    """Keeps the node's grace periods in a file, so that a restart or a crash does not begin them again."""

    NAME = "saving the grace periods"

    def __init__(self, context: JobContext, unowned: UnownedShards, path: Path) -> None:
        super().__init__(context)
        self._unowned = unowned
        self._path = path
        self._lock = threading.Lock()
        """The thread of a cancelled step may still be writing when the job closes."""
        self._is_file_empty = False
        """Whether the file exists, and has no period. An idle node then writes nothing."""
        self._problem: str | None = None

    async def load(self) -> SavedPeriods | None:
        """Returns the periods that an earlier process has saved. None if there are none."""
        saved = await self._context.threads.run(read_periods, self._path)
        self._is_file_empty = saved is not None and not saved.periods
        return saved if saved is not None and saved.periods else None

    def notice(self, _publication: Publication) -> Urgency:
        return Urgency.NONE

    async def step(self) -> Sleep:
        await self._context.threads.run(self._save)
        pause = min(self._unowned.grace / _SAVES_PER_PERIOD, _LONGEST_PAUSE_SECONDS)
        return Sleep(max(pause, self._context.times.check))

    async def close(self) -> None:
        await self._context.threads.run(self._save)

    def _save(self) -> None:
        with self._lock:
            self._save_if_needed()

    def _save_if_needed(self) -> None:
        """Writes the file, except before the first look, which would lose its periods, and on a missing disk."""
        saved = self._unowned.describe()
        if not saved.last_look.epoch or (self._is_file_empty and not saved.periods):
            return
        if self._context.find_disk_problem():
            return
        try:
            write_periods(self._path, saved)
        except OSError as error:
            if saved.periods and error.strerror != self._problem:
                log.warning("cannot write %s, so a restart would delay deletions: %s", self._path, error.strerror)
                self._problem = error.strerror
        else:
            self._is_file_empty, self._problem = not saved.periods, None
