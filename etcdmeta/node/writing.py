"""`PointWriter`: checks points, gives them versions, and passes them to the router in batches."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from operator import attrgetter
from typing import NamedTuple

from etcdmeta.errors import EtcdMetaError, InvalidInput, NotAcknowledged, NotFound, PointsRefused
from etcdmeta.model.routing import is_series_key, series_key, to_series_hash
from etcdmeta.model.times import MAX_TIME, MIN_TIME
from etcdmeta.node.rows import AnyPoint, KeyedPoint, Row
from etcdmeta.node.versions import Versions
from etcdmeta.replication import AsyncRouter

BATCH_BYTES = 1_000_000
"""Of rows on the wire. A busy owner shows that it works by storing a batch at least every ``send_timeout``."""
MAX_POINT_BYTES = 64_000_000
"""Of the texts in a point's rows. Even if JSON must escape each character, they stay below the limit of the wire."""
_ROW_OVERHEAD_BYTES = 60
_EXCERPT_CHARACTERS = 200
_BATCH_THREADS = 2
"""One large call must not hold up the small ones. More would only take the interpreter lock from the storage."""


class PointPart(NamedTuple):
    """A point, or some of the fields of one that is larger than a batch. ``position``: of the point in its call."""

    time: int
    series: str
    series_hash: int
    version: int
    fields: Mapping[str, str]
    position: int


def make_rows(parts: Sequence[PointPart]) -> list[Row]:
    return [Row(p.time, p.series, field, p.version, value) for p in parts for field, value in p.fields.items()]


class PointWriter:
    """Belongs to one event loop."""

    def __init__(self, router: AsyncRouter[PointPart], now: Callable[[], int]) -> None:
        self._router = router
        self._versions = Versions(now)
        # The loop's default threads may all be inside `DatabaseNode.write`, and waiting for this work.
        self._threads = ThreadPoolExecutor(_BATCH_THREADS, thread_name_prefix="etcdmeta-batches")

    def close(self) -> None:
        self._threads.shutdown(wait=False)

    async def write(
        self, database: str, policy: str, points: Sequence[AnyPoint], min_copies: int, timeout: float
    ) -> None:
        """See `DatabaseNode.write`."""
        first_version = self._versions.reserve(len(points))
        # In a thread, because the event loop must keep answering other nodes, or they mark this one.
        batches = await asyncio.wrap_future(self._threads.submit(make_batches, points, first_version))
        causes: dict[int, EtcdMetaError] = {}
        for done, batch in enumerate(batches, 1):
            try:
                await self._router.write(
                    database, policy, batch, min_copies=min_copies, timeout=timeout, series=attrgetter("series_hash")
                )
            except NotAcknowledged as error:
                causes |= {part.position: cause for parts, cause in error.failures for part in parts}
                if error.is_retryable:  # each further batch would use up its timeout, too
                    cause = next(cause for _, cause in error.failures if not isinstance(cause, InvalidInput | NotFound))
                    causes = {part.position: cause for rest in batches[done:] for part in rest} | causes
                    break
        if causes:
            raise _not_acknowledged(points, causes) from causes[min(causes)]


def make_batches(points: Sequence[AnyPoint], first_version: int) -> list[list[PointPart]]:
    """Raises `PointsRefused` for the first invalid point, before anything is sent."""
    batches, size = [list[PointPart]()], 0
    # The hashes are computed here, so that the router does not need the event loop's time for them.
    hashes: dict[str, int] = {}
    for position, point in enumerate(points):
        _check_point(point, position + 1)
        series = point.series if isinstance(point, KeyedPoint) else series_key(point.measurement, point.tags).decode()
        series_hash = hashes.get(series)
        if series_hash is None:
            if isinstance(point, KeyedPoint):
                _check_key(series, position + 1)
            series_hash = hashes[series] = to_series_hash(series)
        version = first_version + position if point.version is None else point.version
        for fields, part_size in _split_fields(point.fields, len(series) + _ROW_OVERHEAD_BYTES):
            if size >= BATCH_BYTES:
                batches.append([])
                size = 0
            batches[-1].append(PointPart(point.time, series, series_hash, version, fields, position))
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


def _check_point(point: AnyPoint, number: int) -> None:
    if not isinstance(point, AnyPoint):
        rule = "each point is a DataPoint or a KeyedPoint"
        raise _refusal(number, f"has the type {type(point).__name__}", rule, "pass a list of them")
    try:
        if isinstance(point, KeyedPoint):
            has_measurement = bool(point.series)
            series_size = len(str.encode(point.series))
        else:
            has_measurement = bool(point.measurement)
            series_size = len("".join((point.measurement, *point.tags, *point.tags.values())).encode())
        fields_size = len("".join((*point.fields, *point.fields.values())).encode())
    except (TypeError, AttributeError, UnicodeEncodeError):
        rule = "tags and fields are mappings, and all names and values are strings of valid Unicode"
        remedy = "convert it, for example with str()"
        raise _refusal(number, "has a name or value that is not text", rule, remedy) from None
    if not has_measurement or not point.fields:
        raise _refusal(number, "has no measurement or no field", "a point needs both", "add it, or leave out the point")
    size = series_size * len(point.fields) + fields_size
    if size > MAX_POINT_BYTES:
        rule = f"at most {MAX_POINT_BYTES:,}; the measurement and the tags count once for each field"
        raise _refusal(number, f"has {size:,} bytes", rule, "split it into several points, or shorten its tags")
    if type(point.time) is not int or not MIN_TIME <= point.time < MAX_TIME:
        rule = "a time is an integer of nanoseconds since 1970, between the years 1677 and 2262"
        raise _refusal(number, f"has the time {point.time!r}", rule, "use time.time_ns(), or check the unit")
    if point.version is not None and (type(point.version) is not int or not -(2**63) <= point.version < 2**63):
        rule = "a version is a signed integer of 64 bits"
        raise _refusal(number, f"has the version {point.version!r}", rule, "leave it out to use the node's clock")


def _check_key(series: str, number: int) -> None:
    """With a second spelling, a series would have its rows twice, and perhaps in two shards."""
    if not is_series_key(series):
        rule = "a series key has its escapes, and its tags are sorted, not repeated and not empty"
        remedy = "pass a DataPoint, whose key the node builds"
        raise _refusal(number, f"has the series {series[:_EXCERPT_CHARACTERS]!r}", rule, remedy)


def _refusal(number: int, problem: str, rule: str, remedy: str) -> PointsRefused:
    return PointsRefused(f"point {number} {problem}", value=number, rule=rule, remedy=remedy)


def _not_acknowledged(points: Sequence[AnyPoint], causes: Mapping[int, EtcdMetaError]) -> NotAcknowledged:
    """The error for the caller's own points. ``causes``: by their positions."""
    failures: dict[EtcdMetaError, list[AnyPoint]] = {}
    for position in sorted(causes):
        failures.setdefault(causes[position], []).append(points[position])
    return NotAcknowledged.from_failures([(failed, cause) for cause, failed in failures.items()], len(points))
