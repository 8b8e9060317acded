"""`HolderPulling`: ends the doubt that follows a loss or a restore (schemas/README.md, "After a loss")."""

from __future__ import annotations

from collections.abc import Hashable
from functools import partial

from etcdmeta.commands.holders import EndPull
from etcdmeta.commands.restore_doubts import ReportShortfall
from etcdmeta.copies.context import JobContext
from etcdmeta.copies.job import NodeJob, Sleep, Urgency
from etcdmeta.copies.own_shards import ShardsWithHolders
from etcdmeta.copies.pull_tries import PullTries
from etcdmeta.copies.shard_tasks import ShardTasks
from etcdmeta.copies.transfer_calls import pull_from_holder
from etcdmeta.errors import EtcdMetaError
from etcdmeta.model.doubts import find_doubt_after_loss
from etcdmeta.model.holders import list_holders
from etcdmeta.model.moves import find_live_shard
from etcdmeta.model.restore_doubts import find_shortfall
from etcdmeta.model.snapshot import Snapshot
from etcdmeta.replication.doubts import Doubts, HolderPull
from etcdmeta.store.listeners import Publication
from etcdmeta.throttle import Throttle


class HolderPulling(NodeJob):
    """Pulls from the holders that the node's records name, ``at_once`` shards at a time, and commits each success."""

    NAME = "pulling after a loss or a restore"

    def __init__(self, context: JobContext, doubts: Doubts, tries: PullTries, at_once: int) -> None:
        super().__init__(context)
        times = context.times
        self._doubts = doubts
        self._tries = tries
        self._shards = ShardsWithHolders(context.node_id)
        self._throttle = Throttle(times.rest_per_work)
        self._tasks = ShardTasks(
            "the pull",
            self._pull_shard,
            self.wake,
            context,
            first_pause=times.first_retry,
            longest_pause=times.longest_commit_pause,
            at_once=at_once,
            stall=times.stall,
        )
        self._seen_groups: object = None
        self._has_holders = False

    def notice(self, publication: Publication) -> Urgency:
        groups, self._seen_groups = self._seen_groups, publication.snapshot.tables.groups
        return Urgency.USUAL if self._has_holders or groups is not self._seen_groups else Urgency.NONE

    async def step(self) -> Sleep:
        self._throttle.begin_work()
        wanted = await self._context.threads.run(self._plan)
        next_retry = await self._tasks.want(wanted)
        self._tries.forget_solved_problem()
        rest = self._throttle.end_work()
        # Each pull is news, and a plan looks at all shards in doubt. The tasks go on with the last plan meanwhile.
        return Sleep(next_retry, rest=rest if self._tasks.list_running() else min(rest, self._context.times.check))

    async def close(self) -> None:
        await self._tasks.close()

    def _plan(self) -> dict[int, Hashable]:
        self._has_holders = True  # Until that is known, all news must lead to another step.
        snapshot = self._context.store.latest()
        found = self._shards.find(snapshot)
        waiting = [(shard, o) for shard, o in found if o.lacks_points or list_holders(snapshot, shard, o)]
        self._has_holders = bool(waiting)
        work = {
            shard.id: find_shortfall(snapshot, shard, owner) or self._list_pulls(snapshot, shard.id)
            for shard, owner in waiting
        }
        return {shard_id: each for shard_id, each in work.items() if each}

    def _list_pulls(self, snapshot: Snapshot, shard_id: int) -> tuple[HolderPull, ...]:
        """The pulls that are possible now."""
        node_id, found = self._context.node_id, find_live_shard(snapshot, shard_id)
        if found is None or snapshot.has_unaccepted_restore:
            return ()
        _, shard = found
        owner = shard.owner(node_id)
        if owner is None or owner.damage or (doubt := find_doubt_after_loss(snapshot, shard, owner)) is None:
            return ()
        return tuple(HolderPull.of(snapshot, shard, node_id, holder) for holder in doubt.sources)

    def _is_needed(self, pull: HolderPull) -> bool:
        return pull in self._list_pulls(self._context.store.latest(), pull.shard_id)

    async def _pull_shard(self, shard_id: int) -> None:
        """Tries each pull once. If only its commit has failed, it repeats only that."""
        context = self._context
        await context.threads.run(self._report_shortfall, shard_id)
        for pull in self._list_pulls(context.store.latest(), shard_id):
            if pull in self._doubts.uncommitted or await self._try_pull(pull):
                self._doubts.note_holder_pull(pull)
                end = EndPull(node_id=context.node_id, has_pulled=True, **pull._asdict())
                if not isinstance(await context.threads.run(context.commits.try_once, end), EtcdMetaError):
                    self._doubts.uncommitted.discard(pull)

    def _report_shortfall(self, shard_id: int) -> None:
        """`ExpiredShardCheck` has a better reason for the damage of a shard that was deleted for its size."""
        context, snapshot = self._context, self._context.store.latest()
        if context.expired_shards is not None and context.expired_shards.has(shard_id):
            return
        _, shard = find_live_shard(snapshot, shard_id) or (None, None)
        owner = None if shard is None else shard.owner(context.node_id)
        if shard is not None and owner is not None and find_shortfall(snapshot, shard, owner):
            epoch = snapshot.position.epoch
            context.commits.try_once(ReportShortfall(shard_id=shard_id, node_id=context.node_id, epoch=epoch))

    async def _try_pull(self, pull: HolderPull) -> bool:
        context, shard_id = self._context, pull.shard_id
        with context.reservations.hold(shard_id) as is_reserved:
            if not is_reserved or context.find_damage(shard_id) or not self._is_needed(pull):
                return False
            pulling = pull_from_holder(context, shard_id, pull.holder)
            return await self._tries.run(shard_id, pull.holder, pulling, partial(self._is_needed, pull))
