"""`MarkerFolder`: a durable set of shard ids, each with a short text."""

from __future__ import annotations

import os
from pathlib import Path

from etcdmeta.durable_files import make_private_folder, sync_folder

_MAX_TEXT_BYTES = 4096


class MarkerFolder:
    """Has one file for each shard. The name of the file counts, so a fault in its contents cannot remove a marker.

    The folder is created with the first marker. Different shards may be changed at the same time. All methods block,
    and raise OSError.
    """

    def __init__(self, path: Path) -> None:
        self.path = path
        self._is_folder_durable = False
        """That it exists does not show this, because another thread may have only just created it."""

    def list_ids(self) -> set[int]:
        try:
            return {int(entry.name) for entry in self.path.iterdir() if entry.name.isdecimal()}
        except FileNotFoundError:
            return set()

    def has(self, shard_id: int) -> bool:
        return self.file(shard_id).exists()

    def read(self, shard_id: int) -> str:
        with self.file(shard_id).open("rb") as file:
            return file.read(_MAX_TEXT_BYTES).decode(errors="replace")

    def create(self) -> None:
        """Returns when the folder survives a power failure."""
        if not self.path.is_dir():
            self._is_folder_durable = False
            make_private_folder(self.path)
        if not self._is_folder_durable:
            sync_folder(self.path.parent)
            self._is_folder_durable = True

    def add(self, shard_id: int, text: str = "") -> None:
        """Returns when the marker survives a power failure."""
        self.create()
        with self.file(shard_id).open("wb") as file:
            if text:
                file.write(text.encode())
                file.flush()
                os.fsync(file.fileno())
        sync_folder(self.path)

    def remove(self, shard_id: int) -> None:
        try:
            self.file(shard_id).unlink()
        except FileNotFoundError:
            return
        sync_folder(self.path)

    def file(self, shard_id: int) -> Path:
        return self.path / str(shard_id)
