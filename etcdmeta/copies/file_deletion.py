"""Deletes the files of shards that a node no longer owns, unless `FileInventory` keeps them.

Those of a shard that still exists stay while they may be its last copy. If the database can share its rows, it also
pushes them first. The files of a group that was deleted for the max size of its policy have no grace period, unless
that is endless.
"""

from __future__ import annotations

import asyncio
import logging
import math
from collections.abc import Collection, Hashable, Mapping
from typing import NamedTuple

from etcdmeta import clock
from etcdmeta.commands.holders import AddHolder
from etcdmeta.copies.context import JobContext
from etcdmeta.copies.file_inventory import FileInventory, Findings
from etcdmeta.copies.grace_periods import GraceSaving, UnownedShards, to_nanoseconds
from etcdmeta.copies.hand_over import HandOver, end_pulls_from_node
from etcdmeta.copies.job import NodeJob, Sleep, Urgency
from etcdmeta.copies.leftover_list import LeftoverList
from etcdmeta.copies.leftover_news import LeftoverNews, News
from etcdmeta.copies.own_shards import ShardsWithHolders
from etcdmeta.copies.shard_tasks import ShardTasks
from etcdmeta.errors import EtcdMetaError, StoreClosed
from etcdmeta.model.entities import Shard
from etcdmeta.model.holders import is_unknown_holder
from etcdmeta.model.leftover_files_record import Leftovers
from etcdmeta.model.leftover_files_rules import Fate, Origin, find_leftovers, find_released, why_files_stay
from etcdmeta.model.max_size import find_deleted_for_size
from etcdmeta.model.snapshot import Snapshot
from etcdmeta.records.codec import parse_group
from etcdmeta.replication.noting import is_check_due
from etcdmeta.store.listeners import Publication
from etcdmeta.throttle import Throttle

log = logging.getLogger(__name__)

HAND_OVERS_AT_ONCE = 3
_LOOKS_PER_HAND_OVER = 5
"""A hand-over that keeps failing is tried again after at most so many regular looks."""


class _Decision(NamedTuple):
    """What a look has found.

    - ``origins``: all leftovers. ``due``: those whose grace period is over.
    - ``wanted``: those of live shards whose points nobody has given up. ``to_share_now``: see `HandOver.choose`.
    - ``staying``: for the due ones that must stay, the result of `why_files_stay`.
    - ``to_discard``: those with dropped points that the node's record does not call discarded yet.
    - ``next_end``: when the next grace period ends, by the monotonic clock of the context.
    - ``without_grace``: those that are due because their groups were deleted for size, with the time of that.
    """

    epoch: int = 0
    origins: Mapping[int, Origin] = {}
    due: frozenset[int] = frozenset()
    wanted: frozenset[int] = frozenset()
    staying: Mapping[int, str] = {}
    to_share_now: Mapping[int, Hashable] = {}
    to_discard: frozenset[int] = frozenset()
    next_end: float = math.inf
    without_grace: Mapping[int, int] = {}


class FileDeletion(NodeJob):
    """Deletes the files of shards that the node no longer owns.

    It looks at the files every ``look_every`` seconds, and soon after a change that concerns them.
    With an endless grace period, it deletes only what an operator asks for. ``saving``: None if nothing is saved.
    """

    NAME = "looking for files to delete"

    def __init__(
        self,
        context: JobContext,
        inventory: FileInventory,
        unowned: UnownedShards,
        saving: GraceSaving | None,
        look_every: float,
    ) -> None:
        super().__init__(context)
        self._inventory = inventory
        self._look_every = look_every
        self._throttle = Throttle(context.times.rest_per_work)
        self._unowned = unowned
        self._saving = saving
        self._has_resumed = False
        self._list = LeftoverList(context, to_nanoseconds(unowned.grace), look_every)
        self._news = LeftoverNews(context.node_id)
        self._with_holders = ShardsWithHolders(context.node_id)
        self._hand_over = None if context.sharing is None else HandOver(context, context.sharing, self.wake)
        self._deletions = ShardTasks(
            "deleting the files",
            self._delete,
            self.wake,
            context,
            first_pause=context.times.first_retry,
            longest_pause=look_every,
        )
        self._hand_overs = ShardTasks(
            "the hand-over",
            self._hand_over_and_delete,
            self.wake,
            context,
            first_pause=context.times.first_retry,
            longest_pause=_LOOKS_PER_HAND_OVER * look_every,
            at_once=HAND_OVERS_AT_ONCE,
        )
        self._last_news = News()
        self._decision = _Decision()

    def notice(self, publication: Publication) -> Urgency:
        return self._news.note(publication)

    async def step(self) -> Sleep:
        """Starts what is due, and lists the leftovers."""
        if self._saving is not None and not self._has_resumed:
            await self._resume(self._saving)
            self._has_resumed = True
        self._throttle.begin_work()
        seen = self._context.store.latest()  # before the news, so that they have all that has led to it
        news = self._last_news = self._news.take()
        record = await self._context.threads.run(seen.leftovers, self._context.node_id)
        if news.is_by_operator:
            self._list.allow_reports()
        findings = await self._inventory.take()
        self._decision = await self._context.threads.run(self._decide, findings, record, news, seen)
        next_retry = await self._start_tasks()
        rest = self._throttle.end_work()
        await self._context.threads.run(self._list.discard, self._decision.epoch, self._decision.to_discard)
        next_turn = math.inf
        if self._decision.epoch == seen.position.epoch:
            await self._context.threads.run(self._store_list, record)
            next_turn = self._list.store_again_at - clock.monotonic()
        interval = self._find_interval(is_reported=findings.is_reported)
        next_end = self._decision.next_end - self._context.monotonic()
        return Sleep(min(next_retry, next_turn, next_end, interval), rest=min(rest, interval))

    async def _resume(self, saving: GraceSaving) -> None:
        """Continues the saved grace periods. This reads from etcd, because the cache can be older than the file."""
        context = self._context
        if (saved := await saving.load()) is not None:
            await self._inventory.take()  # It also does what must not wait for etcd.
            await context.threads.run(lambda: self._unowned.resume(saved, context.read_as_member()))

    def on_failure(self) -> None:
        self._postpone()
        self._news.put_back(self._last_news)

    def find_longest_pause(self) -> float:
        return self._find_interval(is_reported=False)

    async def close(self) -> None:
        await asyncio.gather(self._deletions.close(), self._hand_overs.close())

    def _find_interval(self, *, is_reported: bool) -> float:
        """After a restore, reads or an operator wait for the node's report."""
        snapshot = self._context.store.latest()
        is_awaited = not is_reported and (snapshot.is_held or is_check_due(snapshot, self._context.node_id))
        return min(self._context.times.check, self._look_every) if is_awaited else self._look_every

    def _decide(self, findings: Findings, record: Leftovers | None, news: News, seen: Snapshot) -> _Decision:
        """``record`` must have been read before the look, so that each shard in it was a leftover by then."""
        node_id = self._context.node_id
        self._unowned.forget(news.gained)
        expired = self._unowned.find_expired(findings.unowned, followed=seen)
        snapshot = self._context.store.latest()
        if not (snapshot.position.epoch == self._unowned.epoch == findings.epoch) or snapshot.unreadable:
            return _Decision()
        origins = find_leftovers(snapshot, node_id, [*findings.unowned, *findings.deleted])
        requests = self._list.read_requests(record, origins, news.gained)
        without_grace = self._find_without_grace(snapshot, origins)
        due = requests.due.union(expired, without_grace).intersection(origins)
        next_end = self._unowned.find_next_end(set(expired))
        moved = frozenset(shard_id for shard_id, origin in origins.items() if origin is Origin.MOVED)
        to_discard = moved.intersection(findings.dropped).difference(record.discarded if record else ())
        wanted = moved.difference(requests.discarded, findings.dropped, find_released(snapshot, node_id))
        with_loss = _find_shards_with_loss(snapshot, moved)
        self._correct_holders(snapshot, with_loss, wanted)
        self._withdraw_without_files(seen, snapshot, findings)
        to_judge = wanted & (due | with_loss)
        reasons = {shard_id: why_files_stay(snapshot, snapshot.shard(shard_id), node_id) for shard_id in due & wanted}
        return _Decision(
            findings.epoch,
            origins,
            due,
            wanted=wanted,
            staying={shard_id: reason for shard_id, reason in reasons.items() if reason},
            to_share_now={} if self._hand_over is None else self._hand_over.choose(snapshot, to_judge, due),
            to_discard=to_discard,
            next_end=next_end,
            without_grace=without_grace,
        )

    def _correct_holders(self, snapshot: Snapshot, with_loss: Collection[int], wanted: Collection[int]) -> None:
        """After a loss, the owners must pull from all files that are wanted, and from no others."""
        context = self._context
        for shard_id in sorted(with_loss):
            if shard_id not in wanted:
                end_pulls_from_node(context, snapshot, shard_id)
            elif is_unknown_holder(snapshot.shard(shard_id), context.node_id):
                epoch = snapshot.position.epoch
                context.commits.try_once(AddHolder(shard_id=shard_id, node_id=context.node_id, epoch=epoch))

    def _withdraw_without_files(self, seen: Snapshot, snapshot: Snapshot, findings: Findings) -> None:
        """Ends the pulls from this node for the shards of which it has no files.

        An owner with a full disk cannot begin even an empty pull, and some nodes cannot be pulled from.
        ``seen`` is from before the look. The findings leave out a shard that the node has owned since then.
        """
        with_files = {*findings.unowned, *findings.kept}
        for shard in self._with_holders.find_held(snapshot):
            if shard.id not in with_files and shard == seen.find_shard(shard.id):
                end_pulls_from_node(self._context, snapshot, shard.id)

    def _find_without_grace(self, snapshot: Snapshot, origins: Mapping[int, Origin]) -> dict[int, int]:
        """Returns the leftovers that are due at once, with the time at which their groups were deleted for size."""
        if to_nanoseconds(self._unowned.grace) is None or _keeps_everything(snapshot):
            return {}
        return find_deleted_for_size(snapshot, (i for i, origin in origins.items() if origin is Origin.DELETED))

    async def _start_tasks(self) -> float:
        """Starts the work that is due. Returns the seconds until something that has failed may be tried again."""
        decision = self._decision
        self._news.watched = decision.wanted
        # The hand-overs come first, so that none begins for a shard that is then deleted without one.
        next_hand_over = await self._hand_overs.want(decision.to_share_now)
        if self._hand_over is not None:
            self._hand_over.forget_others(decision.to_share_now)
        # A hand-over that was just cancelled may still read the files. Its end causes another look.
        left_out = decision.staying if self._hand_over is None else decision.wanted
        plain = await self._context.threads.run(_list_due, decision, left_out, self._hand_overs.list_running())
        next_deletion = await self._deletions.want(plain)
        return min(next_deletion, next_hand_over)

    def _store_list(self, record: Leftovers | None) -> None:
        fates = {shard_id: self._find_fate(shard_id) for shard_id in self._decision.origins}
        self._list.store(self._decision.epoch, record, fates, self._decision.origins)

    def _find_fate(self, shard_id: int) -> Fate:
        delete_at = self._decision.without_grace.get(shard_id, self._unowned.delete_at(shard_id))
        if self._hand_over is None:
            return Fate(delete_at, self._decision.staying.get(shard_id, ""))
        failure = self._hand_over.failures.get(shard_id)
        return Fate(delete_at) if failure is None else Fate(delete_at, failure.problem, failure.gave_intact_rows)

    def _postpone(self) -> None:
        self._deletions.postpone()
        self._hand_overs.postpone()

    # --- One shard

    async def _hand_over_and_delete(self, shard_id: int) -> None:
        """The shard is not reserved during the hand-over, so a slow one does not delay a copy back to this node."""
        assert self._hand_over is not None
        try:
            handed_over = await self._hand_over.give(shard_id)
        except asyncio.CancelledError:
            self.wake()
            raise
        if handed_over is not None:
            await self._delete(shard_id, handed_over)

    async def _delete(self, shard_id: int, handed_over: Shard | None = None) -> None:
        context, decision = self._context, self._decision
        lacks_push = self._hand_over is not None and shard_id in decision.wanted and handed_over is None
        if shard_id not in decision.due or lacks_push:
            return
        with context.reservations.hold(shard_id) as is_reserved:
            if not is_reserved:
                return
            try:
                # Check again for each shard, because deleting the previous ones may have taken a long time.
                snapshot = await self._context.threads.run(context.read_as_member)
            except StoreClosed:
                raise
            except EtcdMetaError as error:
                log.info("no files are deleted for now: %s", error.message)
                self._postpone()
                return
            if _may_delete(snapshot, context.node_id, shard_id, decision, handed_over):
                log.info("deleting the files of shard %d, which node %d no longer owns", shard_id, context.node_id)
                await context.drop(shard_id, is_for_size=bool(find_deleted_for_size(snapshot, [shard_id])))


def _find_shards_with_loss(snapshot: Snapshot, shard_ids: Collection[int]) -> set[int]:
    """Those of these shards that have had a loss. It reads messages, because a model of each shard is slow."""
    tables = snapshot.tables
    rows = (tables.groups[group_id] for group_id in {tables.shards[shard_id] for shard_id in shard_ids})
    shards = (shard for value, *_ in rows for shard in parse_group(value).shards)
    return {shard.id for shard in shards if shard.data_losses and shard.id in shard_ids}


def _list_due(decision: _Decision, *left_out: Collection[int]) -> dict[int, None]:
    return dict.fromkeys(sorted(decision.due.difference(*left_out)))


def _keeps_everything(snapshot: Snapshot) -> bool:
    """Whether the cluster is held or read-only, so that a max size deletes no files."""
    return snapshot.is_held or (snapshot.cluster is not None and snapshot.cluster.read_only)


def _may_delete(snapshot: Snapshot, node_id: int, shard_id: int, decision: _Decision, handed: Shard | None) -> bool:
    """The last check, on a snapshot that is proven to be current. ``handed``: the shard before its hand-over."""
    if snapshot.position.epoch != decision.epoch or snapshot.unreadable:
        return False
    if shard_id in decision.without_grace and _keeps_everything(snapshot):
        return False
    origin = find_leftovers(snapshot, node_id, [shard_id]).get(shard_id)
    if origin is not Origin.MOVED or shard_id not in decision.wanted:
        return origin is not None
    shard = snapshot.shard(shard_id)
    # If the owners have changed since a push, the new ones may lack rows, or this node may have got more.
    return not why_files_stay(snapshot, shard, node_id) and handed in (None, shard)
