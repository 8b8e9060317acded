"""Compares a node's shard files with the metadata, and reports those that it keeps after a restore."""

from __future__ import annotations

import asyncio
import logging
import random
from collections.abc import Collection
from itertools import islice
from typing import NamedTuple

from etcdmeta.cache.changes import Change
from etcdmeta.commands.cluster import AcceptRestore
from etcdmeta.commands.hold import ReportFiles
from etcdmeta.copies.context import JobContext
from etcdmeta.copies.dropped_files import DroppedFiles
from etcdmeta.copies.restore_check import RestoreCheck
from etcdmeta.errors import EtcdMetaError, Refused, StoreClosed, Unavailable
from etcdmeta.model.cluster_size import ClusterSize
from etcdmeta.model.epochs import MAX_ID_MARGIN
from etcdmeta.model.files_after_restore_record import FileReport
from etcdmeta.model.files_after_restore_rules import find_merged_earlier, next_report, was_restored
from etcdmeta.model.leftover_files_rules import Origin, find_leftovers, find_places
from etcdmeta.model.report_schedule import ReportSchedule
from etcdmeta.model.snapshot import Snapshot
from etcdmeta.records.keys import RecordKind
from etcdmeta.replication.noting import is_check_due, may_hide_shards
from etcdmeta.store.ids import read_next_ids

log = logging.getLogger(__name__)

_LEDGER_TIMEOUT_SECONDS = 60.0
_DOUBTS_PER_COMMIT = 16


class Findings(NamedTuple):
    """The shards with files, in one epoch: those that are ``kept``, and the other ones that the node does not own.

    ``is_reported``: False if the node's stored report is not up to date. ``deleted``: the shards that are not kept, and
    of which the node is still an owner, but in a group that is marked as deleted. ``dropped``: the unowned ones
    whose files are from before a ``DROP SHARD``.
    """

    epoch: int
    unowned: Collection[int] = ()
    kept: Collection[int] = ()
    is_reported: bool = True
    deleted: Collection[int] = ()
    dropped: Collection[int] = ()


class FileInventory:
    """Decides which files a node keeps, and stores that as its `FileReport`.

    If the report cannot be stored, this process remembers it. The next one then starts again, and so keeps at least
    the same files.
    """

    def __init__(self, context: JobContext) -> None:
        self._context = context
        self._lock = asyncio.Lock()
        self._cluster_id: int | None = None
        self._unstored: FileReport | None = None
        self._restores_in_ledger: dict[int, bool] = {}
        self._ledger_schedule = ReportSchedule()
        self._dropped_files = DroppedFiles(context.node_id, context.gate_path)

    async def take(self) -> Findings:
        """Looks at the files. Raises the errors of `JobContext.read_as_member` and of the transfer."""
        async with self._lock:
            listed = list(await self._context.transfer.shards())
            return await self._context.threads.run(lambda: self._judge(set(listed)))

    async def require_replaceable(self, shard_id: int) -> None:
        """Raises `Refused` if a copy that replaces the shard's files would destroy kept ones. Waits until it knows."""
        while was_restored(snapshot := self._context.store.latest()) or snapshot.has_unaccepted_restore:
            try:
                kept = (await self.take()).kept
            except StoreClosed:
                raise
            except EtcdMetaError as error:
                log.info("the copy of shard %d waits: %s", shard_id, error.message)
                await asyncio.sleep(self._context.times.check)
                continue
            if shard_id in kept:
                raise Refused("the copy would replace files from before the restore; see `etcdmeta cluster files`")
            return

    def _judge(self, shard_ids: set[int]) -> Findings:
        context = self._context
        snapshot = context.store.latest()
        if self._cluster_id is None and snapshot.cluster is not None:
            self._cluster_id = snapshot.cluster.cluster_id
        self._dropped_files.update_notes(snapshot, shard_ids)
        origins = find_leftovers(snapshot, context.node_id, shard_ids)
        if not was_restored(snapshot) and (snapshot.unreadable or not origins):
            return Findings(snapshot.position.epoch)
        snapshot = context.read_as_member()
        if snapshot.cluster is None or snapshot.cluster.cluster_id != self._cluster_id:
            raise Refused(f"cluster {self._cluster_id} was replaced by another one with the same name")
        epoch, unowned = snapshot.cluster.epoch, find_unowned(snapshot, context.node_id, origins)
        if unowned is None:
            raise Refused("some records cannot be decoded, and any of them could name this node as an owner")
        deleted = {shard_id for shard_id, origin in origins.items() if origin is Origin.DELETED} - unowned
        dropped = self._dropped_files.find(snapshot, unowned)
        if not was_restored(snapshot) and not self._ledger_shows_restore(snapshot):
            return Findings(epoch, unowned, deleted=deleted, dropped=dropped.proven | dropped.unless_restored)
        report, is_reported = self._report_files(snapshot, epoch, shard_ids - dropped.proven)
        return Findings(
            epoch,
            unowned=unowned.difference(report.kept),
            kept=report.kept,
            is_reported=is_reported,
            deleted=deleted.difference(report.kept),
            dropped=(dropped.proven | dropped.unless_restored).difference(report.kept),
        )

    def _report_files(self, snapshot: Snapshot, epoch: int, shard_ids: set[int]) -> tuple[FileReport, bool]:
        """Returns the node's report after a restore, and whether it is stored."""
        store, node_id = self._context.store, self._context.node_id
        stored = snapshot.file_report(node_id)
        previous = stored or (self._unstored if self._unstored and self._unstored.epoch == epoch else None)
        next_ids = read_next_ids(store.strategy, store.keyspace, {"shard": 1}, deadline=store.internal.deadline(None))
        counter = next_ids["shard"][0] - 1
        report = next_report(snapshot, node_id, previous, shard_ids, counter)
        # A number far above the counter is not a shard's id, and skipping it could use up all ids.
        unskipped = [i for i in report.kept if counter < i <= counter + MAX_ID_MARGIN]
        if unskipped and snapshot.cluster and snapshot.cluster.epoch_start:
            self._skip_ids(max(unskipped))
        check = self._prepare_check(snapshot, shard_ids)
        is_reported = (report == stored and check is None) or self._store_report(report, stored, check)
        self._unstored = None if is_reported else report
        return report, is_reported

    def _ledger_shows_restore(self, snapshot: Snapshot) -> bool:
        """Release 0.1.0 may have accepted a restore without any other trace. The ledger is read once in an epoch."""
        cluster = snapshot.cluster
        if cluster is None or cluster.mod_revision == cluster.create_revision:
            return False
        if cluster.epoch not in self._restores_in_ledger:
            self._require_ledger_turn(snapshot)
            found = self._context.store.history(limit=1, commands=[AcceptRestore.NAME], timeout=_LEDGER_TIMEOUT_SECONDS)
            self._restores_in_ledger[cluster.epoch] = bool(found)
            self._ledger_schedule.cancel_turns()
        return self._restores_in_ledger[cluster.epoch]

    def _require_ledger_turn(self, snapshot: Snapshot) -> None:
        """A group expires on all nodes at once. If each read the whole ledger then, they would overload etcd."""
        pace = ClusterSize.of(snapshot).pace_of_ledger_read(self._context.node_id)
        if not self._ledger_schedule.is_due(self._context.monotonic(), pace):
            raise Unavailable("the node waits for its turn to read the ledger")

    def _skip_ids(self, shard_id: int) -> None:
        """The restore has skipped too few ids. A new shard must not get the id and the files of a lost one."""
        try:
            if (command := self._context.store.internal.restore_report(shard_id)) is not None:
                (outcome,) = self._context.commits.execute(command)
                log.warning("%s", outcome.summary)
        except StoreClosed:
            raise
        except EtcdMetaError as error:
            log.warning("cannot skip the id of the kept shard %d yet: %s", shard_id, error.message)

    def _prepare_check(self, snapshot: Snapshot, with_files: Collection[int]) -> RestoreCheck | None:
        context = self._context
        if context.noting is None or not is_check_due(snapshot, context.node_id):
            return None
        lost = context.store.internal.lost_snapshot()
        return RestoreCheck(snapshot, context.node_id, context.noting.notes, lost, with_files)

    def _commit_check(self, check: RestoreCheck, report: FileReport, stored: FileReport | None) -> dict[str, object]:
        """Commits the doubts, which must be complete before the report ends the wait. Returns its further fields."""
        context, snapshot = self._context, self._context.store.latest()
        for recall in check.list_recalls():
            context.commits.execute(recall)
        doubts = list(check.list_doubts(_list_unexplained(snapshot, report, stored)))
        random.shuffle(doubts)  # Many nodes know the same changes, and each needs to be told only once.
        news = (doubt for doubt in doubts if not doubt.is_known(context.store.latest()))
        while batch := list(islice(news, _DOUBTS_PER_COMMIT)):
            context.commits.execute(*batch)
        unlisted = tuple(map(ReportFiles.describe_range, check.find_unlisted(report)))
        return {"is_checked": True, "unlisted": unlisted, "unnoted": check.find_unnoted(report)}

    def _store_report(self, report: FileReport, stored: FileReport | None, check: RestoreCheck | None) -> bool:
        fields = {name: getattr(report, name) for name in ("node_id", "epoch", "shards", "kept", "is_final")}
        try:
            if check is not None:
                fields |= self._commit_check(check, report, stored)
            (outcome,) = self._context.commits.execute(ReportFiles(**fields))
        except StoreClosed:
            raise
        except EtcdMetaError as error:
            if report != self._unstored:
                log.warning("cannot report the %d shards whose files are kept: %s", len(report.kept), error.message)
            return False
        log.log(logging.WARNING if report.kept else logging.INFO, "%s", outcome.summary)
        return True


def _list_unexplained(snapshot: Snapshot, report: FileReport, stored: FileReport | None) -> set[int]:
    """The shards whose files may have points that the owners lack, if the node has no note of them.

    A node of 0.7.0 may have made its final report long ago. Since then, only its kept files were left alone, and the
    owners may have merged them.
    """
    start = snapshot.cluster.epoch_start if snapshot.cluster else None
    if start is not None and start.is_move:
        return set()
    if stored is not None and stored.is_final:
        return set(report.kept) - find_merged_earlier(snapshot, report)
    return {*report.kept, *report.shards} - set(report.released)


def is_restore_news(change: Change, node_id: int) -> bool:
    """Whether the cluster record or the node's `FileReport` has changed. An operator may be waiting for the node."""
    kind, ids = change.ref
    return kind is RecordKind.CLUSTER or (kind is RecordKind.FILE_REPORT and ids == (node_id,))


def find_unowned(snapshot: Snapshot, node_id: int, shard_ids: Collection[int]) -> set[int] | None:
    """The shards among these that the node does not own, whatever the status.

    None if this is unknown, because a record that cannot be decoded could be the shard's group.
    """
    if may_hide_shards(snapshot):
        return None
    owned = {shard_id for shard_id, place in find_places(snapshot, shard_ids).items() if node_id in place.node_ids}
    return set(shard_ids) - owned
