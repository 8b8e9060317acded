"""Copies in doubt, for a database in another process ("After a crash" in docs/languages.md).

Each start of the database has a random id, which the agent records in etcd. The database has it only in memory, and
saves it at an orderly stop. So whoever shows the recorded id has the disk to which the node's `DoubtReport` applies.
That also holds for a new stream or a new agent, which therefore need nothing from the previous one.

The agent decides which copies are in doubt, and sends that with each shard map. So the database's gate never has a map
that is newer than the decision.
"""

from __future__ import annotations

import logging
import threading
from collections.abc import Callable
from operator import is_

from etcdmeta.agent.service.remote_transfer import RemoteTransfer
from etcdmeta.commands.doubts import RecordStart
from etcdmeta.copies.own_shards import ShardsWithHolders
from etcdmeta.errors import EtcdMetaError, Fenced, InvalidInput, Refused, StoreClosed
from etcdmeta.model.doubts import find_doubt_after_loss, is_unreported, judge_doubt, list_awaited_nodes
from etcdmeta.model.moves import find_live_shard
from etcdmeta.model.snapshot import Snapshot
from etcdmeta.model.starts_record import DoubtReport, find_doubts_at_start
from etcdmeta.replication.doubts import Doubts
from etcdmeta.replication.noting import is_check_due, must_report_files_first
from etcdmeta.rpc.pb import node_pb2 as pb
from etcdmeta.store import Fence, MetaStore
from etcdmeta.store.listeners import Publication
from etcdmeta.threads import Threads

log = logging.getLogger("etcdmeta.agent")

_NAME = "recording the start of the database"
_RETRY_SECONDS = 0.5
_NEVER = 2**63 - 1


def parse_start(request: pb.WatchShardMapRequest | pb.WatchTasksRequest) -> pb.Start | None:
    """Returns the start that the database declares, or None. Raises `InvalidInput`."""
    if not request.HasField("start"):
        return None
    start = request.start
    if start.id in (0, start.stopped_id):
        raise InvalidInput(
            f"invalid id of a start: {start.id}",
            value=start.id,
            rule="it is not 0, and differs from stopped_id",
            remedy="draw a random number at each start of the process",
        )
    if start.complete_until < 0:
        raise InvalidInput(
            f"invalid complete_until: {start.complete_until}",
            value=start.complete_until,
            remedy="pass the time that the node has saved, or 0",
        )
    return start


class RemoteDoubts:
    """The `DoubtKeeper` of one stream of tasks. Any thread may use it.

    Its ``doubts`` come from the cache, so that reads and pulls need no etcd. If a later snapshot leads to other ones
    before the start is recorded, it `is_outdated`, and the stream must end.
    """

    def __init__(self, store: MetaStore, node_id: int, start: pb.Start, transfer: RemoteTransfer) -> None:
        self._store = store
        self._node_id = node_id
        self._start = start
        self._transfer = transfer
        self._is_recorded = threading.Event()
        snapshot = store.latest()
        self._assumed = _find_report(snapshot, node_id, start)
        self.doubts = _load_doubts(snapshot, node_id, start)

    def applies_to(self, start: pb.Start, snapshot: Snapshot) -> bool:
        if start.id != self._start.id:
            return False
        return self._is_recorded.is_set() or _find_report(snapshot, self._node_id, start) == self._assumed

    def is_outdated(self) -> bool:
        return not self.applies_to(self._start, self._store.latest())

    def confirm(self, recorded: Snapshot) -> None:
        """Lets the jobs commit. ``recorded`` is a current snapshot that has the id of the start."""
        if self.applies_to(self._start, recorded):
            self._is_recorded.set()
            self.renew()

    def guard(self, fence: Fence | None) -> Fence | None:
        """The fence for the jobs. Until `confirm`, a report could replace doubts that the cache lacks. Blocks."""
        if fence is not None and not self._is_recorded.is_set() and self._reports_only_files():
            return fence
        return fence if fence is not None and self._is_recorded.wait(_RETRY_SECONDS) else None

    def _reports_only_files(self) -> bool:
        """Whether the report after a restore is due while neither the start nor the doubts can be recorded."""
        snapshot = self._store.latest()
        is_read_only = snapshot.cluster is not None and snapshot.cluster.read_only
        if is_read_only and is_check_due(snapshot, self._node_id):
            return not self.is_outdated()
        return must_report_files_first(snapshot, self._node_id)

    # --- `DoubtKeeper` describes these methods.

    def attend(self, is_attended: bool) -> None:
        """The jobs run as long as the stream."""

    def note_write(self, shard_id: int) -> None:
        """The database does that in its copy task."""

    def list_written(self, since: int) -> set[int] | None:
        try:
            return self._transfer.list_written(since)
        except Refused:
            return None

    def renew(self) -> None:
        if self._is_recorded.is_set() and not self.doubts:
            self.doubts.since = self._store.internal.clock.now()

    def prove_stop(self) -> None:
        """Does nothing: the database may go on running after its stream has ended."""


class StartRecording:
    """Keeps the id of the start in etcd until `close`, also after a restore. It has a thread only while that is due.

    Without a ``keeper``, the database knows no doubt. Then this removes what an earlier program has left there.
    """

    def __init__(
        self,
        store: MetaStore,
        node_id: int,
        start: pb.Start | None,
        keeper: RemoteDoubts | None,
        fence: Callable[[], Fence | None],
    ) -> None:
        start = start or pb.Start()
        self._command = RecordStart(node_id=node_id, start_id=start.id, stopped_id=start.stopped_id)
        self._store = store
        self._unconfirmed = keeper
        self._fence = fence
        self._threads = Threads("start", 1)
        self._closed = threading.Event()
        self._starts: object = None
        self._unsubscribe = store.internal.tap(self._notice)

    def close(self) -> None:
        self._unsubscribe()
        self._closed.set()
        self._threads.close()

    def _notice(self, publication: Publication) -> None:
        starts = publication.snapshot.tables.starts
        if starts is not self._starts and self._is_due(publication.snapshot):
            self._threads.submit(self._store.internal.supervisor.run, _NAME, self._record, self._closed.wait)
        self._starts = starts

    def _is_due(self, snapshot: Snapshot) -> bool:
        return self._unconfirmed is not None or not self._command.is_done(snapshot)

    def _record(self) -> None:
        problem = ""
        while not self._closed.is_set():
            try:
                if not self._is_due(self._store.latest()):
                    return
                self._try_to_record()
            except StoreClosed:
                return
            except EtcdMetaError as error:
                if error.message != problem:
                    log.info("%s will be tried again: %s", _NAME, problem := error.message)
                self._closed.wait(_RETRY_SECONDS)

    def _try_to_record(self) -> None:
        if (fence := self._fence()) is None:
            raise Fenced(f"node {self._command.node_id} is not live at the moment")
        current = self._store.read_consistent()
        if self._command.start_id and must_report_files_first(current, self._command.node_id):
            self._closed.wait(_RETRY_SECONDS)
        elif not self._command.is_done(current):
            self._store.execute(self._command, fence=fence)
        elif self._unconfirmed is not None:
            self._unconfirmed.confirm(current)
            self._unconfirmed = None


class MapDoubts:
    """Describes the doubts for one stream of the shard map. ``find_keeper`` returns that of the stream of tasks."""

    def __init__(self, node_id: int, start: pb.Start, find_keeper: Callable[[], RemoteDoubts | None]) -> None:
        self._node_id = node_id
        self._start = start
        self._find_keeper = find_keeper
        self._with_holders = ShardsWithHolders(node_id)
        self._basis: tuple[object, ...] = ()
        self._changes: int | None = None
        self._shards = pb.Doubts()

    def describe(self, snapshot: Snapshot) -> pb.Doubts:
        """Can look at all shards of the node, so call it in a thread."""
        keeper, tables = self._find_keeper(), snapshot.tables
        kept = keeper.doubts if keeper is not None and keeper.applies_to(self._start, snapshot) else None
        changes = None if kept is None else kept.changes
        of_nodes = tables.nodes, tables.liveness, tables.starts, tables.leftovers, tables.file_reports
        basis = (kept, tables.cluster, tables.groups, *of_nodes)
        doubts = _load_doubts(snapshot, self._node_id, self._start) if kept is None else kept
        # By identity, because comparing the groups would read all of them.
        if not (self._basis and changes == self._changes and all(map(is_, basis, self._basis))):
            self._basis, self._changes, self._shards = basis, changes, self._list_shards(snapshot, doubts)
        described = pb.Doubts(
            reported_revision=_NEVER if doubts.reported_at is None else doubts.reported_at,
            complete_until=0 if kept is None else kept.since,
        )
        described.MergeFrom(self._shards)
        return described

    def _list_shards(self, snapshot: Snapshot, doubts: Doubts) -> pb.Doubts:
        if list_awaited_nodes(snapshot) or is_unreported(snapshot, self._node_id):
            rows = snapshot.tables.groups.values()
            return pb.Doubts(must_pull=[i for row in rows for i in snapshot.find_owned_shards(row, self._node_id)])
        must_pull: dict[int, bool] = {}
        for copy in doubts.list_copies(snapshot) if doubts else ():
            if found := find_live_shard(snapshot, copy.shard_id):
                doubt = judge_doubt(snapshot, found[1], self._node_id, copy.pulled)
                must_pull[copy.shard_id] = bool(doubt and doubt.sources)
        for shard, owner in self._with_holders.find(snapshot):
            if find_doubt_after_loss(snapshot, shard, owner):
                left = doubts.find_recorded(snapshot, shard, owner)
                must_pull[shard.id] = (left is not None and left.refuses) or must_pull.get(shard.id, False)
        return pb.Doubts(
            must_pull=[shard_id for shard_id, must in must_pull.items() if must],
            may_serve=[shard_id for shard_id, must in must_pull.items() if not must],
        )


def _find_report(snapshot: Snapshot, node_id: int, start: pb.Start) -> DoubtReport:
    """Only the fields that say which copies are in doubt."""
    found = find_doubts_at_start(snapshot.node_starts(node_id), start.id, start.stopped_id)
    return DoubtReport(has_all_shards=found.has_all_shards, shards=found.shards, pulls=found.pulls)


def _load_doubts(snapshot: Snapshot, node_id: int, start: pb.Start) -> Doubts:
    report, record = _find_report(snapshot, node_id, start), snapshot.node_starts(node_id)
    doubts = Doubts(node_id, start.complete_until, has_all_shards=report.has_all_shards)
    if record is not None and not report.has_all_shards:
        doubts.reported_at = record.mod_revision if report.shards else 0
        for shard_id in report.shards:
            doubts.inherit(shard_id, report.find_pulled(shard_id))
    return doubts
