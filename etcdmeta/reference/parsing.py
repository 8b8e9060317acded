"""Turns the body of a write into a table of points: `simple_lines` reads most lines, and `line_protocol` the others.

It works on one piece of the body at a time, because both parsers need many times the memory of their text.
"""

from collections.abc import Iterable, Iterator, Sequence
from itertools import islice

import pyarrow as pa
import pyarrow.compute as pc

from etcdmeta.errors import MessageTooLarge
from etcdmeta.model.routing import series_key
from etcdmeta.node import DataPoint, KeyedPoint
from etcdmeta.node.data.batches import int64
from etcdmeta.node.data.points import MAX_POINT_BYTES, convert_points
from etcdmeta.reference.line_protocol import (
    ROW_OVERHEAD_BYTES,
    ROWS_RULE,
    BadLines,
    PlainParser,
    TimeScale,
    find_rows_limit,
)
from etcdmeta.reference.simple_lines import PARSED_SCHEMA, SimpleLines, parse_few_simple_lines, parse_simple_lines

_PIECE_BYTES = 2_000_000
"""The usual request of 5,000 lines is one piece."""
_PIECE_LINES = 30_000
"""While it is parsed, even a tiny line takes some hundred bytes."""
_SAMPLE_BYTES = 10_000
_LARGE_BODY_BYTES = 4_000_000
_SMALL_PIECE_BYTES = 500_000
"""For a large body, whose points need most of the memory that there is."""
_MIN_FAST_BYTES = 4000
"""The plain parser has read a shorter text before Arrow has compiled its pattern."""
_MAX_PLAIN_FIELDS = 10_000
"""So many exist as Python objects at a time."""
_MAX_SHORT_LINES = 30


def is_short(body: bytes) -> bool:
    """Whether parsing the body takes about as long as receiving it, so that an event loop may do that itself."""
    return len(body) < _MIN_FAST_BYTES and body.count(b"\n") <= _MAX_SHORT_LINES


def parse_short(body: bytes, scale: TimeScale, bad_lines: BadLines) -> list[KeyedPoint]:
    """Returns objects, because a node converts those of many requests together. Raises `PointsRefused`."""
    simple = parse_few_simple_lines(body, scale)
    return simple or list(_add_keys(PlainParser(body, scale, bad_lines).read_points(0, len(body))))


def parse_pieces(body: bytes, scale: TimeScale, bad_lines: BadLines) -> Iterator[pa.RecordBatch]:
    """Yields the points of the valid lines, in their order. The iteration blocks, and can yield empty pieces.

    It raises `PointsRefused` if the body as a whole is not line protocol, and
    `MessageTooLarge` for valid lines that could be stored in smaller requests.
    """
    pieces = _read_pieces(body, scale, bad_lines)
    limit = find_rows_limit(body)
    # To count the rows of a single line would take nearly as long as to parse it.
    most_rows_bytes = len(body) * (len(body) + ROW_OVERHEAD_BYTES)
    return pieces if most_rows_bytes <= limit else _limit_rows(pieces, limit)


def _limit_rows(pieces: Iterable[pa.RecordBatch], limit: int) -> Iterator[pa.RecordBatch]:
    rows_bytes = 0
    for points in pieces:
        rows_bytes += _count_rows_bytes(points)
        if rows_bytes > limit:
            raise MessageTooLarge(
                "the write has too many fields for the length of its series",
                value=rows_bytes,
                rule=ROWS_RULE,
                remedy="split it, or use shorter tags",
            )
        yield points


def join_pieces(pieces: Sequence[pa.RecordBatch]) -> pa.Table:
    return pa.Table.from_batches(filter(None, pieces), PARSED_SCHEMA)


def _count_rows_bytes(points: pa.RecordBatch) -> int:
    series, offsets = points["series"], points["fields"].offsets
    row_bytes = pc.add(pc.binary_length(series.dictionary), int64(ROW_OVERHEAD_BYTES)).take(series.indices)
    total: int = pc.sum(pc.multiply(row_bytes, pc.subtract(offsets[1:], offsets[:-1])), min_count=0).as_py()
    return total


def _read_pieces(body: bytes, scale: TimeScale, bad_lines: BadLines) -> Iterator[pa.RecordBatch]:
    plain = PlainParser(body, scale, bad_lines)
    is_large = len(body) > _LARGE_BODY_BYTES
    piece_bytes = _SMALL_PIECE_BYTES if is_large else _PIECE_BYTES
    start = 0
    while start < len(body):
        if is_large:  # Arrow would keep the memory of the previous write beside that of this one.
            pa.default_memory_pool().release_unused()
        end = _find_piece_end(body, start, start + min(piece_bytes, _estimate_bytes_of_most_lines(body, start)))
        suits_arrow = _MIN_FAST_BYTES <= end - start <= piece_bytes
        simple = parse_simple_lines(body, start, end, scale) if suits_arrow else None
        points = None if simple is None else _fill_gaps(simple, plain, start)
        if simple is not None and points is not None:
            yield points
            start = simple.ends[-1].as_py()
        # The last of the remaining lines can have a string that goes on behind the piece.
        yield from _convert(_add_keys(plain.read_points(start, end)))
        start = plain.position
        if bad_lines.count:  # Even a body without any points must give way to others.
            yield pa.RecordBatch.from_pylist([], PARSED_SCHEMA)


def _estimate_bytes_of_most_lines(body: bytes, start: int) -> int:
    sampled_lines = body.count(b"\n", start, start + _SAMPLE_BYTES)
    return _PIECE_LINES * _SAMPLE_BYTES // max(1, sampled_lines)


def _find_piece_end(body: bytes, start: int, limit: int) -> int:
    """A piece has whole lines. A line that is longer than a piece stands alone."""
    if limit >= len(body):
        return len(body)
    line_end = body.rfind(b"\n", start, limit)
    if line_end < 0:
        line_end = body.find(b"\n", limit)
    return len(body) if line_end < 0 else line_end + 1


class _LineInString(Exception):
    """A line that has looked simple is a part of a string."""


def _fill_gaps(simple: SimpleLines, plain: PlainParser, start: int) -> pa.RecordBatch | None:
    """All points from ``start`` up to the last simple line. None if the plain parser must read all those lines."""
    previous_ends = pa.concat_arrays([pa.array([start], pa.int64()), simple.ends[:-1]])
    follows_gap = pc.not_equal(previous_ends, simple.starts)
    gap_starts, gap_ends = previous_ends.filter(follows_gap), simple.starts.filter(follows_gap)
    positions: list[int] = []

    def read_gaps() -> Iterator[KeyedPoint]:
        for gap_start, gap_end in zip(gap_starts.to_pylist(), gap_ends.to_pylist(), strict=True):
            for point in _add_keys(plain.read_points(gap_start, gap_end)):
                positions.append(gap_start)
                yield point
            if plain.position > gap_end:
                raise _LineInString

    try:
        others = list(_convert(read_gaps()))
    except _LineInString:
        return None
    if not others:
        return simple.points
    # The sort is stable, so the points of one gap keep their order.
    order = pc.sort_indices(pa.concat_arrays([simple.starts, pa.array(positions, pa.int64())]))
    return pa.concat_batches([simple.points, *others]).take(order)


def _add_keys(points: Iterable[DataPoint]) -> Iterator[KeyedPoint]:
    """A point that the node would refuse as too large becomes several."""
    for point in points:
        key = series_key(point.measurement, point.tags)
        max_fields = MAX_POINT_BYTES // 2 // len(key)  # The other half has room for the fields of a whole body.
        series, remaining = key.decode(), iter(point.fields.items())
        while fields := dict(islice(remaining, max_fields)):
            yield KeyedPoint(point.time, series, fields)


def _convert(points: Iterable[KeyedPoint]) -> Iterator[pa.RecordBatch]:
    waiting: list[KeyedPoint] = []
    fields = 0
    for point in points:
        waiting.append(point)
        fields += len(point.fields)
        if fields >= _MAX_PLAIN_FIELDS:
            yield convert_points(waiting).select(PARSED_SCHEMA.names)
            waiting, fields = [], 0
    if waiting:
        yield convert_points(waiting).select(PARSED_SCHEMA.names)
