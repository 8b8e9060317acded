"""`RowReader`: reads each shard of a time range from one of its owners, and joins them into one ordered stream."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterator, Sequence
from contextlib import AsyncExitStack, aclosing
from functools import partial
from itertools import pairwise
from operator import attrgetter
from typing import NamedTuple, TypeVar

import pyarrow as pa

from etcdmeta.dataplane.asking.failover import Failover
from etcdmeta.dataplane.asking.slow_owners import SlowOwners
from etcdmeta.model.entities import ShardGroup
from etcdmeta.node.asking.batch_router import BatchRouter
from etcdmeta.node.asking.page_merger import PageMerger
from etcdmeta.node.asking.shard_reader import ShardReader
from etcdmeta.node.data.queries import Edge
from etcdmeta.node.data.selection import Selection
from etcdmeta.node.data.streams import Answering, Pages
from etcdmeta.node.times import NodeTimes
from etcdmeta.node.wire.peers import Peers
from etcdmeta.replication import Destination, ShardRead
from etcdmeta.replication.reads import find_current_owners, find_groups

T = TypeVar("T")


class WantedRows(NamedTuple):
    """The selected rows of a retention policy with ``start <= time < end``. See `DatabaseNode.read`."""

    database: str
    policy: str
    start: int
    end: int
    selection: Selection
    consistent: bool


class Part(NamedTuple):
    """The rows of these shards with ``start <= time < end``."""

    shards: Sequence[ShardRead]
    start: int
    end: int

    def cut_at_edges(self) -> Iterator[Part]:
        """Yields parts in which each shard is read for all the times, the oldest first."""
        for shards in _join_overlapping(self.shards, attrgetter("group")):
            ranges = [
                (shard, times)
                for shard in shards
                for times in shard.ranges(max(shard.group.start, self.start), min(shard.group.end, self.end))
            ]
            for start, end in pairwise(sorted({edge for _, times in ranges for edge in times})):
                if covering := [shard for shard, (low, high) in ranges if low <= start < high]:
                    yield Part(covering, start, end)


class RowReader:
    """Finds the shards of reads and queries, and asks their owners. It remembers which of them are slow."""

    def __init__(self, router: BatchRouter, peers: Peers, times: NodeTimes) -> None:
        self._router = router
        self._peers = peers
        self._slow_owners = SlowOwners(times)
        self._page_timeout = times.page_timeout

    async def read(self, wanted: WantedRows, part: Part | None = None) -> Pages:
        """Yields the wanted rows as `DatabaseNode.read` describes them. With ``part``, only those in that part."""
        if part is None:
            part = await self.find_whole(wanted)
        for span in part.cut_at_edges():
            async with AsyncExitStack() as open_readers:
                readers = [self._open_reader(wanted, span, shard) for shard in span.shards]
                for reader in readers:
                    open_readers.push_async_callback(reader.aclose)
                merger = PageMerger([reader.next_page for reader in readers])
                while (page := await merger.next_page()) is not None:
                    yield page

    async def find_whole(self, wanted: WantedRows) -> Part:
        """Returns the part that has all wanted rows."""
        return Part(await self._find_shards(wanted), wanted.start, wanted.end)

    async def find_from_edge(self, wanted: WantedRows, edge: Edge) -> Iterator[Part]:
        """Returns the whole in steps. All rows of a step are nearer to that end of the range than those of later ones.

        The owners are looked up for each step, so a shard that is never reached may be unavailable.
        """
        snapshot = await self._router.read_snapshot(consistent=wanted.consistent)
        groups = find_groups(snapshot, wanted.database, wanted.policy, wanted.start, wanted.end)
        find = partial(self._router.shards_of_groups, series=wanted.selection.series, consistent=wanted.consistent)
        return (Part(find(snapshot, step), wanted.start, wanted.end) for step in _split_into_steps(groups, edge))

    async def ask_owners(
        self, wanted: WantedRows, shard: ShardRead, ask: Callable[[Destination], Answering]
    ) -> pa.Table:
        """Returns one owner's answer to a query. It chooses among the owners as a read does."""
        find_owners = partial(self._find_owners, shard, wanted)
        async with aclosing(Failover(shard, ask, find_owners, self._slow_owners, self._page_timeout)) as failover:
            return await failover.next_page()

    def _open_reader(self, wanted: WantedRows, part: Part, shard: ShardRead) -> ShardReader:
        read_from = partial(self._peers.read, end=part.end, selection=wanted.selection)
        find_owners = partial(self._find_owners, shard, wanted)
        return ShardReader(shard, part.start, read_from, find_owners, self._slow_owners, self._page_timeout)

    async def _find_shards(self, wanted: WantedRows) -> list[ShardRead]:
        return await self._router.shards_between(
            wanted.database,
            wanted.policy,
            wanted.start,
            wanted.end,
            series=wanted.selection.series,
            consistent=wanted.consistent,
        )

    async def _find_owners(self, shard: ShardRead, wanted: WantedRows) -> list[Destination]:
        def find_shards(start: int, end: int) -> Awaitable[list[ShardRead]]:
            return self._find_shards(wanted._replace(start=start, end=end))

        return await find_current_owners(shard, wanted.start, wanted.end, find_shards)


def _join_overlapping(items: Sequence[T], group_of: Callable[[T], ShardGroup]) -> Iterator[list[T]]:
    """Yields the items whose groups overlap, so that their rows interleave. The oldest come first."""
    together: list[T] = []
    end = 0
    for item in sorted(items, key=lambda item: group_of(item).start):
        group = group_of(item)
        if together and group.start >= end:
            yield together
            together = []
        end = max(end, group.end) if together else group.end
        together.append(item)
    if together:
        yield together


def _split_into_steps(groups: Sequence[ShardGroup], edge: Edge) -> Iterator[list[ShardGroup]]:
    """Yields at least one step. Each is twice as long as the last, so that a long search needs few round trips."""
    periods = list(_join_overlapping(groups, lambda group: group)) or [[]]
    if edge == "last":
        periods.reverse()
    count = 1
    while periods:
        yield [group for period in periods[:count] for group in period]
        del periods[:count]
        count *= 2
