"""`Gate`: decides on a database node which writes, reads, exports and deletions of its shards may happen."""

from __future__ import annotations

import logging
import threading
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from enum import Enum, auto
from functools import partial
from pathlib import Path
from typing import Self
from weakref import WeakValueDictionary

from etcdmeta import clock
from etcdmeta.errors import ConfigurationInvalid, StaleRoute, StoreClosed, TooStale, WaitTimedOut
from etcdmeta.model.damage import DELETED_FOR_SIZE, has_other_intact_copy, may_confirm_writes
from etcdmeta.model.entities import Shard
from etcdmeta.model.holders import list_lacking_owners
from etcdmeta.model.moves import find_live_shard
from etcdmeta.model.snapshot import Snapshot
from etcdmeta.model.start_counts import find_count_without_push, find_start_count
from etcdmeta.model.states import OwnerStatus
from etcdmeta.replication.admission import Admission, DiskChecks, Step
from etcdmeta.replication.drop_confirmation import NO_SHARD, DropConfirmation
from etcdmeta.replication.expired_shards import ExpiredShards
from etcdmeta.replication.gate_checks import GateChecks, require_shard_exists
from etcdmeta.replication.gate_damage import Damage, KnownDamage, make_refusal
from etcdmeta.replication.gate_doubts import GateDoubts
from etcdmeta.replication.gate_file import GateFile
from etcdmeta.replication.gate_note import GateNote
from etcdmeta.replication.gate_start import ShardFiles, load_floor, read_current
from etcdmeta.replication.missing_disk import MissingDiskCheck
from etcdmeta.replication.stored_shards import StoredShards
from etcdmeta.replication.tickets import MERGE_TOKEN, PULL_ANY_TOKEN, PULL_TOKEN, Ticket, require_trusted
from etcdmeta.seconds import check_optional_seconds
from etcdmeta.store import MetaStore
from etcdmeta.threads import Threads

log = logging.getLogger("etcdmeta.replication")

OLD_DISK = "the disk is an older image of the node's disk"
"""The reason for the damage of a node that `Gate.has_missed_a_start`."""

_MAX_WAITING_THREADS = 32
_OWN_WORK_SECONDS = 5.0
"""How long `Gate.close` waits for the gate's own work on the disk, which may hang."""
_DOUBT_WAIT_SECONDS = 2.0
"""How long a read waits for the end of a doubt if no other owner can answer it."""


class _Use(Enum):
    WRITE = auto()
    READ = auto()
    EXPORT = auto()
    DROP = auto()
    SALVAGE = auto()
    CHECK = auto()


_EXCLUSIVE = (_Use.DROP, _Use.SALVAGE)


class Gate:
    """Guards the shards of one node. Touch a shard's data only inside `admit`, `read` or `export`.

    Pass the gate to `Copying` too. Any thread and any event loop may use it. Close it, or use it in ``with``.

    ``shard_exists`` is required. It gets the id of a shard, and returns whether the node has its files. So the gate can
    tell a lost shard from an empty one. It must create nothing. From a shard's first write until its
    `ShardTransfer.drop` or `ShardTransfer.salvage` it must return True, even if all points are deleted. Keep it cheap:
    it runs before and after each request, in several threads, and never on an event loop unless you use a plain
    ``with`` there.

    ``path``: a small file, on the same disk as the shards. The first start creates it, which needs etcd, and takes the
    node's shards as they are. If the file is missing or damaged later, and the node owns shards, the constructor raises
    `GateFileLost`. Then an operator must say what became of the ``shard_files``:

    - ``"lost"``: the node copies its shards again. Those that no other owner serves become unavailable. This is refused
      while the gate's file is intact, so that a forgotten option does not give up the shards at each start.
    - ``"intact"``: only the gate's file was lost.

    After a crash, its copies are in doubt: it refuses their reads and exports until `Copying` has pulled from the other
    owners. If no `Copying` runs for 30 s, it serves them all the same. A copy is also in doubt after a `DataLoss`.

    On a full disk the gate overwrites its file in place, so exports and deletions still work. A file system that copies
    on write, such as Btrfs or ZFS, may refuse that, too. Then they raise `ConfigurationInvalid` until it has room.

    ``timeout``: how many seconds a request may wait at the gate; by default the store's timeout.

    Also raises `WrongCluster`, `NodeIdentityRefused`, `NodeNotFound`, `ConfigurationInvalid`, `Unavailable`.
    """

    def __init__(
        self,
        store: MetaStore,
        node_id: int,
        path: str | Path,
        *,
        shard_exists: Callable[[int], bool] | None = None,  # A TypeError would not say what to pass.
        shard_files: ShardFiles | None = None,
        timeout: float | None = None,
    ) -> None:
        check_optional_seconds(timeout)
        self.node_id = node_id
        self.path = Path(path)
        self._store = store
        self._timeout = timeout
        self._checks = self._make_checks(shard_exists)
        self._file = GateFile(Path(path))
        try:
            self._file.sync()
            self._damage = KnownDamage(Path(path), self._file.find_disk_problem)
            self._expired = ExpiredShards(self.path)
            self._floor = load_floor(store, node_id, self._file, shard_files)
        except BaseException:
            self._file.close()
            raise
        self._floor_lock = threading.Lock()
        self._left = threading.Condition()
        """Guards ``_inside``. A request reads the snapshot and enters in one step, so that no export can miss it."""
        self._inside: dict[int, list[tuple[_Use, Ticket]]] = {}
        self._removals: WeakValueDictionary[int, threading.Event] = WeakValueDictionary()
        """For each shard with open streams, an event that its next deletion or salvage sets. ``_left`` guards it."""
        self._ended_writes = 0
        self._threads = Threads("gate", _MAX_WAITING_THREADS)
        self._is_closed = False
        self._is_file_failing = False
        self._note = GateNote(self._file.found_note, self._write_note)
        self._doubts = GateDoubts(store, node_id, self._file, self._write_times)
        self._drops = DropConfirmation(store, node_id, self._raise_floor_to_present)

    def close(self) -> None:
        """Refuse all further requests. The file is released when the running ones have ended."""
        self._drops.close()
        self._doubts.close()
        with self._floor_lock:
            self._is_closed = True
        with self._left:
            self._release_file_if_done()
            self._left.wait_for(lambda: not self._has_only_own_work(), _OWN_WORK_SECONDS)

    def _has_only_own_work(self) -> bool:
        """Whether only checks and the confirmation of a drop are inside. The program cannot wait for those itself."""
        inside = [entry for entries in self._inside.values() for entry in entries]
        return bool(inside) and all(use is _Use.CHECK or ticket.shard_id == NO_SHARD for use, ticket in inside)

    def _release_file_if_done(self) -> None:
        """No other gate may start earlier: its exports would not wait for the writes that this one has admitted."""
        if self._is_closed and not self._inside:
            self._file.close()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def admit(self, ticket: Ticket | str) -> Admission:
        """For a write: ``with gate.admit(ticket) as shard_id``. The points must be durable when the block ends."""
        return self._admission(_Use.WRITE, ticket)

    def read(self, ticket: Ticket | str) -> Admission:
        """For a read. The node serves the shard, and its files are not deleted before the block ends.

        While the node is the source of a copy of the shard, a read takes the precautions of `export`. The gate cannot
        tell from a ticket which of the two is meant, and an export without them would lose points.
        """
        return self._admission(_Use.READ, ticket)

    def export(self, ticket: Ticket | str) -> Admission:
        """For the source of a copy, with `CopyJob.ticket`. Begin to read the shard inside the block.

        From then on, the node stores only points that also go to the target. So writes continue during the export, and
        it does not matter whether it contains them.
        """
        return self._admission(_Use.EXPORT, ticket)

    def prepare_resume(self, ticket: Ticket | str) -> Callable[[], Admission]:
        """Lets a `read` or `export` leave the gate while it waits for its receiver. Call it in their block.

        Then leave the block, and read each page, and the end of the shard, inside ``with resume():``. That works even
        if the node no longer owns the shard. It raises `StaleRoute` once a deletion or salvage of the shard has begun.
        """
        parsed = ticket if isinstance(ticket, Ticket) else Ticket.parse(ticket)
        with self._left:
            inside = self._inside.get(parsed.shard_id, ())
            uses = [use for use in (_Use.EXPORT, _Use.READ) if (use, parsed) in inside]
            if not uses:
                raise _stale(parsed, "no read or export with this ticket is inside the gate, so none can be resumed")
            removal = self._removals.setdefault(parsed.shard_id, threading.Event())

        def enter() -> Iterator[Step]:
            with self._left:
                self._check_open()
                if removal.is_set():
                    raise _stale(parsed, f"node {self.node_id} has removed rows of shard {parsed.shard_id} meanwhile")
                self._inside.setdefault(parsed.shard_id, []).extend((use, parsed) for use in uses)
            return iter(())

        def leave(has_succeeded: bool) -> None:
            """Leaves as each use. If a read and an export have the same ticket, either may be the caller."""
            with ExitStack() as leaving:
                for use in uses:
                    leaving.callback(self._leave, use, parsed, has_succeeded)

        return lambda: Admission(
            parsed.shard_id, enter, leave, self._find_deadline, self._threads, self._choose_checks(uses[0], parsed)
        )

    def drop(self, shard_id: int) -> Admission:
        """For deleting the files of a shard that the node does not own. `Copying` does this."""
        return self._own_admission(_Use.DROP, shard_id)

    def report_damage(self, shard_id: int, reason: str, *, is_partial: bool = False) -> None:
        """Say that the files of a shard are missing or unreadable, or that data in them has changed.

        A locked file or a full disk is not damage. ``reason`` is shown to operators, so it must not contain secrets.
        The call writes a small file, and needs no etcd. It may be repeated, also inside a request.

        From now on, also after a restart, requests for the shard raise `ShardDamaged`. Running ones do so when they
        leave the gate. `Copying` marks the owner, calls `ShardTransfer.salvage`, and catches up. If no other owner has
        an intact copy, the gate still admits writes.

        ``is_partial``: the database itself refuses each read that touches the damage. Then the gate lets reads pass
        while no intact owner is live.
        """
        self._damage.add(shard_id, reason, is_partial=is_partial)

    def find_disk_problem(self) -> str:
        """Why the gate's folder is not on the disk with which the gate has started. Empty if it is.

        The gate asks this before and after each request, and fails it if there is a problem.
        The call reads the status of one file, so it blocks if the disk hangs.
        """
        return self._file.find_disk_problem()

    def damaged_shards(self) -> dict[int, str]:
        """The reasons by shard id, for all shards whose damaged parts are not removed yet."""
        return self._damage.reasons()

    def count_writes(self) -> dict[int, int]:
        """By shard id, how many writes are inside. `Copying` slows down while they wait for each other."""
        with self._left:
            counts = {i: sum(use is _Use.WRITE for use, _ in inside) for i, inside in self._inside.items()}
        return {shard_id: count for shard_id, count in counts.items() if count}

    def count_ended_writes(self) -> int:
        """How many writes have left this gate, also with an error. By it, `Copying` sees that the disk has changed."""
        with self._left:
            return self._ended_writes

    def salvage(self, shard_id: int) -> Admission:
        """For removing the damaged parts of a shard. `Copying` does this.

        The node has been marked, or an operator has accepted the loss. Unless the block raises an exception, the gate
        forgets the damage. The metadata then keeps the node from serving until it has caught up.
        """
        return self._own_admission(_Use.SALVAGE, shard_id)

    def has_missed_a_start(self, snapshot: Snapshot) -> bool:
        """Whether the gate's file is from before the last `count_start`, and so perhaps the whole disk."""
        counted = self._file.starts
        if counted is None:
            # An earlier release has written the file, perhaps after a count. But none counts without a push.
            return find_count_without_push(snapshot, self.node_id) > 0
        return counted < find_start_count(snapshot, self.node_id)

    def count_start(self, snapshot: Snapshot) -> int:
        """Raises the count of starts, and returns it. `Copying` does this, with a consistent snapshot.

        It has marked the node before if it `has_missed_a_start`. So the floor rises too, or an older cache could hide
        these marks after a restart.
        """
        if self.has_missed_a_start(snapshot):
            self._note.report_older_image()
        self._doubts.withdraw_proof()
        with self._floor_lock:
            starts = 1 + max(self._file.starts or 0, find_start_count(snapshot, self.node_id))
            if self.has_missed_a_start(snapshot):
                self._damage.require_saved()  # from now on, only that list says which copies are outdated
                self._save_floor(snapshot, starts)
            else:
                self._check_open()
                self._file.write(self._floor, starts)
        return starts

    def _own_admission(self, use: _Use, shard_id: int) -> Admission:
        cluster = require_trusted(self._store.latest())
        return self._admission(use, Ticket(cluster.cluster_id, cluster.epoch, self.node_id, shard_id, 0, 0))

    def _admission(self, use: _Use, given: Ticket | str) -> Admission:
        # Each request has a ticket object of its own, by which a pull tells the earlier writes from later ones.
        ticket = Ticket._make(given) if isinstance(given, Ticket) else Ticket.parse(given)
        if use is _Use.READ and _is_pull(ticket):
            use = _Use.EXPORT
        return Admission(
            ticket.shard_id,
            partial(self._steps_to_enter, use, ticket),
            partial(self._leave, use, ticket),
            self._find_deadline,
            self._threads,
            self._choose_checks(use, ticket),
            leaving_blocks=use in _EXCLUSIVE,  # it may delete the marker of a damaged shard
        )

    def _find_deadline(self) -> float:
        return clock.monotonic() + self._store.internal.choose_timeout(self._timeout)

    def _steps_to_enter(self, use: _Use, ticket: Ticket) -> Iterator[Step]:
        """Yields what must happen first, and ends when the request has entered. Never blocks."""
        if use is _Use.EXPORT and _is_pull(ticket):
            yield partial(self._wait_for_running_writes, ticket.shard_id)
        needed_floor = 1 if _is_pull(ticket) else None  # A pull relies on no token, and so on no floor.
        has_tried_floor = False
        arrived_at = clock.monotonic()
        while True:
            with self._left:
                snapshot = self._store.latest()
                step = self._find_missing_metadata(snapshot, ticket)
                if step is None:
                    _check_owner(snapshot, use, ticket)
                    self._check_damage(snapshot, use, ticket)
                    step = self._check_doubt(snapshot, use, ticket, arrived_at)
                if step is None:
                    if use in _EXCLUSIVE and (removal := self._removals.pop(ticket.shard_id, None)) is not None:
                        removal.set()  # before the wait, or the pages of several streams could overlap for ever
                    needed_floor = needed_floor or snapshot.generation
                    is_floor_low = self._floor.generation < needed_floor
                    may_be_export = use is _Use.READ and _is_source_of_copy(snapshot, ticket)
                    waits_as = _Use.EXPORT if may_be_export else use
                    if is_floor_low and use in (_Use.EXPORT, *_EXCLUSIVE):
                        step = partial(self._raise_floor, snapshot)
                    elif is_floor_low and may_be_export and not has_tried_floor:
                        step, has_tried_floor = partial(self._try_to_raise_floor, snapshot), True
                    elif self._must_wait(waits_as, ticket):
                        step = partial(self._wait_for_others, waits_as, ticket)
                    else:
                        self._inside.setdefault(ticket.shard_id, []).append((use, ticket))
                        return
            yield step

    def _check_doubt(self, snapshot: Snapshot, use: _Use, ticket: Ticket, arrived_at: float) -> Step | None:
        """Returns what must happen first. Raises `ShardUnavailable` if the copy is in doubt."""
        doubts, shard_id = self._doubts, ticket.shard_id
        if use is _Use.WRITE and not doubts.has_noted_owners(ticket):
            return partial(doubts.note_owners, ticket)
        if use is _Use.WRITE:
            return None if doubts.is_noted(shard_id) else lambda _timeout: doubts.note_write(shard_id)
        if use in _EXCLUSIVE or _is_merge(snapshot, use, ticket):
            return None
        changes = doubts.doubts.changes
        refusal = doubts.find_refusal(snapshot, ticket, is_export=use is _Use.EXPORT)
        if refusal is None:
            return None
        until = arrived_at + min(_DOUBT_WAIT_SECONDS, self._store.internal.choose_timeout(self._timeout) / 2)
        if use is _Use.READ and clock.monotonic() < until and doubts.may_wait(snapshot, shard_id):
            return partial(doubts.wait, changes, until, refusal)
        raise refusal

    def _leave(self, use: _Use, ticket: Ticket, has_succeeded: bool) -> None:
        if has_succeeded and use in _EXCLUSIVE:
            self._damage.remove(ticket.shard_id)
        if has_succeeded and use is _Use.DROP:
            self._doubts.forget(ticket.shard_id)
        try:
            if has_succeeded:  # This comes first, because a salvage that waits for this request ends the damage.
                self._check_late_damage(use, ticket)
        finally:
            self._release(use, ticket)

    def _check_late_damage(self, use: _Use, ticket: Ticket) -> None:
        """Raises `ShardDamaged` for damage that was reported while the request was running."""
        try:
            snapshot = self._store.latest()
        except StoreClosed:  # The program is stopping, and the requests of intact shards may still end.
            if self._damage.find(ticket.shard_id) is not None:
                raise
        else:
            self._check_damage(snapshot, use, ticket)

    def _release(self, use: _Use, ticket: Ticket) -> None:
        with self._left:
            inside = self._inside[ticket.shard_id]
            if use is _Use.WRITE:
                del inside[next(place for place, (_, other) in enumerate(inside) if other is ticket)]
                self._ended_writes += 1
            else:
                inside.remove((use, ticket))
            if not inside:
                del self._inside[ticket.shard_id]
            self._release_file_if_done()
            self._left.notify_all()

    def _check_damage(self, snapshot: Snapshot, use: _Use, ticket: Ticket) -> None:
        """Raises `ShardDamaged` if the node must leave this request to another owner.

        When a request leaves, the shard may have moved away, or be gone. That alone does not make it fail.
        """
        shard_id = ticket.shard_id
        if use in _EXCLUSIVE or _is_merge(snapshot, use, ticket):
            return
        if self.has_missed_a_start(snapshot):
            raise make_refusal(self.node_id, shard_id, OLD_DISK)
        shard = snapshot.find_shard(shard_id) or Shard(id=shard_id)
        damage = self._damage.find(shard_id) or _find_recorded_damage(shard, self.node_id)
        if damage is None and self._expired.has(shard_id):  # Only a restore lets a request for it get this far.
            damage = Damage(DELETED_FOR_SIZE, is_partial=False)
        if damage is None:
            return
        if use is _Use.WRITE:
            may_pass = may_confirm_writes(shard, self.node_id)
        elif use is _Use.READ:
            may_pass = damage.is_partial and not has_other_intact_copy(shard, self.node_id, snapshot)
        else:
            may_pass = False
        if not may_pass:
            raise make_refusal(self.node_id, shard_id, damage.reason)

    # --- The checks of the disk

    def _make_checks(self, shard_exists: Callable[[int], bool] | None) -> GateChecks | None:
        """Touches no file. Only a `RowGate` returns None."""
        exists = require_shard_exists(shard_exists)
        disk = MissingDiskCheck(self.find_disk_problem, self._store.internal.find_agent(self.node_id))
        return GateChecks(exists, StoredShards(self.path), disk, self.report_damage, self._exclude_removals)

    def _choose_checks(self, use: _Use, ticket: Ticket) -> DiskChecks:
        checks, shard_id, absences = self._checks, ticket.shard_id, 0
        if checks is None:
            return DiskChecks((), (), self._threads)

        def check_before() -> None:
            nonlocal absences
            absences = checks.disk.begin_use()
            if use not in _EXCLUSIVE:
                checks.check(shard_id)
                self._check_damage(self._store.latest(), use, ticket)

        def check_after() -> None:
            checks.disk.end_use(absences)
            ends = {_Use.WRITE: checks.confirm_write, _Use.DROP: checks.end_drop, _Use.SALVAGE: checks.end_salvage}
            ends.get(use, checks.check)(shard_id)

        return DiskChecks([check_before], [check_after], checks.threads)

    @contextmanager
    def _exclude_removals(self, shard_id: int) -> Iterator[bool]:
        """Keeps deletions and salvages of the shard away during the block. Yields False if one is running.

        A check cannot rely on its request for that, because its thread may outlast the request.
        """
        ticket = Ticket(0, 0, self.node_id, shard_id, 0, 0)
        with self._left:
            if shard_id not in self._inside:  # After `close`, the requests that are running may still end.
                self._check_open()
            is_free = not self._must_wait(_Use.CHECK, ticket)
            if is_free:
                self._inside.setdefault(shard_id, []).append((_Use.CHECK, ticket))
        try:
            yield is_free
        finally:
            if is_free:
                self._release(_Use.CHECK, ticket)

    # --- The metadata by which the gate decides

    def _find_missing_metadata(self, snapshot: Snapshot, ticket: Ticket) -> Step | None:
        """None if the snapshot is at least as new as both the ticket and the floor."""
        self._check_open()
        floor, cluster = self._floor, require_trusted(snapshot)
        if not (ticket.cluster_id == floor.cluster_id == cluster.cluster_id and ticket.node_id == self.node_id):
            meant = f"node {ticket.node_id} of cluster {ticket.cluster_id}"
            raise _stale(ticket, f"this is node {self.node_id} of cluster {floor.cluster_id}, not {meant}")
        if not ticket.epoch == floor.epoch == cluster.epoch:
            return partial(self._settle_epoch, ticket)
        if snapshot.revision < ticket.revision or snapshot.generation < floor.generation:
            return partial(self._wait_for_newer, snapshot)
        return None

    def _wait_for_newer(self, snapshot: Snapshot, timeout: float) -> None:
        try:
            self._store.internal.wait_for_newer(snapshot, timeout)
        except WaitTimedOut:
            raise TooStale(
                f"the metadata of node {self.node_id} is too old for this request",
                value=snapshot.generation,
                rule="a gate needs what the sender has seen, and what it saw itself at its last export or deletion",
                remedy="find out why it does not follow etcd: `etcdmeta health`",
            ) from None

    def _settle_epoch(self, ticket: Ticket, timeout: float) -> None:
        """Epochs have no order, so only etcd can say whether the ticket, the cache or the floor is outdated."""
        before = self._floor
        snapshot = read_current(self._store, timeout)
        epoch = require_trusted(snapshot).epoch
        with self._floor_lock:
            if self._floor is before and before.epoch != epoch:
                self._save_floor(snapshot)
        if ticket.epoch != epoch:
            raise _stale(ticket, "the request is from another epoch: etcd was restored, or the nodes use two etcds")

    def _raise_floor(self, snapshot: Snapshot, _timeout: float) -> None:
        with self._floor_lock:
            if self._floor.epoch == require_trusted(snapshot).epoch and self._floor.generation < snapshot.generation:
                self._save_floor(snapshot)

    def _raise_floor_to_present(self) -> None:
        with self.drop(NO_SHARD):
            pass

    def _try_to_raise_floor(self, snapshot: Snapshot, timeout: float) -> None:
        """For a request that is probably a plain read, which must still work if the file cannot be written."""
        try:
            self._raise_floor(snapshot, timeout)
        except ConfigurationInvalid as error:
            if not self._is_file_failing:  # otherwise each read would add a line to the log
                log.warning("%s", error.message)
            self._is_file_failing = True
        else:
            self._is_file_failing = False

    def _save_floor(self, snapshot: Snapshot, starts: int | None = None) -> None:
        self._check_open()
        floor = self._floor._replace(epoch=require_trusted(snapshot).epoch, generation=snapshot.generation)
        if floor.epoch == self._floor.epoch and floor.generation < self._floor.generation:
            floor = self._floor  # Another request has raised it since the caller read its snapshot.
        self._file.write(floor, starts)
        self._floor = floor

    def _write_note(self, note: str) -> None:
        with self._floor_lock:
            self._check_open()
            self._file.note = note
            self._file.write(self._floor)

    def _write_times(self, **changes: int | None) -> None:
        with self._floor_lock:
            self._check_open()
            self._file.write(self._floor, times=self._file.times._replace(**changes))

    def _check_open(self) -> None:
        if self._is_closed:
            raise StoreClosed(f"the gate of node {self.node_id} is closed")

    # --- Requests that exclude each other

    def _must_wait(self, use: _Use, ticket: Ticket) -> bool:
        """A deletion or salvage excludes everything. An export waits for the writes that may not go to its target."""
        for other_use, other in self._inside.get(ticket.shard_id, ()):
            is_older_write = other_use is _Use.WRITE and (other.epoch != ticket.epoch or other.token < ticket.token)
            must_see_write = use is _Use.EXPORT and is_older_write and not _is_pull(ticket)
            if use in _EXCLUSIVE or other_use in _EXCLUSIVE or must_see_write:
                return True
        return False

    def _wait_for_others(self, use: _Use, ticket: Ticket, timeout: float) -> None:
        with self._left:
            self._left.wait_for(lambda: not self._must_wait(use, ticket), timeout)

    def _wait_for_running_writes(self, shard_id: int, timeout: float) -> None:
        """For a pull. Its node may have confirmed these writes before its crash, and gets all later ones."""

        def list_writes() -> list[Ticket]:
            return [ticket for use, ticket in self._inside.get(shard_id, ()) if use is _Use.WRITE]

        with self._left:
            running = {id(ticket): ticket for ticket in list_writes()}
            if not self._left.wait_for(lambda: running.keys().isdisjoint(map(id, list_writes())), timeout):
                raise WaitTimedOut(f"shard {shard_id} is busy", value=shard_id, remedy="try again")


def find_gate_doubts(gate: object) -> GateDoubts | None:
    """Returns None for a stand-in. As an attribute, they would be a public name."""
    return gate._doubts if isinstance(gate, Gate) else None  # noqa: SLF001 - the class is in this module


def find_note(gate: Gate) -> GateNote:
    """Returns the note in the gate's file. As an attribute, it would be a public name."""
    return gate._note  # noqa: SLF001 - the class is in this module


def find_checks(gate: object) -> GateChecks | None:
    """Returns None for a stand-in or a `RowGate`. As an attribute, the checks would be a public name."""
    return gate._checks if isinstance(gate, Gate) else None  # noqa: SLF001 - the class is in this module


def find_expired_shards(gate: object) -> ExpiredShards | None:
    """Returns the expired shards of a `Gate`, None for a stand-in. As an attribute, they would be a public name."""
    return gate._expired if isinstance(gate, Gate) else None  # noqa: SLF001 - the class is in this module


def _check_owner(snapshot: Snapshot, use: _Use, ticket: Ticket) -> None:
    """Raises `StaleRoute` if the node's part in the shard does not allow this use."""
    node, shard_id = f"node {ticket.node_id}", ticket.shard_id
    found = find_live_shard(snapshot, shard_id)
    owner = None if found is None else found[1].owner(ticket.node_id)
    if use is _Use.DROP:
        if owner is not None:
            raise _stale(ticket, f"{node} owns shard {shard_id}")
    elif use is _Use.SALVAGE:
        if owner is not None and owner.in_write_set and not owner.damage_accepted:
            raise _stale(ticket, f"{node} still takes writes of shard {shard_id}")
    elif _is_merge(snapshot, use, ticket) or (found is not None and _is_pull_from_holder(found[1], use, ticket)):
        return  # These take whatever the node has, and make nobody an owner.
    elif found is None or owner is None:
        raise _stale(ticket, f"{node} does not own shard {shard_id}")
    elif use is _Use.EXPORT and ticket.token == PULL_ANY_TOKEN and owner.has_fallen_behind and not owner.damage:
        return  # The mark may be for a write of the very node that has lost the earlier ones.
    elif not (owner.in_write_set if use is _Use.WRITE else owner.serves):
        raise _stale(ticket, f"{node} does not serve shard {shard_id}: its status is {owner.status}")
    elif use is _Use.WRITE and ticket.token < found[1].last_attempt:
        raise _stale(ticket, f"the router does not know the latest copy of shard {shard_id}")


def _find_recorded_damage(shard: Shard, node_id: int) -> Damage | None:
    """The damage of a serving owner according to the metadata, which remembers it if the gate has lost its list."""
    owner = shard.owner(node_id)
    return Damage(owner.damage, is_partial=False) if owner is not None and owner.serves and owner.damage else None


def _is_merge(snapshot: Snapshot, use: _Use, ticket: Ticket) -> bool:
    return use is _Use.EXPORT and ticket.token == MERGE_TOKEN and snapshot.is_held


def _is_pull(ticket: Ticket) -> bool:
    return ticket.token in (PULL_TOKEN, PULL_ANY_TOKEN)


def _is_pull_from_holder(shard: Shard, use: _Use, ticket: Ticket) -> bool:
    return use is _Use.EXPORT and ticket.token == PULL_ANY_TOKEN and bool(list_lacking_owners(shard, ticket.node_id))


def _is_source_of_copy(snapshot: Snapshot, ticket: Ticket) -> bool:
    """Whether a running copy of the shard fetches from this node, and the ticket is new enough to be that copy's."""
    owners = snapshot.shard(ticket.shard_id).owners
    copying = (owner for owner in owners if owner.status == OwnerStatus.COPYING)
    return any(owner.source == ticket.node_id and owner.attempt <= ticket.token for owner in copying)


def _stale(ticket: Ticket, message: str) -> StaleRoute:
    return StaleRoute(message, value=str(ticket), remedy="try again with current metadata")
