"""`ShardReader`: reads one shard, and continues behind the last row when it turns to another owner."""

from __future__ import annotations

from collections.abc import Callable

from etcdmeta.dataplane.asking.failover import Failover, FindOwners
from etcdmeta.dataplane.asking.slow_owners import SlowOwners
from etcdmeta.dataplane.streams import WORKING, Working
from etcdmeta.node.data.batches import Batch, count_until, last_key
from etcdmeta.node.data.rows import key_before
from etcdmeta.node.data.streams import OwnerPages
from etcdmeta.replication import Destination, ShardRead


class ShardReader(Failover[Batch]):
    """One read of one shard, from the time ``start`` on. `Failover` has the other arguments.

    ``read_from(owner, start)`` yields the owner's rows from a time on.
    """

    def __init__(
        self,
        shard: ShardRead,
        start: int,
        read_from: Callable[[Destination, int], OwnerPages],
        find_owners: FindOwners,
        slow_owners: SlowOwners,
        page_timeout: float,
    ) -> None:
        super().__init__(
            shard, lambda owner: read_from(owner, self._after.time), find_owners, slow_owners, page_timeout
        )
        self._after = key_before(start)

    async def next_page(self) -> Batch | None:
        page = await super().next_page()
        if page is not None:
            self._after = last_key(page)
        return page

    def _keep_new(self, page: Batch) -> Batch | Working:
        # A request names only a time, so it can begin with many pages that another owner has brought already.
        return page[count_until(page, self._after) :] or WORKING
