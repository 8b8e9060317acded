"""Lets SQLite join the columns for the digests of a copy. That is many times as fast as fetching the rows."""

import sqlite3
from collections.abc import Iterator, Sequence

from etcdmeta.errors import ShardDamaged
from etcdmeta.node import RowDigest, RowKey
from etcdmeta.node.data.digests import VERSION_MODULUS
from etcdmeta.reference.schema import find_checksum_columns

_LATER_KEY = """
    SELECT time, series, field FROM points
    WHERE (time, series, field) > (?, ?, ?)
    ORDER BY time, series, field
    LIMIT 1 OFFSET ?
"""
_LAST_KEY = """
    SELECT time, series, field FROM points
    WHERE (time, series, field) > (?, ?, ?)
    ORDER BY time DESC, series DESC, field DESC
    LIMIT 1
"""
# SQLite joins the rows in the order of their keys, because the table has no other. A subquery with ORDER BY would take
# half as long again.
_RANGE = "FROM points WHERE (time, series, field) > (?, ?, ?) AND (time, series, field) <= (?, ?, ?)"
_CHECKSUMS = f"""
    SELECT count(checksum) = count(*), CAST(group_concat(checksum) AS BLOB), sum(received & {VERSION_MODULUS - 1})
    {_RANGE}
"""
_CONTENTS = f"""
    SELECT CAST(group_concat(time) AS BLOB),
        CAST(group_concat(series, CAST(x'ff' AS TEXT)) AS BLOB),
        CAST(group_concat(field, CAST(x'ff' AS TEXT)) AS BLOB),
        CAST(group_concat(received) AS BLOB),
        CAST(group_concat(value, CAST(x'ff' AS TEXT)) AS BLOB)
    {_RANGE}
"""


def make_digests(connection: sqlite3.Connection, after: RowKey, counts: Sequence[int]) -> Iterator[RowDigest]:
    """See `ShardStorage.digests`."""
    has_checksums = find_checksum_columns(connection).are_present
    for count in counts:
        last = _find_last_key(connection, after, count)
        if last is None:
            return
        digest = _digest_checksums(connection, after, last) if has_checksums else None
        yield digest or _digest_contents(connection, after, last)
        after = last


def _find_last_key(connection: sqlite3.Connection, after: RowKey, count: int) -> RowKey | None:
    """Of the next ``count`` rows. None at the end of the shard."""
    found = connection.execute(_LATER_KEY, (*after, count - 1)).fetchone()
    match found or connection.execute(_LAST_KEY, after).fetchone():
        case None:
            return None
        case (int(time), str(series), str(field)):
            return RowKey(time, series, field)
    raise ShardDamaged("a row has an invalid key")


def _digest_checksums(connection: sqlite3.Connection, after: RowKey, last: RowKey) -> RowDigest | None:
    """None if a row has no checksum."""
    are_complete, checksums, version_sum = connection.execute(_CHECKSUMS, (*after, *last)).fetchone()
    if not (are_complete and checksums):
        return None
    return RowDigest.of_checksums(last, checksums, version_sum or 0)


def _digest_contents(connection: sqlite3.Connection, after: RowKey, last: RowKey) -> RowDigest:
    columns = connection.execute(_CONTENTS, (*after, *last)).fetchone()
    try:
        return RowDigest.of_columns(*(column or b"" for column in columns))  # SQLite gives NULL for one empty text
    except ValueError:
        raise ShardDamaged("a row has an invalid key") from None
