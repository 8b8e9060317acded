"""The storage of the reference database: one SQLite file for each shard."""

import itertools
import os
import shutil
import sqlite3
from collections.abc import Generator, Iterator, Mapping, Sequence
from contextlib import ExitStack, closing, contextmanager, suppress
from functools import cached_property
from pathlib import Path

import pyarrow as pa

from etcdmeta.agent.disk_space import measure_file
from etcdmeta.durable_files import make_private_folder, sync_folder
from etcdmeta.errors import ShardDamaged
from etcdmeta.node import Row, RowDigest, RowKey, ShardQuery, ShardStorage
from etcdmeta.node.data.rows import is_intact, key_before
from etcdmeta.reference.aggregates import Aggregation
from etcdmeta.reference.damage import check_neighbours, check_place, check_row_count, explain_damage
from etcdmeta.reference.digests import make_digests
from etcdmeta.reference.schema import (
    CREATE,
    check_name,
    find_checksum_columns,
    is_of_another_shard,
    migrate,
    read_name,
    write_name,
)
from etcdmeta.reference.sqlite_pages import read_rows
from etcdmeta.reference.sqlite_wipe import PageFile, Wipe, list_changed_pages
from etcdmeta.reference.statements import delete_rows, merge_rows, select_rows

_LOCK_TIMEOUT_SECONDS = 30
"""Other programs may read the files while the node runs."""


class Storage(ShardStorage):
    """Keeps shard 7 in the file ``7.sqlite``. A damaged one is set aside in the folder ``7.damaged``."""

    @cached_property
    def _wipes(self) -> dict[int, Wipe]:
        """A shard without an entry may have values in its unused bytes that none of its keys leads to.

        That is so after a crash, and after any error, because a rollback does not restore free pages.
        """
        return {}  # No constructor sets this, because subclasses need not call that of this class.

    def create(self, shard_id: int) -> None:
        path = self._path(shard_id)
        if os.path.lexists(path):
            return
        # The file gets its name when it has its table. So an empty file is always damaged, and never merely new.
        new = path.with_suffix(".sqlite.new")
        new.unlink(missing_ok=True)
        try:
            new.touch(0o600)  # SQLite would choose 0644. It gives a journal the mode of its file.
            with closing(sqlite3.connect(new)) as connection:
                connection.execute("PRAGMA journal_mode = OFF")
                connection.execute("BEGIN")
                connection.execute(CREATE)
                write_name(connection, shard_id)
                connection.commit()
            _journal(path).unlink(missing_ok=True)  # SQLite would apply that of a deleted file to this one
            new.replace(path)
        finally:
            new.unlink(missing_ok=True)  # after an error, nothing else would find and delete it
        sync_folder(self.folder)

    def merge(self, shard_id: int, rows: Sequence[Row]) -> None:
        wipe = self._wipes.pop(shard_id, Wipe())
        if wipe.is_among_used_pages:
            self._wipe_ahead_of_merge(shard_id, rows)
        with self._transaction(shard_id) as connection:
            migrate(connection, shard_id)
            merge_rows(connection, rows)
        self._wipes[shard_id] = wipe

    def erase_rows(self, shard_id: int, keys: Mapping[RowKey, int]) -> bool:
        wipe = self._wipes.pop(shard_id, Wipe())
        if keys:
            with self._transaction(shard_id) as connection:
                return delete_rows(connection, keys)
        if not wipe.is_finished:
            with self._open_pages(shard_id) as file:
                wipe.step(file)
        self._wipes[shard_id] = wipe
        return not wipe.is_finished

    def scan(self, shard_id: int, after: RowKey, end: int, limit: int) -> list[Row]:
        with self._transaction(shard_id) as connection:
            connection.execute("BEGIN")  # one lock for all queries
            columns = find_checksum_columns(connection)
            rows = select_rows(connection, columns, after, end, limit)
            check_neighbours(connection, columns, after, rows, is_last_page=len(rows) < limit)
            if rows:
                check_place(connection, rows[-1])
            if len(rows) < limit:
                check_row_count(connection, after, max(after, key_before(end)), len(rows))
            elif rows and is_intact(rows[-1]):  # The node notices a changed row by itself.
                check_row_count(connection, after, rows[-1].key, len(rows))
            return rows

    def answer_query(self, query: ShardQuery) -> pa.Table:
        # SQLite has no checksums, so a statement of its own could add up changed values.
        return Aggregation.decode(query.request).summarize(query.rows)

    def shards(self) -> list[int]:
        paths = (path for path in self.folder.iterdir() if path.suffix in (".sqlite", ".damaged"))
        return list({int(path.stem) for path in paths if path.stem.isdecimal()})

    def shard_bytes(self, shard_id: int) -> int:
        try:
            return measure_file(self._path(shard_id).stat())
        except FileNotFoundError:
            return 0

    def is_size_settled(self, shard_id: int) -> bool:  # noqa: ARG002 - the same for all shards
        """SQLite overwrites a value in its place."""
        return True

    def drop(self, shard_id: int) -> None:
        path = self._path(shard_id)
        self._wipes.pop(shard_id, None)
        self.drop_set_aside(shard_id)
        for file in (path.with_suffix(".sqlite.new"), path, _journal(path)):
            file.unlink(missing_ok=True)

    def digests(self, shard_id: int, after: RowKey, counts: Sequence[int]) -> Generator[RowDigest, None, None]:
        with self._transaction(shard_id) as connection:
            connection.execute("BEGIN")
            yield from make_digests(connection, after, counts)

    def recover(self, shard_id: int) -> Iterator[Row]:
        name = 0
        with suppress(sqlite3.DatabaseError, UnicodeDecodeError), closing(self._connect(shard_id)) as connection:
            if is_of_another_shard(connection, shard_id):
                return iter(())
            name = read_name(connection)
        return read_rows(self._path(shard_id), name)

    def set_aside(self, shard_id: int) -> None:
        self._wipes.pop(shard_id, None)
        path, aside = self._path(shard_id), self._folder_of_damaged_files(shard_id)
        if os.path.lexists(path):
            make_private_folder(aside)
            names = (aside / f"{shard_id}-{number}.sqlite" for number in itertools.count(1))
            path.rename(next(name for name in names if not os.path.lexists(name)))
            sync_folder(aside)
        _journal(path).unlink(missing_ok=True)
        sync_folder(self.folder)

    def drop_set_aside(self, shard_id: int) -> None:
        if (aside := self._folder_of_damaged_files(shard_id)).exists():
            shutil.rmtree(aside)

    def _wipe_ahead_of_merge(self, shard_id: int, rows: Sequence[Row]) -> None:
        """SQLite swaps whole pages, with their unused bytes. A trial of the write shows which pages it can move."""
        with self._transaction(shard_id) as connection:
            connection.execute("PRAGMA cache_spill = OFF")
            migrate(connection, shard_id)
            merge_rows(connection, rows)
            numbers = list_changed_pages(_journal(self._path(shard_id))) if connection.total_changes else []
            connection.rollback()
        with self._open_pages(shard_id) as file:
            file.wipe_used_pages(numbers)

    @contextmanager
    def _open_pages(self, shard_id: int) -> Iterator[PageFile]:
        path = self._path(shard_id)
        # The file is closed last, because closing it ends all locks that this process has on it.
        with ExitStack() as files, self._transaction(shard_id) as connection:
            connection.execute("BEGIN IMMEDIATE")
            find_checksum_columns(connection)  # This raises for an empty file.
            # SQLite has applied any journal that counts. It ignores one from a crash that came before the first change.
            with suppress(FileNotFoundError):
                _journal(path).unlink()
                sync_folder(self.folder)
            descriptor = files.enter_context(path.open("r+b")).fileno()
            yield PageFile(path, descriptor)
            os.fsync(descriptor)
            connection.rollback()  # A commit would wait for other programs that read the file.

    def _folder_of_damaged_files(self, shard_id: int) -> Path:
        return self.folder / f"{shard_id}.damaged"

    def _path(self, shard_id: int) -> Path:
        return self.folder / f"{shard_id}.sqlite"

    def _connect(self, shard_id: int) -> sqlite3.Connection:
        # Without mode=rw, SQLite would create a file that has vanished.
        return sqlite3.connect(f"{self._path(shard_id).absolute().as_uri()}?mode=rw", _LOCK_TIMEOUT_SECONDS, uri=True)

    @contextmanager
    def _transaction(self, shard_id: int) -> Iterator[sqlite3.Connection]:
        """Commits at the end of the block. Raises `ShardDamaged` in place of the errors that mean damage."""
        try:
            with closing(self._connect(shard_id)) as connection, connection:
                # With EXTRA, a commit survives a power failure.
                connection.execute("PRAGMA synchronous = EXTRA")
                connection.execute("PRAGMA secure_delete = ON")
                check_name(connection, shard_id)
                yield connection
        except (sqlite3.DatabaseError, UnicodeDecodeError) as error:
            if reason := explain_damage(error, self._path(shard_id)):
                raise ShardDamaged(reason, value=shard_id) from error
            raise


def _journal(path: Path) -> Path:
    return path.with_suffix(".sqlite-journal")
