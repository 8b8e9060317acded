"""A function that the reference node of 0.4.0 imported, and so did copies of it. It is not offered."""

from collections.abc import Iterator

from etcdmeta.node.data.batches import Batch
from etcdmeta.node.data.pages import MAX_PAGE_ROWS, PageBudget


def split_batch(batch: Batch, *, as_rows: bool, limit: int = MAX_PAGE_ROWS) -> Iterator[Batch]:
    budget = PageBudget.AS_ROWS if as_rows else PageBudget.AS_COLUMNS
    return budget.split(batch, limit)
