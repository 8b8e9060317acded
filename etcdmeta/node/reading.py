"""`RowReader`: reads each shard of a time range from one of its owners, and joins them into one ordered stream."""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import AsyncExitStack, aclosing
from operator import attrgetter
from typing import Any, NamedTuple

from etcdmeta.errors import EtcdMetaError, ShardUnavailable, StaleRoute, Unavailable
from etcdmeta.node.owner import Pages
from etcdmeta.node.peers import Peers
from etcdmeta.node.rows import Row, key_before
from etcdmeta.node.writing import PointPart
from etcdmeta.replication import AsyncRouter, Destination, ShardRead

_KEY: Callable[[Row], Any] = attrgetter("time", "series", "field")
_KEY_THEN_RANK = attrgetter("time", "series", "field", "version", "value")


class TimeRange(NamedTuple):
    """The rows of a retention policy with ``start <= time < end``."""

    database: str
    policy: str
    start: int
    end: int


class RowReader:
    """Belongs to one event loop."""

    def __init__(self, router: AsyncRouter[PointPart], peers: Peers) -> None:
        self._router = router
        self._peers = peers

    async def read(self, wanted: TimeRange) -> Pages:
        """See `DatabaseNode.read`."""
        for shards in _by_overlapping_groups(await self._router.shards_between(*wanted)):
            async with AsyncExitStack() as open_streams:
                streams = [self._read_shard(shard, wanted) for shard in shards]
                for stream in streams:
                    open_streams.push_async_callback(stream.aclose)
                async for page in merge_streams(streams):
                    yield page

    async def _read_shard(self, shard: ShardRead, wanted: TimeRange) -> Pages:
        """If an owner fails, the next one continues after the last row."""
        after, owners = key_before(wanted.start), list(shard.owners)
        failures: dict[Destination, EtcdMetaError] = {}
        while owners:
            owner = owners.pop(0)
            try:
                async with aclosing(self._peers.read(owner, after.time, wanted.end)) as pages:
                    async for page in pages:
                        if rows := page[bisect_right(page, after, key=_KEY) :]:
                            after = rows[-1].key
                            yield rows
                return
            except EtcdMetaError as error:
                failures[owner] = error
            if not owners:
                owners = await self._find_new_owners(shard, wanted, failures)
        problems = {owner.node_id: f"node {owner.node_id}: {error.message}" for owner, error in failures.items()}
        raise ShardUnavailable(
            f"cannot read shard {shard.shard.id}: {'; '.join(problems.values())}",
            value=shard.shard.id,
            remedy=f"read again; `etcdmeta shard explain {shard.shard.id}` shows the owners",
        )

    async def _find_new_owners(
        self, shard: ShardRead, wanted: TimeRange, failures: Mapping[Destination, EtcdMetaError]
    ) -> list[Destination]:
        """The shard may have moved since the read began, and its former owners may have stopped."""
        # The router refuses a range in which any shard lacks an owner, and earlier groups no longer matter.
        of_group = wanted._replace(start=max(wanted.start, shard.group.start), end=min(wanted.end, shard.group.end))
        try:
            current = await self._router.shards_between(*of_group)
        except Unavailable:
            return []  # the failures of the owners explain more
        broken = {owner.node_id for owner, error in failures.items() if not isinstance(error, StaleRoute)}
        owners = [owner for found in current if found.shard.id == shard.shard.id for owner in found.owners]
        return [owner for owner in owners if owner not in failures and owner.node_id not in broken]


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
    waiting: dict[Pages, list[Row]] = {stream: [] for stream in streams}
    while True:
        for stream in [stream for stream, rows in waiting.items() if not rows]:
            waiting[stream] = await anext(stream, [])
        waiting = {stream: rows for stream, rows in waiting.items() if rows}
        if not waiting:
            return
        # No stream can still bring a key up to this one.
        complete_until = min(rows[-1].key for rows in waiting.values())
        complete: list[Row] = []
        for stream, rows in waiting.items():
            count = bisect_right(rows, complete_until, key=_KEY)
            complete += rows[:count]
            waiting[stream] = rows[count:]
        complete.sort(key=_KEY_THEN_RANK)
        yield list({_KEY(row): row for row in complete}.values())
