"""Keeps the sizes of a node's copies in the metadata close to those on its disk."""

from __future__ import annotations

import logging
import math
import threading
from collections.abc import Iterable, Mapping
from itertools import islice
from typing import NamedTuple

from etcdmeta import clock
from etcdmeta.commands.sizes import ReportSizes
from etcdmeta.copies.context import JobContext
from etcdmeta.copies.job import NodeJob, Sleep, Urgency
from etcdmeta.copies.own_shards import OwnShards
from etcdmeta.copies.settling import SettledSizes
from etcdmeta.copies.times import CopyTimes
from etcdmeta.errors import ReadOnly
from etcdmeta.model.cluster_size import ClusterSize
from etcdmeta.model.counted_sizes import check_disk
from etcdmeta.model.report_schedule import Pace, ReportSchedule
from etcdmeta.model.size_record import DiskReading, ShardSize, page_of, to_shard_size, to_size
from etcdmeta.records.keys import RecordKind
from etcdmeta.store.listeners import Publication
from etcdmeta.throttle import Throttle

log = logging.getLogger(__name__)

_IDLE_REST_PER_WORK = 200
_REST_PER_READING = 20
"""Each report goes through all files, so a node with very many makes fewer early ones."""
MAX_ALLOWANCE = 100
"""Enough to follow a load of an hour into an empty node."""
_LARGE_FRACTION = 0.05
_KEPT_FOR_LARGE_CHANGES = 70
_KEPT_FOR_THEIR_ENDS = 10


class SizeChange(NamedTuple):
    """How the sizes on a node's disk differ from the reported ones."""

    shard_ids: frozenset[int] = frozenset()
    is_large: bool = False


def compare_sizes(reported: Mapping[int, int], actual: Mapping[int, int]) -> SizeChange:
    """A change is large if it has a twentieth of the node's bytes, or if a copy with bytes has come or gone."""
    shard_ids = frozenset(shard_id for shard_id, _ in reported.items() ^ actual.items())
    pairs = [(reported.get(shard_id, 0), actual.get(shard_id, 0)) for shard_id in shard_ids]
    has_come_or_gone = any(bool(old) != bool(new) for old, new in pairs)
    changed_bytes = sum(abs(new - old) for old, new in pairs)
    return SizeChange(shard_ids, has_come_or_gone or changed_bytes > _LARGE_FRACTION * sum(actual.values()))


def choose_early_pace(times: CopyTimes, *, is_large: bool, is_at_rest: bool) -> Pace:
    """For a node that needs no turn. ``is_at_rest``: the sizes have stopped changing."""
    if is_large:
        reserve = 0 if is_at_rest else _KEPT_FOR_THEIR_ENDS
    else:
        reserve = _KEPT_FOR_LARGE_CHANGES if is_at_rest else MAX_ALLOWANCE
    return Pace(pause=min(times.progress, times.size_period), reserve=reserve)


class SizeReporting(NodeJob):
    """Measures the node's copies, and commits the sizes that have changed.

    It compares with the stored sizes, and not with its own last report. So restarts and restores need no rules.
    """

    NAME = "reporting the sizes of the node's copies"

    def __init__(self, context: JobContext) -> None:
        super().__init__(context)
        times = context.times
        self._schedule = ReportSchedule(times.size_period, MAX_ALLOWANCE)
        self._shards = OwnShards(context.node_id)
        self._busy = Throttle(times.rest_per_work, shortest=times.measure, longest=times.longest_retry)
        self._idle = Throttle(_IDLE_REST_PER_WORK, shortest=times.idle_measure, longest=times.size_period)
        self._has_news = True
        self._counted_changes = 0
        self._answer: Mapping[int, object] = {}
        """The last one of the transfer."""
        self._actual: dict[int, int] = {}
        """What the metadata should say."""
        self._settling = SettledSizes(times, context.node_id)
        self._settled_below: dict[int, int] = {}
        """The settled sizes that are below the actual ones."""
        self._readings = Throttle(_REST_PER_READING, longest=times.size_period)
        self._repeated_readings = Throttle(_IDLE_REST_PER_WORK, shortest=times.size_period)
        self._has_better_reading = False
        self._change = SizeChange()
        self._changed_at = -math.inf
        self._is_at_rest = False

    def notice(self, publication: Publication) -> Urgency:
        if not any(self._is_news(*change.ref) for change in publication.changes):
            return Urgency.NONE
        self._has_news = True
        return Urgency.USUAL

    def _is_news(self, kind: RecordKind, ids: tuple[int | str, ...]) -> bool:
        if kind is RecordKind.CLUSTER:
            return True
        if kind in (RecordKind.SIZES, RecordKind.LEFTOVERS):
            return ids[0] == self._context.node_id
        return kind is RecordKind.GROUP and self._context.can_measure

    def on_failure(self) -> None:
        self._has_news = True

    async def step(self) -> Sleep:
        context = self._context
        snapshot = context.store.latest()
        if snapshot.cluster is None or snapshot.cluster.read_only or snapshot.has_unaccepted_restore:
            return Sleep(context.times.idle_measure)
        try:
            if context.can_measure:
                return await self._follow_disk(snapshot.position.epoch)
            # The sizes that an earlier storage has reported would stay for ever.
            if outdated := await context.threads.run(snapshot.copy_sizes, context.node_id):
                await context.threads.run(self._commit, snapshot.position.epoch, outdated, DiskReading())
            return Sleep()
        except ReadOnly:
            return Sleep(context.times.idle_measure)

    async def _follow_disk(self, epoch: int) -> Sleep:
        if self._is_look_due():
            await self._look()
        if not (self._change.shard_ids or self._has_better_reading or self._repeated_readings.is_resting):
            self._has_better_reading = await self._would_reading_differ()
        shard_ids = self._change.shard_ids or list(islice(self._actual, 1 if self._has_better_reading else 0))
        if not shard_ids:
            self._schedule.cancel_turns()
        elif self._schedule.is_due(clock.monotonic(), self._choose_pace()) and not self._readings.is_resting:
            await self._context.threads.run(self._commit, epoch, shard_ids, await self._read_disk())
            self._change, self._has_better_reading = SizeChange(), False
            self._schedule.note_report(clock.monotonic())
        return Sleep(self._busy.rest_seconds, rest=self._busy.rest_seconds)

    def _choose_pace(self) -> Pace:
        context = self._context
        size = ClusterSize.of(context.store.latest())
        in_turns = size.pace_in_turns(context.node_id, size.report_period(context.times.size_period))
        return in_turns or choose_early_pace(context.times, is_large=self._change.is_large, is_at_rest=self._is_at_rest)

    def _is_look_due(self) -> bool:
        has_stored_rows = self._context.count_changes() != self._counted_changes
        return self._has_news or has_stored_rows or not self._is_at_rest or not self._idle.is_resting

    async def _look(self) -> None:
        context, began = self._context, clock.monotonic()
        has_news, self._has_news = self._has_news, False
        self._counted_changes = context.count_changes()
        await self._context.threads.run(self._shards.follow, context.store.latest())
        answer = await context.transfer.measure_shards()
        if has_news or answer != self._answer or began >= self._settling.due_at:
            self._answer = dict(answer)
            await self._context.threads.run(self._compare)
        self._is_at_rest = began - self._changed_at >= context.times.sizes_at_rest
        worked = clock.monotonic() - began
        self._busy.rest_after(worked)
        self._idle.rest_after(worked)

    def _compare(self) -> None:
        snapshot = self._context.store.latest()
        # A copy may have begun or ended while the transfer was measuring.
        incomplete = set(self._shards.incomplete)
        self._shards.follow(snapshot)
        incomplete |= self._shards.incomplete

        sizes = dict.fromkeys(self._shards.all - incomplete - self._answer.keys(), ShardSize(0, is_settled=True))
        for shard_id, answer in self._answer.items():
            is_id = to_size(shard_id) is not None  # A storage may take any file with a number for a shard.
            if is_id and shard_id not in incomplete and (size := to_shard_size(answer)) is not None:
                sizes[shard_id] = size
        self._settling.keep_only(self._answer.keys() - incomplete)
        self._settled_below = self._settling.update(snapshot, sizes, self._context.clock.now(), clock.monotonic())
        if (actual := {shard_id: size.bytes for shard_id, size in sizes.items()}) != self._actual:
            self._actual, self._changed_at = actual, clock.monotonic()

        pages = snapshot.size_pages(self._context.node_id)
        reported = {shard_id: size for page in pages for shard_id, size in page.items()}
        settled = {shard_id: size for page in pages for shard_id, size in (page.settled or {}).items()}
        self._change = compare_sizes(reported, actual)
        if settled != self._settled_below:
            shard_ids, is_large = compare_sizes(reported | settled, actual | self._settled_below)
            self._change = SizeChange(self._change.shard_ids | shard_ids, self._change.is_large or is_large)

    async def _would_reading_differ(self) -> bool:
        """Whether the stored reading of the disk does not confirm the sizes, and a new one would judge them otherwise.

        That reading may be from the middle of a compaction, or be missing.
        """
        context = self._context
        self._repeated_readings.rest_after(0)
        stored = await context.threads.run(check_disk, context.store.latest(), context.node_id)
        if not (self._actual and stored.unconfirmed_bytes):
            return False
        new = stored._replace(disk=await self._read_disk())
        return new.is_believed != stored.is_believed or new.unconfirmed_bytes < stored.unconfirmed_bytes / 2

    async def _read_disk(self) -> DiskReading:
        internal, began = self._context.store.internal, clock.monotonic()
        if internal.find_agent(self._context.node_id) is None:
            return DiskReading()  # Only the node's own agent knows the folder of the shards.
        ended = threading.Event()
        try:
            return await self._context.threads.run(internal.read_disk, ended.is_set)
        finally:
            ended.set()
            self._readings.rest_after(clock.monotonic() - began)
            self._repeated_readings.rest_after(clock.monotonic() - began)

    def _commit(self, epoch: int, shard_ids: Iterable[int], disk: DiskReading) -> None:
        context, pages = self._context, set(map(page_of, shard_ids))
        context.read_as_member()  # A commit to an etcd that was just restored would fork the history.
        for command in ReportSizes.split(
            context.node_id, epoch, pages, self._actual, settled=self._settled_below, **disk._asdict()
        ):
            context.commits.execute(command)
