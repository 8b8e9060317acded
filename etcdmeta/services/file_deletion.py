"""Deletes the files of shards that a node no longer owns."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable, Collection, Iterable
from contextlib import AbstractContextManager
from dataclasses import dataclass

from etcdmeta.cache.state import FollowerState
from etcdmeta.errors import EtcdMetaError, StoreClosed, TooStale
from etcdmeta.model.snapshot import Snapshot
from etcdmeta.store import Fence, MetaStore

log = logging.getLogger(__name__)


@dataclass(frozen=True)
class NodeFiles:
    """The shard files of one node, as `Copying` offers them to its parts.

    - ``shards``, ``drop``: list and delete files, see `ShardTransfer`.
    - ``reserve``: keeps other tasks away from a shard. Yields False if one is working on it.
    - ``fence``: returns what the node's commits must compare. Raises `Fenced` while the node is not live.
    """

    store: MetaStore
    node_id: int
    shards: Callable[[], Awaitable[Collection[int]]]
    drop: Callable[[int], Awaitable[None]]
    reserve: Callable[[int], AbstractContextManager[bool]]
    fence: Callable[[], Fence | None]


class FileDeletion:
    """Looks for files to delete every ``look_every`` seconds. With a ``grace`` of None, it deletes none."""

    def __init__(
        self, files: NodeFiles, grace: float | None, look_every: float, monotonic: Callable[[], float]
    ) -> None:
        self._files = files
        self._look_every = look_every
        self._unowned = None if grace is None else UnownedShards(files.store, files.node_id, grace, monotonic)

    async def run(self) -> None:
        """Run until cancelled. Raises `StoreClosed`."""
        while True:
            if self._unowned is not None:
                try:
                    await self._drop_unowned(self._unowned)
                except StoreClosed:
                    raise
                except EtcdMetaError as error:
                    log.info("no files are deleted for now: %s", error.message)
                except Exception:
                    log.exception("deleting files failed and will be tried again")
            await asyncio.sleep(self._look_every)

    async def _drop_unowned(self, unowned: UnownedShards) -> None:
        files = self._files
        for shard_id in await asyncio.to_thread(unowned.find_droppable, await files.shards()):
            with files.reserve(shard_id) as is_reserved:
                # Check again for each shard, because deleting the previous ones may have taken a long time.
                if is_reserved and await asyncio.to_thread(unowned.check_unowned, [shard_id]):
                    log.info("deleting the files of shard %d, which node %d no longer owns", shard_id, files.node_id)
                    await files.drop(shard_id)


class UnownedShards:
    """Finds shards whose files can be deleted, because the node has not owned them for ``grace`` seconds.

    The time is measured by this process's monotonic clock, from the moment when it first sees that the node is not an
    owner. So a wrong system clock has no effect, and a restart of the process only delays the deletion.

    In addition, the snapshot must be proven to be current, and belong to the same epoch. Not thread-safe.
    """

    def __init__(self, store: MetaStore, node_id: int, grace: float, monotonic: Callable[[], float]) -> None:
        self._store = store
        self._node_id = node_id
        self._grace = grace
        self._monotonic = monotonic
        self._unowned_since: dict[int, float] = {}
        self._epoch = 0

    def find_droppable(self, shard_ids: Collection[int]) -> list[int]:
        """The shards among these whose files can be deleted. Raises `TooStale`, `Unavailable`."""
        snapshot = self._store.latest()
        epoch = snapshot.cluster.epoch if snapshot.cluster is not None else 0
        unowned = find_unowned(snapshot, self._node_id, shard_ids) if epoch else None
        if unowned is None or epoch != self._epoch:
            self._unowned_since, self._epoch = {}, epoch  # etcd was restored: the grace period starts again
        now = self._monotonic()
        self._unowned_since = {shard_id: self._unowned_since.get(shard_id, now) for shard_id in unowned or ()}
        due = [shard_id for shard_id, since in self._unowned_since.items() if now - since >= self._grace]
        return self.check_unowned(due) if due else []

    def check_unowned(self, shard_ids: Collection[int]) -> list[int]:
        """The shards among these that the node does not own, according to a snapshot that is proven to be current."""
        snapshot = self._store.read_consistent()
        freshness = self._store.freshness()
        is_same_epoch = snapshot.cluster is not None and snapshot.cluster.epoch == self._epoch
        if freshness.state is not FollowerState.LIVE or not is_same_epoch:
            raise TooStale(
                "no files are deleted, because the local metadata may be outdated",
                value=str(freshness.state),
                rule="a node deletes a shard's files only if current metadata shows that it is not an owner",
                remedy="nothing needs to be done: this is tried again later",
            )
        return sorted(find_unowned(snapshot, self._node_id, shard_ids) or ())


def find_unowned(snapshot: Snapshot, node_id: int, shard_ids: Iterable[int]) -> set[int] | None:
    """The shards among these that the node does not own, whatever the status.

    None if this is unknown, because there are unreadable records, and any of them could be the shard's group.
    """
    if snapshot.unreadable:
        return None
    unowned = set()
    for shard_id in shard_ids:
        shard = snapshot.find_shard(shard_id)
        if shard is None or shard.owner(node_id) is None:
            unowned.add(shard_id)
    return unowned
