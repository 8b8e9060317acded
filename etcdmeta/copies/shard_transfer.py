"""What a database implements for `Copying`. Import these names from `etcdmeta.copies.copying`."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Awaitable, Callable, Collection, Mapping
from contextlib import AbstractAsyncContextManager
from dataclasses import dataclass
from typing import NamedTuple, Protocol

from etcdmeta.copies.copy_kinds import CopyRules, find_copy_rules
from etcdmeta.copies.headway import Headway
from etcdmeta.copies.sharing import ShareJob, ShareResult
from etcdmeta.errors import InvalidInput
from etcdmeta.model.entities import Shard, ShardGroup
from etcdmeta.model.size_record import ShardSize
from etcdmeta.replication.tickets import Ticket

_NO_TICKET = Ticket(0, 0, 0, 0, 0, 0)
"""For jobs that the tests of a database make. Every gate refuses it."""


class CopySource(NamedTuple):
    """The node to copy from: its id, its address, and the address of its agent, empty if it has none."""

    node_id: int
    host: str
    agent: str


@dataclass(eq=False)
class CopyJob:
    """One attempt to copy a shard to this node. Send ``ticket`` to the source, for `Gate.export`.

    ``attempt`` is 0 in a pull after a crash or a loss, and in a merge after a restore. Then this node may be serving
    the shard, and the source may have no files of it.
    """

    shard: Shard
    group: ShardGroup
    source: CopySource
    attempt: int
    _report: Callable[[int | None, int | None], Awaitable[None]]
    ticket: Ticket = _NO_TICKET
    _note_fraction: Callable[[float | None], None] | None = None
    _headway: Headway | None = None
    _is_pull: bool = False

    def __repr__(self) -> str:
        return f"<CopyJob shard {self.shard.id} from node {self.source.node_id}, attempt {self.attempt}>"

    async def report(self, done: int | None, total: int | None, *, fraction: float | None = None) -> None:
        """Report how many bytes are copied, and how many there are in total. None if unknown.

        A copy that compares more than it fetches has no total. It can give the ``fraction`` of its work that is done,
        from 0 to 1. The screens then show that, and the time that is left.

        A try that comes further than all earlier ones does not count as a failure. With a total, that means fewer bytes
        left. Without a total or a fraction, it means a tenth more bytes done.

        This can be called as often as you like: the progress is written at most every 5 s. Call it often, because
        it also pauses while writes are waiting at the gate. Raises `CopyCancelled` if the copy was cancelled.
        """
        if fraction is not None and not 0 <= fraction <= 1:
            raise InvalidInput(
                f"invalid fraction: {fraction}",
                value=fraction,
                rule="it is between 0 and 1",
                remedy="divide the work that is done by all work, or leave it out",
            )
        if self._note_fraction is not None:
            self._note_fraction(fraction)
        if self._headway is not None:
            self._headway.note_report(done, total, fraction)
        await self._report(done, total)


def take_over_headway(job: CopyJob) -> Headway:
    """Returns the job's `Headway`, for a transfer that measures its progress itself. Reports then no longer move it.

    This is not a method, because the methods of `CopyJob` are public.
    """
    headway = job._headway or Headway()  # noqa: SLF001 - the class is in this module
    headway.follows_reports = False
    return headway


def find_job_rules(job: CopyJob, node_id: int) -> CopyRules:
    """The rules for this copy to the node. This is not a method, because the methods of `CopyJob` are public."""
    is_pull = job._is_pull  # noqa: SLF001 - the class is in this module
    return find_copy_rules(job.shard.owner(node_id), job.attempt, is_pull=is_pull)


class DropGate(Protocol):
    """What `Copying` needs of a `Gate`."""

    node_id: int

    def drop(self, shard_id: int) -> AbstractAsyncContextManager[int]:
        """Keeps all other requests away from a shard while its files are deleted."""


class ShardTransfer(ABC):
    """The code of the database that copies and deletes the files of shards.

    All methods run in one asyncio loop, and several copies run concurrently.
    """

    @abstractmethod
    async def copy(self, job: CopyJob) -> None:
        """Copy all data of the shard. Return when they are safely stored, because then the node serves the shard.

        There may be files left by an earlier attempt, which may have been interrupted at any point.

        With a gate, add the data to what the node has. Never clear the shard: routers already write to it.

        After an exception, the same attempt starts again if `CopyJob.report` has shown more progress than in all
        earlier tries. Otherwise this owner is marked as failed. Raise `SourceFailed` if the source is at fault. The
        text is stored as the reason, so it must not contain secrets.

        If the copy is cancelled, this method is cancelled, too (`asyncio.CancelledError`). That also happens before
        it fills the disk. The same attempt then starts again when there is room, so keep what has arrived.
        """

    @abstractmethod
    async def drop(self, shard_id: int) -> None:
        """Delete all data of the shard, if there is any. After an exception, this is tried again later."""

    @abstractmethod
    async def shards(self) -> Collection[int]:
        """The ids of all shards that have files on this node, including incomplete copies."""

    async def salvage(self, shard_id: int) -> None:  # noqa: B027 - it is optional
        """Remove the damaged parts of a shard, and keep all data that is valid. Afterwards it must take writes.

        This is called after `Gate.report_damage`, while the gate keeps all requests away from the shard. A copy then
        brings what is missing. After an exception it is called again, and after a crash, too. It is also called for
        a shard whose files are lost: close what is still open of them. By default it does nothing, which suits a
        database that keeps no file open, and whose `copy` mends the damage that it reports.

        After a loss, it is also called for damaged leftover files, which no copy mends. The owners then pull from them.
        """

    async def share(self, job: ShareJob) -> ShareResult:
        """Send the owners of a shard the valid rows that this node has and they lack. Writes continue meanwhile.

        This method is optional, and needs a gate. With it, the node takes part in verification, and compares its
        leftover files with the owners before it deletes them. The node may no longer own the shard.

        Check all of the node's rows, also if there is no other owner. Raise an exception if an owner does not answer,
        or refuses. Its text is shown to operators, so it must not contain secrets.
        """
        raise NotImplementedError

    async def check_files(self, shard_ids: Collection[int]) -> None:
        """Look whether the files of these shards are still there, and call `Gate.report_damage` for those that are not.

        This method is optional, and needs `share`. It runs before ``node ok-to-stop`` relies on this node, so be quick:
        open each shard, and read one row. A shard that has never had rows needs no files. Raise an exception if you
        cannot look. Its text is shown to operators, so it must not contain secrets.
        """
        raise NotImplementedError

    async def measure_shards(self) -> Mapping[int, int | ShardSize | None]:
        """By id, the bytes of each shard that has files on this node. None for a size that is unknown.

        This method is optional. With it, screens and plans know the sizes. It is called about once a second while they
        change, and less often if they do not, or if it is slow. Calls can overlap. After an exception, the last sizes
        stay.

        A max size deletes data by these sizes. So count only the shards' own data, and return a `ShardSize` in place of
        the number if you know whether that is still going to fall.
        """
        raise NotImplementedError

    @property
    def can_measure_shards(self) -> bool:
        """Whether `measure_shards` is implemented."""
        return type(self).measure_shards is not ShardTransfer.measure_shards

    @property
    def can_check_files(self) -> bool:
        """Whether `check_files` is implemented."""
        return type(self).check_files is not ShardTransfer.check_files

    @property
    def can_delete_points(self) -> bool:
        """Whether the node takes part in deletions of points. That needs `share`.

        Each start records the answer in etcd, so that other nodes know it while this one is down.
        """
        return False

    @property
    def can_share(self) -> bool:
        """Whether `share` is implemented."""
        return type(self).share is not ShardTransfer.share
