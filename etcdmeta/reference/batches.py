"""`BatchWriter`: passes the points of one request to the node, in little memory.

As Python objects, points need up to a hundred times the memory of their lines. So a large body is parsed twice, one
batch at a time: first to check it, because a malformed line must store nothing, and then to write it.
"""

import asyncio
from collections.abc import Callable, Iterable, Iterator
from itertools import islice

from etcdmeta.agent.threads import run_in_daemon_thread
from etcdmeta.errors import InvalidTime, NotAcknowledged, NotFound, PointsRefused
from etcdmeta.node import DatabaseNode, DataPoint

BATCH_BYTES = 1_000_000
"""Of rows, as `_estimate_row` counts them."""
MAX_ROWS_BYTES = 250_000_000
"""Of one request. Each row repeats its series, so a small body could otherwise fill a disk."""
_MAX_POINT_BYTES = 4_000_000
"""Of the rows of one point. The longest series fits several times."""
_ROW_OVERHEAD_BYTES = 60

Batch = list[DataPoint]


class BatchWriter:
    """Writes through one node."""

    def __init__(self, node: DatabaseNode) -> None:
        self._node = node

    async def write(
        self, database: str, policy: str, parse_body: Callable[[], Iterator[DataPoint]], min_copies: int
    ) -> None:
        """``parse_body`` returns the same points at each call. Raises its errors, and those of `DatabaseNode.write`."""
        await self._check_policy_exists(database, policy)
        batches = _split(parse_body())
        first = await _next_batch(batches)
        total = len(first) + await _count_points(batches)
        is_small = total == len(first)
        batches = iter([first]) if is_small else _split(parse_body())
        await self._write_batches(database, policy, batches, total, min_copies)

    async def _check_policy_exists(self, database: str, policy: str) -> None:
        """Raises `NotFound`. Clients discard their points then, so the cache alone must not decide."""
        store = self._node.store
        try:
            store.latest().policy(database, policy)
        except NotFound:
            snapshot = await run_in_daemon_thread(store.read_consistent)
            snapshot.policy(database, policy)

    async def _write_batches(
        self, database: str, policy: str, batches: Iterator[Batch], total: int, min_copies: int
    ) -> None:
        """Points that are refused, for example because they have expired, do not keep the others from being stored."""
        acknowledged = 0
        failure = None
        while batch := await _next_batch(batches):
            try:
                await self._node.write_async(database, batch, policy=policy, min_copies=min_copies)
                acknowledged += len(batch)
            except NotAcknowledged as error:
                acknowledged += len(batch) - len(error.points)
                failure = error
                if error.is_retryable:  # the client repeats the whole request
                    break
        if failure is not None:
            raise _for_whole_request(failure, total - acknowledged, total)


async def _count_points(batches: Iterator[Batch]) -> int:
    """Parses all remaining batches, and keeps none."""
    count = 0
    while batch := await _next_batch(batches):
        count += len(batch)
    return count


async def _next_batch(batches: Iterator[Batch]) -> Batch:
    """Empty at the end. It parses in a thread, because the event loop must keep answering other nodes."""
    return await asyncio.to_thread(lambda: next(batches, []))


def _split(points: Iterable[DataPoint]) -> Iterator[Batch]:
    """Raises `PointsRefused` if the points have too many rows."""
    batch: Batch = []
    size, batch_end = 0, BATCH_BYTES
    for point, point_size in _limit_point_size(points):
        batch.append(point)
        size += point_size
        if size > MAX_ROWS_BYTES:
            raise PointsRefused(
                "the write has too many fields for the length of its series",
                rule=f"each field is stored with its series, and one write stores at most {MAX_ROWS_BYTES:,} bytes",
                remedy="split it, or use shorter tags",
            )
        if size >= batch_end:
            yield batch
            batch, batch_end = [], size + BATCH_BYTES
    if batch:
        yield batch


def _limit_point_size(points: Iterable[DataPoint]) -> Iterator[tuple[DataPoint, int]]:
    """Yields each point with the size of its rows. One that the node would refuse as too large becomes several."""
    for point in points:
        row_size = _estimate_row(point)
        max_fields = _MAX_POINT_BYTES // row_size
        if len(point.fields) <= max_fields:
            yield point, row_size * len(point.fields)
            continue
        remaining = iter(point.fields.items())
        while fields := dict(islice(remaining, max_fields)):
            yield point._replace(fields=fields), row_size * len(fields)


def _estimate_row(point: DataPoint) -> int:
    """About how many bytes each row of the point adds to its field."""
    tags = sum(len(key) + len(value) + len(",=") for key, value in point.tags.items())
    return len(point.measurement) + tags + _ROW_OVERHEAD_BYTES


def _for_whole_request(error: NotAcknowledged, missing: int, total: int) -> NotAcknowledged:
    """The error of one batch, with the numbers of all batches in its text."""
    _, cause = error.failures[0]
    whole = NotAcknowledged.from_failures([(range(missing), cause)], total)
    whole.failures = error.failures  # they decide the status
    if isinstance(cause, InvalidTime):  # its own remedy is for Python
        whole.remedy = "if the times are seconds, add &precision=s"
    return whole
