"""`RowSharing`: compares this node's rows of a shard with those of its owners, and sends what they lack."""

from __future__ import annotations

import asyncio
import itertools
import time
from collections import Counter
from collections.abc import Sequence
from contextlib import aclosing, suppress
from typing import NamedTuple

from etcdmeta.copies.sharing import ShareJob, ShareResult
from etcdmeta.errors import NodeBusy
from etcdmeta.node.digests import RANGE_ROWS, Comparison, RowDigest
from etcdmeta.node.rows import FIRST_KEY, Row, RowKey, has_zeroed_key
from etcdmeta.node.storage.shards import LocalShards
from etcdmeta.node.times import NodeTimes
from etcdmeta.node.wire.peers import CannotCompare, Peers
from etcdmeta.replication import Destination

_MAX_WAITING_PAGES = 20


class _Page(NamedTuple):
    """Consecutive rows of this node, and the latest time at which it can have stored any of them."""

    rows: list[Row]
    comparison: Comparison
    stored_at: float


class _Lacking(NamedTuple):
    """The rows of a page that one owner lacks. ``conflicts``: those of which it has the version with another value."""

    rows: dict[RowKey, Row]
    conflicts: set[RowKey]


class RowSharing:
    """One run for one `ShareJob`. Belongs to the node's event loop."""

    def __init__(self, shards: LocalShards, peers: Peers, job: ShareJob, times: NodeTimes) -> None:
        self._times = times
        self._shards = shards
        self._peers = peers
        self._job = job
        self._has_misplaced_rows = shards.watch_misplaced_rows(job.shard_id)
        self.last_key = FIRST_KEY
        """The owners have read and checked their own rows up to this key."""
        self._waiting: list[_Page] = []
        """Pages with rows that an owner lacked. They are compared again, in case the rows were on their way."""
        self._old_nodes: set[int] = set()
        self._sent: Counter[int] = Counter()
        self._withheld: Counter[int] = Counter()

    async def run(self) -> ShareResult:
        """Raises the errors of `Peers` and `LocalShards`. Damage of this node's copy is reported, and skipped."""
        async with aclosing(self._shards.valid_pages(self._job.shard_id)) as pages:
            async for rows in pages:
                if self._job.compare_with:
                    stored_at = self._shards.stored_at(self._job.shard_id)
                    await self._share_page(_Page(rows, _describe(self.last_key, rows), stored_at))
                self.last_key = rows[-1].key
                await self._job.report(len(rows))
        await self._repair_waiting_pages()
        return ShareResult(dict(+self._sent), dict(+self._withheld))

    async def _share_page(self, page: _Page) -> None:
        lacking = await self._compare(page)
        if not _any_rows(lacking):
            return
        if self._sent.total() or self._withheld.total():  # the copies are known to differ, so waiting shows nothing new
            await self._repair(lacking)
            return
        self._waiting.append(page)
        if len(self._waiting) >= _MAX_WAITING_PAGES:
            await self._repair_waiting_pages()

    async def _repair_waiting_pages(self) -> None:
        waiting, self._waiting = self._waiting, []
        for page in waiting:
            await self._repair(await self._compare_when_settled(page))

    async def _compare_when_settled(self, page: _Page) -> dict[int, _Lacking]:
        """Compares again until the owners have the rows, or until no write can still bring them."""
        while True:
            seconds_left = page.stored_at + self._times.settle - time.monotonic()
            lacking = await self._compare(page)
            if seconds_left <= 0 or not _any_rows(lacking):
                return lacking
            await asyncio.sleep(min(seconds_left, self._times.check))

    async def _repair(self, lacking: dict[int, _Lacking]) -> None:
        if self._has_misplaced_rows():
            return  # what the owners lack may be a block of another shard, which has valid checksums
        # One changed byte in a row without a checksum can make it win, and nothing shows which of two values is right.
        conflicts = {key for each in lacking.values() for key in each.conflicts}
        to_send: dict[RowKey, Row] = {}
        for node_id, each in lacking.items():
            for key, row in each.rows.items():
                is_doubtful = key in conflicts or has_zeroed_key(row)
                if row.checksum is not None or (self._job.is_requested and not is_doubtful):
                    to_send[key] = row
                    self._sent[node_id] += 1
                else:
                    self._withheld[node_id] += 1
        for owner in self._job.send_to if to_send else ():
            await self._send(owner, list(to_send.values()))

    async def _send(self, owner: Destination, rows: Sequence[Row]) -> None:
        """Being busy is not a fault of the owner. The job is cancelled if this makes no progress for very long."""
        for refusals in itertools.count(1):
            with suppress(NodeBusy):
                await self._peers.write(owner, rows)
                return
            await asyncio.sleep(self._times.choose_busy_pause(refusals))

    async def _compare(self, page: _Page) -> dict[int, _Lacking]:
        """By the id of the node."""
        return {owner.node_id: await self._compare_with(owner, page) for owner in self._job.compare_with}

    async def _compare_with(self, owner: Destination, page: _Page) -> _Lacking:
        if owner.node_id not in self._old_nodes:
            try:
                return await self._compare_digests(owner, page)
            except CannotCompare:
                self._old_nodes.add(owner.node_id)
        lacking = _Lacking({row.key: row for row in page.rows}, set())
        async with aclosing(self._peers.read(owner, page.rows[0].time, page.rows[-1].time + 1)) as pages:
            async for theirs in pages:
                _remove_known(lacking, theirs)
        return lacking

    async def _compare_digests(self, owner: Destination, page: _Page) -> _Lacking:
        async with self._peers.read_differences(owner, page.comparison) as differences:
            ranges = (page.rows[index * RANGE_ROWS : (index + 1) * RANGE_ROWS] for index in differences.ranges)
            lacking = _Lacking({row.key: row for rows in ranges for row in rows}, set())
            async for theirs in differences.pages:
                _remove_known(lacking, theirs)
        return lacking


def _any_rows(lacking: dict[int, _Lacking]) -> bool:
    return any(each.rows for each in lacking.values())


def _describe(after: RowKey, rows: Sequence[Row]) -> Comparison:
    starts = range(0, len(rows), RANGE_ROWS)
    return Comparison(after, [RowDigest.of_contents(rows[start : start + RANGE_ROWS]) for start in starts])


def _remove_known(lacking: _Lacking, theirs: Sequence[Row]) -> None:
    """An owner does not lack a row that it has, or has replaced by a newer one."""
    for their in theirs:
        our = lacking.rows.get(their.key)
        if our is None:
            continue
        if (their.version, their.value) >= (our.version, our.value):
            del lacking.rows[their.key]
        elif their.version == our.version:
            lacking.conflicts.add(their.key)
