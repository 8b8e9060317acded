"""`ClusterListing`: gets the list of each shard from one of its owners, and joins the lists."""

from __future__ import annotations

import asyncio
from functools import partial

import pyarrow as pa

from etcdmeta.dataplane.asking.parallel import map_in_parallel
from etcdmeta.node.asking.querying import run_query
from etcdmeta.node.asking.reading import Part, RowReader, WantedRows
from etcdmeta.node.data.listings import Listing, make_listing
from etcdmeta.node.data.queries import Question
from etcdmeta.node.storage.answer_memory import AnswerMemory, report_memory
from etcdmeta.node.wire.peers import Peers
from etcdmeta.threads import run_in_thread

_MEMORY_SHARES = 4
"""This admits lists of 5 MB from all shards that are asked at once. An owner makes larger ones one at a time anyway."""


class ClusterListing:
    """One call of `DatabaseNode.list_series`. It runs on the node's event loop.

    Unlike a query, it need not merge the rows of truncated groups, because a key may count twice.
    """

    def __init__(self, reader: RowReader, peers: Peers, wanted: WantedRows, only: str) -> None:
        self._reader = reader
        self._peers = peers
        self._wanted = wanted
        self._only = only
        self._adding = asyncio.Lock()
        self._shard_answers = AnswerMemory(_MEMORY_SHARES)
        """Each shard may have the whole list. So large lists are fetched one at a time."""

    async def run(self, timeout: float) -> pa.Table:
        return await run_query(partial(self._ask_all, timeout), timeout)

    async def _ask_all(self, timeout: float) -> pa.Table:
        listing = make_listing(self._only)
        whole = await self._reader.find_whole(self._wanted)
        parts = [Part([shard], *times) for shard in whole.shards for times in shard.ranges(whole.start, whole.end)]
        await map_in_parallel(partial(self._add_answer, listing, timeout), parts)
        return await run_in_thread(listing.result)

    async def _add_answer(self, listing: Listing, timeout: float, part: Part) -> None:
        """Joins each answer at once, because group after group has much the same series."""
        with self._shard_answers.open_place() as place:
            if self._shard_answers.is_crowded:  # This list is probably as large, so a first attempt would be wasted.
                await self._shard_answers.wait_until_alone(place)
            await place.run(partial(self._ask_and_add, listing, timeout, part))
        report_memory(self, listing.merged_bytes)

    async def _ask_and_add(self, listing: Listing, timeout: float, part: Part) -> None:
        wanted = self._wanted
        question = Question(self._only.encode(), part.start, part.end, wanted.selection, is_listing=True)
        ask_owner = partial(self._peers.query, question=question, timeout=timeout)
        answer = await self._reader.ask_owners(wanted, part.shards[0], ask_owner)
        report_memory(pa.Table, answer.nbytes)  # An owner on this node has reported only what it had merged.
        async with self._adding:
            await run_in_thread(listing.add, answer)
