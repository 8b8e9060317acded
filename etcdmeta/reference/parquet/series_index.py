"""`SeriesIndex`: keeps the `FileIndex` of the files that were read last, in bounded memory.

It is only in memory, and each entry is made from the checked bytes of its file. A file never changes, and its name has
its checksum. So no entry can be stale, and a missing one only costs time. Writes do not use it.
"""

from __future__ import annotations

import threading
from collections import OrderedDict, defaultdict
from dataclasses import dataclass, field
from time import monotonic

import pyarrow as pa

from etcdmeta.reference.parquet.file_index import FileIndex
from etcdmeta.reference.parquet.file_list import FileName, ListedFile
from etcdmeta.reference.parquet.key_table import KeyTable
from etcdmeta.reference.parquet.shard_folder import ShardFolder

_FULL_AT_FILES = 6
"""The index of all shards together is full when it takes as much memory as so many full files."""
_MAX_FILES = 8
"""A full index still grows when readers ask about further tags. Beyond this, even entries that are in use must go."""
_IDLE_SECONDS = 30.0
"""Only such entries make room. Otherwise a large request would push out each entry just before its next use."""
_MAX_BUILDS = 2
"""At a time. Each briefly needs several times the memory of its file."""
_MAX_TABLE_RATIO = 4
"""A file joins a table of keys only up to so many times its own size, because all those keys must be read for that."""


@dataclass(eq=False)
class _Entry:
    shard_id: int
    name: str
    index: FileIndex


@dataclass
class _SharedKeys:
    """How many entries use a table of keys, and its size at the last use."""

    entries: int = 0
    nbytes: int = 0


@dataclass
class _Shard:
    """Its files share a few tables, so that each key is kept and matched about once."""

    entries: dict[str, _Entry] = field(default_factory=dict)
    tables: dict[KeyTable, _SharedKeys] = field(default_factory=dict)

    def choose_table(self, file: ListedFile) -> KeyTable:
        fitting = [keys for keys in self.tables if keys.key_bytes <= _MAX_TABLE_RATIO * file.memory_bytes]
        return max(fitting, key=len) if fitting else KeyTable()


class SeriesIndex:
    """Serves all shards of a storage, from any thread. ``file_bytes`` is the size of a full file in memory."""

    def __init__(self, file_bytes: int) -> None:
        self._full_bytes = _FULL_AT_FILES * file_bytes
        self._max_bytes = _MAX_FILES * file_bytes
        self._lock = threading.Lock()
        self._building = threading.Semaphore(_MAX_BUILDS)
        self._shards = defaultdict[int, _Shard](_Shard)
        self._used_at = OrderedDict[_Entry, float]()
        """The entry that was used last is at the end."""
        self._bytes = 0

    def find(self, folder: ShardFolder, file: ListedFile) -> FileIndex | None:
        """Reads the file if it is not known, and may raise `ShardDamaged` then. None if there is no room for it."""
        with self._lock:
            shard = self._shards[folder.shard_id]
            if entry := shard.entries.get(file.name):
                self._note_use(entry)
                return entry.index
            if not self._make_room():
                return None
            keys = shard.choose_table(file)
        loaded = folder.load(file)
        with self._building:
            index = FileIndex(loaded, keys)
        with self._lock:
            # Meanwhile another thread may have forgotten the shard, or added the same file.
            if self._shards.get(folder.shard_id) is shard and file.name not in shard.entries:
                self._add(_Entry(folder.shard_id, file.name, index))
                self._forget_replaced_files(folder)
        if self._bytes > self._full_bytes // 2:
            pa.default_memory_pool().release_unused()  # Otherwise the holes between the entries would add up.
        return index

    def forget(self, shard_id: int) -> None:
        with self._lock:
            for entry in list(self._shards[shard_id].entries.values()):
                self._remove(entry)
            del self._shards[shard_id]

    def _make_room(self) -> bool:
        while self._bytes > self._full_bytes:
            entry, used_at = next(iter(self._used_at.items()))
            if monotonic() - used_at < _IDLE_SECONDS:
                return False
            self._remove(entry)
        return True

    def _forget_replaced_files(self, folder: ShardFolder) -> None:
        entries, listed = self._shards[folder.shard_id].entries, folder.file_list
        for name in filter(None, map(FileName.parse, entries.keys() - listed.names)):
            # The list of a long query lacks the files that were written since its start.
            if name.number < listed.next_number:
                self._remove(entries[str(name)])

    def _add(self, entry: _Entry) -> None:
        shard = self._shards[entry.shard_id]
        shard.entries[entry.name] = entry
        shard.tables.setdefault(entry.index.keys, _SharedKeys()).entries += 1
        self._bytes += entry.index.nbytes
        self._note_use(entry)

    def _note_use(self, entry: _Entry) -> None:
        self._used_at[entry] = monotonic()
        self._used_at.move_to_end(entry)
        shared = self._shards[entry.shard_id].tables[entry.index.keys]
        growth = entry.index.keys.nbytes - shared.nbytes
        shared.nbytes += growth
        self._bytes += growth
        while self._bytes > self._max_bytes:
            self._remove(next(iter(self._used_at)))

    def _remove(self, entry: _Entry) -> None:
        shard = self._shards[entry.shard_id]
        del shard.entries[entry.name], self._used_at[entry]
        self._bytes -= entry.index.nbytes
        shared = shard.tables[entry.index.keys]
        shared.entries -= 1
        if not shared.entries:
            del shard.tables[entry.index.keys]
            self._bytes -= shared.nbytes
