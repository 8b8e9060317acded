"""`BatchWriter`: passes the points of requests to the node, in little memory and few threads.

As Python objects, points need up to a hundred times the memory of their lines. So a body waits unparsed until there is
room for its points. A large one is parsed twice, one batch at a time: first to check it, because a malformed line must
store nothing, and then to write it.
"""

import time
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass
from itertools import islice

from etcdmeta.agent.threads import run_in_daemon_thread
from etcdmeta.errors import InvalidTime, NotAcknowledged, NotFound, PointsRefused
from etcdmeta.node import DatabaseNode, KeyedPoint
from etcdmeta.node.rows import AnyPoint
from etcdmeta.reference.parser_queue import Batch, Newcomer, ParserQueue

BATCH_BYTES = 5_000_000
"""Of rows, as `_estimate_row` counts them. The usual request of 5,000 lines fits, also with ten fields in each."""
BATCH_POINTS = 12_000
"""A point needs much more memory than a further field."""
MAX_ROWS_BYTES = 250_000_000
"""Of one request. Each row repeats its series, so a small body could otherwise fill a disk."""
_MAX_POINT_BYTES = 4_000_000
"""Of the rows of one point. The longest series fits several times."""
_SMALL_BODY_BYTES = 20_000
_ROW_OVERHEAD_BYTES = 60


@dataclass
class _Request:
    """Where the points of a request go, and what has become of them."""

    database: str
    policy: str
    min_copies: int
    total: int = 0
    acknowledged: int = 0
    failure: NotAcknowledged | None = None

    @property
    def must_be_repeated(self) -> bool:
        return self.failure is not None and self.failure.is_retryable


class BatchWriter:
    """Writes through one node. Belongs to one event loop."""

    def __init__(self, node: DatabaseNode) -> None:
        self._node = node
        # There are two queues, so that a few points never wait behind megabytes.
        self._small_bodies = ParserQueue()
        self._large_bodies = ParserQueue()

    async def write(
        self,
        database: str,
        policy: str,
        parse_body: Callable[[], Iterator[AnyPoint]],
        min_copies: int,
        body_bytes: int = MAX_ROWS_BYTES,
        has_left: Callable[[], bool] = lambda: False,
    ) -> None:
        """``parse_body`` returns the same points at each call. Raises its errors, and those of `DatabaseNode.write`.

        Raises `NodeBusy` if the body has waited too long; nothing is stored then.
        ``body_bytes`` chooses the queue. A body of unknown size counts as large.
        ``has_left``: whether the client has disconnected. A body that still waits is dropped then.
        """
        await self._check_policy_exists(database, policy)
        queue = self._small_bodies if body_bytes <= _SMALL_BODY_BYTES else self._large_bodies
        request = _Request(database, policy, min_copies)
        batches = _split(parse_body())
        async with queue.next_batch(batches, Newcomer(time.monotonic(), has_left)) as first:
            request.total = len(first.points)
            if first.is_last:
                await self._write_batch(request, first)
        if not first.is_last:
            request.total += await _count_points(queue, batches)
            await self._write_batches(request, queue, _split(parse_body()))
        if request.failure is not None:
            raise _for_whole_request(request.failure, request.total - request.acknowledged, request.total)

    async def _check_policy_exists(self, database: str, policy: str) -> None:
        """Raises `NotFound`. Clients discard their points then, so the cache alone must not decide."""
        store = self._node.store
        try:
            store.latest().policy(database, policy)
        except NotFound:
            snapshot = await run_in_daemon_thread(store.read_consistent)
            snapshot.policy(database, policy)

    async def _write_batches(self, request: _Request, queue: ParserQueue, batches: Iterator[Batch]) -> None:
        """Points that are refused, for example because they have expired, do not keep the others from being stored."""
        while not request.must_be_repeated:
            async with queue.next_batch(batches) as batch:
                await self._write_batch(request, batch)
            if batch.is_last:
                return

    async def _write_batch(self, request: _Request, batch: Batch) -> None:
        points = batch.points
        if not points:
            return
        try:
            await self._node.write_async(request.database, points, policy=request.policy, min_copies=request.min_copies)
            request.acknowledged += len(points)
        except NotAcknowledged as error:
            request.acknowledged += len(points) - len(error.points)
            request.failure = error


async def _count_points(queue: ParserQueue, batches: Iterator[Batch]) -> int:
    """Parses all remaining batches, and keeps none."""
    count = 0
    while True:
        async with queue.next_batch(batches) as batch:
            count += len(batch.points)
        if batch.is_last:
            return count


def _split(points: Iterable[AnyPoint]) -> Iterator[Batch]:
    """Raises `PointsRefused` if the points have too many rows."""
    batch: list[AnyPoint] = []
    batch_size, total_size = 0, 0
    for point, point_size in _limit_point_size(points):
        batch.append(point)
        batch_size += point_size
        total_size += point_size
        if total_size > MAX_ROWS_BYTES:
            raise PointsRefused(
                "the write has too many fields for the length of its series",
                rule=f"each field is stored with its series, and one write stores at most {MAX_ROWS_BYTES:,} bytes",
                remedy="split it, or use shorter tags",
            )
        if batch_size >= BATCH_BYTES or len(batch) >= BATCH_POINTS:
            yield Batch(batch, batch_size, is_last=False)
            batch, batch_size = [], 0
    yield Batch(batch, batch_size, is_last=True)


def _limit_point_size(points: Iterable[AnyPoint]) -> Iterator[tuple[AnyPoint, int]]:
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


def _estimate_row(point: AnyPoint) -> int:
    """About how many bytes each row of the point adds to its field."""
    if isinstance(point, KeyedPoint):
        return len(point.series) + _ROW_OVERHEAD_BYTES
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
