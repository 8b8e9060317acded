"""The service ``ledger``: deletes old entries of the ledger. `MetaStore.prune_ledger` defines which ones are kept."""

from __future__ import annotations

import logging
import time

from etcdmeta.model.names import pluralize
from etcdmeta.services.base import ClusterService, PassContext, ServiceNote
from etcdmeta.store import MetaStore
from etcdmeta.store.ledger import PruneResult

log = logging.getLogger(__name__)

_READ_TIMEOUT_SECONDS = 3.0


class LedgerService(ClusterService):
    """``interval`` is in seconds."""

    name = "ledger"

    def __init__(self, *, interval: float = 3600.0) -> None:
        self.interval = interval

    def run(self, context: PassContext) -> str:
        pruned = context.store.prune_ledger(fence=context.require_fence(), now=context.now())
        if pruned.unreadable_count:
            context.notes.append(_unreadable_note(context.store, pruned))
            log.warning("%s", context.notes[-1].text)
        return f"deleted {pluralize(pruned.forgotten, 'old operation')}" if pruned.forgotten else ""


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
