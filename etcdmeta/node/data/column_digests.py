"""Digests of the bytes of Arrow columns. Unlike those of `digests`, they need no Python code for each row."""

from __future__ import annotations

import hashlib
import math

import pyarrow as pa
import pyarrow.compute as pc

from etcdmeta.node.data.batches import (
    Batch,
    count_until,
    drop_unused_names,
    join_batches,
    key_at,
    last_key,
    renumber_names,
    to_rows,
    view_text_bytes,
)
from etcdmeta.node.data.digests import RANGE_ROWS, Comparison, RowDigest
from etcdmeta.node.data.pages import PageBudget
from etcdmeta.node.data.rows import RowKey

RANGES_FOR_COPY = 100
RANGES_FOR_VERIFICATION = 4
"""In one page. Each takes time, and one that differs is sent whole. A copy expects differences; a verification not."""


def describe_page(after: RowKey, page: Batch, max_ranges: int, *, as_columns: bool) -> Comparison:
    """The digests of the contents of a page, which has the first rows behind the key ``after``."""
    size = max(RANGE_ROWS, math.ceil(len(page) / max_ranges)) if as_columns else RANGE_ROWS
    ranges = [page[start : start + size] for start in range(0, len(page), size)]
    if as_columns:
        digests = [RowDigest(last_key(rows), len(rows), hash_columns(rows)) for rows in ranges]
    else:
        digests = [RowDigest.of_contents(to_rows(rows)) for rows in ranges]
    return Comparison(after, digests, as_columns=as_columns)


def hash_columns(rows: Batch) -> str:
    """There must be a row. Nodes compare the result, so this never changes. etcdmeta/docs/wire.md describes it."""
    series, fields = renumber_names(rows["series"]), renumber_names(rows["field"])
    sha256 = hashlib.sha256(len(rows).to_bytes(8, "little"))
    for numbers in (rows["time"], rows["version"], series.indices, fields.indices):
        sha256.update(_bytes_of_numbers(numbers))
    for texts in (series.dictionary, fields.dictionary, rows["value"]):
        sha256.update(_bytes_of_numbers(pc.binary_length(texts)))
        sha256.update(view_text_bytes(texts))
    return sha256.hexdigest()


def _bytes_of_numbers(numbers: pa.Array) -> pa.Buffer:
    _, content = numbers.buffers()
    width = numbers.type.byte_width
    return content.slice(numbers.offset * width, len(numbers) * width)


class RangeMatcher:
    """Finds the ranges of a comparison of columns in which this node has the same rows."""

    def __init__(self, comparison: Comparison) -> None:
        self.after = comparison.after
        """`add` takes the page behind this key."""
        self.equal: set[int] = set()
        self._digests = comparison.digests
        self._index = 0
        self._begun: list[Batch] = []
        """The rows of the current range from earlier pages."""

    @property
    def is_done(self) -> bool:
        return self._index == len(self._digests)

    def add(self, page: Batch) -> None:
        """An empty page means that there are no more rows."""
        if not page:
            self._index = len(self._digests)
            return
        self.after = last_key(page)
        while not self.is_done and (digest := self._digests[self._index]).last <= self.after:
            count = _count_rows_of(digest, page)
            rows = join_batches([*self._begun, page[:count]])
            if rows and hash_columns(rows) == digest.sha256:
                self.equal.add(self._index)
            page = page[count:]
            self._begin_next_range()
        if page and not self.is_done:
            self._keep(page)

    def _keep(self, page: Batch) -> None:
        rows = join_batches([*self._begun, drop_unused_names(page)])
        if PageBudget.AS_COLUMNS.count_first_page(rows) == len(rows):
            self._begun = [rows]
        else:  # a range is a part of one page, so the asker cannot have so many rows in it
            self.after = self._digests[self._index].last
            self._begin_next_range()

    def _begin_next_range(self) -> None:
        self._index += 1
        self._begun = []


def _count_rows_of(digest: RowDigest, page: Batch) -> int:
    """The asker's number of rows is usually right, which saves the search."""
    if digest.rows <= len(page) and key_at(page, digest.rows - 1) == digest.last:
        return digest.rows
    return count_until(page, digest.last)
