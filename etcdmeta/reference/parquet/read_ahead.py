"""`ReadAhead`: reads the next window of a scan in short steps, so that the scan itself finds it in memory."""

from __future__ import annotations

import threading
from dataclasses import dataclass, field
from time import monotonic

from etcdmeta.errors import ShardDamaged
from etcdmeta.node.data.rows import RowKey
from etcdmeta.node.data.selection import Selection
from etcdmeta.reference.parquet.scanning import Scanner
from etcdmeta.reference.parquet.selecting import AllFiles
from etcdmeta.reference.parquet.steps import Steps

_STEP_SECONDS = 0.05
_MAX_PAUSED = 4
"""Each paused reading has the memory of several full files. Further scans do their work in one piece."""
_IDLE_SECONDS = 10.0
"""If a reading was paused for so long, its scan has probably ended."""


@dataclass(eq=False)
class _Reading:
    """The unfinished work on one window.

    It keeps the list of files with which it began. A scan uses the window only if those files are still listed.
    """

    selected: AllFiles
    after: RowKey
    steps: Steps[object]
    paused_at: float = field(default_factory=monotonic)


class ReadAhead:
    """Serves all shards of a storage, from any thread.

    Scans with the same shard and selection have one reading at a time, and work on it together. So many readers need
    no more memory than one.
    """

    def __init__(self, scanner: Scanner) -> None:
        self._scanner = scanner
        self._paused: dict[tuple[int, Selection], _Reading] = {}
        self._lock = threading.Lock()

    def take_step(self, selected: AllFiles, after: RowKey, end: int, limit: int) -> bool:
        """See `ColumnStorage.take_step_before_scan`."""
        deadline = monotonic() + _STEP_SECONDS
        own = _Reading(selected, after, self._scanner.find_or_read_window(selected, after, end, limit))
        with self._lock:
            paused = self._paused.pop((selected.folder.shard_id, selected.selection), None)
        for reading in filter(None, (paused, own)):
            try:
                if self._run_until(reading, deadline):
                    return True
            except ShardDamaged:
                if reading.selected.folder.damaged <= selected.folder.file_list.names:
                    return False  # The scan itself reports the damage, if it needs that file.
                continue  # A compaction or an erasure has only replaced the file.
            if reading.after == after:
                break  # If each write made the steps begin anew, the scan might never get its page.
        return False

    def forget(self, shard_id: int) -> None:
        with self._lock:
            self._paused = {
                key: each for key, each in self._paused.items() if each.selected.folder.shard_id != shard_id
            }

    def _run_until(self, reading: _Reading, deadline: float) -> bool:
        """Returns whether it is paused."""
        return any(monotonic() >= deadline and self._try_to_pause(reading) for _ in reading.steps)

    def _try_to_pause(self, reading: _Reading) -> bool:
        now = reading.paused_at = monotonic()
        with self._lock:
            self._paused = {key: each for key, each in self._paused.items() if now - each.paused_at < _IDLE_SECONDS}
            if len(self._paused) >= _MAX_PAUSED:
                return False
            self._paused[reading.selected.folder.shard_id, reading.selected.selection] = reading
        return True
