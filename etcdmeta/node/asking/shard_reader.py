"""`ShardReader`: reads one shard, and continues behind the last row when it turns to another owner."""

from __future__ import annotations

from collections.abc import AsyncGenerator, Callable
from contextlib import aclosing

from etcdmeta.node.asking.failover import Failover, FindOwners
from etcdmeta.node.asking.slow_owners import SlowOwners
from etcdmeta.node.data.batches import Batch, count_until, last_key
from etcdmeta.node.data.rows import key_before
from etcdmeta.node.owner.shards import Pages
from etcdmeta.replication import Destination, ShardRead


class ShardReader:
    """One read of one shard, from the time ``start`` on. `Failover` has the other arguments.

    ``read_from(owner, start)``: the owner's rows from a time on. An empty page shows that it is still searching.
    """

    def __init__(
        self,
        shard: ShardRead,
        start: int,
        read_from: Callable[[Destination, int], Pages],
        find_owners: FindOwners,
        slow_owners: SlowOwners,
        page_timeout: float,
    ) -> None:
        self._read_from = read_from
        self._after = key_before(start)
        self._failover = Failover(shard, self._receive_new_rows, find_owners, slow_owners, page_timeout)

    async def read(self) -> Pages:
        """Raises `ShardUnavailable` when every owner has failed."""
        async with aclosing(self._failover.pages()) as pages:
            async for rows in pages:
                self._after = last_key(rows)
                yield rows

    async def _receive_new_rows(self, owner: Destination) -> AsyncGenerator[Batch | None, None]:
        # A request names only a time, so it can begin with many pages that another owner has brought already.
        after = self._after
        async with aclosing(self._read_from(owner, after.time)) as pages:
            async for page in pages:
                yield page[count_until(page, after) :] or None
