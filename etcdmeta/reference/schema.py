"""The table in a shard's SQLite file, in its two versions.

Version 1 is that of release 0.2.0. Version 2 adds two columns, which are NULL in the rows from before. A file is read
in either version, and gets the new columns with its first write.
"""

import sqlite3
from typing import NamedTuple

from etcdmeta.errors import ShardDamaged

TIME_CHECK = 65521
"""The column ``time_check`` is the remainder of the time by this prime, which any one changed byte alters."""

# The column `received` has the version of the row.
CREATE = """
    CREATE TABLE points (
        time INTEGER, series TEXT, field TEXT, received INTEGER, value TEXT, checksum INTEGER, time_check INTEGER,
        PRIMARY KEY (time, series, field)
    ) WITHOUT ROWID
"""
_DESCRIBE = "SELECT name, upper(type), pk FROM pragma_table_info('points')"
_VERSION_1 = [
    ("time", "INTEGER", 1),
    ("series", "TEXT", 2),
    ("field", "TEXT", 3),
    ("received", "INTEGER", 0),
    ("value", "TEXT", 0),
]
_VERSION_2 = [*_VERSION_1, ("checksum", "INTEGER", 0), ("time_check", "INTEGER", 0)]


class ChecksumColumns(NamedTuple):
    """What a query must select to get the two columns of version 2."""

    checksum: str
    time_check: str

    @property
    def are_present(self) -> bool:
        return self == _PRESENT


_PRESENT = ChecksumColumns("checksum", "time_check")
_ABSENT = ChecksumColumns("NULL", "NULL")


def find_checksum_columns(connection: sqlite3.Connection) -> ChecksumColumns:
    """Raises `ShardDamaged` if the table is of neither version."""
    columns = connection.execute(_DESCRIBE).fetchall()
    if columns == _VERSION_2:
        return _PRESENT
    if columns == _VERSION_1:
        return _ABSENT
    raise ShardDamaged("its file has an unknown table" if columns else "its file is empty")


def migrate(connection: sqlite3.Connection) -> None:
    """Begins a transaction for writing, in which the table has version 2. No row is rewritten for that."""
    connection.execute("BEGIN IMMEDIATE")
    if not find_checksum_columns(connection).are_present:
        connection.execute("ALTER TABLE points ADD COLUMN checksum INTEGER")
        connection.execute("ALTER TABLE points ADD COLUMN time_check INTEGER")
