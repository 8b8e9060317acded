"""`NoteKeeping`: lets the node's notes of its shards follow the metadata."""

from __future__ import annotations

from contextlib import suppress
from operator import is_

from etcdmeta.copies.context import JobContext
from etcdmeta.copies.job import NodeJob, Sleep, Urgency
from etcdmeta.errors import StoreClosed
from etcdmeta.replication.noting import Noting
from etcdmeta.store.listeners import Publication
from etcdmeta.throttle import Throttle


class NoteKeeping(NodeJob):
    """Saves the owners of the node's shards after each change, so that a restore of etcd cannot hide it."""

    NAME = "noting the owners of the shards"

    def __init__(self, context: JobContext, noting: Noting) -> None:
        super().__init__(context)
        self._noting = noting
        self._throttle = Throttle(context.times.rest_per_work, longest=context.times.check)
        self._seen: tuple[object, ...] = (None,)

    def notice(self, publication: Publication) -> Urgency:
        tables, seen = publication.snapshot.tables, self._seen
        self._seen = (tables.groups, tables.databases, tables.nodes, tables.starts, tables.file_reports, tables.cluster)
        return Urgency.NONE if all(map(is_, self._seen, seen)) else Urgency.USUAL

    async def step(self) -> Sleep:
        self._throttle.begin_work()
        await self._context.threads.run(self._noting.follow)
        rest = self._throttle.end_work()
        return Sleep(self._context.times.check, rest) if self._noting.has_open_work else Sleep(rest=rest)

    async def close(self) -> None:
        """Notes what the node has seen last, because etcd may be restored while it is stopped."""
        with suppress(StoreClosed):
            await self._context.threads.run(self._noting.follow)
