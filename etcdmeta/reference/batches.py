"""`BatchWriter`: passes the points of requests to the node, in little memory and few threads.

As Python objects, points need up to a hundred times the memory of their lines. So a body waits unparsed until there is
room for its points. A large one is parsed twice, one batch at a time: first to check it, because a malformed line must
store nothing, and then to write it.
"""

import asyncio
from collections import deque
from collections.abc import AsyncIterator, Callable, Iterable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass
from itertools import islice
from typing import NamedTuple

from etcdmeta.agent.threads import run_in_daemon_thread
from etcdmeta.errors import InvalidTime, NodeBusy, NotAcknowledged, NotFound, PointsRefused
from etcdmeta.node import DatabaseNode, DataPoint
from etcdmeta.replication.backlog import MAX_WAIT_SECONDS

BATCH_BYTES = 5_000_000
"""Of rows, as `_estimate_row` counts them. The usual request of 5,000 lines fits, also with ten fields in each."""
BATCH_POINTS = 12_000
"""A point needs much more memory than a further field."""
MAX_ROWS_BYTES = 250_000_000
"""Of one request. Each row repeats its series, so a small body could otherwise fill a disk."""
_MAX_POINT_BYTES = 4_000_000
"""Of the rows of one point. The longest series fits several times."""
_MAX_PARSED_BYTES = 500_000
"""Of the rows that a queue has parsed, and that are still in use.

More would only wait at the owners, and delay the mark of a dead one: a peer must have stored the same rows first.
"""
_MIN_PARSED_BATCHES = 3
"""So many may be in use whatever their size, so that the node parses while it waits for disks."""
_MAX_AHEAD_AFTER_WAIT = 3
"""A request that is so close to its turn is not refused. So a few clients with very large bodies are all served."""
_SMALL_BODY_BYTES = 20_000
_ROW_OVERHEAD_BYTES = 60


class _Batch(NamedTuple):
    """Only the last one can be empty. ``size``: of its rows."""

    points: list[DataPoint]
    size: int
    is_last: bool


class _ParserQueue:
    """Parses one batch at a time, in the order of the calls. Belongs to one event loop.

    It parses in a thread, because the event loop must keep answering other nodes. More threads would not be faster:
    they would only take turns with the interpreter lock, and leave less of it for the event loop and the storage.
    """

    def __init__(self) -> None:
        self._thread = ThreadPoolExecutor(1, thread_name_prefix="etcdmeta-parser")
        self._line: deque[asyncio.Event] = deque()
        """The first one has the turn, and its event is set."""
        self._parsed_bytes = 0
        self._parsed_batches = 0
        self._batch_was_released = asyncio.Event()

    @asynccontextmanager
    async def next_batch(self, batches: Iterator[_Batch], *, may_refuse: bool = False) -> AsyncIterator[_Batch]:
        """Waits for room first. The batch is emptied after the block. ``may_refuse``: it may raise `NodeBusy`."""
        async with self._take_turn(may_refuse=may_refuse):
            while self._parsed_bytes >= _MAX_PARSED_BYTES and self._parsed_batches >= _MIN_PARSED_BATCHES:
                self._batch_was_released.clear()
                await self._batch_was_released.wait()
            batch = await asyncio.wrap_future(self._thread.submit(next, batches))
            self._parsed_bytes += batch.size
            self._parsed_batches += 1
        try:
            yield batch
        finally:
            batch.points.clear()  # the caller and the iterator still refer to it while they wait for their next turn
            self._parsed_bytes -= batch.size
            self._parsed_batches -= 1
            self._batch_was_released.set()

    @asynccontextmanager
    async def _take_turn(self, *, may_refuse: bool) -> AsyncIterator[None]:
        turn = asyncio.Event()
        self._line.append(turn)
        self._line[0].set()
        try:
            if may_refuse:
                await self._require_turn_soon(turn)
            await turn.wait()
            yield
        finally:
            self._line.remove(turn)
            if self._line:
                self._line[0].set()

    async def _require_turn_soon(self, turn: asyncio.Event) -> None:
        """The node admits a whole burst, because it cannot know yet how long these requests will take."""
        with suppress(TimeoutError):
            async with asyncio.timeout(MAX_WAIT_SECONDS):
                await turn.wait()
        ahead = self._line.index(turn)
        if ahead > _MAX_AHEAD_AFTER_WAIT:
            raise NodeBusy(
                f"the node is busy: after {MAX_WAIT_SECONDS:g} s, {ahead:,} writes are still ahead of this one",
                value=ahead,
                rule="a node takes only as many writes as it can store in time",
                remedy="write the points again in a second; if this lasts, see `etcdmeta help stress`",
            )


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
        self._small_bodies = _ParserQueue()
        self._large_bodies = _ParserQueue()

    async def write(
        self,
        database: str,
        policy: str,
        parse_body: Callable[[], Iterator[DataPoint]],
        min_copies: int,
        body_bytes: int = MAX_ROWS_BYTES,
    ) -> None:
        """``parse_body`` returns the same points at each call. Raises its errors, and those of `DatabaseNode.write`.

        Raises `NodeBusy` if the body has waited too long; nothing is stored then.
        ``body_bytes`` chooses the queue. A body of unknown size counts as large.
        """
        await self._check_policy_exists(database, policy)
        queue = self._small_bodies if body_bytes <= _SMALL_BODY_BYTES else self._large_bodies
        request = _Request(database, policy, min_copies)
        batches = _split(parse_body())
        # Only now does a refusal waste no work.
        async with queue.next_batch(batches, may_refuse=True) as first:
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

    async def _write_batches(self, request: _Request, queue: _ParserQueue, batches: Iterator[_Batch]) -> None:
        """Points that are refused, for example because they have expired, do not keep the others from being stored."""
        while not request.must_be_repeated:
            async with queue.next_batch(batches) as batch:
                await self._write_batch(request, batch)
            if batch.is_last:
                return

    async def _write_batch(self, request: _Request, batch: _Batch) -> None:
        points = batch.points
        if not points:
            return
        try:
            await self._node.write_async(request.database, points, policy=request.policy, min_copies=request.min_copies)
            request.acknowledged += len(points)
        except NotAcknowledged as error:
            request.acknowledged += len(points) - len(error.points)
            request.failure = error


async def _count_points(queue: _ParserQueue, batches: Iterator[_Batch]) -> int:
    """Parses all remaining batches, and keeps none."""
    count = 0
    while True:
        async with queue.next_batch(batches) as batch:
            count += len(batch.points)
        if batch.is_last:
            return count


def _split(points: Iterable[DataPoint]) -> Iterator[_Batch]:
    """Raises `PointsRefused` if the points have too many rows."""
    batch: list[DataPoint] = []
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
            yield _Batch(batch, batch_size, is_last=False)
            batch, batch_size = [], 0
    yield _Batch(batch, batch_size, is_last=True)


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
