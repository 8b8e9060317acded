"""`ShardQuery`, which a storage gets, and the rules for its answers."""

from __future__ import annotations

import threading
from dataclasses import dataclass, field
from typing import Literal, NamedTuple, get_args

import pyarrow as pa

from etcdmeta.errors import InvalidQuery
from etcdmeta.node.data.selection import Selection

Edge = Literal["first", "last"]
"""An end of a range of time."""
EDGES: tuple[Edge, ...] = get_args(Edge)

DEFAULT_QUERY_TIMEOUT_SECONDS = 60.0
MAX_ANSWER_BYTES = 100_000_000
"""Of all answers to one query. They stay in memory, because an answer counts only when it is complete."""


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


def check_answer_size(size: int) -> None:
    if size > MAX_ANSWER_BYTES:
        raise InvalidQuery(
            f"the answer to the query has {size:,} bytes or more",
            value=size,
            rule=f"the answers of all shards together have at most {MAX_ANSWER_BYTES:,} bytes",
            remedy="ask for less time, fewer series or fewer groups, or read the points",
        )
