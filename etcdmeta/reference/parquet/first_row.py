"""Finds the first row from a time on, and decodes the values of only one file of a block for it.

The node asks for such a row after each query, to notice an emptied shard. It also probes for the end of damage.
"""

from __future__ import annotations

from operator import attrgetter
from typing import NamedTuple

import pyarrow.compute as pc

from etcdmeta.model.times import MAX_TIME, MIN_TIME
from etcdmeta.node.data.batches import NO_ROWS, Batch, copy_rows, int64, join_batches, key_at
from etcdmeta.reference.parquet.file_list import ListedFile, select_files
from etcdmeta.reference.parquet.shard_folder import ShardFolder
from etcdmeta.reference.parquet.sorting import BY_TIME, sort_newest

_MAX_KEPT_BYTES = 2000


class _KnownRow(NamedTuple):
    """The first row of a shard, and the files that begin at its time."""

    row: Batch
    files: list[ListedFile]


class FirstRows:
    """Serves all shards of a storage, and remembers the very first row of each."""

    def __init__(self) -> None:
        self._known: dict[int, _KnownRow] = {}

    def find(self, folder: ShardFolder, start: int, end: int) -> Batch:
        """Returns the first row with ``start <= time < end``, or none."""
        if (start, end) != (MIN_TIME, MAX_TIME):
            return _read_first_row(folder, start, end)
        first_time = min((file.first_time for file in folder.files), default=MAX_TIME)
        files = select_files(folder.files, first_time, first_time)
        known = self._known.get(folder.shard_id)
        if known is not None and known.files == files:
            folder.check(files[0])
            return known.row
        row = _read_first_row(folder, start, end)
        if row and row.nbytes <= _MAX_KEPT_BYTES and key_at(row, 0).time == first_time:
            self._known[folder.shard_id] = _KnownRow(row, files)
        return row

    def forget(self, shard_id: int) -> None:
        self._known.pop(shard_id, None)


def _read_first_row(folder: ShardFolder, start: int, end: int) -> Batch:
    found, latest_time = NO_ROWS, end - 1
    for block in sorted(select_files(folder.file_list.list_as_blocks(), start, end - 1), key=attrgetter("first_time")):
        files = select_files(block.files, start, latest_time)
        folder.check_known_damage(file for file in files if file.first_time < start)
        times = {file: _find_first_time(folder, file, start) for file in files}
        # Of a block's files with the same time, the first one has the first series.
        file = min(times, key=times.__getitem__, default=None)
        if file is not None and times[file] <= latest_time:
            latest_time = times[file]
            rows = join_batches([rows.filter(pc.equal(rows["time"], int64(latest_time))) for rows in folder.read(file)])
            found = copy_rows(sort_newest([found, rows], BY_TIME)[:1])
    return found


def _find_first_time(folder: ShardFolder, file: ListedFile, start: int) -> int:
    """The file must have a row from ``start`` on."""
    if file.first_time >= start:
        return file.first_time
    loaded = folder.load(file)
    times = loaded.read_columns(loaded.row_groups, ["time"])["time"]
    return int(pc.min(times.filter(pc.greater_equal(times, int64(start)))).as_py())
