"""`SeriesIndex`: keeps the `FileIndex` of the files that were read last, in bounded memory.

It is only in memory, and each entry is made from the checked bytes of its file. A file never changes, and its name has
its checksum. So no entry can be stale, and a missing one only costs time. Writes do not use it.
"""

from __future__ import annotations

import threading
from collections import OrderedDict, defaultdict
from dataclasses import dataclass, field

import pyarrow as pa

from etcdmeta.reference.parquet.file_index import FileIndex
from etcdmeta.reference.parquet.file_list import FileName, ListedFile
from etcdmeta.reference.parquet.key_table import KeyTable
from etcdmeta.reference.parquet.shard_folder import ShardFolder

_MEMORY_IN_FILES = 7
"""The indexes of all shards together take as much memory as so many full files."""
_MAX_BUILDS = 2
"""At a time. Each briefly needs several times the memory of its file."""
_MAX_KEYS_PER_FILE_BYTE = 4
"""A file joins a table of keys only up to so many times its own size, because all those keys must be read for that."""


@dataclass(eq=False)
class _Segment:
    """Files of one shard that share their keys, so that each key is kept and matched once."""

    shard_id: int
    keys: KeyTable = field(default_factory=KeyTable)
    files: dict[str, FileIndex] = field(default_factory=dict)
    run_bytes: int = 0


class SeriesIndex:
    """Serves all shards of a storage, from any thread. ``file_bytes`` is the size of a full file in memory."""

    def __init__(self, file_bytes: int) -> None:
        self._max_bytes = _MEMORY_IN_FILES * file_bytes
        self._lock = threading.Lock()
        self._building = threading.Semaphore(_MAX_BUILDS)
        self._shards = defaultdict[int, list[_Segment]](list)
        self._sizes = OrderedDict[_Segment, int]()
        """The bytes of each segment at its last use. The one that was used last is at the end."""
        self._bytes = 0

    def find(self, folder: ShardFolder, file: ListedFile) -> FileIndex:
        """Reads the file if it is not known. Raises `ShardDamaged` then."""
        with self._lock:
            for segment in self._shards[folder.shard_id]:
                if index := segment.files.get(file.name):
                    self._note_use(segment)
                    return index
            segment = self._choose_segment(folder.shard_id, file)
        loaded = folder.load(file)
        with self._building:
            index = FileIndex(loaded, segment.keys)
        with self._lock:
            is_crowded = 2 * self._bytes > self._max_bytes
            # Meanwhile another thread may have evicted the segment, or added the same file.
            if segment in self._sizes and file.name not in segment.files:
                segment.files[file.name] = index
                segment.run_bytes += index.nbytes
                self._forget_replaced_files(folder)
                self._note_use(segment)
        if is_crowded:
            pa.default_memory_pool().release_unused()  # Otherwise the holes between the entries would add up.
        return index

    def forget(self, shard_id: int) -> None:
        with self._lock:
            for segment in self._shards.pop(shard_id, ()):
                self._bytes -= self._sizes.pop(segment)

    def _choose_segment(self, shard_id: int, file: ListedFile) -> _Segment:
        limit = _MAX_KEYS_PER_FILE_BYTE * file.memory_bytes
        if fitting := [segment for segment in self._shards[shard_id] if segment.keys.key_bytes <= limit]:
            return max(fitting, key=lambda segment: segment.keys.key_bytes)
        segment = _Segment(shard_id)
        self._shards[shard_id].append(segment)
        self._sizes[segment] = 0
        return segment

    def _forget_replaced_files(self, folder: ShardFolder) -> None:
        listed = folder.file_list
        for segment in list(self._shards[folder.shard_id]):
            for name in filter(None, map(FileName.parse, segment.files.keys() - listed.names)):
                # The list of a long query lacks the files that were written since its start.
                if name.number < listed.next_number:
                    segment.run_bytes -= segment.files.pop(str(name)).nbytes
                    if not segment.files:
                        self._evict(segment)

    def _note_use(self, segment: _Segment) -> None:
        size = segment.keys.nbytes + segment.run_bytes
        self._bytes += size - self._sizes.pop(segment)
        self._sizes[segment] = size
        while self._bytes > self._max_bytes:
            self._evict(next(iter(self._sizes)))

    def _evict(self, segment: _Segment) -> None:
        self._shards[segment.shard_id].remove(segment)
        self._bytes -= self._sizes.pop(segment)
