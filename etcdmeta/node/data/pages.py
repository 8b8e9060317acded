"""How large a page of rows may be. Whatever reads, stores or sends many rows works on one page at a time.

A page ends at its limit of rows, or with the row that brings it to `PAGE_BYTES`. So a row of any size fits.
"""

from __future__ import annotations

from collections.abc import Callable, Generator, Iterable, Iterator, Sequence
from itertools import islice

import pyarrow as pa
import pyarrow.compute as pc

from etcdmeta.model.times import MAX_TIME
from etcdmeta.node.data.batches import Batch, int64
from etcdmeta.node.data.rows import Row, find_misplaced, is_intact

PAGE_BYTES = 1_000_000
FIRST_LIMIT = 64
LIMIT_GROWTH = 8
COLUMN_FACTOR = 32
"""As columns, a page can have so many times the rows and the names. Its values get no more room."""
MAX_PAGE_ROWS = 64_000
"""In ranges of `RANGE_ROWS`, so many fit into one comparison."""
_ROW_OVERHEAD_BYTES = 60


def count_first_page(batch: Batch, *, as_rows: bool, limit: int = MAX_PAGE_ROWS) -> int:
    """How many rows the first page has. ``as_rows``: it will become text or objects, with the names in each row."""
    batch = batch[:limit]
    if len(batch) <= 1:
        return len(batch)
    factor = 1 if as_rows else COLUMN_FACTOR
    names = pc.add(_measure_names(batch["series"]), _measure_names(batch["field"]))
    values = pc.multiply(pc.binary_length(batch["value"]), int64(factor))
    sizes = pc.add(pc.add(values, names), int64(_ROW_OVERHEAD_BYTES))
    below_limit: int = pc.less(pc.cumulative_sum(sizes), int64(factor * PAGE_BYTES)).true_count
    return min(below_limit + 1, len(batch))


def split_batch(batch: Batch, *, as_rows: bool, limit: int = MAX_PAGE_ROWS) -> Iterator[Batch]:
    """The rows in pages. See `count_first_page`."""
    while count := count_first_page(batch, as_rows=as_rows, limit=limit):
        yield batch[:count]
        batch = batch[count:]


def count_text_bytes(batch: Batch) -> int:
    """The size of the rows' texts, with the names in each row."""
    lengths = (_measure_names(batch["series"]), _measure_names(batch["field"]), pc.binary_length(batch["value"]))
    return sum(pc.sum(each).as_py() or 0 for each in lengths)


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
    """Reads pages from one shard of a storage, which takes only a limit of rows.

    Most storages load all these rows at once. So it asks for as many as would have filled the last page, and begins
    with few. A page that is shorter than the caller's limit therefore does not show the end of the shard.
    """

    def __init__(self) -> None:
        self._fitting_rows = FIRST_LIMIT

    def read(self, scan: Callable[[int], Iterable[Row]], limit: int) -> list[Row]:
        """``scan`` gets the number of rows to return. They need not be intact."""
        asked = min(limit, self._fitting_rows)
        page, size = _take_page_and_close(scan(asked))
        # A reader gets past damage by continuing behind an intact row, so it needs one.
        while len(page) == asked < limit and not any(map(is_intact, page)):
            asked = min(limit, asked * LIMIT_GROWTH)
            page, size = _take_page_and_close(scan(asked))
        if size >= PAGE_BYTES:
            self._fitting_rows = len(page)
        elif len(page) >= self._fitting_rows:
            rows_to_fill_page = len(page) * PAGE_BYTES // max(size, 1) + 1
            self._fitting_rows = min(rows_to_fill_page, len(page) * LIMIT_GROWTH)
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
