"""Passes rows to and from SQLite, many in each step of a statement.

Python gives up its interpreter lock for each step. While another thread computes, getting the lock back takes
milliseconds. With a step for each row, an owner that also parses a body would need seconds for a thousand rows, and
would look silent to the other nodes.
"""

import json
import sqlite3
from collections.abc import Mapping, Sequence
from itertools import chain
from time import monotonic

from etcdmeta.node import Row, RowKey
from etcdmeta.reference.schema import TIME_CHECK, ChecksumColumns, read_name

_MAX_ROWS_PER_STATEMENT = 1000
_ROW_OF_VARIABLES = "(?, ?, ?, ?, ?, ?)"
_KEY_OF_VARIABLES = "(?, ?, ?, ?)"
_DELETE_SECONDS = 0.1

# Rows arrive twice and in any order. The greatest version wins, so all owners end with the same value.
# With OR FAIL, SQLite needs no temporary file to undo half a statement. Without the first WHERE, it would take ON for
# the start of a join.
_MERGE = """
    INSERT OR FAIL INTO points SELECT *, column1 % {prime} + {name} * {prime} FROM (VALUES {rows}) WHERE true
    ON CONFLICT (time, series, field) DO UPDATE
    SET received = excluded.received, value = excluded.value,
        checksum = excluded.checksum, time_check = excluded.time_check
    WHERE (excluded.received, excluded.value) > (received, value)
"""
# An insert into this view deletes, and looks up each key. For `DELETE … WHERE (time, series, field) IN (…)`,
# SQLite 3.40 reads all rows that have the time of a key.
_PREPARE_DELETE = """
    PRAGMA temp_store = MEMORY;
    CREATE TEMP VIEW erased (time, series, field, version) AS VALUES (NULL, NULL, NULL, NULL);
    CREATE TEMP TRIGGER erase INSTEAD OF INSERT ON erased BEGIN
        DELETE FROM points
        WHERE time = new.time AND series = new.series AND field = new.field AND received <= new.version;
    END
"""
_DELETE = "INSERT OR FAIL INTO erased VALUES {keys}"
_SELECT = """
    SELECT time, series, field, received, value, {checksum} AS checksum FROM points
    WHERE (time, series, field) > (?, ?, ?) AND time < ?
    ORDER BY time, series, field
    LIMIT ?
"""
_AS_JSON = "SELECT json_group_array(json_array(time, series, field, received, value, checksum)) FROM ({select})"


def merge_rows(connection: sqlite3.Connection, rows: Sequence[Row]) -> None:
    """See `ShardStorage.merge`. After an error, the caller must roll back its transaction."""
    size = _count_rows_per_statement(connection)
    name = read_name(connection)
    for start in range(0, len(rows), size):
        part = rows[start : start + size]
        statement = _MERGE.format(prime=TIME_CHECK, name=name, rows=",".join([_ROW_OF_VARIABLES] * len(part)))
        connection.execute(statement, list(chain.from_iterable(part)))


def delete_rows(connection: sqlite3.Connection, keys: Mapping[RowKey, int]) -> bool:
    """See `ShardStorage.erase_rows`. It needs a new connection, and stops early only if it has deleted a row."""
    deadline = monotonic() + _DELETE_SECONDS
    size = _count_rows_per_statement(connection)
    connection.executescript(_PREPARE_DELETE)
    entries = [(*key, version) for key, version in keys.items()]
    for start in range(0, len(entries), size):
        part = entries[start : start + size]
        statement = _DELETE.format(keys=",".join([_KEY_OF_VARIABLES] * len(part)))
        connection.execute(statement, list(chain.from_iterable(part)))
        if not connection.total_changes:  # A repeated call first passes the keys that it has finished.
            deadline = monotonic() + _DELETE_SECONDS
        elif monotonic() >= deadline:
            return start + size < len(entries)
    return False


def _count_rows_per_statement(connection: sqlite3.Connection) -> int:
    max_variables = connection.getlimit(sqlite3.SQLITE_LIMIT_VARIABLE_NUMBER)
    return min(_MAX_ROWS_PER_STATEMENT, max_variables // len(Row._fields))


def select_rows(
    connection: sqlite3.Connection, columns: ChecksumColumns, after: RowKey, end: int, limit: int
) -> list[Row]:
    """See `ShardStorage.scan`."""
    select = _SELECT.format(checksum=columns.checksum)
    parameters = (*after, end, limit)
    try:
        (page,) = connection.execute(_AS_JSON.format(select=select), parameters).fetchone()
        found = json.loads(page)
    except (sqlite3.DatabaseError, ValueError):
        # JSON cannot hold a damaged value or a gigabyte, and an old SQLite lacks it. Any other error comes again.
        found = connection.execute(select, parameters)
    return [Row(*values) for values in found]
