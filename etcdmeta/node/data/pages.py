"""How large a page of rows may be. Whatever reads, stores or sends many rows works on one page at a time.

A page ends at its limit of rows, or with the row that brings it to `PAGE_BYTES`. So a row of any size fits.
"""

from __future__ import annotations

from collections.abc import Callable, Generator, Iterable, Iterator, Sequence
from enum import Enum
from itertools import islice

import pyarrow as pa
import pyarrow.compute as pc

from etcdmeta.model.times import MAX_TIME
from etcdmeta.node.data.batches import Batch, int64
from etcdmeta.node.data.rows import Row, find_misplaced, is_intact

PAGE_BYTES = 1_000_000
PAGE_ROWS = 2000
"""In one call of a `ShardStorage` that reads or copies."""
MAX_PAGE_ROWS = 64_000
"""In any page. In ranges of `RANGE_ROWS`, so many fit into one comparison."""
_JOINED_ROWS = 2000
_JOINED_ROWS_AS_COLUMNS = 8000
_ROW_OVERHEAD_BYTES = 60
_FIRST_LIMIT = 64
_LIMIT_GROWTH = 8
_COLUMN_SCAN_BYTES = 3_000_000
"""A scan of columns asks for more rows each time, until they take so much memory."""


class PageBudget(Enum):
    """The size of a page, by the form that its rows will take. Text and objects have the names in each row.

    As columns, a page can have 32 times the rows and the names. Its values get no more room.
    """

    AS_ROWS = 1
    AS_COLUMNS = 32

    @property
    def rows(self) -> int:
        """The most rows in one call of a storage that reads or copies."""
        return PAGE_ROWS * self.value

    @property
    def joined_rows(self) -> int:
        """The most rows in a page of several writes. More would save little, and let a slow storage seem silent."""
        return _JOINED_ROWS if self is PageBudget.AS_ROWS else _JOINED_ROWS_AS_COLUMNS

    def count_first_page(self, batch: Batch, limit: int = MAX_PAGE_ROWS) -> int:
        """Returns how many of the rows fit into one page."""
        if len(batch) <= limit and self._surely_fits(batch):
            return len(batch)
        batch = batch[:limit]
        if len(batch) <= 1:
            return len(batch)
        return next(self._count_pages(batch, limit))

    def _count_pages(self, batch: Batch, limit: int) -> Iterator[int]:
        """Yields the number of rows in each page. It measures each row only once."""
        sizes, before = pc.cumulative_sum(self._measure_rows(batch)), 0
        while sizes and limit > 0:
            below_limit: int = pc.less(sizes[:limit], int64(before + self.value * PAGE_BYTES)).true_count
            count = min(below_limit + 1, limit, len(sizes))
            yield count
            sizes, before = sizes[count:], sizes[count - 1].as_py()

    def measure(self, batch: Batch) -> float:
        """Returns how much of a page of joined writes the rows fill. A whole page is 1."""
        size: int = pc.sum(self._measure_rows(batch), min_count=0).as_py()
        return max(len(batch) / self.joined_rows, size / (self.value * PAGE_BYTES))

    def _surely_fits(self, batch: Batch) -> bool:
        """Saves measuring a few small rows. No name is larger than the batch's memory, and nor are all its values."""
        memory: int = batch.get_total_buffer_size()
        return len(batch) * (memory + _ROW_OVERHEAD_BYTES) + self.value * memory < self.value * PAGE_BYTES

    def _measure_rows(self, batch: Batch) -> pa.Array:
        names = pc.add(_measure_names(batch["series"]), _measure_names(batch["field"]))
        values = pc.multiply(pc.binary_length(batch["value"]), int64(self.value))
        return pc.add(pc.add(values, names), int64(_ROW_OVERHEAD_BYTES))

    def split(self, batch: Batch, limit: int = MAX_PAGE_ROWS) -> Iterator[Batch]:
        """Yields the rows in pages."""
        is_one_page = 0 < len(batch) <= limit and self._surely_fits(batch)
        for count in [len(batch)] if is_one_page else self._count_pages(batch, limit):
            yield batch[:count]
            batch = batch[count:]


class ScanLimit:
    """Learns how many ``rows`` of one shard fit into a page.

    A storage takes only a limit of rows, and most load all of these at once, however large they are. So the first scan
    asks for few, and each later one for as many as would have filled the last page.
    """

    def __init__(self, budget: PageBudget) -> None:
        self.rows = _FIRST_LIMIT
        self._budget = budget

    def note_page(self, rows: int, size: int, *, is_full: bool) -> None:
        """Adapts the limit to a page of so many rows and bytes."""
        wanted_bytes = PAGE_BYTES if self._budget is PageBudget.AS_ROWS else _COLUMN_SCAN_BYTES
        if is_full:
            self.rows = rows
        elif rows >= self.rows and size < wanted_bytes:
            self.rows = min(rows * wanted_bytes // max(size, 1) + 1, rows * _LIMIT_GROWTH)


def count_text_bytes(batch: Batch) -> int:
    """The size of the rows' texts, with the names in each row."""
    return int(pc.sum(measure_texts(batch), min_count=0).as_py())


def measure_texts(batch: Batch) -> pa.Array:
    """For each row, the bytes of its series, its field and its value."""
    names = pc.add(_measure_names(batch["series"]), _measure_names(batch["field"]))
    return pc.add(names.cast(pa.int64()), pc.binary_length(batch["value"]))


def _measure_names(column: pa.DictionaryArray) -> pa.Array:
    return pc.binary_length(column.dictionary).take(column.indices)


# --- Pages of `Row` objects, for a `ShardStorage`


def count_bytes(rows: Iterable[Row]) -> int:
    """The size of the rows' texts. A character counts as one byte, because encoding them would take too long."""
    return sum(len(row.series) + len(row.field) + len(row.value) for row in rows)


def split_pages(rows: Iterable[Row], limit: int) -> Iterator[list[Row]]:
    """The rows in pages of at most ``limit``. It takes no row before it is needed."""
    remaining = iter(rows)
    while True:
        page, _ = _take_page(islice(remaining, limit))
        if not page:
            return
        yield page


class PageReader:
    """Reads pages from one shard of a storage. A page with fewer rows than the limit does not show the end."""

    def __init__(self) -> None:
        self._limit = ScanLimit(PageBudget.AS_ROWS)

    def read(self, scan: Callable[[int], Iterable[Row]], limit: int) -> list[Row]:
        """Returns one page. ``scan`` gets the number of rows to return. They need not be intact."""
        asked = min(limit, self._limit.rows)
        page, size = _take_page_and_close(scan(asked))
        # A reader gets past damage by continuing behind an intact row, so it needs one.
        while len(page) == asked < limit and not any(map(is_intact, page)):
            asked = min(limit, asked * _LIMIT_GROWTH)
            page, size = _take_page_and_close(scan(asked))
        self._limit.note_page(len(page), size, is_full=size >= PAGE_BYTES)
        return page


def _take_page_and_close(rows: Iterable[Row]) -> tuple[list[Row], int]:
    """A generator may have a file open, which it must release before the next call for its shard."""
    try:
        page, size = _take_page(rows)
    finally:
        if isinstance(rows, Generator):
            rows.close()
    if isinstance(rows, Sequence) and len(page) < len(rows):
        # If the page ends in a misplaced block, the next one would skip rows. The caller must see that disorder.
        rest = [Row(*row) for row in rows[len(page) :]]
        if find_misplaced([row for row in rest if is_intact(row)], page[-1].key, MAX_TIME) is not None:
            page += rest
    return page, size


def _take_page(rows: Iterable[Row]) -> tuple[list[Row], int]:
    """The first page, and its size. It does not end early with a damaged row, whose key may be wrong."""
    page: list[Row] = []
    size = 0
    for given in rows:
        row = given if type(given) is Row else Row(*given)
        page.append(row)
        try:
            size += len(row.series) + len(row.field) + len(row.value)
        except TypeError:  # it is damaged, and has something else in place of a text
            continue
        if size >= PAGE_BYTES and is_intact(row):
            break
    return page, size
