"""`RowReader`: reads each shard of a time range from one of its owners, and joins them into one ordered stream."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import AsyncExitStack
from functools import partial
from typing import NamedTuple

from etcdmeta.agent.threads import run_in_daemon_thread
from etcdmeta.errors import Unavailable, WaitTimedOut
from etcdmeta.node.batches import NO_ROWS, Batch, count_until, drop_unused_names, join_batches, keep_newest, last_key
from etcdmeta.node.owner import Pages
from etcdmeta.node.routed_rows import RoutedRows
from etcdmeta.node.shard_reader import ShardReader
from etcdmeta.node.slow_owners import SlowOwners
from etcdmeta.node.times import NodeTimes
from etcdmeta.node.wire.peers import Peers
from etcdmeta.replication import AsyncRouter, Destination, ShardRead


class TimeRange(NamedTuple):
    """The rows of a retention policy with ``start <= time < end``."""

    database: str
    policy: str
    start: int
    end: int


class RowReader:
    """Belongs to one event loop."""

    def __init__(self, router: AsyncRouter[RoutedRows], peers: Peers, times: NodeTimes) -> None:
        self._router = router
        self._peers = peers
        self._slow_owners = SlowOwners(times)
        self._page_timeout = times.page_timeout

    async def read(self, wanted: TimeRange, *, consistent: bool = True) -> Pages:
        """See `DatabaseNode.read`."""
        for shards in _by_overlapping_groups(await self._router.shards_between(*wanted, consistent=consistent)):
            async with AsyncExitStack() as open_streams:
                streams = [self._read_shard(shard, wanted, consistent=consistent) for shard in shards]
                for stream in streams:
                    open_streams.push_async_callback(stream.aclose)
                async for page in merge_streams(streams):
                    yield page

    def _read_shard(self, shard: ShardRead, wanted: TimeRange, *, consistent: bool) -> Pages:
        read_from = partial(self._peers.read, end=wanted.end)
        find_owners = partial(self._find_owners, shard, wanted, consistent=consistent)
        return ShardReader(shard, wanted.start, read_from, find_owners, self._slow_owners, self._page_timeout).read()

    async def _find_owners(self, shard: ShardRead, wanted: TimeRange, *, consistent: bool) -> list[Destination]:
        # The router refuses a range in which any shard lacks an owner, and earlier groups no longer matter.
        of_group = wanted._replace(start=max(wanted.start, shard.group.start), end=min(wanted.end, shard.group.end))
        try:
            current = await self._router.shards_between(*of_group, consistent=consistent)
        except (Unavailable, WaitTimedOut):
            return []  # the failures of the owners explain more
        return [owner for found in current if found.shard.id == shard.shard.id for owner in found.owners]


def _by_overlapping_groups(shards: Sequence[ShardRead]) -> Iterator[list[ShardRead]]:
    """The shards that must be read at the same time, because their rows interleave. The oldest come first."""
    together: list[ShardRead] = []
    end = 0
    for shard in sorted(shards, key=lambda shard: shard.group.start):
        if together and shard.group.start >= end:
            yield together
            together = []
        end = max(end, shard.group.end) if together else shard.group.end
        together.append(shard)
    if together:
        yield together


async def merge_streams(streams: Sequence[Pages]) -> Pages:
    """Joins ordered streams, with one page of each in memory. Of rows with the same key, the greatest version stays.

    A key can be in two shards if it was written again after their groups were truncated.
    """
    waiting: dict[Pages, Batch] = dict.fromkeys(streams, NO_ROWS)
    while True:
        for stream in [stream for stream, rows in waiting.items() if not rows]:
            waiting[stream] = await anext(stream, NO_ROWS)
        waiting = {stream: rows for stream, rows in waiting.items() if rows}
        if not waiting:
            return
        # No stream can still bring a key up to this one.
        complete_until = min(map(last_key, waiting.values()))
        complete: list[Batch] = []
        for stream, rows in waiting.items():
            if count := count_until(rows, complete_until):
                complete.append(rows[:count])
                waiting[stream] = rows[count:]
        yield complete[0] if len(complete) == 1 else await run_in_daemon_thread(_merge_pages, complete)


def _merge_pages(pages: Sequence[Batch]) -> Batch:
    return keep_newest(join_batches([drop_unused_names(page) for page in pages]))
