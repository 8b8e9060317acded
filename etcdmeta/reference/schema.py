"""The table in a shard's SQLite file, in its two versions.

Version 1 is that of release 0.2.0. Version 2 adds two columns, which are NULL in the rows from before. A file is read
in either version, and gets the new columns with its first write. Its header then also names its shard, and so does each
row that is written from then on.
"""

import sqlite3
from typing import NamedTuple

from etcdmeta.errors import ShardDamaged

TIME_CHECK = 65521
"""The column ``time_check`` is the remainder of the time by this prime, which any one changed byte alters.

The name in the file's header, times this prime, is added to it. So a block from the file of another shard shows,
although its checksums are right. Rows of release 0.3.0 have no name.
"""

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
    """What a query must select to get the two columns of version 2, and whether a row is that of another shard."""

    checksum: str
    time_check: str
    is_foreign: str

    @property
    def are_present(self) -> bool:
        return self != _ABSENT


_ABSENT = ChecksumColumns("NULL", "NULL", "0")
_NO_VALID_CHECKSUM = -1


def _make_present_columns(name: int) -> ChecksumColumns:
    """A row of another shard is selected with a wrong checksum, so the node treats it like any other damaged row."""
    if not name:
        return ChecksumColumns("checksum", "time_check", "0")
    added = f"(time_check - time % {TIME_CHECK})"
    is_foreign = f"({added} NOT IN (0, {name * TIME_CHECK}) AND {added} % {TIME_CHECK} = 0)"
    checksum = f"CASE WHEN {is_foreign} THEN {_NO_VALID_CHECKSUM} ELSE checksum END"
    return ChecksumColumns(checksum, "time_check", is_foreign)


def is_foreign_row(time: int, time_check: int, name: int) -> bool:
    """`ChecksumColumns.is_foreign` for a row that was read without SQLite. ``name``: see `read_name`."""
    remainder = time % TIME_CHECK if time >= 0 else -(-time % TIME_CHECK)  # SQLite's has the sign of the time
    name_in_row, mismatch = divmod(time_check - remainder, TIME_CHECK)
    return bool(name) and not mismatch and name_in_row not in (0, name)


def find_checksum_columns(connection: sqlite3.Connection) -> ChecksumColumns:
    """Raises `ShardDamaged` if the table is of neither version."""
    columns = connection.execute(_DESCRIBE).fetchall()
    if columns == _VERSION_2:
        return _make_present_columns(read_name(connection))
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


def read_name(connection: sqlite3.Connection) -> int:
    """The name in the header. 0 if it has none, or if its two instances differ."""
    first, second = _read_names(connection)
    return first if first == second else 0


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
