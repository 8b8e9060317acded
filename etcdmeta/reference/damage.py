"""Recognises damage in a shard's SQLite file, where the node's own checks cannot see it."""

import errno
import os
import sqlite3
from collections.abc import Sequence
from pathlib import Path

from etcdmeta.errors import ShardDamaged
from etcdmeta.node import Row, RowKey
from etcdmeta.node.data.rows import is_intact
from etcdmeta.reference.schema import TIME_CHECK, ChecksumColumns

_NOT_DAMAGE = frozenset(
    {
        sqlite3.SQLITE_BUSY,
        sqlite3.SQLITE_LOCKED,
        sqlite3.SQLITE_PROTOCOL,
        sqlite3.SQLITE_FULL,
        sqlite3.SQLITE_NOMEM,
        sqlite3.SQLITE_TOOBIG,
        sqlite3.SQLITE_INTERRUPT,
    }
)
_DEPENDS_ON_FILE = frozenset({sqlite3.SQLITE_CANTOPEN, sqlite3.SQLITE_IOERR, sqlite3.SQLITE_PERM})
"""These also stand for a full disk, or too many open files."""
_FAILED_READS = frozenset({sqlite3.SQLITE_IOERR_READ, sqlite3.SQLITE_IOERR_SHORT_READ, sqlite3.SQLITE_IOERR_CORRUPTFS})
_LACK_OF_RESOURCES = frozenset({errno.EMFILE, errno.ENFILE, errno.ENOMEM})
_PRIMARY_CODE = 0xFF
_HEADER_BYTES = 100
_WRITE_VERSION_AT = 18
_NEWEST_WRITE_VERSION = 2

_NEIGHBOUR = """
    SELECT time, series, field, received, value, {checksum},
        {time_check} IS NULL OR ({time_check} - time % {prime}) % {prime} = 0, {is_foreign}
    FROM points
    WHERE (time, series, field) {operator} (?, ?, ?)
    ORDER BY time {order}, series {order}, field {order}
    LIMIT 1
"""
_STEP_BACK = """
    SELECT time, series, field FROM points
    WHERE (time, series, field) <= (?, ?, ?)
    ORDER BY time DESC, series DESC, field DESC
    LIMIT 1 OFFSET ?
"""
_FIND = "SELECT 1 FROM points WHERE (time, series, field) = (?, ?, ?)"


def explain_damage(error: Exception, path: Path) -> str:
    """What is wrong with the file, if the error of SQLite means damage. Otherwise empty."""
    if isinstance(error, sqlite3.ProgrammingError | sqlite3.DataError):
        return ""  # the fault is the caller's
    # An error without a code is Python's, about a text that is not UTF-8.
    code = getattr(error, "sqlite_errorcode", sqlite3.SQLITE_CORRUPT)
    primary = code & _PRIMARY_CODE
    if primary in _NOT_DAMAGE:
        return ""
    if code in _FAILED_READS:
        return "its file cannot be read"
    if primary in _DEPENDS_ON_FILE or primary == sqlite3.SQLITE_READONLY:
        return _try_to_read_header(path)
    return "its file is corrupt"


def _try_to_read_header(path: Path) -> str:
    try:
        with path.open("rb") as file:
            header = file.read(_HEADER_BYTES)
    except FileNotFoundError:
        return "its file is missing"
    except OSError as error:
        if error.errno is None or error.errno in _LACK_OF_RESOURCES:
            return ""
        return f"its file cannot be read ({os.strerror(error.errno).lower()})"
    # SQLite takes a file with this byte changed for one of a later version, and refuses to write it.
    is_foreign = len(header) == _HEADER_BYTES and header[_WRITE_VERSION_AT] > _NEWEST_WRITE_VERSION
    return "its file is corrupt" if is_foreign else ""


def check_neighbours(
    connection: sqlite3.Connection, columns: ChecksumColumns, after: RowKey, rows: Sequence[Row], *, is_last_page: bool
) -> None:
    """Raises `ShardDamaged` if the rows of a scan may be incomplete.

    A row whose key has changed can make a scan begin too late or end too early, and then the node never sees that row.
    But it lies directly before or behind the rows that were found. A neighbour whose time is right, and is another one
    than at the edge of the scan, cannot have misled it. One of another shard stands in the place of unknown rows.
    """
    _check_neighbour(connection, columns, after, "<=", "DESC")
    if is_last_page and (not rows or is_intact(rows[-1])):  # the node notices a changed row among these
        _check_neighbour(connection, columns, rows[-1].key if rows else after, ">", "ASC")


def check_place(connection: sqlite3.Connection, last: Row) -> None:
    """Raises `ShardDamaged` if a scan has ended in a block that is in the wrong place, such as one of another shard.

    Its rows can follow the earlier ones in order, and the next scan would skip all rows up to their keys. But a search
    for such a row leads to another block.
    """
    if is_intact(last) and connection.execute(_FIND, last.key).fetchone() is None:
        raise ShardDamaged(f"a row at the time {last.time} is in the wrong place")


def check_row_count(connection: sqlite3.Connection, after: RowKey, last: RowKey, count: int) -> None:
    """Raises `ShardDamaged` if more rows than ``count`` lie between these keys in the file.

    A scan passes over a misplaced block whose keys are too small, because they fail its condition. The rows that belong
    there would be missing unnoticed. On the way back, that block does not fail the condition.
    """
    before_first = connection.execute(_STEP_BACK, (*after, 0)).fetchone()
    if connection.execute(_STEP_BACK, (*last, count)).fetchone() != before_first:
        raise ShardDamaged(f"a row after the time {after.time} is in the wrong place")


def _check_neighbour(
    connection: sqlite3.Connection, columns: ChecksumColumns, edge: RowKey, operator: str, order: str
) -> None:
    query = _NEIGHBOUR.format(**columns._asdict(), prime=TIME_CHECK, operator=operator, order=order)
    for *values, has_right_time, is_foreign in connection.execute(query, edge):
        if is_foreign:
            raise ShardDamaged("its file has a block of another shard")
        row = Row(*values)
        is_elsewhere = has_right_time and type(row.time) is int and row.time != edge.time
        if not is_elsewhere and not is_intact(row):
            raise ShardDamaged(f"a row next to the time {edge.time} does not match its checksum")
