"""Tells a node when a change of the metadata is a reason to look at its files."""

from __future__ import annotations

import threading
from collections.abc import Collection, Sequence
from dataclasses import dataclass, field

from etcdmeta.cache.changes import Change
from etcdmeta.copies.dropped_files import read_drops
from etcdmeta.copies.file_inventory import is_restore_news
from etcdmeta.copies.job import Urgency
from etcdmeta.model.leftover_files_record import Leftovers
from etcdmeta.model.plans import MovePlan
from etcdmeta.model.starts_record import NodeStarts
from etcdmeta.records.group_patterns import names_holder
from etcdmeta.records.keys import RecordKind
from etcdmeta.records.pb.views_pb2 import ShardIdsView
from etcdmeta.store.listeners import Publication


@dataclass
class News:
    """What has happened since the last look.

    - ``is_by_operator``: something has ended upon which an operator may want to see the list, or to free space.
    - ``gained``: shards of which the node has become an owner.
    """

    is_by_operator: bool = False
    gained: set[int] = field(default_factory=set)


class LeftoverNews:
    """Collects the `News` between two looks. Thread-safe.

    ``watched``: the leftovers whose shards still exist. A change of their owners can allow or require a hand-over.
    """

    def __init__(self, node_id: int) -> None:
        self.watched: Collection[int] = ()
        self._node_id = node_id
        self._lock = threading.Lock()
        self._news = News()

    def note(self, publication: Publication) -> Urgency:
        """Collects the news of a publication, and returns how urgent they are.

        News of a restore counts at once, that of an operator soon, and all else after the rest.
        """
        # The event loop takes the lock too, so it is not held while the changes are decoded.
        news = News()
        urgency = max((self._try_to_note(change, news) for change in publication.changes), default=Urgency.NONE)
        with self._lock:
            self._news.gained |= news.gained
            self._news.is_by_operator |= news.is_by_operator or urgency >= Urgency.SOON
        return urgency

    def take(self) -> News:
        with self._lock:
            news, self._news = self._news, News()
        return news

    def put_back(self, news: News) -> None:
        """The look has failed, so the next one must know what this one was told."""
        with self._lock:
            self._news.gained |= news.gained

    def _try_to_note(self, change: Change, news: News) -> Urgency:
        try:
            return self._note(change, news)
        except Exception:  # noqa: BLE001 - a row may be quarantined, and the other changes still count
            return Urgency.USUAL

    def _note(self, change: Change, news: News) -> Urgency:
        kind, _ = change.ref
        if is_restore_news(change, self._node_id):
            return Urgency.AT_ONCE
        if self._is_by_operator(change):
            return Urgency.SOON
        if kind is RecordKind.GROUP and change.action == "changed":
            return self._note_owners(change, news)
        is_group_removed = kind is RecordKind.GROUP and change.action == "removed"
        has_node_returned = kind is RecordKind.LIVENESS and change.action == "created"
        may_allow_hand_over = self.watched and (
            has_node_returned or (kind is RecordKind.STARTS and _had_doubts(change))
        )
        return Urgency.USUAL if is_group_removed or may_allow_hand_over else Urgency.NONE

    def _is_by_operator(self, change: Change) -> bool:
        kind, ids = change.ref
        if kind in (RecordKind.DATABASE, RecordKind.POLICY):
            return change.action == "removed"
        if kind is RecordKind.PLAN:
            return isinstance(plan := change.after, MovePlan) and plan.has_ended
        if kind is RecordKind.LEFTOVERS and ids == (self._node_id,):
            return _has_new_requests(change)
        return False

    def _note_owners(self, change: Change, news: News) -> Urgency:
        old_row, new_row = change.rows
        (old_value, *_), (new_value, *_) = old_row, new_row
        owned_before = set(change.snapshot.find_owned_shards(old_row, self._node_id))
        owned_after = set(change.snapshot.find_owned_shards(new_row, self._node_id))
        news.gained |= owned_after - owned_before
        before = _list_live_shards(old_value)
        is_deleted = bool(before) and not _list_live_shards(new_value)
        news.is_by_operator |= is_deleted
        if read_drops(new_value):
            return Urgency.SOON  # the node may have dropped points that nobody knows of, or has to note its ownership
        has_lost_shard = bool(owned_before - owned_after)
        is_watched = bool(self.watched) and any(shard_id in self.watched for shard_id in before)
        if not (has_lost_shard or is_watched or names_holder(new_value, self._node_id)):
            return Urgency.NONE
        return Urgency.SOON if is_deleted else Urgency.USUAL


def _list_live_shards(group_value: bytes) -> Sequence[int]:
    group = ShardIdsView.FromString(group_value)
    return () if group.HasField("deleted_at") else group.shards.ids


def _had_doubts(change: Change) -> bool:
    before = change.before
    return isinstance(before, NodeStarts) and before.doubts is not None and before.doubts.has_doubts


def _has_new_requests(change: Change) -> bool:
    """The node's own reports only remove shards from these lists."""
    before, after = change.before, change.after
    if not isinstance(after, Leftovers):
        return True
    if not isinstance(before, Leftovers):
        return bool(after.due or after.discarded)
    return not (set(before.due).issuperset(after.due) and set(before.discarded).issuperset(after.discarded))
