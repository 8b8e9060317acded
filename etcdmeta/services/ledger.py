"""The service ``ledger``: deletes old entries of the ledger. `MetaStore.prune_ledger` defines which ones are kept."""

from __future__ import annotations

import logging
import time

from etcdmeta.model.durations import HOUR
from etcdmeta.model.names import pluralize
from etcdmeta.services.base import ClusterService, PassContext, ServiceNote
from etcdmeta.store import MetaStore
from etcdmeta.store.ledger import PruneResult

log = logging.getLogger(__name__)

_READ_TIMEOUT_SECONDS = 3.0
_PRUNE_TIMEOUT_SECONDS = 120.0
_KEPT_PER_NEW_ENTRY = 5
_LONGEST_PAUSE = 12 * HOUR


class LedgerService(ClusterService):
    """Prunes when the ledger has grown by a fifth, and at least twice a day. ``interval`` is in seconds.

    Pruning reads all entries. With this rule it reads about six for each commit, however many the ledger keeps.
    """

    name = "ledger"

    def __init__(self, *, interval: float = 300.0) -> None:
        self.interval = interval
        self._quiet_generations = range(0)
        """Those at which the ledger has not grown enough since it was pruned."""
        self._pruned_at = 0
        self._note: ServiceNote | None = None

    def run(self, context: PassContext) -> str:
        store = context.store
        generation, now = store.latest().generation, context.clock.now()
        is_recent = 0 <= now - self._pruned_at < _LONGEST_PAUSE
        if is_recent and generation in self._quiet_generations and not self._is_note_outdated():
            context.notes.extend(filter(None, [self._note]))
            return ""
        pruned = store.prune_ledger(timeout=_PRUNE_TIMEOUT_SECONDS, fence=context.require_fence(), now=context.now())
        self._pruned_at = now
        self._quiet_generations = range(generation, generation + pruned.kept // _KEPT_PER_NEW_ENTRY)
        self._note = _unreadable_note(store, pruned) if pruned.unreadable_count else None
        if self._note is not None:
            context.notes.append(self._note)
            log.warning("%s", self._note.text)
        return f"deleted {pluralize(pruned.forgotten, 'old operation')}" if pruned.forgotten else ""

    def _is_note_outdated(self) -> bool:
        note = self._note
        return note is not None and note.is_outdated is not None and note.is_outdated()


def _unreadable_note(store: MetaStore, pruned: PruneResult) -> ServiceNote:
    first, count = pruned.unreadable[0], pruned.unreadable_count
    entries = f"the ledger entry {first} is" if count == 1 else f"{count} ledger entries, such as {first}, are"
    return ServiceNote(
        f"{entries} unreadable and will not be deleted automatically: a newer version of etcdmeta, or "
        f"`etcdctl get {first}`, may show what wrote it; `etcdctl del {first}` deletes it",
        count,
        lambda: not _exists(store, first),
    )


def _exists(store: MetaStore, printed_key: str) -> bool:
    """The cache does not hold the ledger, so this asks etcd. Raises `Unavailable`."""
    key = printed_key.encode("ascii").decode("unicode_escape").encode("latin-1")
    return bool(store.strategy.read(key, deadline=time.monotonic() + _READ_TIMEOUT_SECONDS).kvs)
