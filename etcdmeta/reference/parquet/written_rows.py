"""`WrittenRows`: the rows of the latest tiny files, for the compaction that soon replaces these.

To decode a tiny file takes about as long as to write it, however few rows it has.
"""

from __future__ import annotations

import threading
import zlib
from typing import NamedTuple

import pyarrow as pa

from etcdmeta.node.data.batches import Batch
from etcdmeta.reference.parquet.file_list import ListedFile

_MAX_BYTES_OF_ONE = 40_000
"""The memory of one file's rows."""


class WrittenFile(NamedTuple):
    """The rows of a file, whose dictionaries may have unused entries, and the CRC-32 of all its bytes."""

    rows: Batch
    checksum: int


class _Key(NamedTuple):
    shard_id: int
    file: ListedFile


class WrittenRows:
    """Serves all shards of a storage, from any thread. Together they keep at most ``max_bytes`` of rows."""

    def __init__(self, max_bytes: int) -> None:
        self._max_files = max_bytes // _MAX_BYTES_OF_ONE
        self._files: dict[_Key, WrittenFile] = {}
        """The oldest one is first."""
        self._lock = threading.Lock()

    def keep(self, shard_id: int, file: ListedFile, rows: Batch, content: bytes) -> None:
        """Keeps the rows that were written as this file with this content, unless they are too many."""
        if rows.get_total_buffer_size() > _MAX_BYTES_OF_ONE:
            return
        # The rows may lie in the writer's own memory, such as an array of NumPy, which it is free to reuse.
        written = WrittenFile(rows.copy_to(pa.default_cpu_memory_manager()), zlib.crc32(content))
        with self._lock:
            self._files[_Key(shard_id, file)] = written
            if len(self._files) > self._max_files:
                del self._files[next(iter(self._files))]

    def take(self, shard_id: int, file: ListedFile) -> WrittenFile | None:
        with self._lock:
            return self._files.pop(_Key(shard_id, file), None)

    def forget(self, shard_id: int) -> None:
        with self._lock:
            self._files = {key: each for key, each in self._files.items() if key.shard_id != shard_id}
