"""`PointWriter`: checks points, gives them versions, and passes them to the router in batches."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from typing import NamedTuple

from etcdmeta.errors import EtcdMetaError, InvalidInput, NotAcknowledged, NotFound, PointsRefused
from etcdmeta.model.routing import series_key
from etcdmeta.model.times import MAX_TIME, MIN_TIME
from etcdmeta.node.rows import DataPoint, Row
from etcdmeta.replication import AsyncRouter

BATCH_BYTES = 1_000_000
"""Of rows on the wire. A busy owner shows that it works by storing a batch at least every ``send_timeout``."""
MAX_POINT_BYTES = 64_000_000
"""Of the texts in a point's rows. Even if JSON must escape each character, they stay below the limit of the wire."""
_ROW_OVERHEAD_BYTES = 60
_BATCH_THREADS = 2
"""One large call must not hold up the small ones. More would only take the interpreter lock from the storage."""


class PointPart(NamedTuple):
    """A point, or some of the fields of one that is larger than a batch. ``position``: of the point in its call."""

    time: int
    measurement: str
    tags: Mapping[str, str]
    series: str
    version: int
    fields: Mapping[str, str]
    position: int


def make_rows(parts: Sequence[PointPart]) -> list[Row]:
    return [Row(p.time, p.series, field, p.version, value) for p in parts for field, value in p.fields.items()]


class PointWriter:
    """Belongs to one event loop."""

    def __init__(self, router: AsyncRouter[PointPart]) -> None:
        self._router = router
        self._next_version = 0
        # The loop's default threads may all be inside `DatabaseNode.write`, and waiting for this work.
        self._threads = ThreadPoolExecutor(_BATCH_THREADS, thread_name_prefix="etcdmeta-batches")

    def close(self) -> None:
        self._threads.shutdown(wait=False)

    async def write(
        self, database: str, policy: str, points: Sequence[DataPoint], min_copies: int, timeout: float
    ) -> None:
        """See `DatabaseNode.write`."""
        first_version = self._reserve_versions(len(points))
        # In a thread, because the event loop must keep answering other nodes, or they mark this one.
        batches = await asyncio.wrap_future(self._threads.submit(make_batches, points, first_version))
        causes: dict[int, EtcdMetaError] = {}
        for done, batch in enumerate(batches, 1):
            try:
                await self._router.write(database, policy, batch, min_copies=min_copies, timeout=timeout)
            except NotAcknowledged as error:
                causes |= {part.position: cause for parts, cause in error.failures for part in parts}
                if error.is_retryable:  # each further batch would use up its timeout, too
                    cause = next(cause for _, cause in error.failures if not isinstance(cause, InvalidInput | NotFound))
                    causes = {part.position: cause for rest in batches[done:] for part in rest} | causes
                    break
        if causes:
            raise _not_acknowledged(points, causes) from causes[min(causes)]

    def _reserve_versions(self, count: int) -> int:
        """Returns the first. They increase from point to point, also if the clock is set back while the node runs."""
        first = max(self._next_version, time.time_ns())
        self._next_version = first + count
        return first


def make_batches(points: Sequence[DataPoint], first_version: int) -> list[list[PointPart]]:
    """Raises `PointsRefused` for the first invalid point, before anything is sent."""
    batches, size = [list[PointPart]()], 0
    series_keys: dict[tuple[str, ...], str] = {}
    for position, point in enumerate(points):
        _check_point(point, position + 1)
        names = point.measurement, *point.tags, *point.tags.values()
        series = series_keys.get(names)
        if series is None:
            series = series_keys[names] = series_key(point.measurement, point.tags).decode()
        version = first_version + position if point.version is None else point.version
        for fields, part_size in _split_fields(point.fields, len(series) + _ROW_OVERHEAD_BYTES):
            if size >= BATCH_BYTES:
                batches.append([])
                size = 0
            batches[-1].append(PointPart(point.time, point.measurement, point.tags, series, version, fields, position))
            size += part_size
    return batches


def _split_fields(fields: Mapping[str, str], row_bytes: int) -> Iterator[tuple[Mapping[str, str], int]]:
    """Yields fields that fit into about one batch, with their size. Each row repeats the series: ``row_bytes``."""
    total = row_bytes * len(fields) + sum(map(len, fields)) + sum(map(len, fields.values()))
    if total <= BATCH_BYTES:
        yield fields, total
        return
    part: dict[str, str] = {}
    size = 0
    for name, value in fields.items():
        if size >= BATCH_BYTES:
            yield part, size
            part, size = {}, 0
        part[name] = value
        size += row_bytes + len(name) + len(value)
    yield part, size


def _check_point(point: DataPoint, number: int) -> None:
    def refusal(problem: str, rule: str, remedy: str) -> PointsRefused:
        return PointsRefused(f"point {number} {problem}", value=number, rule=rule, remedy=remedy)

    if not isinstance(point, DataPoint):
        raise refusal(f"has the type {type(point).__name__}", "each point is a DataPoint", "pass a list of them")
    try:
        series_size = len("".join((point.measurement, *point.tags, *point.tags.values())).encode())
        fields_size = len("".join((*point.fields, *point.fields.values())).encode())
    except (TypeError, AttributeError, UnicodeEncodeError):
        rule = "tags and fields are mappings, and all names and values are strings of valid Unicode"
        raise refusal("has a name or value that is not text", rule, "convert it, for example with str()") from None
    if not point.measurement or not point.fields:
        raise refusal("has no measurement or no field", "a point needs both", "add it, or leave out the point")
    size = series_size * len(point.fields) + fields_size
    if size > MAX_POINT_BYTES:
        rule = f"at most {MAX_POINT_BYTES:,}; the measurement and the tags count once for each field"
        raise refusal(f"has {size:,} bytes", rule, "split it into several points, or shorten its tags")
    if type(point.time) is not int or not MIN_TIME <= point.time < MAX_TIME:
        rule = "a time is an integer of nanoseconds since 1970, between the years 1677 and 2262"
        raise refusal(f"has the time {point.time!r}", rule, "use time.time_ns(), or check the unit")
    if point.version is not None and (type(point.version) is not int or not -(2**63) <= point.version < 2**63):
        rule = "a version is a signed integer of 64 bits"
        raise refusal(f"has the version {point.version!r}", rule, "leave it out to use the node's clock")


def _not_acknowledged(points: Sequence[DataPoint], causes: Mapping[int, EtcdMetaError]) -> NotAcknowledged:
    """The error for the caller's own points. ``causes``: by their positions."""
    failures: dict[EtcdMetaError, list[DataPoint]] = {}
    for position in sorted(causes):
        failures.setdefault(causes[position], []).append(points[position])
    return NotAcknowledged.from_failures([(failed, cause) for cause, failed in failures.items()], len(points))
