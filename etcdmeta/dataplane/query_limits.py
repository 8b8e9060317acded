"""The limits of a query: the size of its request, the size of its answers, and its time."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from typing import TypeVar

from etcdmeta.errors import InvalidQuery, QueryTimedOut
from etcdmeta.replication.sends import check_positive

T = TypeVar("T")

MAX_REQUEST_BYTES = 1_000_000
DEFAULT_QUERY_TIMEOUT_SECONDS = 60.0
MAX_ANSWER_BYTES = 100_000_000
"""Of all answers to one query. They stay in memory, because an answer counts only when it is complete."""


def check_request(request: object, how_to_shorten: str) -> None:
    """Raises `InvalidQuery`. ``how_to_shorten`` is the remedy for a request that is too large."""
    if not isinstance(request, bytes):
        kind = type(request).__name__
        remedy = "encode it, for example with json.dumps(request).encode()"
        raise InvalidQuery(f"the request has the type {kind}", value=kind, rule="it is bytes", remedy=remedy)
    if len(request) > MAX_REQUEST_BYTES:
        raise InvalidQuery(
            f"the request has {len(request):,} bytes",
            value=len(request),
            rule=f"it has at most {MAX_REQUEST_BYTES:,}",
            remedy=how_to_shorten,
        )


def check_answer_size(size: int) -> None:
    if size > MAX_ANSWER_BYTES:
        raise InvalidQuery(
            f"the answer to the query has {size:,} bytes or more",
            value=size,
            rule=f"the answers of all shards together have at most {MAX_ANSWER_BYTES:,} bytes",
            remedy="ask for less time, fewer series or fewer groups, or read the points",
        )


async def run_with_deadline(ask_all: Callable[[], Awaitable[T]], timeout: float) -> T:
    """Raises `QueryTimedOut` after ``timeout`` seconds."""
    check_positive("timeout", timeout)
    deadline = asyncio.timeout(timeout)
    try:
        async with deadline:
            return await ask_all()
    except TimeoutError:
        if not deadline.expired():
            raise
        remedy = "select fewer points, or give it a longer timeout"
        raise QueryTimedOut(f"the query has not ended in {timeout:g} s", value=timeout, remedy=remedy) from None
