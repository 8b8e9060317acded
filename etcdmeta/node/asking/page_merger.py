"""`PageMerger`: joins the ordered pages of several shards into one order."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence

from etcdmeta.dataplane.asking.parallel import map_in_parallel
from etcdmeta.node.data.batches import (
    NO_ROWS,
    Batch,
    count_until,
    drop_unused_names,
    join_batches,
    keep_newest,
    last_key,
)
from etcdmeta.threads import run_in_thread

NextPage = Callable[[], Awaitable[Batch | None]]
"""Returns the next rows of one shard, and None at its end."""


class PageMerger:
    """Merges the shards, with one page of each in memory. Of rows with the same key, the greatest version stays.

    A key can be in two shards if it was written again after their groups were truncated.
    """

    def __init__(self, shards: Sequence[NextPage]) -> None:
        self._waiting: dict[NextPage, Batch] = dict.fromkeys(shards, NO_ROWS)
        """For each shard that has not ended, the rows that it has brought and that were not returned yet."""

    async def next_page(self) -> Batch | None:
        """Returns None when all shards have ended."""
        await map_in_parallel(self._refill, [shard for shard, rows in self._waiting.items() if not rows])
        if not self._waiting:
            return None
        # No shard can still bring a key up to this one.
        complete_until = min(map(last_key, self._waiting.values()))
        complete: list[Batch] = []
        for shard, rows in self._waiting.items():
            if count := count_until(rows, complete_until):
                complete.append(rows[:count])
                self._waiting[shard] = rows[count:]
        return complete[0] if len(complete) == 1 else await run_in_thread(_merge_pages, complete)

    async def _refill(self, shard: NextPage) -> None:
        page = await shard()
        if page is None:
            del self._waiting[shard]
        else:
            self._waiting[shard] = page


def _merge_pages(pages: Sequence[Batch]) -> Batch:
    return keep_newest(join_batches([drop_unused_names(page) for page in pages]))
