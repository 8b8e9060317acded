"""`CopyRoom`: stops a copy before it fills the node's disk, because writes come first.

The expected size of a copy may be unknown or too small, so the disk is watched while the copy runs. It may also be far
too large, if the source keeps the shard in another format. So a copy that is not expected to fit may still try, as long
as it is the only one and the disk is below the low watermark.

A copy that is stopped keeps its files, and holds nothing at its source while it waits.
"""

from __future__ import annotations

import asyncio
import math
import shutil
from collections.abc import Awaitable, Callable
from contextlib import suppress
from dataclasses import dataclass
from itertools import takewhile

from etcdmeta.copies.context import JobContext
from etcdmeta.copies.copy_kinds import find_copy_rules
from etcdmeta.copies.copy_requests import RequestedCopy
from etcdmeta.errors import CopyCancelled
from etcdmeta.model.disks import COPY_LIMIT, LOW_WATERMARK, room_for_copies, room_for_missed_writes
from etcdmeta.model.entities import DiskUsage
from etcdmeta.model.names import format_size
from etcdmeta.model.size_record import to_shard_size
from etcdmeta.model.snapshot import Snapshot

Report = Callable[[int | None, int | None], Awaitable[None]]

_MAX_STEP_BYTES = 32 << 20
"""What a transfer is assumed to store between two looks at the disk."""


@dataclass(eq=False)
class Claim:
    """What one copy needs of the disk.

    - ``expected``: the bytes of the complete copy, None if unknown. ``done``: those that the node has.
    - ``is_new``: False if the node only fetches what it has missed or lost.
    - ``may_not_fit``: the remaining bytes have not fitted at the last look that knew them.
    - ``missing``: not 0 after the copy was stopped.
    """

    shard_id: int
    is_new: bool
    expected: int | None = None
    done: int | None = None
    may_not_fit: bool = False
    missing: int = 0

    @classmethod
    def of(cls, snapshot: Snapshot, copy: RequestedCopy, node_id: int) -> Claim:
        """A copy that was stopped continues with the numbers in its progress record."""
        if not find_copy_rules(copy.owner(node_id), copy.attempt).adds_shard:
            return cls(copy.shard.id, is_new=False)
        claim = cls(copy.shard.id, is_new=True, expected=snapshot.copy_size(copy.shard.id, copy.source))
        progress = snapshot.progress(copy.shard.id, node_id)
        if progress is not None and progress.attempt == copy.attempt:
            claim.advance(progress.bytes_done, progress.bytes_total)
        return claim

    def advance(self, done: int | None, total: int | None) -> None:
        """Takes what the transfer knows."""
        if done is not None:
            self.done = done
        if self.expected is None:
            self.expected = total

    @property
    def remaining(self) -> int:
        return max(0, (self.expected or 0) - (self.done or 0))

    @property
    def total(self) -> int | None:
        """The expected size, unless it has turned out to be too small."""
        return self.expected if self.remaining else None

    def find_margin(self, step: int) -> int:
        """Room for the next step, as far as the expected size does not cover it."""
        if self.expected is None:
            return step
        excess = max(0, (self.done or 0) - self.expected)
        return min(step, excess)


class CopyRoom:
    """Runs copies for as long as the disk has room for them.

    It belongs to one event loop. A node that does not report its disk always has room.
    """

    def __init__(self, context: JobContext) -> None:
        self._context = context
        self._running: tuple[Claim, ...] = ()
        """The oldest first. It is replaced as a whole, because a transfer may report from another thread."""
        self._reported: DiskUsage | None = None

    async def run(self, claim: Claim, work: Callable[[Report], Awaitable[None]], report: Report) -> None:
        """``work`` gets a function to call in place of ``report``. Raises its errors.

        If there is no room, this sets ``claim.missing`` and raises `CopyCancelled`, which every transfer expects.
        """

        async def report_and_check(done: int | None, total: int | None) -> None:
            await report(done, total)
            claim.advance(done, total)
            await self._check(claim, knows_remaining=done is not None)

        self._running = (*self._running, claim)
        try:
            await self._count_earlier_files(claim)
            await self._check(claim, knows_remaining=True)
            await self._run_watched(claim, work(report_and_check))
        except Exception:
            if not claim.missing:
                raise
        finally:
            self._running = tuple(other for other in self._running if other is not claim)
        # The transfer may have caught the cancellation. Its copy must not count as complete then.
        _require_room(claim)

    async def _run_watched(self, claim: Claim, work: Awaitable[None]) -> None:
        """Awaits the work, and ends it when the disk has no more room.

        A transfer need not report, and one in another process does not get the errors of its reports.
        """

        async def watch() -> None:
            with suppress(CopyCancelled):
                while True:
                    await asyncio.sleep(self._context.times.check)
                    await self._check(claim, knows_remaining=False)
            deadline.reschedule(-math.inf)  # This ends the work at once.

        async with asyncio.timeout(None) as deadline:
            watching = asyncio.ensure_future(watch())
            try:
                await work
            finally:
                watching.cancel()

    async def _count_earlier_files(self, claim: Claim) -> None:
        """An earlier attempt or time as an owner may have left most files. Measuring takes long with many shards."""
        if not (claim.remaining and self._context.can_measure):
            return
        disk = await self._look()
        if disk is not None and claim.remaining > room_for_copies(disk):
            with suppress(Exception):  # The job that reports the sizes logs it.
                sizes = await self._context.transfer.measure_shards()
                size = to_shard_size(sizes.get(claim.shard_id, 0))
                claim.advance(None if size is None else size.bytes, None)

    async def _check(self, claim: Claim, *, knows_remaining: bool) -> None:
        """Between two reports, the disk has bytes that still count as remaining."""
        disk = await self._look()
        if disk is not None and not claim.missing:
            if knows_remaining:
                claim.may_not_fit = self._count_remaining(claim) > room_for_copies(disk)
            claim.missing = max(0, self._count_missing(claim, disk))
        _require_room(claim)

    def _count_missing(self, claim: Claim, disk: DiskUsage) -> int:
        if not claim.is_new:
            return -room_for_missed_writes(disk)
        step = min(_MAX_STEP_BYTES, int((1 - COPY_LIMIT) * disk.total_bytes))
        # Only one copy goes on near the limit. The steps of several could fill the rest of a small disk.
        older = self._list_older(claim)
        needed = (len(older) + 1) * step if older else claim.find_margin(step)
        may_try = self._running == (claim,) and disk.fraction < LOW_WATERMARK
        if claim.may_not_fit and not may_try:
            needed = max(needed, self._count_remaining(claim))
        return needed - room_for_copies(disk)

    def _count_remaining(self, claim: Claim) -> int:
        return claim.remaining + sum(other.remaining for other in self._list_older(claim))

    def _list_older(self, claim: Claim) -> list[Claim]:
        """These come first, because one complete copy is worth more than two halves."""
        older = takewhile(lambda other: other is not claim, self._running)
        return [other for other in older if other.is_new and not (other.missing or other.may_not_fit)]

    async def _look(self) -> DiskUsage | None:
        """Returns how full the disk is, or None if the node does not report that.

        The node's report is too coarse for a fast copy. So this measures where the gate has its file, if it can.
        """
        context = self._context
        # The report disappears with a lease, while the copy goes on.
        self._reported = context.store.latest().disk_usage(context.node_id) or self._reported
        if self._reported is None or context.gate_path is None:
            return self._reported
        try:
            space = await self._context.threads.run(shutil.disk_usage, context.gate_path.parent)
        except OSError:
            return self._reported
        return DiskUsage(used_bytes=space.used, free_bytes=space.free) if space.total else self._reported


def _require_room(claim: Claim) -> None:
    if claim.missing:
        raise CopyCancelled(f"the disk lacks {format_size(claim.missing)}: free some space, or enlarge the disk")
