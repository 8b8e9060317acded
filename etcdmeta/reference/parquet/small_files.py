"""Keeps the small files of the shards that are being read in memory, decoded. They have the newest points.

Small writes leave dozens of such files. None has an index, and most have the same series. So the series of a shard's
files share one list of keys, which a selection matches once.
"""

from __future__ import annotations

import threading
import zlib
from collections.abc import Callable
from typing import NamedTuple

import pyarrow as pa
import pyarrow.compute as pc

from etcdmeta.node.data.batches import Batch, join_batches
from etcdmeta.reference.parquet.compaction import is_large
from etcdmeta.reference.parquet.file_list import ListedFile
from etcdmeta.reference.parquet.shard_folder import ShardFolder

_KEPT_FILES = 4
"""All shards together keep as much as so many full files.

The small files of one fill up to one and a half, and those of its late rows as much again.
"""
_OVERHEAD_BYTES = 10_000
"""About the memory of the objects for one file."""
_MAX_OWN_KEYS = 100
"""To match so few keys takes less time than to find them in the shared list."""


class DecodedFile(NamedTuple):
    """``key_numbers`` has the place in `DecodedShard.keys` of each of the file's own keys, unless these are few."""

    rows: Batch
    key_numbers: pa.Int32Array | None
    checksum: int
    nbytes: int


class DecodedShard:
    """The small files of one shard. Any thread may use it."""

    def __init__(self, folder: ShardFolder, max_bytes: int, on_growth: Callable[[], None]) -> None:
        self.keys: pa.StringArray = pa.array([], pa.string())
        """It only grows."""
        self.nbytes = 0
        self._files: dict[ListedFile, DecodedFile] = {}
        self._first_files = frozenset(folder.file_list.loose)
        self._max_bytes = max_bytes
        self._on_growth = on_growth
        self._lock = threading.Lock()

    def is_outdated(self, folder: ShardFolder) -> bool:
        """When all files have been replaced, it begins anew. Otherwise it would keep the keys of ended series."""
        return self._first_files.isdisjoint(folder.file_list.loose)

    def read(self, folder: ShardFolder, file: ListedFile) -> DecodedFile:
        """Before you use its rows, pass its ``checksum`` to `ShardFolder.check_bytes`, or it would hide damage."""
        if (known := self._files.get(file)) is not None:
            return known
        loaded = folder.load(file)
        rows = join_batches(loaded.read())
        checksum, nbytes = zlib.crc32(loaded.content), rows.get_total_buffer_size() + _OVERHEAD_BYTES
        with self._lock:
            decoded = DecodedFile(rows, self._number_keys(rows["series"].dictionary), checksum, nbytes)
            self._files = {each: kept for each, kept in self._files.items() if each.name in folder.file_list.names}
            self.nbytes = self.keys.nbytes + sum(kept.nbytes for kept in self._files.values())
            if self.nbytes + decoded.nbytes <= self._max_bytes:
                self._files[file] = decoded
                self.nbytes += decoded.nbytes
        self._on_growth()
        return decoded

    def _number_keys(self, keys: pa.StringArray) -> pa.Int32Array | None:
        if len(keys) <= _MAX_OWN_KEYS or self.nbytes + keys.nbytes > self._max_bytes:
            return None
        numbers = pc.index_in(keys, value_set=self.keys)
        if not numbers.null_count:
            return numbers
        is_new = numbers.is_null()
        new_numbers = pa.arange(len(self.keys), len(self.keys) + is_new.true_count).cast(pa.int32())
        self.keys = pa.concat_arrays([self.keys, keys.filter(is_new)])
        return pc.replace_with_mask(numbers, is_new, new_numbers)


class SmallFiles:
    """Serves all shards of a storage, from any thread. ``file_bytes`` is the size of a full file in memory."""

    def __init__(self, file_bytes: int) -> None:
        self._file_bytes = file_bytes
        self._max_bytes = _KEPT_FILES * file_bytes
        self._shards: dict[int, DecodedShard] = {}
        """The one that was used last is at the end."""
        self._lock = threading.Lock()

    def list_files(self, folder: ShardFolder) -> set[ListedFile]:
        return {file for file in folder.file_list.loose if not is_large(file, self._file_bytes)}

    def open_shard(self, folder: ShardFolder) -> DecodedShard:
        with self._lock:
            shard = self._shards.pop(folder.shard_id, None)
            if shard is None or shard.is_outdated(folder):
                shard = DecodedShard(folder, self._max_bytes, self._make_room)
            self._shards[folder.shard_id] = shard
        return shard

    def _make_room(self) -> None:
        """A running read keeps the shard that it has opened."""
        with self._lock:
            excess = sum(shard.nbytes for shard in self._shards.values()) - self._max_bytes
            while excess > 0 and self._shards:
                excess -= self._shards.pop(next(iter(self._shards))).nbytes

    def forget(self, shard_id: int) -> None:
        with self._lock:
            self._shards.pop(shard_id, None)
