"""`RowReader`: reads each shard of a time range from one of its owners, and joins them into one ordered stream."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import AsyncExitStack, aclosing
from functools import partial
from typing import NamedTuple

from etcdmeta.errors import Unavailable, WaitTimedOut
from etcdmeta.node.asking.failover import Failover
from etcdmeta.node.asking.parallel import map_in_parallel
from etcdmeta.node.asking.routed_rows import RoutedRows
from etcdmeta.node.asking.shard_reader import ShardReader
from etcdmeta.node.asking.slow_owners import SlowOwners
from etcdmeta.node.data.batches import (
    NO_ROWS,
    Batch,
    count_until,
    drop_unused_names,
    join_batches,
    keep_newest,
    last_key,
)
from etcdmeta.node.data.queries import Answering
from etcdmeta.node.data.selection import Selection
from etcdmeta.node.owner.shards import Pages
from etcdmeta.node.times import NodeTimes
from etcdmeta.node.wire.peers import Peers
from etcdmeta.replication import AsyncRouter, Destination, ShardRead
from etcdmeta.threads import run_in_thread


class WantedRows(NamedTuple):
    """The selected rows of a retention policy with ``start <= time < end``. See `DatabaseNode.read`."""

    database: str
    policy: str
    start: int
    end: int
    selection: Selection
    consistent: bool


class RowReader:
    """Belongs to one event loop."""

    def __init__(self, router: AsyncRouter[RoutedRows], peers: Peers, times: NodeTimes) -> None:
        self._router = router
        self._peers = peers
        self._slow_owners = SlowOwners(times)
        self._page_timeout = times.page_timeout

    async def read(self, wanted: WantedRows) -> Pages:
        """See `DatabaseNode.read`."""
        for shards in by_overlapping_groups(await self.find_shards(wanted)):
            async with aclosing(self.read_shards(wanted, shards, wanted.start, wanted.end)) as pages:
                async for page in pages:
                    yield page

    async def find_shards(self, wanted: WantedRows) -> list[ShardRead]:
        return await self._router.shards_between(
            wanted.database,
            wanted.policy,
            wanted.start,
            wanted.end,
            series=wanted.selection.series,
            consistent=wanted.consistent,
        )

    async def read_shards(self, wanted: WantedRows, shards: Sequence[ShardRead], start: int, end: int) -> Pages:
        """Those of the wanted rows that these shards have between two times."""
        read_from = partial(self._peers.read, end=end, selection=wanted.selection)
        async with AsyncExitStack() as open_streams:
            streams = []
            for shard in shards:
                find_owners = partial(self._find_owners, shard, wanted)
                reader = ShardReader(shard, start, read_from, find_owners, self._slow_owners, self._page_timeout)
                streams.append(await open_streams.enter_async_context(aclosing(reader.read())))
            async for page in merge_streams(streams):
                yield page

    def ask_owners(self, wanted: WantedRows, shard: ShardRead, ask: Callable[[Destination], Answering]) -> Answering:
        """For a query, which chooses among the owners as a read does."""
        find_owners = partial(self._find_owners, shard, wanted)
        return Failover(shard, ask, find_owners, self._slow_owners, self._page_timeout).pages()

    async def _find_owners(self, shard: ShardRead, wanted: WantedRows) -> list[Destination]:
        # The router refuses a range in which any shard lacks an owner, and earlier groups no longer matter.
        of_group = wanted._replace(start=max(wanted.start, shard.group.start), end=min(wanted.end, shard.group.end))
        try:
            current = await self.find_shards(of_group)
        except (Unavailable, WaitTimedOut):
            return []  # the failures of the owners explain more
        return [owner for found in current if found.shard.id == shard.shard.id for owner in found.owners]


def by_overlapping_groups(shards: Sequence[ShardRead]) -> Iterator[list[ShardRead]]:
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

    async def refill(stream: Pages) -> None:
        waiting[stream] = await anext(stream, NO_ROWS)

    while True:
        await map_in_parallel(refill, [stream for stream, rows in waiting.items() if not rows])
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
        yield complete[0] if len(complete) == 1 else await run_in_thread(_merge_pages, complete)


def _merge_pages(pages: Sequence[Batch]) -> Batch:
    return keep_newest(join_batches([drop_unused_names(page) for page in pages]))
