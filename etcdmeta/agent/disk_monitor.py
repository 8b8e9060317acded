"""Measures how full the disk of a node's database is, for the node's liveness record.

Each new result costs a write to etcd, which every cache of the cluster gets. So the result changes only if:

- the used space, the database's part of it, or the size of the disk has changed by one percent of the disk;
- the disk has risen above a watermark, or has stayed below one for a minute;
- the usage has become known or unknown;
- the disk is above the high watermark, and the node's list of leftover files is newer than the result. The planner
  subtracts those files from the usage, so it waits for a result that is at least as new as the list.
"""

from __future__ import annotations

import logging
import math
import os
import time
from collections.abc import Callable
from pathlib import Path
from typing import NamedTuple

from etcdmeta.agent.disk_space import FolderWalk, read_space
from etcdmeta.errors import EtcdMetaError, StoreClosed
from etcdmeta.model.disks import DiskLevel, level_of
from etcdmeta.model.entities import DiskUsage
from etcdmeta.model.size_record import DiskReading
from etcdmeta.model.snapshot import Position, Snapshot
from etcdmeta.throttle import Throttle

log = logging.getLogger("etcdmeta.agent")

DISK_REPORT_VARIABLE = "ETCDMETA_DISK_REPORT"
"""``off`` keeps the usage unknown. It is for trials and tests, whose nodes share a disk that may be nearly full. It is
not a flag, because it must also reach a program that embeds its agent."""

SETTLE_SECONDS = 60.0
"""A disk that is only just below a watermark must stay there for so long, because it may hover around it."""
WALK_EVERY_SECONDS = 3600.0
"""Without a change of the used space, the database's part changes only if other files make up for it."""
_RELEVANT_PART = 0.01


def is_disk_report_on() -> bool:
    """Reads `DISK_REPORT_VARIABLE`."""
    value = os.environ.get(DISK_REPORT_VARIABLE) or "on"
    if value not in ("on", "off"):
        log.warning("ignoring %s=%r: it is on or off", DISK_REPORT_VARIABLE, value)
    return value != "off"


class WatchedDisk(NamedTuple):
    """``folder`` is on the disk. ``has_all_shards``: whether the files below it are those of the database."""

    folder: Path
    has_all_shards: bool


def read_disk(disk: WatchedDisk, is_cancelled: Callable[[], bool]) -> DiskReading:
    """Adds up the node's files now, and blocks. `DiskMonitor` is too coarse for the sizes of a small policy."""
    try:
        space, walk = read_space(disk.folder), FolderWalk(disk.folder)
        while not walk.is_finished:
            if is_cancelled():
                return DiskReading()
            walk.step()
    except OSError as error:  # A folder that the node may not read can have shards, too.
        log.info("the sizes of the shards are not compared with the disk: %s", error)
        return DiskReading()
    if walk.has_left_out:
        return DiskReading(walk.total_bytes)  # The shards may be on other disks.
    if disk.has_all_shards:
        return DiskReading(walk.total_bytes, walk.total_bytes)
    return DiskReading(walk.total_bytes, None if space is None else space.used_bytes)


class _Measurement(NamedTuple):
    """``position``: that of the cache before anything in ``usage`` was measured."""

    usage: DiskUsage
    position: Position


class DiskMonitor:
    """Keeps the latest result that is worth a write. The agent's `DiskWatch` calls `look`.

    ``snapshot`` returns the cache's latest one. ``on_change`` is called, in any thread, when `usage` has a new result.
    """

    def __init__(
        self,
        disk: WatchedDisk,
        node_id: int,
        snapshot: Callable[[], Snapshot],
        on_change: Callable[[], None],
        monotonic: Callable[[], float] = time.monotonic,
    ) -> None:
        self._folder = disk.folder
        self._database = _DatabaseSize(disk.folder, monotonic) if disk.has_all_shards else None
        self._node_id = node_id
        self._snapshot = snapshot
        self._on_change = on_change
        self._monotonic = monotonic
        self._published: _Measurement | None = None
        self._lower_since = math.inf  # since when the disk is below a watermark that the result is above
        self._problem = ""
        self._is_closed = False

    def usage(self) -> DiskUsage | None:
        """The result to publish; None if the usage is unknown. Thread-safe, and never waits."""
        published = self._published
        return None if published is None else published.usage

    def look(self) -> None:
        """Blocks, and the calls must not overlap. Does nothing after `close`."""
        if self._is_closed:
            return
        try:
            self._update(self._snapshot())
        except StoreClosed:
            pass  # the agent stops
        except EtcdMetaError as error:
            self.forget(error.message)
        except OSError as error:
            self.forget(error.strerror or str(error))

    def forget(self, problem: str) -> None:
        """The usage is unknown until a look succeeds. Never waits, and may be called while a look hangs."""
        if problem != self._problem:
            log.warning("the usage of the disk is unknown: cannot measure %s: %s", self._folder, problem)
        self._problem = problem
        self._publish(None)

    def close(self) -> None:
        """Ends the walk through the database's files. Never waits."""
        self._is_closed = True
        self._database = None

    def _publish(self, measurement: _Measurement | None) -> None:
        if measurement != self._published:
            self._published = measurement
            self._on_change()

    def _update(self, snapshot: Snapshot) -> None:
        space = read_space(self._folder)
        if space is None:
            self.forget("its file system reports no usable size")
            return
        usage = DiskUsage(used_bytes=space.used_bytes, free_bytes=space.free_bytes, revision=snapshot.revision)
        if self._problem:
            log.info("the usage of the disk of %s is known now", self._folder)
        self._problem = ""

        old, new = self._published, _Measurement(usage, snapshot.position)
        is_awaited = old is not None and self._is_awaited(old, snapshot)
        if (database := self._database) is not None:
            new = database.add_to(new, is_awaited=is_awaited)
        if old is None or self._matters(old.usage, new.usage) or (is_awaited and new.position != old.position):
            self._publish(new)
            self._lower_since = math.inf

    def _is_awaited(self, published: _Measurement, snapshot: Snapshot) -> bool:
        """Whether the planner needs a result with a later revision, even if nothing has changed."""
        if published.position.epoch != snapshot.position.epoch:
            return True  # after a restore, the revision means nothing
        if level_of(published.usage) is not DiskLevel.ABOVE_HIGH:
            return False
        leftovers = snapshot.leftovers(self._node_id)
        return leftovers is not None and leftovers.mod_revision > published.usage.revision

    def _matters(self, old: DiskUsage, new: DiskUsage) -> bool:
        old_level, new_level = DiskLevel.of_fraction(old.fraction), DiskLevel.of_fraction(new.fraction)
        now = self._monotonic()
        self._lower_since = min(self._lower_since, now) if new_level < old_level else math.inf
        if new_level > old_level or now - self._lower_since >= SETTLE_SECONDS:
            return True
        return _has_space_changed(old, new) or _has_database_changed(old, new)


class _DatabaseSize:
    """Walks through the database's files when the used space has changed, one step at each look."""

    def __init__(self, folder: Path, monotonic: Callable[[], float]) -> None:
        self._folder = folder
        self._monotonic = monotonic
        self._walk: FolderWalk | None = None
        self._at_start: _Measurement | None = None  # of the running walk, or else of the last one
        self._position: Position | None = None  # at the start of the last walk that has ended
        self._bytes: int | None = None
        self._ended_at = -math.inf
        self._walks = Throttle(20, clock=monotonic)
        self._problem = ""

    def add_to(self, measured: _Measurement, *, is_awaited: bool) -> _Measurement:
        """Adds the result of the last walk. The whole is then only as new as the start of that walk."""
        if self._walk is None and (is_awaited or self._is_due(measured.usage)):
            self._walk, self._at_start = FolderWalk(self._folder), measured
        if self._walk is not None:
            self._continue(self._walk)
        position = self._position or measured.position
        # Files may have been deleted since the walk, and some file systems count shared blocks for each file.
        size = None if self._bytes is None else min(self._bytes, measured.usage.used_bytes)
        usage = measured.usage.model_copy(update={"database_bytes": size, "revision": position.revision})
        return _Measurement(usage, position)

    def _is_due(self, usage: DiskUsage) -> bool:
        if self._at_start is None:
            return True
        if self._walks.is_resting:
            return False
        is_old = self._monotonic() - self._ended_at >= WALK_EVERY_SECONDS
        return is_old or _has_space_changed(self._at_start.usage, usage)

    def _continue(self, walk: FolderWalk) -> None:
        try:
            walk.step()
        except OSError as error:
            if str(error) != self._problem:
                log.warning("the size of the database's files is unknown: %s", error)
            self._problem = str(error)
            self._end(walk, None)
        else:
            if walk.is_finished:
                if self._problem:
                    log.info("the size of the database's files is known now")
                self._problem = ""
                self._end(walk, walk.total_bytes)

    def _end(self, walk: FolderWalk, size: int | None) -> None:
        assert self._at_start is not None
        self._walk = None
        self._bytes, self._position = size, self._at_start.position
        self._ended_at = self._monotonic()
        self._walks.rest_after(walk.busy_seconds)


def _has_space_changed(old: DiskUsage, new: DiskUsage) -> bool:
    """The size needs a margin, too: on ZFS and Btrfs it changes with almost every write."""
    has_other_size = abs(new.total_bytes - old.total_bytes) >= _RELEVANT_PART * old.total_bytes
    return has_other_size or abs(new.fraction - old.fraction) >= _RELEVANT_PART


def _has_database_changed(old: DiskUsage, new: DiskUsage) -> bool:
    if old.database_bytes is None or new.database_bytes is None:
        return old.database_bytes != new.database_bytes
    return abs(new.database_bytes - old.database_bytes) >= _RELEVANT_PART * new.total_bytes
