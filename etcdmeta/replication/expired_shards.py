"""`ExpiredShards`: the shards whose files a node has deleted without a grace period, for the max size of a policy."""

from __future__ import annotations

from pathlib import Path

from etcdmeta.errors import ConfigurationInvalid
from etcdmeta.replication.markers import MarkerFolder

MAX_EXPIRED_SHARDS = 10_000
"""The most shards that a node remembers. Each takes an inode."""


class ExpiredShards:
    """The ids of the shards that a node has deleted for size. They are in memory, and in a folder beside ``path``.

    Even a backup of the last hour can list them as live. After its restore, they would look empty and intact.

    Any thread may use it. The changes block, and raise OSError.
    """

    def __init__(self, path: Path) -> None:
        """Raises `ConfigurationInvalid`."""
        self._markers = MarkerFolder(path.with_name(f"{path.name}.expired"))
        try:
            self._ids = self._markers.list_ids()
        except OSError as error:
            raise ConfigurationInvalid(
                f"cannot read the list of expired shards in {self._markers.path}: {error.strerror}",
                value=str(self._markers.path),
                rule="it is a readable folder",
                remedy="check its permissions; if the disk has damaged it, delete it",
            ) from None

    def __len__(self) -> int:
        return len(self._ids)

    def has(self, shard_id: int) -> bool:
        return shard_id in self._ids

    def list_ids(self) -> set[int]:
        return self._ids.copy()

    def add(self, shard_id: int) -> None:
        """Remembers a shard, in memory even if this fails. Forgets the lowest id if there are too many."""
        self._ids.add(shard_id)
        self._markers.add(shard_id)
        if len(self._ids) > MAX_EXPIRED_SHARDS:
            self.remove(min(self.list_ids()))

    def remove(self, shard_id: int) -> None:
        if shard_id in self._ids:
            self._markers.remove(shard_id)
            self._ids.discard(shard_id)
