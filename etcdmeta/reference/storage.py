"""One SQLite file for each shard."""

import sqlite3
from collections.abc import Iterable, Iterator
from contextlib import closing, contextmanager
from pathlib import Path

Row = tuple[int, str, str, int, str]
"""One field of a point: time, series, field, when a router received it, value."""

PAGE_ROWS = 5000

_CREATE = """CREATE TABLE IF NOT EXISTS points
    (time INTEGER, series TEXT, field TEXT, received INTEGER, value TEXT, PRIMARY KEY (time, series, field))
    WITHOUT ROWID"""
# Rows arrive twice and in any order. The latest one wins, so all owners end with the same value.
_MERGE = """INSERT INTO points VALUES (?, ?, ?, ?, ?) ON CONFLICT (time, series, field)
    DO UPDATE SET received = excluded.received, value = excluded.value
    WHERE (excluded.received, excluded.value) > (received, value)"""
_PAGE = "SELECT * FROM points WHERE (time, series, field) > (?, ?, ?) AND time < ? ORDER BY 1, 2, 3 LIMIT ?"


class Storage:
    """The shards in a folder. The methods block, and any thread may call them."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        folder.mkdir(parents=True, exist_ok=True)

    def merge(self, shard_id: int, rows: Iterable[Row]) -> None:
        """Returns when the rows survive a power failure."""
        with self._open(shard_id) as connection:
            connection.executemany(_MERGE, rows)

    def pages(self, shard_id: int, start: int, end: int) -> Iterator[list[Row]]:
        """The rows of a time range. Writes continue between the pages."""
        after = start, "", ""
        while True:
            with self._open(shard_id) as connection:
                rows = connection.execute(_PAGE, (*after, end, PAGE_ROWS)).fetchall()
            if not rows:
                return
            yield rows
            after = rows[-1][:3]

    def shards(self) -> list[int]:
        return [int(path.stem) for path in self.folder.glob("*.sqlite") if path.stem.isdecimal()]

    def drop(self, shard_id: int) -> None:
        for suffix in ("sqlite", "sqlite-journal"):
            (self.folder / f"{shard_id}.{suffix}").unlink(missing_ok=True)

    @contextmanager
    def _open(self, shard_id: int) -> Iterator[sqlite3.Connection]:
        with closing(sqlite3.connect(self.folder / f"{shard_id}.sqlite", timeout=30)) as connection, connection:
            connection.execute("PRAGMA synchronous = EXTRA")
            connection.execute(_CREATE)
            yield connection
