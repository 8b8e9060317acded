"""The table in a shard's SQLite file, in its two versions.

Version 1 is that of release 0.2.0. Version 2 adds two columns, which are NULL in the rows from before. A file is read
in either version, and gets the new columns with its first write. Its header then also names
its shard.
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
_NAME_FIELDS = ("application_id", "user_version")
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


def check_name(connection: sqlite3.Connection, shard_id: int) -> None:
    """Raises `ShardDamaged` unless the header names this shard, or none."""
    names = set(_read_names(connection))
    if names not in ({0}, {_name_of(shard_id)}):
        raise ShardDamaged("its file is that of another shard" if len(names) == 1 else "its file is corrupt")


def is_of_another_shard(connection: sqlite3.Connection, shard_id: int) -> bool:
    """The name stands twice in the header, so that one changed byte does not make a file look like another one."""
    first, second = _read_names(connection)
    return first == second and first not in (0, _name_of(shard_id))


def write_name(connection: sqlite3.Connection, shard_id: int) -> None:
    for field in _NAME_FIELDS:
        connection.execute(f"PRAGMA {field} = {_name_of(shard_id)}")


def _read_names(connection: sqlite3.Connection) -> list[int]:
    return [name for field in _NAME_FIELDS for (name,) in connection.execute(f"PRAGMA {field}")]


def _name_of(shard_id: int) -> int:
    """The fields of the header have 31 bits and a sign, and 0 means that they are not set."""
    return shard_id % (2**31 - 1) + 1


def migrate(connection: sqlite3.Connection, shard_id: int) -> None:
    """Begins a transaction for writing, in which the table has version 2. No row is rewritten for that."""
    connection.execute("BEGIN IMMEDIATE")
    if not find_checksum_columns(connection).are_present:
        connection.execute("ALTER TABLE points ADD COLUMN checksum INTEGER")
        connection.execute("ALTER TABLE points ADD COLUMN time_check INTEGER")
        write_name(connection, shard_id)
