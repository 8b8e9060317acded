"""`WriteNotes`: when each shard of a node has last taken points (schemas/README.md, "Copies in doubt")."""

from __future__ import annotations

import threading
from collections import defaultdict
from pathlib import Path
from typing import Final

from etcdmeta.model.durations import SECOND
from etcdmeta.model.times import MAX_TIME
from etcdmeta.replication.markers import MarkerFolder

NOTE_SPAN: Final = 600 * SECOND
"""A note covers the writes of this time ahead, so that few of them wait for the disk."""


class WriteNotes:
    """For each shard, a time before which all its writes have begun. They are in a folder beside the gate's file.

    Any thread may use it. All methods but `covers` block, and raise OSError.
    """

    def __init__(self, gate_path: Path) -> None:
        self._markers = MarkerFolder(gate_path.with_name(f"{gate_path.name}.written"))
        self._saved: dict[int, int] = {}
        """The notes that this process has made durable."""
        self._found: dict[int, int] | None = None
        self._locks: defaultdict[int, threading.Lock] = defaultdict(threading.Lock)

    def covers(self, shard_id: int, now: int) -> bool:
        return now < self._saved.get(shard_id, 0)

    def add(self, shard_id: int, now: int) -> None:
        """Returns when the note `covers` the time. It never goes back, even if the clock has."""
        with self._locks[shard_id]:
            if not self.covers(shard_id, now):
                until = max(now + NOTE_SPAN, self._read(shard_id, unreadable=0))
                self._markers.add(shard_id, str(until))
                self._saved[shard_id] = until

    def add_unsaved(self, shard_id: int, until: int) -> None:
        """For a caller that has recorded elsewhere that the notes are incomplete until then."""
        self._saved[shard_id] = until

    def remove(self, shard_id: int) -> None:
        with self._locks[shard_id]:
            self._saved.pop(shard_id, None)
            self._markers.remove(shard_id)

    def list_since(self, since: int) -> set[int]:
        """The shards that may have taken points at this time or later."""
        if self._found is None:
            self._found = {i: self._read(i, unreadable=MAX_TIME) for i in self._markers.list_ids()}
        return {shard_id for shard_id, until in (self._found | self._saved.copy()).items() if until >= since}

    def _read(self, shard_id: int, *, unreadable: int) -> int:
        """A crash can leave a note empty."""
        try:
            return int(self._markers.read(shard_id))
        except (OSError, ValueError):
            return unreadable
