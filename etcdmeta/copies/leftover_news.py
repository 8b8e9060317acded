"""Tells a node when a change of the metadata is a reason to look at its files."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Collection, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from functools import partial

from etcdmeta.cache.changes import Change
from etcdmeta.model.leftover_files_record import Leftovers
from etcdmeta.model.plans import MovePlan
from etcdmeta.records.keys import RecordKind
from etcdmeta.store import MetaStore
from etcdmeta.store.listeners import Publication


@dataclass
class News:
    """What has happened since the last look.

    - ``is_restore``: the cluster record or the node's `FileReport` has changed. An operator may wait for the node.
    - ``is_by_operator``: something has ended upon which an operator may want to see the list, or to free space.
    - ``gained``: shards of which the node has become an owner.
    """

    is_restore: bool = False
    is_by_operator: bool = False
    gained: set[int] = field(default_factory=set)


class LeftoverNews:
    """Use it in one event loop, inside `following`.

    ``watched``: the leftovers whose shards still exist. A change of their owners can allow or require a hand-over.
    """

    def __init__(self, node_id: int, rest_per_work: float) -> None:
        self._rest_per_work = rest_per_work
        self.watched: Collection[int] = ()
        self._node_id = node_id
        self._lock = threading.Lock()
        self._news = News()
        self._any = asyncio.Event()
        self._operator = asyncio.Event()
        self._restore = asyncio.Event()

    @contextmanager
    def following(self, store: MetaStore) -> Iterator[None]:
        unsubscribe = store.internal.tap(partial(self._on_publication, asyncio.get_running_loop()))
        try:
            yield
        finally:
            unsubscribe()

    def take(self) -> News:
        self._any.clear()
        self._operator.clear()
        self._restore.clear()
        with self._lock:
            news, self._news = self._news, News()
        return news

    def put_back(self, news: News) -> None:
        """The look has failed, so the next one must know what this one was told."""
        with self._lock:
            self._news.gained |= news.gained

    def wake(self) -> None:
        """Something other than the metadata is a reason to look."""
        self._any.set()

    async def wait(self, cost: float, seconds: float, longest: float) -> None:
        """Wait for news, or for ``seconds``. ``cost``: how long the last look took. Never waits beyond ``longest``.

        News of a restore count at once, those by an operator after a pause of ``cost``, and all else much later.
        """
        short_pause, long_pause = min(cost, longest), min(self._rest_per_work * cost, longest)
        await _wait(self._restore, short_pause)
        await _wait(self._operator, long_pause - short_pause)
        await _wait(self._any, min(seconds, longest) - long_pause)

    def _on_publication(self, loop: asyncio.AbstractEventLoop, publication: Publication) -> None:
        """Runs in the thread of the cache."""
        with self._lock:
            is_news = False
            for change in publication.changes:
                try:
                    is_news |= self._note(change)
                except Exception:  # noqa: BLE001 - a row may be quarantined, and the thread of the cache must go on
                    is_news = True
        if is_news:
            with suppress(RuntimeError):  # the loop has just been closed
                loop.call_soon_threadsafe(self._announce)

    def _announce(self) -> None:
        self._any.set()
        if self._news.is_by_operator:
            self._operator.set()
        if self._news.is_restore:
            self._restore.set()

    def _note(self, change: Change) -> bool:
        """Returns whether the change is a reason to look."""
        kind, ids = change.ref
        if kind is RecordKind.GROUP:
            return self._note_owners(change) if change.action == "changed" else change.action == "removed"
        if kind is RecordKind.CLUSTER or (kind is RecordKind.FILE_REPORT and ids == (self._node_id,)):
            self._news.is_restore = self._news.is_by_operator = True
            return True
        if self._is_by_operator(change):
            self._news.is_by_operator = True
            return True
        return kind is RecordKind.LIVENESS and change.action == "created" and bool(self.watched)

    def _is_by_operator(self, change: Change) -> bool:
        kind, ids = change.ref
        if kind in (RecordKind.DATABASE, RecordKind.POLICY):
            return change.action == "removed"
        if kind is RecordKind.PLAN:
            return isinstance(plan := change.after, MovePlan) and plan.has_ended
        if kind is RecordKind.LEFTOVERS and ids == (self._node_id,):
            return _has_new_requests(change)
        return False

    def _note_owners(self, change: Change) -> bool:
        (old_value, *_), (new_value, *_) = change.rows
        decode = change.snapshot.decoder.group_placements
        before, after = dict(decode(old_value)), dict(decode(new_value))
        owned_before = {shard_id for shard_id, owners in before.items() if self._node_id in owners}
        owned_after = {shard_id for shard_id, owners in after.items() if self._node_id in owners}
        self._news.gained |= owned_after - owned_before
        is_deleted = bool(before) and not after
        self._news.is_by_operator |= is_deleted
        return bool(owned_before - owned_after) or any(shard_id in self.watched for shard_id in before)


def _has_new_requests(change: Change) -> bool:
    """The node's own reports only remove shards from these lists."""
    before, after = change.before, change.after
    if not isinstance(after, Leftovers):
        return True
    if not isinstance(before, Leftovers):
        return bool(after.due or after.discarded)
    return not (set(before.due).issuperset(after.due) and set(before.discarded).issuperset(after.discarded))


async def _wait(event: asyncio.Event, seconds: float) -> None:
    with suppress(TimeoutError):
        async with asyncio.timeout(max(0.0, seconds)):
            await event.wait()
