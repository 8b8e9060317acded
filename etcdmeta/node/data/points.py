"""Points as Arrow record batches. Whatever a program writes is brought into this form first."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from functools import partial
from itertools import accumulate, chain, islice
from typing import NamedTuple

import pyarrow as pa

from etcdmeta.errors import PointsRefused
from etcdmeta.model.routing import is_series_key, reads_back, series_key, split_series_key
from etcdmeta.model.times import MAX_TIME, MIN_TIME
from etcdmeta.node.data.batches import NAMES
from etcdmeta.node.data.rows import AnyPoint, DataPoint, KeyedPoint

POINT_SCHEMA = pa.schema(
    {"time": pa.int64(), "series": NAMES, "fields": pa.map_(pa.string(), pa.string()), "version": pa.int64()}
)
"""The columns of `KeyedPoint`. A version that is null stands for the node's time."""

MAX_POINT_BYTES = 64_000_000
"""Of the texts in a point's rows. Even if JSON must escape each character, they stay below the limit of the wire."""
_PIECE_BYTES = 32_000_000
_TINY_TEXTS = 200
_TINY_CHARACTERS = 10_000
_EXCERPT_CHARACTERS = 200
_BACKSLASH = ord("\\")


class PointSource(NamedTuple):
    """The points of one write.

    ``read`` yields them in pieces with `POINT_SCHEMA`, which may block, and raise `PointsRefused`. Only a version may
    be null. A point has no field twice, and one without fields stores nothing.

    ``total`` is the number of points. It is None for a stream, which can be read only once. ``count_taken`` then
    says how many points the stream has given away, which may be more than the pieces so far have.

    If the source ``is_tiny``, reading it takes less time than passing that work to a thread.
    """

    read: Callable[[], Iterator[pa.RecordBatch]]
    total: int | None
    count_taken: Callable[[], int] = lambda: 0
    is_tiny: Callable[[], bool] = lambda: False


def open_points(points: Sequence[AnyPoint]) -> PointSource:
    pieces: list[pa.RecordBatch] = []

    def read() -> Iterator[pa.RecordBatch]:
        # The pieces are kept, because they need far less memory than the objects, and much time to build.
        if not pieces:
            pieces.extend(list(map(convert_points, _check_points(points))))
        yield from pieces

    return PointSource(read, len(points), is_tiny=partial(_are_tiny, points))


def _are_tiny(points: Sequence[AnyPoint]) -> bool:
    """Looks at few texts, however many there are."""
    texts = chain.from_iterable(map(_iterate_texts, points))
    try:
        sizes = list(map(len, islice(texts, _TINY_TEXTS)))
    except (TypeError, AttributeError):  # The check of the points explains it.
        return False
    return len(sizes) < _TINY_TEXTS and sum(sizes) < _TINY_CHARACTERS


def _iterate_texts(point: AnyPoint) -> Iterator[str]:
    fields = chain(point.fields, point.fields.values())
    if isinstance(point, KeyedPoint):
        return chain([point.series], fields)
    return chain([point.measurement], point.tags, point.tags.values(), fields)


def convert_points(points: Sequence[AnyPoint]) -> pa.RecordBatch:
    """The points must be valid."""
    # They are copied, or a caller that changes its points meanwhile could shift the fields of other callers' points.
    fields = [dict(point.fields) for point in points]
    columns = [
        pa.array([point.time for point in points], pa.int64()),
        pa.array(list(map(_find_series, points)), NAMES),
        pa.MapArray.from_arrays(
            pa.array(list(accumulate(map(len, fields), initial=0)), pa.int32()),
            pa.array(list(chain.from_iterable(fields)), pa.string()),
            pa.array([value for each in fields for value in each.values()], pa.string()),
        ),
        pa.array([point.version for point in points], pa.int64()),
    ]
    return pa.RecordBatch.from_arrays(columns, schema=POINT_SCHEMA)


def _find_series(point: AnyPoint) -> str:
    return point.series if isinstance(point, KeyedPoint) else series_key(point.measurement, point.tags).decode()


def _check_points(points: Sequence[AnyPoint]) -> Iterator[Sequence[AnyPoint]]:
    """Yields them in pieces, because a column of Arrow holds at most 2 GB of text."""
    start = size = 0
    for number, point in enumerate(points, 1):
        size += _check_point(point, number)
        if size >= _PIECE_BYTES or number == len(points):
            yield points[start:number]
            start, size = number, 0


def _check_point(point: AnyPoint, number: int) -> int:
    """Returns its size."""
    refusal = partial(refuse_point, number)
    if not isinstance(point, AnyPoint):
        rule = "each point is a DataPoint or a KeyedPoint"
        remedy = "pass a list of them, or pass a table to write_columns"
        raise refusal(f"has the type {type(point).__name__}", rule, remedy)
    try:
        if isinstance(point, KeyedPoint):
            has_measurement = bool(point.series)
            names = str.encode(point.series)
        else:
            has_measurement = bool(point.measurement)
            names = "".join((point.measurement, *point.tags, *point.tags.values())).encode()
        fields_size = len("".join((*point.fields, *point.fields.values())).encode())
    except (TypeError, AttributeError, UnicodeEncodeError):
        rule = "tags and fields are mappings, and all names and values are strings of valid Unicode"
        raise refusal("has a name or value that is not text", rule, "convert it, for example with str()") from None
    if not has_measurement or not point.fields:
        raise refusal("has no measurement or no field", "a point needs both", "add it, or leave out the point")
    size = len(names) * len(point.fields) + fields_size
    if size > MAX_POINT_BYTES:
        rule = f"at most {MAX_POINT_BYTES:,}; the measurement and the tags count once for each field"
        raise refusal(f"has {size:,} bytes", rule, "split it into several points, or shorten its tags")
    if type(point.time) is not int or not MIN_TIME <= point.time < MAX_TIME:
        raise refuse_time(number, point.time)
    if point.version is not None and (type(point.version) is not int or not -(2**63) <= point.version < 2**63):
        rule = "a version is a signed integer of 64 bits"
        raise refusal(f"has the version {point.version!r}", rule, "leave it out to use the node's clock")
    if _BACKSLASH in names:
        _check_backslashes(point, number)
    return size


def _check_backslashes(point: AnyPoint, number: int) -> None:
    """Refuses a point whose key would be read as another series.

    All keys are checked again as columns. That check does not know the tags, and cannot be as strict.
    """
    if isinstance(point, KeyedPoint):
        if not is_series_key(point.series):
            raise refuse_series(number, point.series)
    elif not reads_back(point.measurement, point.tags):
        raise _refuse_ambiguous_series(number, point)


def _refuse_ambiguous_series(number: int, point: DataPoint) -> PointsRefused:
    given = repr((point.measurement, dict(point.tags)))[:_EXCERPT_CHARACTERS]
    read = repr(split_series_key(_find_series(point)))[:_EXCERPT_CHARACTERS]
    rule = "in a series key, a backslash at the end of a name must not look like the escape of the next comma or ="
    remedy = "remove that backslash, or put another character behind it"
    return refuse_point(number, f"has the series {given}, whose key would be read as {read}", rule, remedy)


def refuse_time(number: int, time: object) -> PointsRefused:
    rule = "a time is an integer of nanoseconds since 1970, between the years 1677 and 2262"
    return refuse_point(number, f"has the time {time!r}", rule, "use time.time_ns(), or check the unit")


def refuse_series(number: int, series: str) -> PointsRefused:
    """With a second spelling, a series would have its rows twice, and perhaps in two shards."""
    rule = "a series key has its escapes, and its tags are sorted, not repeated and not empty"
    remedy = "pass a DataPoint, or a table with a column for each tag: then the node builds the key"
    return refuse_point(number, f"has the series {series[:_EXCERPT_CHARACTERS]!r}", rule, remedy)


def refuse_point(number: int, problem: str, rule: str, remedy: str) -> PointsRefused:
    """``number`` counts from 1."""
    return PointsRefused(f"point {number} {problem}", value=number, rule=rule, remedy=remedy)
