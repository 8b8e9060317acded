"""What a gate does for copies in doubt (schemas/README.md, "Copies in doubt"): its files, and its refusals."""

from __future__ import annotations

import logging
import threading
from collections.abc import Callable, Collection
from contextlib import suppress
from pathlib import Path

from etcdmeta import clock
from etcdmeta.cache.state import FollowerState
from etcdmeta.commands.doubts import ReportDoubts
from etcdmeta.errors import ConfigurationInvalid, EtcdMetaError, ShardUnavailable, StoreClosed
from etcdmeta.model.doubts import (
    Doubt,
    find_doubt_after_loss,
    find_stored_report,
    is_unreported,
    judge_doubt,
    list_awaited_nodes,
    list_sources,
)
from etcdmeta.model.entities import Shard
from etcdmeta.model.names import name_nodes
from etcdmeta.model.restore_doubts import RESTORE_RULE
from etcdmeta.model.snapshot import Snapshot
from etcdmeta.replication.doubts import Doubts
from etcdmeta.replication.gate_file import GateFile
from etcdmeta.replication.missing_disk import MissingDiskCheck
from etcdmeta.replication.noting import Noting
from etcdmeta.replication.shard_notes import ShardNotes
from etcdmeta.replication.tickets import NO_REVISION, PULL_ANY_TOKEN, PULL_TOKEN, Ticket
from etcdmeta.replication.write_notes import NOTE_SPAN, WriteNotes
from etcdmeta.store import MetaStore
from etcdmeta.threads import Threads

log = logging.getLogger("etcdmeta.replication")

UNATTENDED_SECONDS = 30.0
"""How long a gate stays in doubt without `Copying`, which alone can pull."""
_MAX_WAITING_READS = 16
_CRASH_RULE = "after a crash, a disk may be an older image"
_LOSS_RULE = "after a loss, other nodes may have points that this copy lacks"


class GateDoubts:
    """Keeps the `Doubts` of a gate, and the notes of its writes. It implements `DoubtKeeper`. Any thread may use it.

    The gate's file has a ``doubt_from`` while the node's jobs run, so a start that finds one has no proof of a stop.
    ``save`` changes fields of the file's `GateTimes`, and raises `ConfigurationInvalid` or `StoreClosed`.
    """

    def __init__(self, store: MetaStore, node_id: int, file: GateFile, save: Callable[..., None]) -> None:
        self._store = store
        self._node_id = node_id
        self._file = file
        self._save = save
        self._now = store.internal.clock.now
        self._notes = WriteNotes(Path(file.path))
        shard_notes = ShardNotes(file.path.with_name(f"{file.path.name}.shards"), file.find_disk_problem)
        self.noting = Noting(store, node_id, shard_notes)
        self._owners_noted_at: dict[int, tuple[int, int]] = {}
        """By shard id, the epoch and the revision of the last ticket for which its owners were noted."""
        self._disk = MissingDiskCheck(file.find_disk_problem, None)
        doubt_from, noted_from = file.times
        if noted_from is None:  # 0.7.0 has written the file, and keeps no notes.
            file.times = file.times._replace(noted_from=self._now())
        since = self._now() if doubt_from is None else doubt_from
        self.doubts = Doubts(node_id, since, has_all_shards=doubt_from is not None)
        self._waiting_reads = threading.Semaphore(_MAX_WAITING_READS)
        self._threads = Threads("doubts", 1)
        self._attended = threading.Event()
        """Is set when the present time without `Copying` ends."""
        self._waived_until: threading.Event | None = None
        self.attend(is_attended=False)

    # --- For the gate's requests

    def is_noted(self, shard_id: int) -> bool:
        """Whether a write may begin without `note_write`. Does not block."""
        return self._notes.covers(shard_id, self._now())

    def has_noted_owners(self, ticket: Ticket) -> bool:
        """Whether a write may begin without `note_owners`. Does not block."""
        epoch, revision = self._owners_noted_at.get(ticket.shard_id, (0, 0))
        return epoch == ticket.epoch and revision >= ticket.revision

    def note_owners(self, ticket: Ticket, _timeout: float) -> None:
        """A step of a write. The node's snapshot has reached the ticket, so the note has all that the router knows."""
        self.noting.note_owned(ticket.shard_id)
        self._owners_noted_at[ticket.shard_id] = ticket.epoch, ticket.revision

    def find_refusal(self, snapshot: Snapshot, ticket: Ticket, *, is_export: bool) -> ShardUnavailable | None:
        """Why the node must not answer a read or an export of a shard that it owns. Does not block."""
        if ticket.token == PULL_ANY_TOKEN:
            return None
        shard_id = ticket.shard_id
        shard = snapshot.shard(shard_id)
        if (refusal := self._find_refusal_after_loss(snapshot, shard, ticket, is_export=is_export)) is not None:
            return refusal
        if not self.doubts or (self._waived_until is not None and not self._waived_until.is_set()):
            return None
        if (copy := self.doubts.find(snapshot, snapshot.group_of_shard(shard_id), shard)) is None:
            return None
        if ticket.token == PULL_TOKEN:
            return self._refuse(shard_id, "so it ends the doubt of no other")
        doubt = judge_doubt(snapshot, shard, self._node_id, copy.pulled)
        if doubt is not None and self._must_pull_first(ticket, doubt, is_export=is_export):
            return self._refuse(shard_id, f"until it has pulled from {name_nodes(doubt.sources)}")
        reported_at = self.doubts.reported_at
        if doubt is not None and is_export and (reported_at is None or ticket.revision < reported_at):
            return self._refuse(shard_id, "and the new copy does not know that yet")
        return None

    def _find_refusal_after_loss(
        self, snapshot: Snapshot, shard: Shard, ticket: Ticket, *, is_export: bool
    ) -> ShardUnavailable | None:
        if awaited := self._list_awaited(snapshot):
            return self._refuse(shard.id, f"until the files of {name_nodes(awaited)} are reported", RESTORE_RULE)
        owner = shard.owner(self._node_id)
        if owner is None or find_doubt_after_loss(snapshot, shard, owner) is None:
            return None
        rule = _LOSS_RULE if shard.restore_doubt is None else RESTORE_RULE
        if ticket.token == PULL_TOKEN:
            return self._refuse(shard.id, "so it ends the doubt of no other", rule)
        doubt = self.doubts.find_recorded(snapshot, shard, owner)
        if doubt is None or not (doubt.is_binding or self._must_pull_first(ticket, doubt, is_export=is_export)):
            return None
        holders = doubt.sources or doubt.absent
        detail = f"until it has pulled from {name_nodes(holders)}" if holders else "and no node has all its points"
        return self._refuse(shard.id, detail, rule)

    def _list_awaited(self, snapshot: Snapshot) -> list[int]:
        """The ids of the nodes that must report first. Restored metadata may not know that this one can."""
        if snapshot.cluster is None or not snapshot.cluster.epochs:
            return []
        awaited, members = list_awaited_nodes(snapshot), self.noting.notes.members
        if awaited or not is_unreported(snapshot, self._node_id):
            return awaited
        return [member.node_id for member in members if member.node_id == self._node_id and member.can_report]

    def may_wait(self, snapshot: Snapshot, shard_id: int) -> bool:
        """Whether a refused read would find no other owner. Most doubts end within a moment."""
        sources = list_sources(snapshot, snapshot.shard(shard_id))
        return all(owner.node_id == self._node_id for owner in sources)

    def wait(self, changes: int, until: float, refusal: ShardUnavailable, _timeout: float) -> None:
        """A step of such a read. Only few wait at a time, because pulls and writes need the gate's threads, too."""
        if not self._waiting_reads.acquire(blocking=False):
            raise refusal
        try:
            self.doubts.wait_for_change(changes, until - clock.monotonic())
        finally:
            self._waiting_reads.release()

    def _must_pull_first(self, ticket: Ticket, doubt: Doubt, *, is_export: bool) -> bool:
        return bool(doubt.sources) and (is_export or not self._is_cut_off(ticket, doubt.sources))

    def _is_cut_off(self, ticket: Ticket, sources: Collection[int]) -> bool:
        """Whether a read from the cache must take partners that give nothing for down, because only etcd could say."""
        is_following = self._store.freshness().state is FollowerState.LIVE
        return ticket.revision == NO_REVISION and not is_following and self.doubts.unreached.issuperset(sources)

    def withdraw_proof(self) -> None:
        """Before a count is raised. An image with the new count and the proof of the last stop would pass for good."""
        if self._file.times.doubt_from is None:
            self._save(doubt_from=self.doubts.since)

    def close(self) -> None:
        self._attended.set()
        self._threads.close()

    def _waive_unless(self, attended: threading.Event) -> None:
        """Serves all copies until `attend`, because nothing would ever end their doubt."""
        if attended.wait(UNATTENDED_SECONDS):
            return
        self._waived_until = attended
        log.warning("node %d serves its copies, although they are in doubt: it has no Copying to pull", self._node_id)
        while not attended.is_set():
            try:
                # A report would say that the node pulls, and that it must be awaited after a restore.
                if find_stored_report(self._store.read_consistent(), self._node_id) is not None:
                    self._store.execute(ReportDoubts(node_id=self._node_id))
                self._save(doubt_from=None)
                return
            except StoreClosed:
                return
            except EtcdMetaError as error:
                log.debug("the end of the doubts is not recorded yet: %s", error.message)
                attended.wait(UNATTENDED_SECONDS)

    def forget(self, shard_id: int) -> None:
        """The shard's files were deleted. A note that stays does no harm."""
        self._owners_noted_at.pop(shard_id, None)
        with suppress(OSError):
            self._notes.remove(shard_id)

    def _refuse(self, shard_id: int, detail: str, rule: str = _CRASH_RULE) -> ShardUnavailable:
        return ShardUnavailable(
            f"the copy of shard {shard_id} on node {self._node_id} is in doubt, {detail}",
            value=shard_id,
            rule=rule,
            remedy=f"try again, or use another owner; see `etcdmeta shard explain {shard_id}`",
        )

    # --- For the node's jobs. `DoubtKeeper` describes the methods.

    def attend(self, is_attended: bool) -> None:
        self._attended.set()
        if self.doubts and not is_attended:
            self._attended = threading.Event()
            with suppress(RuntimeError):  # The gate is closed.
                self._threads.submit(self._waive_unless, self._attended)

    def note_write(self, shard_id: int) -> None:
        now = self._now()
        self._disk.require_disk()
        try:
            self._notes.add(shard_id, now)
        except OSError:
            self._note_gap(shard_id, now + NOTE_SPAN)

    def _note_gap(self, shard_id: int, until: int) -> None:
        """The gate's file can be changed on a full disk, too."""
        try:
            self._save(noted_from=max(until, self._file.times.noted_from or 0))
        except ConfigurationInvalid as error:
            message = f"cannot note a write of shard {shard_id}: {error.message}"
            raise ShardUnavailable(message, value=shard_id, remedy=error.remedy) from None
        self._notes.add_unsaved(shard_id, until)

    def list_written(self, since: int) -> set[int] | None:
        try:
            absences = self._disk.begin_use()
            written = self._notes.list_since(since)
            self._disk.end_use(absences)
        except (OSError, ShardUnavailable):
            return None
        return written if (self._file.times.noted_from or 0) <= since else None

    def renew(self) -> None:
        since = self.doubts.since if self.doubts else self._now()
        if since != self._file.times.doubt_from:
            self._save(doubt_from=since)
        self.doubts.since = since

    def prove_stop(self) -> None:
        if not self.doubts and self._file.times.doubt_from is not None:
            self._save(doubt_from=None)
