"""`RowHealing`: decides whether a damaged copy is discarded or salvaged. Step 3 of "Checked copies"."""

from __future__ import annotations

import logging
import random
from contextlib import aclosing, suppress

from etcdmeta.copies.sharing import ShareJob
from etcdmeta.errors import ShardUnavailable
from etcdmeta.model.doubts import list_sources
from etcdmeta.model.entities import Shard, ShardOwner
from etcdmeta.model.files_after_restore_rules import find_owner
from etcdmeta.model.moves import find_live_shard
from etcdmeta.model.snapshot import Snapshot
from etcdmeta.model.times import MAX_TIME, MIN_TIME
from etcdmeta.node.data.digests import Comparison
from etcdmeta.node.data.rows import RowKey
from etcdmeta.node.data.streams import OwnerPages
from etcdmeta.node.repair.sharing import RowSharing
from etcdmeta.node.storage.shards import LocalShards
from etcdmeta.node.times import NodeTimes
from etcdmeta.node.wire.client import CannotCompare
from etcdmeta.node.wire.peers import Peers
from etcdmeta.replication.gate_start import read_current
from etcdmeta.replication.tickets import Destination, make_destination
from etcdmeta.store import MetaStore
from etcdmeta.threads import run_in_thread

log = logging.getLogger("etcdmeta.node")


class RowHealing:
    """Removes the damage of this node's copies. Its methods raise the errors of `Peers` and `LocalShards`.

    Discarding needs no space, and keeps no row of another shard. But an owner that looks intact may not be. So a copy
    is discarded only when another owner has read and checked its whole copy, and has all that can be read here.
    """

    def __init__(self, store: MetaStore, node_id: int, shards: LocalShards, peers: Peers, times: NodeTimes) -> None:
        self._store = store
        self._node_id = node_id
        self._shards = shards
        self._peers = peers
        self._times = times

    async def remove_damage(self, shard_id: int) -> None:
        """See `ShardTransfer.salvage`."""
        shards = self._shards
        if find_owner(self._store.latest(), self._node_id, shard_id) is None:
            await self._require_fit_to_give(shard_id)
        if await shards.has_saved_rows(shard_id):
            await shards.salvage(shard_id)
        elif await shards.is_sound(shard_id):
            await shards.digests.forget(shard_id)  # The files may have been put back from a backup.
            log.info("the files of shard %d are sound, so it only needs to catch up", shard_id)
        elif shard_id not in await shards.list_ids() or await self._is_replaceable(shard_id):
            await shards.discard(shard_id)
        elif await shards.has_valid_rows(shard_id):
            await shards.salvage(shard_id)
        else:  # points were given up before, so no comparison is asked for, and a salvage would save nothing
            await shards.discard(shard_id)

    async def note_verified(self, shard_id: int) -> None:
        """Deletes the files that were set aside. After a loss they stay, because an expert may find more in them."""
        shard = self._store.latest().find_shard(shard_id)
        if shard is None or shard.data_losses:
            return
        owner = shard.owner(self._node_id)
        if owner is not None and owner.has_intact_copy:
            with suppress(ShardUnavailable):  # it is in the log, and the next verification tries again
                await self._shards.drop_set_aside(shard_id)

    async def _require_fit_to_give(self, shard_id: int) -> None:
        """The owners pull all that the salvage of kept files leaves. So it must pass the checks of a push."""
        intact = self._shards.open_intact_rows(shard_id)
        for read in (self._shards.valid_pages, self._shards.skipped_pages):
            async with aclosing(read(intact)) as pages:
                async for _ in pages:
                    intact.require_fit_to_give()

    async def _is_replaceable(self, shard_id: int) -> bool:
        snapshot = self._store.latest()
        found = find_live_shard(snapshot, shard_id)
        if found is None:
            raise ShardUnavailable("the shard was deleted")
        group, shard = found
        if self._may_have_unique_rows(snapshot, shard):
            return False
        other = _choose_intact_owner(snapshot, shard)
        if not await self._has_all_rows(make_destination(snapshot, group, shard, other.node_id), shard_id):
            return False
        await self._require_unchanged(shard_id, other)
        return True

    def _may_have_unique_rows(self, snapshot: Snapshot, shard: Shard) -> bool:
        """Whether no other copy is known to be complete."""
        owner = shard.owner(self._node_id)
        return snapshot.is_held or bool(shard.data_losses) or owner is None or owner.serves

    async def _has_all_rows(self, other: Destination, shard_id: int) -> bool:
        """Returns whether the other owner has all rows that can be read here.

        Raises an error if the other owner cannot read its whole copy.
        """
        # As a request that is sent to nobody, this counts all rows that the owner lacks, also those without a checksum.
        job = ShareJob(shard_id, compare_with=(other,), send_to=(), is_requested=True)
        comparison = RowSharing(self._store.latest(), self._shards, self._peers, job, self._times)
        if (await comparison.run()).sent:
            return False
        if comparison.have_owners_checked_all:
            return True
        async with aclosing(self._read_rest(other, comparison.last_key)) as pages:
            async for _ in pages:
                pass
        return True

    async def _read_rest(self, other: Destination, after: RowKey) -> OwnerPages:
        """Yields what the owner has not checked in a comparison up to this key."""
        try:
            async with self._peers.read_differences(other, Comparison(after, (), to_end=True)) as differences:
                async for page in differences.pages:
                    yield page
        except CannotCompare:  # then it has only read the times of which this node has rows
            async with aclosing(self._peers.read(other, MIN_TIME, MAX_TIME)) as pages:
                async for page in pages:
                    yield page

    async def _require_unchanged(self, shard_id: int, other: ShardOwner) -> None:
        snapshot = await run_in_thread(read_current, self._store, None)
        shard = snapshot.shard(shard_id)
        is_intact = (other.node_id, other.attempt) in {(each.node_id, each.attempt) for each in shard.intact_owners()}
        if not is_intact or self._may_have_unique_rows(snapshot, shard):
            raise ShardUnavailable("the owners changed during the comparison")


def _choose_intact_owner(snapshot: Snapshot, shard: Shard) -> ShardOwner:
    owners = list_sources(snapshot, shard)
    if not owners:
        raise ShardUnavailable("no owner with an intact copy can be read now")
    working = [owner for owner in owners if snapshot.capabilities(owner.node_id).is_source]
    return random.choice(working or owners)  # so that an owner which always fails cannot hold up each try
