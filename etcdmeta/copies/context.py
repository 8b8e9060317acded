"""`JobContext`: what all jobs of one node share."""

from __future__ import annotations

import logging
from collections.abc import Awaitable, Callable, Mapping
from contextlib import AbstractAsyncContextManager, nullcontext
from pathlib import Path
from typing import Protocol, cast, runtime_checkable

from etcdmeta.cache.state import FollowerState
from etcdmeta.callbacks import await_callback
from etcdmeta.clock import monotonic
from etcdmeta.copies.checked_transfer import CheckedTransfer
from etcdmeta.copies.commits import Commits
from etcdmeta.copies.pace import CountWrites
from etcdmeta.copies.reservations import Reservations
from etcdmeta.copies.shard_transfer import DropGate, ShardTransfer
from etcdmeta.copies.sharing import Sharing
from etcdmeta.copies.times import DEFAULT_TIMES, CopyTimes
from etcdmeta.errors import Fenced, Refused, TooStale
from etcdmeta.model.snapshot import Snapshot
from etcdmeta.model.states import NodeState
from etcdmeta.replication.doubts import Doubts
from etcdmeta.replication.drop_confirmation import NO_SHARD
from etcdmeta.replication.expired_shards import ExpiredShards
from etcdmeta.replication.gate import find_checks, find_expired_shards, find_gate_doubts
from etcdmeta.replication.noting import Noting
from etcdmeta.replication.shard_notes import ShardNotes
from etcdmeta.replication.stored_shards import StoredShards
from etcdmeta.replication.tickets import Destination
from etcdmeta.store import Fence, MetaStore
from etcdmeta.store.operations import Clock
from etcdmeta.threads import Threads

log = logging.getLogger(__name__)

_MAX_THREADS = 32


@runtime_checkable
class DamageGate(Protocol):
    """What healing and sharing need of a `Gate`, which describes the methods."""

    def report_damage(self, shard_id: int, reason: str, *, is_partial: bool = False) -> None: ...

    def damaged_shards(self) -> Mapping[int, str]: ...

    def salvage(self, shard_id: int) -> AbstractAsyncContextManager[int]: ...

    def has_missed_a_start(self, snapshot: Snapshot) -> bool: ...

    def count_start(self, snapshot: Snapshot) -> int: ...


class DoubtKeeper(Protocol):
    """What the jobs need of a gate that knows doubt. All methods but `attend` block, and raise `EtcdMetaError`."""

    doubts: Doubts

    def attend(self, is_attended: bool) -> None:
        """Says whether the jobs run."""

    def note_write(self, shard_id: int) -> None:
        """Returns when the disk shows that the shard takes points now."""

    def list_written(self, since: int) -> set[int] | None:
        """The shards that may have taken points at this time or later. None if the notes do not say."""

    def renew(self) -> None:
        """Records on the disk that the node runs. If no copy is in doubt, `Doubts.since` becomes the present."""

    def prove_stop(self) -> None:
        """Records an orderly stop, unless a copy is in doubt. The count of starts must cover all writes."""


class SearchedShards(Protocol):
    """What the search for lost shards needs of a node's files. The methods may raise `ShardUnavailable`."""

    stored: StoredShards

    async def list_present(self) -> set[int]:
        """Returns the shards that seem to have their files."""

    async def check(self, shard_id: int) -> None:
        """Looks at one shard while nothing removes it, and reports damage to the gate."""


class JobContext:
    """What all jobs of one node share. The arguments are those of `Copying`.

    Only this class deals with the parts that a gate or a transfer may lack.

    - ``threads``: for the long or blocking parts of steps. The jobs have ended only when these have.
    - ``transfer``: the database's, as a `CheckedTransfer` if the gate has ``gate_checks``.
    - ``searched_shards``: None if nobody records which shards have data. A `DatabaseNode` passes its own.
    - ``damage_gate``: the gate, unless it is a stand-in that has only what deletions need.
    - ``doubt_keeper``: None if the gate knows no doubt.
    - ``noting``: keeps the notes that a restore needs. None without a gate.
    - ``expired_shards``: None if there is neither a `Gate` nor a ``grace_file`` beside which to keep them.
    - ``sharing``: gives the owners of a shard this node's rows. None if the database cannot do that.
    - ``can_check_files``: whether the transfer has `ShardTransfer.check_files`, or gets it from the gate.
    - ``can_measure``: whether the transfer has `ShardTransfer.measure_shards`.
    - ``can_delete_points``: see `ShardTransfer.can_delete_points`.
    """

    def __init__(
        self,
        store: MetaStore,
        node_id: int,
        transfer: ShardTransfer,
        *,
        gate: DropGate | None = None,
        fence: Callable[[], Fence | None] | None = None,
        clock: Clock | None = None,
        monotonic: Callable[[], float] = monotonic,
        times: CopyTimes = DEFAULT_TIMES,
        searched_shards: SearchedShards | None = None,
        grace_file: Path | None = None,
    ) -> None:
        self.store = store
        self.node_id = node_id
        self.transfer = transfer
        self.transfer_name = type(transfer).__name__
        self.searched_shards = searched_shards
        self.gate_checks = find_checks(gate)
        if self.gate_checks is not None:
            self.transfer = self.searched_shards = CheckedTransfer(node_id, transfer, self.gate_checks)
        self.gate = gate
        self.clock = clock or store.internal.clock
        self.monotonic = monotonic
        self.times = times
        self.supervisor = store.internal.supervisor
        # They are kept, so that the jobs go on while the process cannot start a thread.
        self.threads = Threads("jobs", _MAX_THREADS, are_kept=True)
        self.commits = Commits(store, node_id, fence, times, self.threads)
        self.reservations = Reservations()
        self.damage_gate = _as_damage_gate(gate)
        self.doubt_keeper: DoubtKeeper | None = find_gate_doubts(gate) or getattr(gate, "doubt_keeper", None)
        # The gate of a database in another process does not see its writes.
        self.count_writes: CountWrites = getattr(gate, "count_writes", dict)
        self.count_ended_writes: Callable[[], int] | None = getattr(gate, "count_ended_writes", None)
        self.gate_path: Path | None = getattr(gate, "path", None)
        self.find_disk_problem: Callable[[], str] = getattr(gate, "find_disk_problem", str)
        self.grace_file = grace_file
        if grace_file is None and self.gate_path is not None:
            self.grace_file = self.gate_path.with_name(f"{self.gate_path.name}.grace")
        self.expired_shards = find_expired_shards(gate)
        if self.expired_shards is None and self.grace_file is not None:
            self.expired_shards = ExpiredShards(self.grace_file)
        self.noting = None if gate is None else self._find_noting(gate)
        self.finished_copies = 0
        """How many copies and merges have brought rows to the node. Those do not pass its gate."""
        self.sharing: Sharing | None = None
        # A transfer need not inherit from `ShardTransfer`, and so may lack its optional parts.
        if self.damage_gate is not None and getattr(transfer, "can_share", False) is True:
            self.sharing = Sharing(store, node_id, self.transfer.share, self.find_damage, self.count_writes, times)
        self.can_check_files = self.gate_checks is not None or getattr(transfer, "can_check_files", False) is True
        self.can_delete_points = getattr(transfer, "can_delete_points", False) is True
        self.give_tombstones: Callable[[int, Destination], Awaitable[None]] | None = (
            getattr(transfer, "give_tombstones", None) if self.can_delete_points else None
        )
        """See `RowTransfer.give_tombstones`."""
        self.can_measure = getattr(transfer, "can_measure_shards", False) is True

    def _find_noting(self, gate: DropGate) -> Noting:
        """The agent's stand-in brings its own. For any other, they are beside the file of grace periods."""
        if (noting := getattr(find_gate_doubts(gate) or gate, "noting", None)) is not None:
            return cast("Noting", noting)
        path = None if self.grace_file is None else self.grace_file.with_name(f"{self.grace_file.name}.shards")
        return Noting(self.store, self.node_id, ShardNotes(path))

    def count_changes(self) -> int:
        """Rises after the node has stored rows, as far as this process can see that."""
        writes = 0 if self.count_ended_writes is None else self.count_ended_writes()
        return writes + self.finished_copies

    def damaged_shards(self) -> Mapping[int, str]:
        """By shard id, the reasons of those whose damaged parts are not removed yet."""
        return {} if self.damage_gate is None else self.damage_gate.damaged_shards()

    def find_damage(self, shard_id: int) -> str:
        """Why the node's copy is damaged, or ""."""
        return self.damaged_shards().get(shard_id, "")

    async def salvage(self, shard_id: int) -> None:
        """`ShardTransfer.salvage`, if the transfer has it. The shard then begins anew, even if it had expired."""
        if (salvage := getattr(self.transfer, "salvage", None)) is not None:
            await await_callback("salvage", salvage(shard_id))
        if self.expired_shards is not None and self.expired_shards.has(shard_id):
            await self.threads.run(self.expired_shards.remove, shard_id)

    async def drop(self, shard_id: int, *, is_for_size: bool = False) -> None:
        """Deletes the files of a shard, which the caller has reserved. With ``is_for_size``, it notes the shard."""
        async with nullcontext() if self.gate is None else self.gate.drop(shard_id):
            problem = await self._note_expired(shard_id) if is_for_size else ""
            noting = self.noting if shard_id != NO_SHARD else None
            is_noted = noting is None or await self.threads.run(noting.note_freed, shard_id)
            await await_callback("drop", self.transfer.drop(shard_id))
            # A full disk may take the notes only now.
            if noting is not None and not is_noted:
                await self.threads.run(noting.notes.save)
            if problem and (problem := await self._note_expired(shard_id)):
                log.warning(
                    "cannot note that shard %d was deleted, so a restore may show it empty: %s", shard_id, problem
                )

    async def _note_expired(self, shard_id: int) -> str:
        """Adds the shard to the expired ones. Returns the error, or "", because a full disk must still get space."""
        try:
            if self.expired_shards is not None:
                await self.threads.run(self.expired_shards.add, shard_id)
        except OSError as error:
            return str(error)
        return ""

    def read_as_member(self) -> Snapshot:
        """A snapshot that is proven to be current, of a cluster that has this node and in which its fence holds.

        Blocks. Raises `TooStale`, `Refused`, `Fenced`, and the errors of a consistent read.
        """
        store, node_id = self.store, self.node_id
        if (fence := self.commits.require_fence()) is not None:
            kvs = store.strategy.read(store.keyspace.absolute(fence.key), deadline=store.internal.deadline(None)).kvs
            if not kvs or kvs[0].create_revision != fence.create_revision:
                raise Fenced(
                    f"this process is not the live instance of node {node_id} in cluster {store.cluster_name!r}"
                )
        snapshot = store.read_consistent()
        if store.freshness().state is not FollowerState.LIVE or snapshot.has_unaccepted_restore:
            raise TooStale("the local metadata may be outdated, or is that of a restore which was not accepted")
        node = snapshot.find_node(node_id)
        if node is None or node.state == NodeState.REMOVED:
            raise Refused(f"node {node_id} is not a member of cluster {store.cluster_name!r}", value=node_id)
        return snapshot


def _as_damage_gate(gate: object) -> DamageGate | None:
    return gate if isinstance(gate, DamageGate) else None
