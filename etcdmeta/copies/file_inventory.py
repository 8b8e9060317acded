"""Compares a node's shard files with the metadata, and reports those that it keeps after a restore."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable, Collection
from contextlib import AbstractContextManager, suppress
from dataclasses import dataclass
from typing import NamedTuple

from etcdmeta.cache.state import FollowerState
from etcdmeta.commands.cluster import AcceptRestore
from etcdmeta.commands.hold import ReportFiles
from etcdmeta.commands.replication import SetGateUse
from etcdmeta.copies.sharing import Sharing
from etcdmeta.copies.times import DEFAULT_TIMES, CopyTimes
from etcdmeta.errors import EtcdMetaError, Fenced, Refused, StoreClosed, TooStale
from etcdmeta.model.epochs import MAX_ID_MARGIN
from etcdmeta.model.files_after_restore_record import FileReport
from etcdmeta.model.files_after_restore_rules import next_report, was_restored
from etcdmeta.model.leftover_files_rules import Origin, find_leftovers, find_places
from etcdmeta.model.snapshot import Snapshot
from etcdmeta.model.states import NodeState
from etcdmeta.store import Fence, MetaStore
from etcdmeta.store.ids import read_next_ids
from etcdmeta.store.listeners import Publication

log = logging.getLogger(__name__)

RETRY_SECONDS = 1.0
_LEDGER_TIMEOUT_SECONDS = 60.0


@dataclass(frozen=True)
class NodeFiles:
    """The shard files of one node, as `Copying` offers them to its parts.

    - ``shards``, ``drop``: list and delete files, see `ShardTransfer`.
    - ``reserve``: keeps other tasks away from a shard. Yields False if one is working on it.
    - ``fence``: returns what the node's commits must compare. Raises `Fenced` while the node is not live.
    - ``sharing``: gives the owners of a shard this node's rows. None if the database cannot do that.
    """

    store: MetaStore
    node_id: int
    shards: Callable[[], Awaitable[Collection[int]]]
    drop: Callable[[int], Awaitable[None]]
    reserve: Callable[[int], AbstractContextManager[bool]]
    fence: Callable[[], Fence | None]
    has_gate: bool = False
    sharing: Sharing | None = None
    times: CopyTimes = DEFAULT_TIMES

    async def wait_for_news(self, seen: Snapshot, seconds: float | None) -> None:
        """Wait until the cluster record or the node's report differs from ``seen``, at most for ``seconds``."""
        loop, changed = asyncio.get_running_loop(), asyncio.Event()

        def rows(snapshot: Snapshot) -> object:
            return snapshot.tables.cluster, snapshot.tables.file_reports.get(self.node_id)

        def compare(publication: Publication) -> None:
            if rows(publication.snapshot) != before:
                loop.call_soon_threadsafe(changed.set)

        before = rows(seen)
        unsubscribe = self.store.internal.tap(compare)
        try:
            with suppress(TimeoutError):
                async with asyncio.timeout(seconds):
                    await changed.wait()
        finally:
            unsubscribe()


class Findings(NamedTuple):
    """The shards with files, in one epoch: those that are ``kept``, and the other ones that the node does not own.

    ``is_reported``: False if the node's stored report is not up to date. ``deleted``: the shards that are not kept, and
    of which the node is still an owner, but in a group that is marked as deleted.
    """

    epoch: int
    unowned: Collection[int] = ()
    kept: Collection[int] = ()
    is_reported: bool = True
    deleted: Collection[int] = ()


class FileInventory:
    """Decides which files a node keeps, and stores that as its `FileReport`.

    If the report cannot be stored, for example through an older agent, this process remembers it. The next one then
    starts again, and so keeps at least the same files.
    """

    def __init__(self, files: NodeFiles) -> None:
        self._files = files
        self._lock = asyncio.Lock()
        self._cluster_id: int | None = None
        self._unstored: FileReport | None = None
        self._restores_in_ledger: dict[int, bool] = {}

    async def take(self) -> Findings:
        """Look at the files. Raises the errors of `read_as_member` and of the transfer."""
        async with self._lock:
            return await asyncio.to_thread(self._judge, set(await self._files.shards()))

    async def require_replaceable(self, shard_id: int) -> None:
        """Raises `Refused` if a copy that replaces the shard's files would destroy kept ones. Waits until it knows."""
        while was_restored(snapshot := self._files.store.latest()) or snapshot.has_unaccepted_restore:
            try:
                kept = (await self.take()).kept
            except StoreClosed:
                raise
            except EtcdMetaError as error:
                log.info("the copy of shard %d waits: %s", shard_id, error.message)
                await asyncio.sleep(RETRY_SECONDS)
                continue
            if shard_id in kept:
                raise Refused("the copy would replace files from before the restore; see `etcdmeta cluster files`")
            return

    def _judge(self, shard_ids: set[int]) -> Findings:
        files = self._files
        snapshot = files.store.latest()
        if self._cluster_id is None and snapshot.cluster is not None:
            self._cluster_id = snapshot.cluster.cluster_id
        origins = find_leftovers(snapshot, files.node_id, shard_ids)
        if not was_restored(snapshot) and (snapshot.unreadable or not origins):
            return Findings(snapshot.position.epoch)
        snapshot = read_as_member(files.store, files.node_id, files.fence)
        if snapshot.cluster is None or snapshot.cluster.cluster_id != self._cluster_id:
            raise Refused(f"cluster {self._cluster_id} was replaced by another one with the same name")
        epoch, unowned = snapshot.cluster.epoch, find_unowned(snapshot, files.node_id, origins)
        if unowned is None:
            raise Refused("some records cannot be decoded, and any of them could name this node as an owner")
        deleted = {shard_id for shard_id, origin in origins.items() if origin is Origin.DELETED} - unowned
        if not was_restored(snapshot) and not self._ledger_shows_restore(snapshot):
            return Findings(epoch, unowned, deleted=deleted)
        stored = snapshot.file_report(files.node_id)
        previous = stored or (self._unstored if self._unstored and self._unstored.epoch == epoch else None)
        store = files.store
        next_ids = read_next_ids(store.strategy, store.keyspace, {"shard": 1}, deadline=store.internal.deadline(None))
        counter = next_ids["shard"][0] - 1
        report = next_report(snapshot, files.node_id, previous, shard_ids, counter)
        # A number far above the counter is not a shard's id, and skipping it could use up all ids.
        unskipped = [i for i in report.kept if counter < i <= counter + MAX_ID_MARGIN]
        if unskipped and snapshot.cluster.epoch_start:
            self._skip_ids(max(unskipped))
        is_reported = report == stored or self._store_report(report)
        self._unstored = None if is_reported else report
        return Findings(
            epoch, unowned.difference(report.kept), report.kept, is_reported, deleted.difference(report.kept)
        )

    def _ledger_shows_restore(self, snapshot: Snapshot) -> bool:
        """Older releases can accept a restore without any other trace. The ledger is read once in an epoch."""
        cluster = snapshot.cluster
        if cluster is None or cluster.mod_revision == cluster.create_revision:
            return False
        if cluster.epoch not in self._restores_in_ledger:
            found = self._files.store.history(limit=1, commands=[AcceptRestore.NAME], timeout=_LEDGER_TIMEOUT_SECONDS)
            self._restores_in_ledger[cluster.epoch] = bool(found)
        return self._restores_in_ledger[cluster.epoch]

    def _skip_ids(self, shard_id: int) -> None:
        """The restore has skipped too few ids. A new shard must not get the id and the files of a lost one."""
        store = self._files.store
        try:
            if (command := store.internal.restore_report(shard_id)) is not None:
                log.warning("%s", store.execute(command, fence=self._files.fence()).summary)
        except StoreClosed:
            raise
        except EtcdMetaError as error:
            log.warning("cannot skip the id of the kept shard %d yet: %s", shard_id, error.message)

    def _store_report(self, report: FileReport) -> bool:
        command = ReportFiles(**{name: getattr(report, name) for name in ReportFiles.model_fields})
        try:
            if self._files.has_gate:  # the restored record of the node may be older than its gate
                self._files.store.execute(SetGateUse(node_id=report.node_id, uses_gate=True), fence=self._files.fence())
            outcome = self._files.store.execute(command, fence=self._files.fence())
        except StoreClosed:
            raise
        except EtcdMetaError as error:
            if report != self._unstored:
                log.warning("cannot report the %d shards whose files are kept: %s", len(report.kept), error.message)
            return False
        log.log(logging.WARNING if report.kept else logging.INFO, "%s", outcome.summary)
        return True


def read_as_member(store: MetaStore, node_id: int, get_fence: Callable[[], Fence | None]) -> Snapshot:
    """A snapshot that is proven to be current, of a cluster that has this node and in which its fence holds.

    Raises `TooStale`, `Refused`, `Fenced`, and the errors of a consistent read.
    """
    if (fence := get_fence()) is not None:
        kvs = store.strategy.read(store.keyspace.absolute(fence.key), deadline=store.internal.deadline(None)).kvs
        if not kvs or kvs[0].create_revision != fence.create_revision:
            raise Fenced(f"this process is not the live instance of node {node_id} in cluster {store.cluster_name!r}")
    snapshot = store.read_consistent()
    if store.freshness().state is not FollowerState.LIVE or snapshot.has_unaccepted_restore:
        raise TooStale("the local metadata may be outdated, or is that of a restore which was not accepted")
    node = snapshot.find_node(node_id)
    if node is None or node.state == NodeState.REMOVED:
        raise Refused(f"node {node_id} is not a member of cluster {store.cluster_name!r}", value=node_id)
    return snapshot


def find_unowned(snapshot: Snapshot, node_id: int, shard_ids: Collection[int]) -> set[int] | None:
    """The shards among these that the node does not own, whatever the status.

    None if this is unknown, because there are unreadable records, and any of them could be the shard's group.
    """
    if snapshot.unreadable:
        return None
    owned = {shard_id for shard_id, place in find_places(snapshot, shard_ids).items() if node_id in place.node_ids}
    return set(shard_ids) - owned
