"""The methods of the reference storage in release 0.2.0, whose rows were tuples, and which created missing files."""

import functools
import threading
from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import Any

from etcdmeta import node

Row = tuple[int, str, str, int, str]
"""One field of a point: time, series, field, when a router received it, value."""

PAGE_ROWS = 5000

_creating = threading.Lock()


def _create(storage: node.ShardStorage, shard_id: int) -> None:
    """Today's `create` expects only one call for a shard at a time."""
    with _creating:
        storage.create(shard_id)


def pages(storage: node.ShardStorage, shard_id: int, start: int, end: int) -> Iterator[list[Row]]:
    _create(storage, shard_id)
    after = node.RowKey(start, "", "")
    while rows := list(storage.scan(shard_id, after, end, PAGE_ROWS)):
        yield [(row.time, row.series, row.field, row.version, row.value) for row in rows]
        after = rows[-1].key


def accept_tuples(merge: Callable[..., None]) -> Callable[..., None]:
    @functools.wraps(merge)
    def call(self: node.ShardStorage, shard_id: int, rows: Iterable[Any]) -> None:
        given = rows if isinstance(rows, Sequence) else list(rows)
        if given and len(given[0]) < len(node.Row._fields):
            _create(self, shard_id)
            given = [node.Row(*row) for row in given]
        merge(self, shard_id, given)

    return call
