"""Finds the large files whose rows are mostly overwritten, and takes those rows out.

The list has only the times of a file, and these cannot tell many series from few that are written again and again. So
each file that shares a time with unusually many others is read once, for a sample of its keys. Its hash decides whether
a key is in a sample. So a key that is in the sample of one file is also in that of a file that overwrites it.
"""

from __future__ import annotations

import zlib
from array import array
from bisect import bisect_left
from collections.abc import Collection, Iterable, Sequence
from dataclasses import dataclass, field
from typing import NamedTuple

import pyarrow as pa
import pyarrow.compute as pc

from etcdmeta.node.data.batches import FALSE, Batch, drop_unused_names, int64, join_batches, match_keys
from etcdmeta.reference.parquet.file_list import ListedFile, select_files
from etcdmeta.reference.parquet.shard_folder import ShardFolder

_DUE_SHARE = 0.5
"""From this share of overwritten rows on, a purge writes no more than it frees."""
_SAMPLED_ROWS = 256
_HASH_BITS = 64
_LOT_BITS = 32
_MIXER = pa.scalar(0x9E3779B97F4A7C15, pa.uint64())
"""An odd number with irregular bits: 2 ** 64 divided by the golden ratio."""


class Purge(NamedTuple):
    """A file that is due, and the files that overwrite its rows."""

    file: ListedFile
    newer_files: set[ListedFile]


class _NewerRow(NamedTuple):
    version: int
    file: ListedFile


@dataclass
class _Sample:
    """The keys and versions of some rows of one file.

    The arrays have an entry for each sampled row. They keep the samples of thousands of files small.
    """

    hashes: array[int] = field(default_factory=lambda: array("Q"))
    versions: array[int] = field(default_factory=lambda: array("q"))
    newer_rows: dict[int, _NewerRow] = field(default_factory=dict)
    """For the hash of each overwritten row, the newest row with that key."""

    def note_newer_row(self, key: int, row: _NewerRow) -> None:
        if row.version >= self.newer_rows.get(key, row).version:
            self.newer_rows[key] = row

    def to_dict(self) -> dict[int, int]:
        return dict(zip(self.hashes, self.versions, strict=True))


class OverwrittenRows:
    """What is known about the large files of one shard. It is only an estimate, and never decides about a row."""

    def __init__(self) -> None:
        self._samples: dict[ListedFile, _Sample] = {}
        self._has_had_purge = False
        self._settled_files: Sequence[ListedFile] = ()
        """For these, nothing is left to do. Most writes do not change the large files."""

    def find_purge(self, folder: ShardFolder, files: Sequence[ListedFile], file_bytes: int) -> Purge | None:
        """The file with the most overwritten rows, if it is due. Reads at most one file.

        Pass the same object as ``files`` until they change.
        """
        if files is self._settled_files:
            return None
        self._forget_all_but(files)
        unsampled = [file for file in _find_crowded(files, self._find_usual_depth()) if file not in self._samples]
        if unsampled:
            oldest = unsampled.pop(0)
            self._add(oldest, _take_sample(folder.read(oldest), max(file_bytes, oldest.memory_bytes)))
        purge = self._choose_purge()
        if purge is not None:
            self._has_had_purge = True
        elif not unsampled:
            self._settled_files = files
        return purge

    def _forget_all_but(self, files: Sequence[ListedFile]) -> None:
        self._samples = {file: self._samples[file] for file in files if file in self._samples}
        for sample in self._samples.values():
            sample.newer_rows = {key: row for key, row in sample.newer_rows.items() if row.file in self._samples}

    def _find_usual_depth(self) -> int:
        """How many files one time needs. A shard with many series, and without overwrites, thus takes few samples."""
        if self._has_had_purge:
            return 1
        return max(_measure_depths(self._samples).values(), default=1)

    def _add(self, file: ListedFile, sample: _Sample) -> None:
        """Keeps the sample, and notes which rows of it and of the other samples are overwritten.

        Of two rows with the same version, the one in the new file stays. So a purge is never due twice in a row.
        """
        versions = sample.to_dict()
        for other_file in select_files(self._samples, file.first_time, file.last_time):
            other = self._samples[other_file]
            other_versions = other.to_dict()
            for key in versions.keys() & other_versions.keys():
                if versions[key] >= other_versions[key]:
                    other.note_newer_row(key, _NewerRow(versions[key], file))
                else:
                    sample.note_newer_row(key, _NewerRow(other_versions[key], other_file))
        self._samples[file] = sample

    def _choose_purge(self) -> Purge | None:
        shares = {
            file: len(sample.newer_rows) / len(sample.hashes)
            for file, sample in self._samples.items()
            if sample.newer_rows
        }
        chosen = max(shares, key=shares.__getitem__, default=None)
        if chosen is None or shares[chosen] < _DUE_SHARE:
            return None
        return Purge(chosen, {row.file for row in self._samples[chosen].newer_rows.values()})


def read_remaining_rows(folder: ShardFolder, purge: Purge) -> Batch:
    """The rows of the file that none of the newer files overwrites, in their order. Holds two files in memory."""
    rows = join_batches(folder.read(purge.file))
    for newer_file in purge.newer_files:
        if rows:
            is_overwritten = _find_overwritten(rows, join_batches(folder.read(newer_file)))
            rows = drop_unused_names(rows.filter(pc.invert(is_overwritten)))
    return rows


def _find_overwritten(rows: Batch, others: Batch) -> pa.BooleanArray:
    """For each row, whether ``others`` have an equal row, or one that `keep_newest` prefers."""
    rivals = others.select(["version", "value", "checked"]).take(match_keys(rows, others))
    is_overwritten = pc.greater_equal(rivals["checked"], rows["checked"])
    for name in ("value", "version"):
        is_tied = pc.equal(rivals[name], rows[name])
        is_overwritten = pc.if_else(is_tied, is_overwritten, pc.greater(rivals[name], rows[name]))
    return is_overwritten.fill_null(FALSE)


def _measure_depths(files: Collection[ListedFile]) -> dict[int, int]:
    """How many files cover each time at which one begins, in the order of the times."""
    first_times = sorted(file.first_time for file in files)
    last_times = sorted(file.last_time for file in files)
    return {time: begun - bisect_left(last_times, time) for begun, time in enumerate(first_times, start=1)}


def _find_crowded(files: Sequence[ListedFile], usual_depth: int) -> list[ListedFile]:
    """Those that cover a time with more than twice the usual number of files, in their order."""
    crowded_times = [time for time, depth in _measure_depths(files).items() if depth > 2 * usual_depth]
    return [
        file
        for file in files
        if bisect_left(crowded_times, file.first_time) < bisect_left(crowded_times, file.last_time + 1)
    ]


def _take_sample(batches: Iterable[Batch], file_bytes: int) -> _Sample:
    """Draws rows of a file by the hashes of their keys.

    The chance of a row grows with its size, so that a few long values count as much as many short ones.
    """
    chance_per_byte = int64(max(1, (_SAMPLED_ROWS << _LOT_BITS) // file_bytes))
    sample = _Sample()
    for rows in batches:
        hashes = _hash_keys(rows)
        lots = pc.shift_right(hashes, pa.scalar(_HASH_BITS - _LOT_BITS, pa.uint64())).view(pa.int64())
        bytes_without_value = rows.drop_columns("value").nbytes // len(rows)
        sizes = pc.add(pc.binary_length(rows["value"]), int64(bytes_without_value))
        is_drawn = pc.less(lots, pc.multiply(sizes, chance_per_byte))
        sample.hashes.extend(hashes.filter(is_drawn).to_pylist())
        sample.versions.extend(rows["version"].filter(is_drawn).to_pylist())
    return sample


def _hash_keys(rows: Batch) -> pa.UInt64Array:
    hashes = _mix(rows["time"].view(pa.uint64()))
    for name in ("series", "field"):
        column = rows[name]
        checksums = list(map(zlib.crc32, column.dictionary.view(pa.binary()).to_pylist()))
        hashes = _mix(pc.add(hashes, pa.array(checksums, pa.uint64()).take(column.indices)))
    return hashes


def _mix(numbers: pa.UInt64Array) -> pa.UInt64Array:
    """Lets each bit influence all others. The products wrap around."""
    product = pc.multiply(numbers, _MIXER)
    upper_half = pc.shift_right(product, pa.scalar(_HASH_BITS // 2, pa.uint64()))
    return pc.multiply(pc.bit_wise_xor(product, upper_half), _MIXER)
