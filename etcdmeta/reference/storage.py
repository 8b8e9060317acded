"""The storage of the reference database: one SQLite file for each shard."""

import sqlite3
from collections.abc import Iterator, Sequence
from contextlib import closing, contextmanager
from pathlib import Path

from etcdmeta.errors import ShardDamaged
from etcdmeta.node import Row, RowKey, ShardStorage

# The column `received` has the version. The files have no column for checksums, so their rows have none.
_CREATE = """
    CREATE TABLE IF NOT EXISTS points (
        time INTEGER, series TEXT, field TEXT, received INTEGER, value TEXT,
        PRIMARY KEY (time, series, field)
    ) WITHOUT ROWID
"""
# Rows arrive twice and in any order. The greatest version wins, so all owners end with the same value.
_MERGE = """
    INSERT INTO points VALUES (?, ?, ?, ?, ?)
    ON CONFLICT (time, series, field) DO UPDATE
    SET received = excluded.received, value = excluded.value
    WHERE (excluded.received, excluded.value) > (received, value)
"""
_SCAN = """
    SELECT time, series, field, received, value FROM points
    WHERE (time, series, field) > (?, ?, ?) AND time < ?
    ORDER BY time, series, field
    LIMIT ?
"""
_LOCK_TIMEOUT_SECONDS = 30
"""Other programs may read the files while the node runs."""


class Storage(ShardStorage):
    """Keeps shard 7 in the file ``7.sqlite``."""

    def create(self, shard_id: int) -> None:
        self._path(shard_id).touch()  # to SQLite, an empty file is an empty database
        with self._transaction(shard_id) as connection:
            connection.execute(_CREATE)

    def merge(self, shard_id: int, rows: Sequence[Row]) -> None:
        values = ((row.time, row.series, row.field, row.version, row.value) for row in rows)
        with self._transaction(shard_id) as connection:
            connection.executemany(_MERGE, values)

    def scan(self, shard_id: int, after: RowKey, end: int, limit: int) -> list[Row]:
        with self._transaction(shard_id) as connection:
            return [Row(*values) for values in connection.execute(_SCAN, (*after, end, limit))]

    def shards(self) -> list[int]:
        return [int(path.stem) for path in self.folder.glob("*.sqlite") if path.stem.isdecimal()]

    def drop(self, shard_id: int) -> None:
        path = self._path(shard_id)
        path.unlink(missing_ok=True)
        path.with_suffix(".sqlite-journal").unlink(missing_ok=True)

    def _path(self, shard_id: int) -> Path:
        return self.folder / f"{shard_id}.sqlite"

    @contextmanager
    def _transaction(self, shard_id: int) -> Iterator[sqlite3.Connection]:
        """Commits at the end of the block."""
        path = self._path(shard_id)
        if not path.exists():
            raise ShardDamaged(f"the file of shard {shard_id} is missing", value=shard_id)
        # Without mode=rw, SQLite would create a file that vanishes just now.
        uri = f"{path.absolute().as_uri()}?mode=rw"
        with closing(sqlite3.connect(uri, _LOCK_TIMEOUT_SECONDS, uri=True)) as connection, connection:
            # With EXTRA, a commit survives a power failure, and so does the name of a new file.
            connection.execute("PRAGMA synchronous = EXTRA")
            yield connection
