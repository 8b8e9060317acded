"""Merges blocks as streams: of each, only the next few row groups are in memory."""

from __future__ import annotations

from bisect import bisect_right
from collections import deque
from collections.abc import Iterator, Sequence
from functools import partial
from operator import attrgetter

from etcdmeta.node.data.batches import NO_ROWS, Batch, copy_rows, drop_unused_names, join_batches, keep_times
from etcdmeta.node.data.windows import TimeRange
from etcdmeta.reference.parquet.checked_file import FooterCache
from etcdmeta.reference.parquet.data_file import count_fitting_rows, measure_memory
from etcdmeta.reference.parquet.file_list import Block, select_files
from etcdmeta.reference.parquet.shard_folder import ShardFolder
from etcdmeta.reference.parquet.sorting import BY_SERIES, sort_newest

_READS_PER_FILE = 30
"""One read takes the size of a full file divided by this, and at least a row group."""

_SeriesKey = tuple[str, str, int]
"""The series, the field and the time of a row."""


class BlockMerger:
    """Yields the rows that some blocks have in a range of time, sorted by series, and each key once."""

    def __init__(self, blocks: Sequence[Block], times: TimeRange, file_bytes: int) -> None:
        self._file_bytes = file_bytes
        self._streams = [_Stream(block, times, file_bytes // _READS_PER_FILE) for block in blocks]
        self._merged = NO_ROWS
        """The rows that do not fill a file yet."""

    @property
    def is_done(self) -> bool:
        return not any(stream.has_unread_rows or stream.batches for stream in self._streams)

    def take_step(self, folder: ShardFolder) -> Iterator[Batch]:
        """Reads about one file, and yields the rows of each file that is full then. The last step yields all."""
        read_bytes = 0
        while (behind := self._find_stream_behind()) is not None and read_bytes < self._file_bytes:
            read_bytes += behind.read_on(folder)
        # All streams have got at least as far as this one, so no later row can have such a key.
        last = None if behind is None else behind.reached
        rows = sort_newest([rows for stream in self._streams for rows in stream.take_until(last)], BY_SERIES)
        rows = join_batches([self._merged, rows])
        while rows and (count := count_fitting_rows(rows, self._file_bytes)) < len(rows):
            yield rows[:count]
            rows = drop_unused_names(rows[count:])
        if rows and self.is_done:
            yield rows
        self._merged = copy_rows(rows)

    def _find_stream_behind(self) -> _Stream | None:
        unfinished = (stream for stream in self._streams if stream.has_unread_rows)
        return min(unfinished, key=attrgetter("reached"), default=None)


class _Stream:
    """Reads one block. ``batches`` are the rows up to the key ``reached`` that were not taken yet."""

    def __init__(self, block: Block, times: TimeRange, read_bytes: int) -> None:
        self.reached: _SeriesKey = ("", "", times.start)
        self.batches: deque[Batch] = deque()
        self._files = deque(select_files(block.files, times.start, times.end - 1))
        self._next_group = 0
        self._footers = FooterCache(1)
        self._times = times
        self._read_bytes = read_bytes

    @property
    def has_unread_rows(self) -> bool:
        return bool(self._files)

    def read_on(self, folder: ShardFolder) -> int:
        """Returns the bytes of the rows that it has decoded, also of those outside of the times."""
        file = self._files[0]
        with folder.open_file(file, self._footers) as opened:
            unread = opened.row_groups[self._next_group :]
            groups = unread[: max(1, len(opened.row_groups) * self._read_bytes // file.memory_bytes)]
            batches = opened.read_groups(groups)
        self._next_group = groups.stop
        if groups == unread:
            self._files.popleft()
            self._next_group = 0
        self.reached = _key_at(batches[-1], len(batches[-1]) - 1)
        decoded_bytes = sum(map(measure_memory, batches))
        if file.first_time < self._times.start or file.last_time >= self._times.end:
            batches = list(filter(None, (keep_times(rows, *self._times) for rows in batches)))
        self.batches += batches
        return decoded_bytes

    def take_until(self, last: _SeriesKey | None) -> Iterator[Batch]:
        """None takes all."""
        while self.batches:
            rows = self.batches.popleft()
            if last is not None and _key_at(rows, len(rows) - 1) > last:
                count = bisect_right(range(len(rows)), last, key=partial(_key_at, rows))
                self.batches.appendleft(rows[count:])
                yield rows[:count]
                return
            yield rows


def _key_at(rows: Batch, index: int) -> _SeriesKey:
    return rows["series"][index].as_py(), rows["field"][index].as_py(), rows["time"][index].as_py()
