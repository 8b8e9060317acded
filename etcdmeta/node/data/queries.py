"""`ShardQuery`, which a storage gets, and the `Question` from which its node makes it."""

from __future__ import annotations

import threading
from dataclasses import dataclass, field
from typing import Literal, NamedTuple, get_args

import pyarrow as pa

from etcdmeta.node.data.selection import Selection

Edge = Literal["first", "last"]
"""An end of a range of time."""
EDGES: tuple[Edge, ...] = get_args(Edge)


class Question(NamedTuple):
    """What an owner is asked about one shard."""

    request: bytes
    start: int
    end: int
    selection: Selection
    is_listing: bool = False
    """Whether it is for `list_series`, and not for `answer_query`."""

    @property
    def method(self) -> str:
        return "list_series" if self.is_listing else "answer_query"


@dataclass(frozen=True, kw_only=True)
class ShardQuery:
    """One part of a query: ``request`` is about the rows in ``selection`` with ``start <= time < end``."""

    request: bytes
    """What the program has passed to `DatabaseNode.query`. For `DatabaseNode.list_series`, its ``only``."""
    start: int
    end: int
    selection: Selection
    rows: pa.RecordBatchReader
    """Exactly those rows, checked, with `ROW_SCHEMA`, and each key once. They can be read once."""
    shard_id: int | None = None
    """The shard whose files a `ColumnStorage` may read in place of ``rows``. If it is None, only ``rows`` is right."""
    ended: threading.Event = field(default_factory=threading.Event)
    """Set as soon as nobody waits for the answer any more. ``rows`` then raises an error."""
