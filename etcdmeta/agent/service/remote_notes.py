"""`RemoteNotes`: the notes that a restore needs, for a database in another process."""

from __future__ import annotations

import threading
from pathlib import Path

from etcdmeta.model.changed_groups import find_changed_groups
from etcdmeta.model.tables import Tables
from etcdmeta.replication.noting import Noting
from etcdmeta.replication.shard_notes import ShardNotes
from etcdmeta.store import MetaStore


class RemoteNotes:
    """All streams of one agent share them. The methods block, and any thread may call them."""

    def __init__(self, store: MetaStore, node_id: int, grace_file: Path | None) -> None:
        self._store = store
        self._node_id = node_id
        self._path = None if grace_file is None else grace_file.with_name(f"{grace_file.name}.shards")
        self._lock = threading.RLock()
        self._noting: Noting | None = None
        self._noted = Tables()

    def load(self) -> Noting:
        with self._lock:
            if self._noting is None:
                self._noting = Noting(self._store, self._node_id, ShardNotes(self._path))
            return self._noting

    def note_new_shards(self) -> None:
        """The agent sees no write. So it notes the owners of a shard before it sends a map that has them."""
        with self._lock:
            snapshot = self._store.latest()
            tables = snapshot.tables
            rows = filter(None, map(tables.groups.get, find_changed_groups(self._noted, tables)))
            if owned := [shard_id for row in rows for shard_id in snapshot.find_owned_shards(row, self._node_id)]:
                self.load().note_owned(*owned)
            self._noted = tables
