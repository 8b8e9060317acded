"""Keeps the sizes of a node's copies in the metadata close to those on its disk. `SizeSchedule` says how close."""

from __future__ import annotations

import logging
import math
from collections.abc import Iterable, Mapping
from copy import copy

from etcdmeta import clock
from etcdmeta.commands.sizes import ReportSizes
from etcdmeta.copies.context import JobContext
from etcdmeta.copies.job import NodeJob, Sleep, Urgency
from etcdmeta.copies.own_shards import OwnShards
from etcdmeta.copies.report_turns import ReportTurn, stretch_period
from etcdmeta.copies.size_schedule import SizeChange, SizeSchedule, compare_sizes
from etcdmeta.errors import InvalidInput, ReadOnly
from etcdmeta.model.liveness_reports import is_large_cluster
from etcdmeta.model.size_record import page_of, to_size
from etcdmeta.records.keys import RecordKind
from etcdmeta.store.listeners import Publication
from etcdmeta.throttle import Throttle

log = logging.getLogger(__name__)

_IDLE_REST_PER_WORK = 200


class SizeReporting(NodeJob):
    """Measures the node's copies, and commits the sizes that have changed.

    It compares with the stored sizes, and not with its own last report. So restarts and restores need no rules.
    """

    NAME = "reporting the sizes of the node's copies"
    EXPECTED_ERRORS = Exception

    def __init__(self, context: JobContext) -> None:
        super().__init__(context)
        times = context.times
        self._schedule = SizeSchedule(times)
        self._turn = ReportTurn(context.node_id)
        self._shards = OwnShards(context.node_id)
        self._busy = Throttle(times.rest_per_work, shortest=times.measure, longest=times.longest_retry)
        self._idle = Throttle(_IDLE_REST_PER_WORK, shortest=times.idle_measure, longest=times.size_period)
        self._has_news = True
        self._counted_changes = 0
        self._answer: Mapping[int, object] = {}
        """The last one of the transfer."""
        self._actual: dict[int, int] = {}
        """What the metadata should say."""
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
                await self._context.threads.run(self._commit, snapshot.position.epoch, outdated)
            return Sleep()
        except ReadOnly:
            return Sleep(context.times.idle_measure)
        except InvalidInput as error:
            log.debug("the sizes are not reported, probably because the agent is older: %s", error.message)
            return Sleep(context.times.longest_retry, rest=context.times.longest_retry)

    async def _follow_disk(self, epoch: int) -> Sleep:
        if self._is_look_due():
            await self._look()
        schedule = copy(self._schedule)  # A report that fails must not use up the allowance.
        if self._change.shard_ids and self._may_report(schedule):
            await self._context.threads.run(self._commit, epoch, self._change.shard_ids)
            self._schedule, self._change = schedule, SizeChange()
            self._turn.note_report(clock.monotonic())
        return Sleep(self._busy.rest_seconds, rest=self._busy.rest_seconds)

    def _may_report(self, schedule: SizeSchedule) -> bool:
        now, live = clock.monotonic(), self._context.store.latest().tables.liveness
        if is_large_cluster(live):
            return self._turn.is_due(now, stretch_period(self._context.times.size_period, len(live)))
        return schedule.take_turn(now, is_large=self._change.is_large, is_at_rest=self._is_at_rest)

    def _is_look_due(self) -> bool:
        has_stored_rows = self._context.count_changes() != self._counted_changes
        return self._has_news or has_stored_rows or not self._is_at_rest or not self._idle.is_resting

    async def _look(self) -> None:
        context, began = self._context, clock.monotonic()
        has_news, self._has_news = self._has_news, False
        self._counted_changes = context.count_changes()
        await self._context.threads.run(self._shards.follow, context.store.latest())
        answer = await context.transfer.measure_shards()
        if has_news or answer != self._answer:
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

        actual = dict.fromkeys(self._shards.all - incomplete - self._answer.keys(), 0)
        for shard_id, answer in self._answer.items():
            is_id = to_size(shard_id) is not None  # A storage may take any file with a number for a shard.
            if is_id and shard_id not in incomplete and (size := to_size(answer)) is not None:
                actual[shard_id] = size
        if actual != self._actual:
            self._actual, self._changed_at = actual, clock.monotonic()
        self._change = compare_sizes(snapshot.copy_sizes(self._context.node_id), actual)

    def _commit(self, epoch: int, shard_ids: Iterable[int]) -> None:
        context = self._context
        context.read_as_member()  # A commit to an etcd that was just restored would fork the history.
        for command in ReportSizes.split(context.node_id, epoch, set(map(page_of, shard_ids)), self._actual):
            context.commits.execute(command)
