"""One shard of either kind of storage, as batches. All methods block, and raise the errors of the storage."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from functools import partial
from typing import Any, NamedTuple

import pyarrow as pa

from etcdmeta.callbacks import run_callback
from etcdmeta.errors import ShardDamaged
from etcdmeta.model.times import MAX_TIME
from etcdmeta.node.data import batches
from etcdmeta.node.data.batches import Batch
from etcdmeta.node.data.pages import PageBudget, PageReader, ScanLimit, split_pages
from etcdmeta.node.data.rows import FIRST_KEY, Row, RowKey, find_misplaced, is_intact
from etcdmeta.node.data.selection import Selection
from etcdmeta.node.storage.base import ColumnStorage, ShardStorage


class ValidRows(NamedTuple):
    """What is of use in a page that may be damaged. ``is_end``: the storage has returned nothing."""

    rows: Batch
    has_misplaced: bool
    is_end: bool


class RowShard:
    """A shard of a `ShardStorage`. Its rows get their checksums here, and are checked against them."""

    budget = PageBudget.AS_ROWS

    def __init__(self, storage: ShardStorage, shard_id: int) -> None:
        self.storage = storage
        self._id = shard_id
        self._reader = PageReader()

    def merge(self, rows: Batch) -> None:
        run_callback("merge", self.storage.merge, self._id, batches.to_checked_rows(rows))

    def erase(self, rows: Batch) -> bool:
        """See `ColumnStorage.erase_rows`. Only the keys and versions of ``rows`` count."""
        keys = {row.key: row.version for row in batches.to_rows(rows)}
        return run_callback("erase_rows", self.storage.erase_rows, self._id, keys) is True

    def has_rows(self) -> bool:
        return bool(self._read(FIRST_KEY, MAX_TIME, 1))

    def scan(self, after: RowKey, end: int, limit: int) -> Batch:
        """Returns one page. Raises `ShardDamaged` unless its rows are intact and in order."""
        return batches.from_rows(self.scan_rows(after, end, limit))

    def scan_selected(self, after: RowKey, end: int, limit: int, selection: Selection) -> Batch | RowKey:
        """Like `scan`, for `ColumnStorage.scan_selected`. The page is not filtered yet."""
        rows = self._reader.read(
            lambda count: self.storage.scan_selected(self._id, after, end, count, selection), limit
        )
        _check_rows(self._id, rows, after, end)
        return batches.from_rows(rows)

    def scan_rows(self, after: RowKey, end: int, limit: int) -> list[Row]:
        rows = self._read(after, end, limit)
        _check_rows(self._id, rows, after, end)
        return rows

    def scan_valid(self, after: RowKey, limit: int) -> ValidRows:
        rows = self._read(after, MAX_TIME, limit)
        return _put_in_order(batches.from_rows(list(filter(is_intact, rows))), after, is_end=not rows)

    def recover(self, scanned: Iterator[Batch], keep: Callable[[Batch], Batch]) -> Iterator[Batch]:
        """Yields the valid rows of a damaged shard that ``keep`` leaves. ``scanned`` yields those that scans reach."""
        yield from map(keep, scanned)
        rows = filter(is_intact, (Row(*row) for row in self.storage.recover(self._id)))
        for page in split_pages(rows, self.budget.rows):
            yield keep(batches.from_rows(page))

    def _read(self, after: RowKey, end: int, limit: int) -> list[Row]:
        return self._reader.read(partial(self.storage.scan, self._id, after, end), limit)


class ColumnShard:
    """A shard of a `ColumnStorage`, which checks its own blocks. It has the methods of `RowShard`."""

    budget = PageBudget.AS_COLUMNS

    def __init__(self, storage: ColumnStorage, shard_id: int) -> None:
        self.storage = storage
        self._id = shard_id
        self._limit = ScanLimit(self.budget)

    def merge(self, rows: Batch) -> None:
        run_callback("merge", self.storage.merge, self._id, batches.prepare_to_store(rows))

    def erase(self, rows: Batch) -> bool:
        keys = batches.drop_unused_names(rows).select([*batches.KEY_COLUMNS, "version"])
        return run_callback("erase_rows", self.storage.erase_rows, self._id, keys) is True

    def has_rows(self) -> bool:
        return bool(self._read(FIRST_KEY, MAX_TIME, 1))

    def scan(self, after: RowKey, end: int, limit: int) -> Batch:
        return self._check_order(self._read(after, end, limit), after, end)

    def scan_selected(self, after: RowKey, end: int, limit: int, selection: Selection) -> Batch | RowKey:
        result = self.storage.scan_selected(self._id, after, end, min(limit, self._limit.rows), selection)
        if not isinstance(result, RowKey):
            return self._check_order(self._load(result), after, end)
        if result <= after:
            raise ValueError("scan_selected() returned a key that is not greater than `after`")
        return result if result.time < end else batches.NO_ROWS

    def take_step_before_scan(self, after: RowKey, end: int, selection: Selection) -> bool:
        limit = min(self.budget.rows, self._limit.rows)
        return self.storage.take_step_before_scan(self._id, after, end, limit, selection) is True

    def _check_order(self, page: Batch, after: RowKey, end: int) -> Batch:
        misplaced_time = batches.find_misplaced_time(page, after, end)
        if misplaced_time is not None:
            raise out_of_order(self._id, misplaced_time)
        return self._cut(page)

    def scan_rows(self, after: RowKey, end: int, limit: int) -> list[Row]:
        return batches.to_checked_rows(self.scan(after, end, limit))

    def scan_valid(self, after: RowKey, limit: int) -> ValidRows:
        page = self._read(after, MAX_TIME, limit)
        valid = _put_in_order(page, after, is_end=not page)
        return valid._replace(rows=self._cut(valid.rows))

    def recover(self, scanned: Iterator[Batch], keep: Callable[[Batch], Batch]) -> Iterator[Batch]:
        blocks = self.storage.recover(self._id)
        for block in scanned if blocks is None else blocks:
            if rows := keep(batches.to_batch(block)):
                yield from self.budget.split(batches.keep_newest(rows), self.budget.rows)
            else:
                yield batches.NO_ROWS  # Writes can pass.

    def _read(self, after: RowKey, end: int, limit: int) -> Batch:
        return self._load(self.storage.scan(self._id, after, end, min(limit, self._limit.rows)))

    def _load(self, result: Any) -> Batch:
        page = _take_first_rows(result)
        if batches.has_nulls(page):
            raise ShardDamaged("scan() returned a row with a null", value=self._id)
        return batches.drop_unused_names(page)

    def _cut(self, page: Batch) -> Batch:
        count = self.budget.count_first_page(page)
        self._limit.note_page(count, page.nbytes, is_full=count < len(page))
        return page[:count]


def _take_first_rows(result: Any) -> Batch:
    """Returns the first batch of a scan's result, and closes a stream.

    A stream may have a file open, which it must release before the next call for its shard.
    """
    if isinstance(result, pa.RecordBatch | pa.Table):
        return batches.to_batch(result) if result.num_rows else batches.NO_ROWS
    # The conversion would turn a `ShardDamaged` of the stream into an error of Arrow.
    stream = result if isinstance(result, pa.RecordBatchReader) else pa.RecordBatchReader.from_stream(result)
    with stream:
        return batches.to_batch(next(filter(None, stream), batches.NO_ROWS))


def _put_in_order(intact: Batch, after: RowKey, *, is_end: bool) -> ValidRows:
    has_misplaced = batches.find_misplaced_time(intact, after, MAX_TIME) is not None
    ordered = batches.keep_newest(intact)
    return ValidRows(ordered[batches.count_until(ordered, after) :], has_misplaced, is_end)


def _check_rows(shard_id: int, rows: Sequence[Row], after: RowKey, end: int) -> None:
    for row in rows:
        if not is_intact(row):
            where = f" at the time {row.time}" if type(row.time) is int else ""
            raise ShardDamaged(f"a row{where} does not match its checksum", value=shard_id)
    # The next page begins after the last row of this one, so a wrong order would skip rows.
    misplaced = find_misplaced(rows, after, end)
    if misplaced is not None:
        raise out_of_order(shard_id, misplaced.time)


def out_of_order(shard_id: int, at: int) -> ShardDamaged:
    return ShardDamaged(f"scan() returned a row at the time {at} out of order", value=shard_id)
