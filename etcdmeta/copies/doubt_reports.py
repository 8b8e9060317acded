"""Tells the cluster which copies of a node are in doubt, and answers the questions of other nodes about theirs."""

from __future__ import annotations

import asyncio
import logging
from collections import defaultdict
from collections.abc import Collection
from operator import is_
from typing import Any

from etcdmeta.commands.doubts import ReportDoubts
from etcdmeta.copies.context import DoubtKeeper, JobContext
from etcdmeta.copies.job import NodeJob, Sleep, Urgency
from etcdmeta.model.doubts import find_stored_report, list_partners, list_reports
from etcdmeta.model.moves import find_live_shard
from etcdmeta.model.snapshot import Snapshot
from etcdmeta.model.starts_record import MAX_DOUBT_IDS, MAX_WRITTEN_SHARDS, NO_LIST, DoubtReport
from etcdmeta.replication.gate_start import read_current
from etcdmeta.replication.noting import must_report_files_first
from etcdmeta.store.listeners import Publication

log = logging.getLogger(__name__)

_NODES_PER_REST = 100
_SHARDS_PER_REST = 5_000
"""Each report reaches every cache, so the rests grow with the cluster and with the report."""
_SHOWN_FIELDS = ("has_all_shards", "shards", "pulls", "asked_node_ids", "problem")


class DoubtReporting(NodeJob):
    """Keeps the node's `DoubtReport` current. A node without doubts, which nobody asks, reports only once in its life.

    ``question`` is what the node asks of its partners. It is None until the node has read current metadata.
    """

    NAME = "reporting the doubts of the node"

    def __init__(self, context: JobContext, keeper: DoubtKeeper) -> None:
        super().__init__(context)
        self.doubts = keeper.doubts
        self.question: DoubtReport | None = None if self.doubts else DoubtReport()
        self._keeper = keeper
        self._turn = asyncio.Lock()
        """Otherwise an older report could replace a newer one."""
        self._has_absent_askers = False
        self._seen: tuple[object, ...] = (None,)

    def notice(self, publication: Publication) -> Urgency:
        tables, seen = publication.snapshot.tables, self._seen
        self._seen = (tables.starts, tables.cluster, tables.file_reports)
        if not all(map(is_, self._seen, seen)):
            return Urgency.SOON
        return Urgency.USUAL if self.doubts or self._has_absent_askers else Urgency.NONE

    async def step(self) -> Sleep:
        context = self._context
        if not await self.report():
            return Sleep(context.times.check)
        size = len(context.store.latest().tables.nodes) // _NODES_PER_REST
        size += self.doubts.count_listed() // _SHARDS_PER_REST
        return Sleep(rest=context.times.check * (1 + size))

    def find_longest_pause(self) -> float:
        """Reads wait for the report, and no news from the metadata says that the node has got its fence."""
        return self._context.times.check if self.doubts else super().find_longest_pause()

    async def report(self) -> bool:
        """Returns False if the node cannot report yet. Raises the errors of the store."""
        async with self._turn:
            return await self._context.threads.run(self._report)

    def _report(self) -> bool:
        context, question = self._context, self.question
        snapshot = context.store.latest()
        if snapshot.cluster is None or snapshot.has_unaccepted_restore:
            return False
        if must_report_files_first(snapshot, context.node_id):
            return False
        if question is None or (self.doubts and question.asked_revision and question.epoch != snapshot.cluster.epoch):
            snapshot = read_current(context.store, None)
            self._ask(snapshot)
        if context.damage_gate is not None and context.damage_gate.has_missed_a_start(snapshot):
            return False  # Until it has marked itself, the metadata calls its copies intact.
        if (command := self._find_news(snapshot)) is not None:
            (outcome,) = context.commits.execute(command)
            snapshot_revision = outcome.revision
        else:
            snapshot_revision = snapshot.revision
        if self.doubts.reported_at is None:
            self.doubts.reported_at = snapshot_revision
        return True

    def _ask(self, current: Snapshot) -> None:
        if self.doubts.has_all_shards:
            self.doubts.list_shards(current)
        since = self.doubts.since - self._context.times.clock_margin_ns
        self.question = DoubtReport(epoch=current.position.epoch, asked_revision=current.revision, asked_since=since)

    def _find_news(self, snapshot: Snapshot) -> ReportDoubts | None:
        """The doubts are read before the notes, because a pull notes its shard before it ends a doubt."""
        node_id, epoch = self._context.node_id, snapshot.position.epoch
        command = ReportDoubts(node_id=node_id, epoch=epoch, **self._describe_doubts(snapshot))
        report, stored = command.make_report(), find_stored_report(snapshot, node_id)
        asked = {
            i: each for i, each in list_reports(snapshot) if node_id in each.asked_node_ids and each.epoch == epoch
        }
        # The old question of a node that is down would make the list longer for all others.
        questions = [question for i, question in asked.items() if snapshot.is_live(i) is not False]
        self._has_absent_askers = len(questions) < len(asked)
        if stored is not None and _shows_same(stored, report) and all(map(stored.replies_to, questions)):
            return None
        return command.model_copy(update=self._answer(snapshot, questions))

    def _describe_doubts(self, snapshot: Snapshot) -> dict[str, Any]:
        copies, question = sorted(self.doubts.list_copies(snapshot)), self.question
        assert question is not None
        pulls, partner_ids = defaultdict[int, list[int]](list), set[int]()
        for copy in copies:
            for node_id in copy.pulled:
                pulls[node_id].append(copy.shard_id)
            if question.asked_revision and (found := find_live_shard(snapshot, copy.shard_id)):
                partners = list_partners(snapshot, found[1], self._context.node_id)
                partner_ids |= {owner.node_id for owner in partners} - copy.pulled
        fields: dict[str, Any] = {"asked_node_ids": tuple(sorted(partner_ids)), "problem": self.doubts.problem}
        if question.epoch == snapshot.position.epoch:
            fields |= {"asked_revision": question.asked_revision, "asked_since": question.asked_since}
        if len(copies) + sum(map(len, pulls.values())) > MAX_DOUBT_IDS:
            return fields | {"has_all_shards": True}
        listed = tuple((node_id, tuple(shard_ids)) for node_id, shard_ids in sorted(pulls.items()))
        return fields | {"shards": tuple(copy.shard_id for copy in copies), "pulls": listed}

    def _answer(self, snapshot: Snapshot, questions: Collection[DoubtReport]) -> dict[str, Any]:
        """Without notes that reach back far enough, the reply answers no question, and the askers wait no longer."""
        if not questions:
            return {}
        since = min(question.asked_since for question in questions)
        written = self._keeper.list_written(since)
        if written is not None:
            # The metadata may not show the damage yet, and only a real pull would meet it.
            written = written.union(self._context.count_writes(), self._context.damaged_shards())
        if written is None or len(written) > MAX_WRITTEN_SHARDS:
            since, written = NO_LIST, set()
        return {
            "answered_revision": snapshot.revision,
            "written_since": since,
            "written_shards": tuple(sorted(written)),
        }


def _shows_same(stored: DoubtReport, report: DoubtReport) -> bool:
    """Routers need the revision of a question even if its doubts are over."""
    fields = (*_SHOWN_FIELDS, "epoch", "asked_revision") if report.asked_revision else _SHOWN_FIELDS
    return all(getattr(stored, name) == getattr(report, name) for name in fields)
