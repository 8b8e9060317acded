"""Keeps the agent's last good snapshot in its data directory when etcd was emptied or restored.

`etcdmeta cluster recover` reads these files. They have the format of the cache file, but are never replaced: the cache
file gets the restored state as soon as an operator has accepted one, even if that was a mistake.
"""

from __future__ import annotations

import logging
import threading
from pathlib import Path

from etcdmeta.model.snapshot import Snapshot
from etcdmeta.store import MetaStore
from etcdmeta.store.cache_file import save_snapshot

log = logging.getLogger("etcdmeta.agent")


class IncidentFiles:
    """Writes one file for each incident. Thread-safe."""

    def __init__(self, store: MetaStore, directory: Path) -> None:
        self._store = store
        self._directory = directory
        self._lock = threading.Lock()
        self._saved: Snapshot | None = None
        self._has_failed = False

    def find_unsaved(self) -> Snapshot | None:
        """The snapshot that `save` would write. Does not block."""
        snapshot = self._store.internal.lost_snapshot()
        if snapshot is None or snapshot is self._saved or snapshot.cluster is None or snapshot.has_unaccepted_restore:
            return None
        return snapshot

    def save(self) -> None:
        """Writes the file of the last incident if it is missing. A failure is logged; the next call tries again."""
        with self._lock:
            snapshot = self.find_unsaved()
            if snapshot is None:
                return
            # The name has no time, so that an agent that starts again during an incident finds its file.
            path = self._directory / f"incident-{snapshot.generation}-{snapshot.position.epoch:016x}.cache"
            try:
                if not path.exists():
                    save_snapshot(path, self._store.cluster_name, snapshot, age=self._store.freshness().age)
                    log.warning("etcd was emptied or restored; generation %d is kept in %s", snapshot.generation, path)
            except OSError as error:
                if not self._has_failed:
                    log.warning("cannot keep the metadata that etcd has lost; do not stop this agent: %s", error)
                self._has_failed = True
            else:
                self._saved, self._has_failed = snapshot, False
