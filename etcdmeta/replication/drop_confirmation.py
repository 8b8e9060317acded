"""`DropConfirmation`: tells the cluster that a gate has seen a drop ("Drops" in schemas/README.md)."""

from __future__ import annotations

import logging
import threading
from collections.abc import Callable
from typing import Final

from etcdmeta.commands.drops import ConfirmDrops
from etcdmeta.errors import EtcdMetaError, StoreClosed
from etcdmeta.model.drops import list_unconfirmed
from etcdmeta.store import MetaStore
from etcdmeta.store.listeners import Publication
from etcdmeta.threads import Threads

log = logging.getLogger("etcdmeta.replication")

NO_SHARD: Final = 0
"""No shard has this id. So a deletion of its files only raises the floor, in a gate of any language."""

_NAME = "confirming a drop"
_RETRY_SECONDS = 1.0


class DropConfirmation:
    """Works until `close`, and has a thread only while a drop waits for the node.

    ``raise_floor`` returns when the gate's floor is at least the store's present snapshot.
    """

    def __init__(self, store: MetaStore, node_id: int, raise_floor: Callable[[], None]) -> None:
        self._store = store
        self._node_id = node_id
        self._raise_floor = raise_floor
        self._threads = Threads("drops", 1)
        self._closed = threading.Event()
        self._drops: object = None
        self._node: object = None
        self._unsubscribe = store.internal.tap(self._notice)

    def close(self) -> None:
        self._unsubscribe()
        self._closed.set()
        self._threads.close()

    def _notice(self, publication: Publication) -> None:
        tables = publication.snapshot.tables
        drops, node = tables.drops, tables.nodes.get(self._node_id)
        if drops and (drops is not self._drops or node != self._node):
            self._threads.submit(self._store.internal.supervisor.run, _NAME, self._confirm, self._closed.wait)
        self._drops, self._node = drops, node

    def _confirm(self) -> None:
        problem = ""
        while not self._closed.is_set() and (drop_ids := list_unconfirmed(self._store.latest(), self._node_id)):
            try:
                self._raise_floor()
                self._store.execute(ConfirmDrops(node_id=self._node_id, drop_ids=drop_ids))
            except StoreClosed:
                return
            except EtcdMetaError as error:
                if error.message != problem:
                    log.warning("%s will be tried again: %s", _NAME, problem := error.message)
                self._closed.wait(_RETRY_SECONDS)
