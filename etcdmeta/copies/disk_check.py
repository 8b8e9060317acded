"""`DiskCheck`: reports a missing disk while no request needs it. In a `DatabaseNode`, the agent's own look does so."""

from __future__ import annotations

from etcdmeta.copies.context import JobContext
from etcdmeta.copies.job import NodeJob, Sleep, Urgency
from etcdmeta.replication.missing_disk import MissingDiskCheck
from etcdmeta.store.listeners import Publication


class DiskCheck(NodeJob):
    """Repeats `MissingDiskCheck.look`."""

    NAME = "looking for the node's disk"

    def __init__(self, context: JobContext, disk: MissingDiskCheck) -> None:
        super().__init__(context)
        self._disk = disk

    def notice(self, _publication: Publication) -> Urgency:
        return Urgency.NONE

    async def step(self) -> Sleep:
        await self._context.threads.run(self._disk.look)
        return Sleep(self._context.times.check)

    async def close(self) -> None:
        """The agent may go on with another gate, whose check would never end this one's report."""
        self._disk.withdraw()
