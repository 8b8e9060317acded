"""Deletes the files of shards that a node no longer owns, unless `FileInventory` keeps them."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Collection

from etcdmeta.errors import EtcdMetaError, Refused, StoreClosed, TooStale
from etcdmeta.model.kept_files import was_restored
from etcdmeta.services.file_inventory import (
    RETRY_SECONDS,
    FileInventory,
    Findings,
    NodeFiles,
    find_unowned,
    read_as_member,
)
from etcdmeta.store import Fence, MetaStore

log = logging.getLogger(__name__)


class FileDeletion:
    """Looks at the files every ``look_every`` seconds, and at once after a restore or a release.

    With a ``grace`` of None, it only reports them after a restore.
    """

    def __init__(
        self, files: NodeFiles, grace: float | None, look_every: float, monotonic: Callable[[], float]
    ) -> None:
        self.inventory = FileInventory(files)
        self._files = files
        self._look_every = look_every
        self._unowned = (
            None if grace is None else UnownedShards(files.store, files.node_id, grace, monotonic, files.fence)
        )

    async def run(self) -> None:
        """Run until cancelled. Raises `StoreClosed`."""
        last_problem = ""
        while True:
            seen, is_reported, problem = self._files.store.latest(), False, ""
            try:
                if self._unowned is not None or was_restored(seen):
                    findings = await self.inventory.take()
                    is_reported = findings.is_reported
                    if self._unowned is not None:
                        await self._drop_unowned(self._unowned, findings)
            except StoreClosed:
                raise
            except EtcdMetaError as error:
                if (problem := error.message) != last_problem:
                    level = logging.WARNING if isinstance(error, Refused) else logging.INFO
                    log.log(level, "no files are deleted for now: %s", problem)
            except Exception:
                log.exception("deleting files failed and will be tried again")
            last_problem = problem
            is_awaited = seen.is_held and not is_reported
            await self._files.wait_for_news(
                seen, min(RETRY_SECONDS, self._look_every) if is_awaited else self._look_every
            )

    async def _drop_unowned(self, unowned: UnownedShards, findings: Findings) -> None:
        files = self._files
        droppable = await asyncio.to_thread(unowned.find_droppable, findings.unowned)
        for shard_id in droppable if unowned.epoch == findings.epoch else ():
            with files.reserve(shard_id) as is_reserved:
                # Check again for each shard, because deleting the previous ones may have taken a long time.
                if is_reserved and shard_id in await asyncio.to_thread(unowned.check_unowned, [shard_id]):
                    log.info("deleting the files of shard %d, which node %d no longer owns", shard_id, files.node_id)
                    await files.drop(shard_id)


class UnownedShards:
    """Finds shards whose files can be deleted, because the node has not owned them for ``grace`` seconds.

    The time is measured by this process's monotonic clock, from the moment when it first sees that the node is not an
    owner. So a wrong system clock has no effect, and a restart of the process only delays the deletion.

    In addition, the snapshot must be proven to be current, and belong to the same epoch. Not thread-safe.
    """

    def __init__(
        self,
        store: MetaStore,
        node_id: int,
        grace: float,
        monotonic: Callable[[], float],
        fence: Callable[[], Fence | None] = lambda: None,
    ) -> None:
        self._fence = fence
        self._store = store
        self._node_id = node_id
        self._grace = grace
        self._monotonic = monotonic
        self._unowned_since: dict[int, float] = {}
        self.epoch = 0

    def find_droppable(self, shard_ids: Collection[int]) -> list[int]:
        """The shards among these whose files can be deleted. Raises `TooStale`, `Unavailable`."""
        snapshot = self._store.latest()
        epoch = snapshot.cluster.epoch if snapshot.cluster is not None else 0
        unowned = find_unowned(snapshot, self._node_id, shard_ids) if epoch else None
        if unowned is None or epoch != self.epoch:
            self._unowned_since, self.epoch = {}, epoch  # etcd was restored: the grace period starts again
        now = self._monotonic()
        self._unowned_since = {shard_id: self._unowned_since.get(shard_id, now) for shard_id in unowned or ()}
        due = [shard_id for shard_id, since in self._unowned_since.items() if now - since >= self._grace]
        return self.check_unowned(due) if due else []

    def check_unowned(self, shard_ids: Collection[int]) -> list[int]:
        """The shards among these that the node does not own, according to a snapshot that is proven to be current."""
        snapshot = read_as_member(self._store, self._node_id, self._fence)
        if snapshot.position.epoch != self.epoch:
            raise TooStale("the cluster was restored in the meantime")
        return sorted(find_unowned(snapshot, self._node_id, shard_ids) or ())
