"""`LostShardSearch`: looks for shards whose files have vanished, so that this shows before a request needs them."""

from __future__ import annotations

from etcdmeta.copies.context import JobContext, SearchedShards
from etcdmeta.copies.job import NodeJob, Sleep, Urgency
from etcdmeta.errors import ShardUnavailable
from etcdmeta.store.listeners import Publication

_SHARDS_PER_SECOND = 1000
"""With many shards, the search pauses for longer."""


class LostShardSearch(NodeJob):
    """Has each shard checked that is recorded, and seems to have no files. `Healing` reports the damage."""

    NAME = "looking for lost shards"

    def __init__(self, context: JobContext, shards: SearchedShards) -> None:
        super().__init__(context)
        self._shards = shards

    def notice(self, _publication: Publication) -> Urgency:
        return Urgency.NONE

    async def step(self) -> Sleep:
        present = await self._shards.list_present()
        failure = None
        for shard_id in await self._context.threads.run(self._find_vanished, present):
            try:
                await self._shards.check(shard_id)
            except ShardUnavailable as error:  # One shard must not hide the loss of the others.
                failure = error
        if failure is not None:
            raise failure
        return Sleep(max(self._context.times.file_search, len(present) / _SHARDS_PER_SECOND))

    def _find_vanished(self, present: set[int]) -> list[int]:
        """Returns the newest first. Any of them may just be dropped or created, which only its check shows."""
        vanished = self._shards.stored.list_ids().difference(present, self._context.damaged_shards())
        return sorted(vanished, reverse=True)
