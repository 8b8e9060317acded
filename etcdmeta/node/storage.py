"""`ShardStorage`: what the author of a database implements."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Iterable, Sequence
from pathlib import Path

from etcdmeta.node.rows import Row, RowKey


class ShardStorage(ABC):
    """Keeps the rows of shards on one machine.

    The methods may block. The node calls them in threads of its own, and any call may come in another thread. Calls for
    the same shard never overlap. Calls for different shards do, and `shards` may be called at any time.

    Raise `ShardDamaged` if the files of a shard are missing or unreadable, and `PointsRefused` for rows that no node
    could store. Any other exception means that this node cannot do the work at the moment, for example because its disk
    is full. Other owners then take over.

    ``folder`` is created if it is missing. It must be on the disk that has the shards, because the node keeps files
    there by which it notices a lost disk. Their names begin with ``gate``.
    """

    def __init__(self, folder: str | Path) -> None:
        self.folder = Path(folder)
        self.folder.mkdir(parents=True, exist_ok=True)

    @abstractmethod
    def create(self, shard_id: int) -> None:
        """Create an empty shard. If it exists, leave it as it is.

        No other method may create a shard: a file that was deleted must not come back as an empty one.
        """

    @abstractmethod
    def merge(self, shard_id: int, rows: Sequence[Row]) -> None:
        """Add rows to a shard. Return only when they would survive a power failure.

        Rows arrive twice and in any order, also within one call. For each key, keep the row with the greatest version,
        and among those the one with the greatest value.
        """

    @abstractmethod
    def scan(self, shard_id: int, after: RowKey, end: int, limit: int) -> Iterable[Row]:
        """Return the first ``limit`` rows with ``key > after`` and ``time < end``, in the order of their keys."""

    @abstractmethod
    def shards(self) -> Iterable[int]:
        """Return the ids of all shards that have files."""

    @abstractmethod
    def drop(self, shard_id: int) -> None:
        """Delete all files of a shard, if there are any."""
