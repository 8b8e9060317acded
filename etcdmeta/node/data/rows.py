"""Points, which are written, and rows, which are stored and read. Each field of a point becomes one row."""

from __future__ import annotations

import zlib
from collections.abc import Mapping, Sequence
from typing import NamedTuple, TypeAlias

from etcdmeta.model.times import MIN_TIME


class DataPoint(NamedTuple):
    """What `DatabaseNode.write` takes. No name is escaped.

    - ``time``: nanoseconds since 1970.
    - ``fields``: the values by name. A value is any text; the node does not look into it.
    - ``version``: of two values with the same time, series and field, the one with the greater version stays. By
      default it is automatic: the time in nanoseconds, or more if an earlier write has more. So the later write wins.
    """

    time: int
    measurement: str
    tags: Mapping[str, str]
    fields: Mapping[str, str]
    version: int | None = None


class KeyedPoint(NamedTuple):
    """A `DataPoint` that brings its series key, so that a parser need not take the tags apart.

    ``series`` is what `series_key` returns, as text, and what a `Row` has: ``cpu,host=a,region=west``. The node refuses
    a key whose tags are unsorted, repeated, empty or not escaped.
    """

    time: int
    series: str
    fields: Mapping[str, str]
    version: int | None = None


AnyPoint: TypeAlias = DataPoint | KeyedPoint


class RowKey(NamedTuple):
    """Identifies a row. Keys are ordered like tuples. Texts are ordered by their code points, or their UTF-8 bytes."""

    time: int
    series: str
    field: str


class Row(NamedTuple):
    """One field of one point. ``time`` and ``version`` are signed integers of 64 bits.

    - ``series``: the measurement and the sorted tags, as in InfluxDB's line protocol: ``cpu,host=a``.
    - ``checksum``: an unsigned integer of 32 bits, which the node sets before it stores the row. It checks it whenever
      the storage returns the row. None in a row that was stored without one, and in the rows of `DatabaseNode.read`.
    """

    time: int
    series: str
    field: str
    version: int
    value: str
    checksum: int | None = None

    @property
    def key(self) -> RowKey:
        return RowKey(self.time, self.series, self.field)


def compute_checksum(row: Row) -> int:
    """The CRC-32 of everything else in the row. Storages keep the result, so this must never change."""
    # A format string would give the name of an enum's member, where a storage keeps its text.
    return zlib.crc32("\0".join((str(row.time), row.series, row.field, str(row.version), row.value)).encode())


def is_intact(row: Row) -> bool:
    """Whether a row that a storage has returned matches its checksum. Without one, only its types can be checked."""
    try:
        checksum = compute_checksum(row)
    except (TypeError, UnicodeEncodeError):  # it has something else in place of a text
        return False
    has_numbers = type(row.time) is int and type(row.version) is int
    return has_numbers and (row.checksum is None or row.checksum == checksum)


def key_before(time: int) -> RowKey:
    """A key that precedes all rows with this time, because no series is empty."""
    return RowKey(time, "", "")


FIRST_KEY = key_before(MIN_TIME)


def find_misplaced(rows: Sequence[Row], after: RowKey, end: int) -> Row | None:
    """The first row that is outside of the range, or does not follow its predecessor. None if there is none."""
    previous: tuple[int, str, str] = after
    for row in rows:
        key = row.time, row.series, row.field
        if key <= previous or row.time >= end:
            return row
        previous = key
    return None
