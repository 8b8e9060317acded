"""Deletes the files of shards that a node no longer owns, unless `FileInventory` keeps them.

If the database can share its rows, the files of a shard that still exists are handed over first.
"""

from __future__ import annotations

import asyncio
import logging
import math
import time
from collections.abc import Callable, Collection, Hashable, Mapping
from typing import NamedTuple

from etcdmeta.copies.file_inventory import (
    RETRY_SECONDS,
    FileInventory,
    Findings,
    NodeFiles,
    find_unowned,
    read_as_member,
)
from etcdmeta.copies.hand_over import HandOver
from etcdmeta.copies.leftover_list import LeftoverList
from etcdmeta.copies.leftover_news import LeftoverNews, News
from etcdmeta.copies.shard_tasks import ShardTasks
from etcdmeta.errors import EtcdMetaError, Refused, StoreClosed
from etcdmeta.model.backoff import backoff_delay
from etcdmeta.model.durations import SECOND
from etcdmeta.model.entities import Shard
from etcdmeta.model.leftover_files_record import Leftovers
from etcdmeta.model.leftover_files_rules import Fate, Origin, find_leftovers, find_released
from etcdmeta.model.snapshot import Snapshot
from etcdmeta.store import MetaStore

log = logging.getLogger(__name__)

HAND_OVERS_AT_ONCE = 3
_LOOKS_PER_HAND_OVER = 5
"""A hand-over that keeps failing is tried again after at most so many regular looks."""
_COST_OF_FAILED_LOOK = 0.1
_FOREVER_SECONDS = 100 * 365 * 86_400
"""The record calls a longer grace period endless, because its end might not fit into 64 bits."""


class _Decision(NamedTuple):
    """What a look has found.

    - ``origins``: all leftovers. ``due``: those whose grace period is over.
    - ``to_share``: those that need a hand-over, now or later. ``to_share_now``: see `HandOver.choose`.
    """

    epoch: int = 0
    origins: Mapping[int, Origin] = {}
    due: frozenset[int] = frozenset()
    to_share: frozenset[int] = frozenset()
    to_share_now: Mapping[int, Hashable] = {}


class _Wait(NamedTuple):
    """The arguments of `LeftoverNews.wait`."""

    cost: float
    seconds: float
    longest: float


class FileDeletion:
    """Looks at the files every ``look_every`` seconds, and soon after a change that concerns them.

    With a ``grace`` of None, it deletes only what an operator asks for.
    """

    def __init__(
        self, files: NodeFiles, grace: float | None, look_every: float, monotonic: Callable[[], float]
    ) -> None:
        grace = math.inf if grace is None else grace
        self.inventory = FileInventory(files)
        self._files = files
        self._look_every = look_every
        self._unowned = UnownedShards(files.store, files.node_id, grace, monotonic)
        self._list = LeftoverList(files, _to_nanoseconds(grace), look_every)
        self._news = news = LeftoverNews(files.node_id, files.times.rest_per_work)
        self._hand_over = None if files.sharing is None else HandOver(files, files.sharing, news.wake)
        self._deletions = ShardTasks(self._delete, 1, look_every, news.wake)
        longest_pause = _LOOKS_PER_HAND_OVER * look_every
        self._hand_overs = ShardTasks(self._hand_over_and_delete, HAND_OVERS_AT_ONCE, longest_pause, news.wake)
        self._decision = _Decision()
        self._failed_looks = 0
        self._last_problem = ""

    async def run(self) -> None:
        """Run until cancelled. Raises `StoreClosed`."""
        try:
            with self._news.following(self._files.store):
                while True:
                    await self._look_and_wait()
        finally:
            await asyncio.gather(self._deletions.close(), self._hand_overs.close())

    async def _look_and_wait(self) -> None:
        news = self._news.take()
        try:
            wait = await self._look(news)
        except StoreClosed:
            raise
        except Exception as error:  # noqa: BLE001 - the transfer may raise anything
            self._postpone(error)
            self._news.put_back(news)
            self._failed_looks += 1
            seconds = backoff_delay(self._failed_looks, 1, first=RETRY_SECONDS, maximum=self._look_every)
            wait = _Wait(_COST_OF_FAILED_LOOK, seconds, self._find_interval(is_reported=False))
        else:
            self._failed_looks, self._last_problem = 0, ""
        await self._news.wait(*wait)

    def _find_interval(self, *, is_reported: bool) -> float:
        """While the cluster is held, an operator waits for the node's report."""
        is_awaited = self._files.store.latest().is_held and not is_reported
        return min(RETRY_SECONDS, self._look_every) if is_awaited else self._look_every

    async def _look(self, news: News) -> _Wait:
        """Start what is due, and list the leftovers."""
        seen, started = self._files.store.latest(), time.monotonic()
        record = seen.leftovers(self._files.node_id)
        if news.is_by_operator:
            self._list.allow_reports()
        findings = await self.inventory.take()
        self._decision = await asyncio.to_thread(self._decide, findings, record, news)
        next_retry = self._start_tasks()
        cost = time.monotonic() - started
        if self._decision.epoch == seen.position.epoch:
            await asyncio.to_thread(self._list.store, self._decision.epoch, record, self._find_fates())
        return _Wait(cost, next_retry, self._find_interval(is_reported=findings.is_reported))

    def _decide(self, findings: Findings, record: Leftovers | None, news: News) -> _Decision:
        """``record`` must have been read before the look, so that each shard in it was a leftover by then."""
        node_id = self._files.node_id
        self._unowned.forget(news.gained)
        expired = self._unowned.find_expired(findings.unowned)
        snapshot = self._files.store.latest()
        if not (snapshot.position.epoch == self._unowned.epoch == findings.epoch) or snapshot.unreadable:
            return _Decision()
        origins = find_leftovers(snapshot, node_id, [*findings.unowned, *findings.deleted])
        requests = self._list.read_requests(record, origins, news.gained)
        due = requests.due.union(expired).intersection(origins)
        if self._hand_over is None:
            return _Decision(findings.epoch, origins, due)
        moved = frozenset(shard_id for shard_id, origin in origins.items() if origin is Origin.MOVED)
        to_share = moved - requests.discarded - find_released(snapshot, node_id)
        return _Decision(findings.epoch, origins, due, to_share, self._hand_over.choose(snapshot, to_share, due))

    def _start_tasks(self) -> float:
        """Returns the seconds until something that has failed may be tried again."""
        decision = self._decision
        self._news.watched = decision.to_share
        if self._hand_over is not None:
            self._hand_over.forget_others(decision.to_share, decision.to_share_now)
        # A hand-over that was just cancelled may still read the files. Its end causes another look.
        plain = [shard_id for shard_id in sorted(decision.due - decision.to_share) if shard_id not in self._hand_overs]
        return min(self._deletions.want(dict.fromkeys(plain)), self._hand_overs.want(decision.to_share_now))

    def _find_fates(self) -> dict[int, Fate]:
        problems = {} if self._hand_over is None else self._hand_over.problems
        return {i: Fate(self._unowned.delete_at(i), problems.get(i, "")) for i in self._decision.origins}

    def _postpone(self, error: Exception) -> None:
        self._deletions.postpone()
        self._hand_overs.postpone()
        problem = error.message if isinstance(error, EtcdMetaError) else repr(error)
        if problem == self._last_problem:
            return
        self._last_problem = problem
        if isinstance(error, EtcdMetaError):
            level = logging.WARNING if isinstance(error, Refused) else logging.INFO
            log.log(level, "no files are deleted for now: %s", problem)
        else:
            log.error("looking at the files failed and will be tried again", exc_info=error)

    # --- One shard

    async def _hand_over_and_delete(self, shard_id: int) -> None:
        """The shard is not reserved during the hand-over, so a slow one does not delay a copy back to this node."""
        assert self._hand_over is not None
        try:
            handed_over = await self._hand_over.give(shard_id)
        except asyncio.CancelledError:
            self._news.wake()
            raise
        if handed_over is not None:
            await self._delete(shard_id, handed_over)

    async def _delete(self, shard_id: int, handed_over: Shard | None = None) -> None:
        files, decision = self._files, self._decision
        if shard_id not in decision.due:
            return
        with files.reserve(shard_id) as is_reserved:
            if not is_reserved:
                return
            try:
                # Check again for each shard, because deleting the previous ones may have taken a long time.
                snapshot = await asyncio.to_thread(read_as_member, files.store, files.node_id, files.fence)
            except StoreClosed:
                raise
            except EtcdMetaError as error:
                self._postpone(error)
                return
            if _may_delete(snapshot, files.node_id, shard_id, decision, handed_over):
                log.info("deleting the files of shard %d, which node %d no longer owns", shard_id, files.node_id)
                await files.drop(shard_id)


def _may_delete(snapshot: Snapshot, node_id: int, shard_id: int, decision: _Decision, handed: Shard | None) -> bool:
    """The last check, on a snapshot that is proven to be current. ``handed``: the shard before its hand-over."""
    if snapshot.position.epoch != decision.epoch or snapshot.unreadable:
        return False
    origin = find_leftovers(snapshot, node_id, [shard_id]).get(shard_id)
    if origin is Origin.MOVED and shard_id in decision.to_share:
        # If the owners have changed, the new ones may lack rows, or this node may have got more.
        return snapshot.shard(shard_id) == handed
    return origin is not None


def _to_nanoseconds(grace: float) -> int | None:
    return max(0, round(grace * SECOND)) if grace < _FOREVER_SECONDS else None


class _GracePeriod(NamedTuple):
    """``start`` is in seconds of the monotonic clock. ``end`` is only for screens: nanoseconds since 1970."""

    start: float
    end: int | None


class UnownedShards:
    """Finds the shards that the node has not owned for ``grace`` seconds.

    The time is measured by this process's monotonic clock, from the moment when it first sees that the node is not an
    owner. So a wrong system clock has no effect, and a restart of the process only delays the deletion.

    The time begins again after a restore. Not thread-safe.
    """

    def __init__(self, store: MetaStore, node_id: int, grace: float, monotonic: Callable[[], float]) -> None:
        self._store = store
        self._node_id = node_id
        self._grace = grace
        self._monotonic = monotonic
        self._periods: dict[int, _GracePeriod] = {}
        self.epoch = 0

    def find_expired(self, shard_ids: Collection[int]) -> list[int]:
        """The shards among these whose grace period is over. It begins for new ones, and ends for all others."""
        snapshot = self._store.latest()
        epoch = snapshot.cluster.epoch if snapshot.cluster is not None else 0
        unowned = find_unowned(snapshot, self._node_id, shard_ids) if epoch else None
        if unowned is None or epoch != self.epoch:
            self._periods, self.epoch = {}, epoch  # etcd was restored: the grace period starts again
        now, length = self._monotonic(), _to_nanoseconds(self._grace)
        new = _GracePeriod(now, None if length is None else time.time_ns() + length)
        self._periods = {shard_id: self._periods.get(shard_id, new) for shard_id in unowned or ()}
        return [shard_id for shard_id, period in self._periods.items() if now - period.start >= self._grace]

    def forget(self, shard_ids: Collection[int]) -> None:
        """The node has owned these shards again, if only for a moment."""
        for shard_id in shard_ids:
            self._periods.pop(shard_id, None)

    def delete_at(self, shard_id: int) -> int | None:
        """When the shard's grace period ends, by the system clock. None if it has not begun, or never ends."""
        period = self._periods.get(shard_id)
        return None if period is None else period.end
