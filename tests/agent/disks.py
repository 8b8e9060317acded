"""A disk whose size and usage a test chooses."""

import os

BLOCK = 4096
SIZE = 1000
"""Blocks of the simulated disk, so ten of them are one percent."""


class Disk:
    """What `os.statvfs` says about ``folder``, in blocks. Other folders are on the real disk."""

    def __init__(self, folder, monkeypatch):
        self.folder = folder
        self.used, self.size, self.reserved = 500, SIZE, 0
        self.before_look = lambda: None
        self._real = os.statvfs
        folder.mkdir()
        monkeypatch.setattr(os, "statvfs", self._statvfs)

    def _statvfs(self, path):
        real = self._real(path)
        if path != self.folder:
            return real
        self.before_look()
        free = self.size - self.used
        return os.statvfs_result((BLOCK, BLOCK, self.size, free, free - self.reserved, 0, 0, 0, 0, 255))

    def write(self, name, blocks):
        """Returns the bytes that the file takes."""
        with (self.folder / name).open("wb") as file:
            file.write(os.urandom(blocks * BLOCK))
            file.flush()
            os.fsync(file.fileno())  # some file systems allocate the blocks only now
        self.used += blocks
        return (self.folder / name).stat().st_blocks * 512
