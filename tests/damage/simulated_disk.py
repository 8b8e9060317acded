"""A disk of any size for one node, without a mount."""

import os
from contextlib import suppress
from pathlib import Path


class SimulatedDisk:
    """Gives a node's folder a disk of its own. ``fullest``: the largest part of it that was seen in use."""

    def __init__(self, monkeypatch, node, used_part):
        self._folder, self._real = node.folder / "shards", os.statvfs
        self.size = int(self._count_used() / used_part)
        self.fullest = 0.0
        monkeypatch.setattr(os, "statvfs", self._statvfs)
        storage = node.database.storage
        merge = storage.merge

        def merge_and_measure(shard_id, rows):
            merge(shard_id, rows)
            self._statvfs(self._folder)

        monkeypatch.setattr(storage, "merge", merge_and_measure)

    def _count_used(self):
        used = 0
        for folder, _, names in os.walk(self._folder):
            for name in names:
                with suppress(FileNotFoundError):
                    used += Path(folder, name).stat().st_size
        return used

    def _statvfs(self, path):
        if not Path(path).is_relative_to(self._folder):
            return self._real(path)
        used = self._count_used()
        self.fullest = max(self.fullest, used / self.size)
        free = max(0, self.size - used)
        return os.statvfs_result((1, 1, self.size, free, free, 0, 0, 0, 0, 255))
