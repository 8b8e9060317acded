"""The storage of the reference database: a folder of Parquet files for each shard."""

from __future__ import annotations

import itertools
import logging
import os
import re
import shutil
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path
from time import monotonic

import pyarrow as pa

from etcdmeta.agent.disk_space import measure_file
from etcdmeta.durable_files import is_out_of_space, sync_folder
from etcdmeta.errors import ShardDamaged
from etcdmeta.node import ColumnStorage, RowKey, ShardStorage, WholeFile, WholeFiles
from etcdmeta.node.data.batches import from_rows, to_batch
from etcdmeta.node.data.listings import NAME_SCHEMA, PAIR_SCHEMA
from etcdmeta.node.data.pages import split_pages
from etcdmeta.node.data.queries import ShardQuery
from etcdmeta.node.data.rows import is_intact
from etcdmeta.node.data.selection import EVERYTHING, Selection
from etcdmeta.node.storage.abilities import files_hold_rows
from etcdmeta.reference.aggregates import Aggregation, find_deciding_edges
from etcdmeta.reference.parquet import whole_files
from etcdmeta.reference.parquet.block_building import BlockBuilder, delete_staging, find_job
from etcdmeta.reference.parquet.compaction import Compactor
from etcdmeta.reference.parquet.data_file import FRESH, DataFile
from etcdmeta.reference.parquet.edges import EdgeReader
from etcdmeta.reference.parquet.erasing import Eraser
from etcdmeta.reference.parquet.file_list import EMPTY_LIST, FileList
from etcdmeta.reference.parquet.listing import list_series
from etcdmeta.reference.parquet.pins import pin_files
from etcdmeta.reference.parquet.querying import QueryReader
from etcdmeta.reference.parquet.read_ahead import ReadAhead
from etcdmeta.reference.parquet.scanning import Scanner
from etcdmeta.reference.parquet.selecting import AllFiles, SelectedFiles
from etcdmeta.reference.parquet.shard_folder import ShardFolder, load_file, make_empty_folder, read_intact_rows
from etcdmeta.reference.parquet.small_files import SmallFiles
from etcdmeta.reference.storage import Storage

log = logging.getLogger("etcdmeta.node")

_FOLDER_NAME = re.compile(r"(?P<id>0|[1-9][0-9]*)(\.tmp)?")
_RECOVERED_PAGE_ROWS = 10_000
_QUIET_SECONDS = 25.0
"""After so long without a write, the last files of a shard become a block, although they do not fill it."""


class ParquetStorage(ColumnStorage):
    """Keeps shard 7 in the folder ``7``. A damaged one is set aside in the folder ``7.damaged``.

    A shard that `Storage` has created stays in its file ``7.sqlite``.
    """

    files_hold_rows = True
    """A subclass that overrides `merge` or `scan` must set this again, or it goes without whole files."""

    file_bytes = 10_000_000
    """How much memory the rows of a compacted file take. A compaction or a scan needs several times as much."""

    def __init__(self, folder: str | Path) -> None:
        super().__init__(folder)
        self._sqlite = Storage(folder)
        self._scanner = Scanner(self.file_bytes)
        self._read_ahead = ReadAhead(self._scanner)
        self._small_files = SmallFiles(self.file_bytes)
        self._known_damage: dict[int, set[str]] = {}
        """Files whose damage a caller was told of. Writes avoid them, because a shard's only copy must take writes."""
        self._erasers: dict[int, Eraser] = {}
        self._compactors: dict[int, Compactor] = {}
        self._builders: dict[int, BlockBuilder] = {}
        self._bad_indexes: dict[int, set[str]] = {}
        self._last_lists: dict[int, FileList] = {}
        self._started_at = monotonic()
        self._written_at: dict[int, float] = {}

    def shard_path(self, shard_id: int) -> Path:
        """The folder with the shard's Parquet files. They may have a key several times."""
        return self.folder / str(shard_id)

    def temporary_path(self, shard_id: int) -> Path:
        """A folder whose contents never count. It is deleted with the shard."""
        return self.folder / f"{shard_id}.tmp"

    def create(self, shard_id: int) -> None:
        if self._has_folder(shard_id) or self._has_sqlite_file(shard_id):
            sync_folder(self.folder)  # An earlier call may have ended just before this step.
            return
        # The folder gets its name when it has its list. So one without a list is always damaged, and never merely new.
        temporary = self.temporary_path(shard_id)
        _delete(temporary)
        try:
            make_empty_folder(temporary, shard_id)
            temporary.rename(self.shard_path(shard_id))
        finally:
            _delete(temporary)
        sync_folder(self.folder)

    def merge(self, shard_id: int, rows: pa.RecordBatch) -> None:
        rows = to_batch(rows)
        known_damage = self._known_damage.get(shard_id, ())
        starts = range(0, len(rows), FRESH.group_rows)
        with self._open(shard_id) as folder:
            folder.require_files(known_damage)
            folder.clean_up()
            if rows:
                # Compaction comes first, so that damage that it finds does not fail a write that is already durable.
                compacted = self._try_to_compact(folder, new_files=len(starts))
                compacted.add([rows.slice(start, FRESH.group_rows) for start in starts], FRESH)
                self._last_lists[shard_id] = compacted.file_list
                self._written_at[shard_id] = monotonic()

    def scan(self, shard_id: int, after: RowKey, end: int, limit: int) -> pa.RecordBatch:
        with self._open(shard_id) as folder:
            return self._scanner.scan(folder, after, end, limit)

    def scan_selected(
        self, shard_id: int, after: RowKey, end: int, limit: int, selection: Selection
    ) -> pa.RecordBatch | RowKey:
        if selection == EVERYTHING or not files_hold_rows(self, "scan"):
            return self.scan(shard_id, after, end, limit)
        with self._open(shard_id, is_selecting=True) as folder:
            return self._scanner.scan_selected(self._select(folder, selection), after, end, limit)

    def take_step_before_scan(self, shard_id: int, after: RowKey, end: int, limit: int, selection: Selection) -> bool:
        if after.time >= end:
            return False
        if not files_hold_rows(self, "scan"):
            selection = EVERYTHING
        # Most pages need no step. The last known list shows that, which saves opening the folder twice for each.
        if (known := self._last_lists.get(shard_id)) is not None and (
            not known.blocks or self._scanner.has_window(shard_id, selection, known.files, after, end)
        ):
            return False
        if not self._has_folder(shard_id):  # A subclass may keep this shard elsewhere.
            return False
        with self._open(shard_id, is_selecting=selection != EVERYTHING) as folder:
            selected = AllFiles(folder) if selection == EVERYTHING else self._select(folder, selection)
            return self._read_ahead.take_step(selected, after, end, limit)

    def erase_rows(self, shard_id: int, keys: pa.RecordBatch) -> bool:
        # An error discards the collected keys, as a crash does. The node then begins again.
        eraser = self._erasers.pop(shard_id, None) or Eraser(self.file_bytes)
        with self._open(shard_id) as folder:
            folder.require_files(self._known_damage[shard_id])
            folder.clean_up()
            must_repeat = eraser.erase(folder, keys)
            self._last_lists[shard_id] = folder.file_list
        if keys or must_repeat:
            self._erasers[shard_id] = eraser
            return must_repeat
        return self._finish_erasure(folder)

    def take_compaction_step(self, shard_id: int) -> bool:
        if not self._has_folder(shard_id):
            return False
        # An error discards the unfinished block, as a crash does.
        builder = self._builders.pop(shard_id, None)
        try:
            with self._open(shard_id) as folder:
                folder.require_files(self._known_damage[shard_id])
                folder.clean_up()
                builder = builder or self._begin_block(folder)
                if builder is not None and builder.take_step(folder):
                    self._builders[shard_id] = builder
                self._last_lists[shard_id] = folder.file_list
        finally:
            if shard_id not in self._builders:
                delete_staging(self._staging_path(shard_id))
        return builder is not None  # After the end of a job, the next call looks for another one.

    def list_whole_files(self, shard_id: int) -> WholeFiles | None:
        if not (files_hold_rows(self, "merge", "scan") and self._has_folder(shard_id)):
            return None
        return self._list_whole_files(shard_id)

    def check_whole_file(self, shard_id: int, file: WholeFile) -> int | None:
        loaded = self._load_whole_file(shard_id, file)
        return None if loaded is None else loaded.total_rows

    def read_whole_file(self, shard_id: int, file: WholeFile) -> bytes | None:
        loaded = self._load_whole_file(shard_id, file)
        file_list = self._last_lists.get(shard_id, EMPTY_LIST)
        if file.name not in file_list.names:  # A query may have left an older list there.
            with self._open(shard_id) as folder:
                file_list = folder.file_list
        listed = whole_files.find_listed(file_list, file)
        if loaded is None or listed is None:
            return None
        return whole_files.encode_whole_file(self.shard_path(shard_id), shard_id, file_list, listed, loaded)

    def adopt_whole_file(self, shard_id: int, file: WholeFile, content: bytes) -> None:
        with self._open(shard_id) as folder:
            folder.require_files(self._known_damage[shard_id])
            folder.clean_up()
            whole_files.adopt_whole_file(folder, file, content)
            self._last_lists[shard_id] = folder.file_list

    def answer_query(self, query: ShardQuery) -> pa.Table:
        aggregation = Aggregation.decode(query.request)
        columns = ["time", "series", "value"] if aggregation.by else ["time", "value"]
        edges = find_deciding_edges(aggregation)
        if edges and query.shard_id is not None and files_hold_rows(self, "scan") and not _overrides(self, "open_rows"):
            with self._open_pinned(query.shard_id) as folder:
                readers = [
                    EdgeReader(self._select(folder, query.selection), query, edge, aggregation.tags, self.file_bytes)
                    for edge in edges
                ]
                return aggregation.summarize(rows for reader in readers for rows in reader.read(columns))
        with self.open_rows(query, columns) as rows:
            return aggregation.summarize(rows)

    def list_series(self, query: ShardQuery) -> pa.RecordBatchReader:
        shard_id, only = query.shard_id, query.request.decode()
        if shard_id is None or not files_hold_rows(self, "scan"):
            return query.rows

        def read() -> Iterator[pa.RecordBatch]:
            with self._open_pinned(shard_id) as folder:
                yield from list_series(self._select(folder, query.selection), query, only)

        return pa.RecordBatchReader.from_batches(NAME_SCHEMA if only else PAIR_SCHEMA, read())

    @contextmanager
    def open_rows(self, query: ShardQuery, columns: Sequence[str]) -> Iterator[Iterator[pa.RecordBatch]]:
        """These columns of ``query.rows``, but faster, and in any order. In some batches ``value`` is a dictionary."""
        if query.shard_id is None or not files_hold_rows(self, "scan"):
            yield (rows.select(columns) for rows in query.rows)
            return
        with self._open_pinned(query.shard_id) as folder:
            reader = QueryReader(self._select(folder, query.selection), query, self.file_bytes)
            yield reader.read_range(columns, query.start, query.end)

    def has_checked_queried_files(self, shard_id: int) -> bool:
        if not files_hold_rows(self, "scan"):
            return False
        if _overrides(self, "open_rows", "answer_query", "list_series", "check_files"):
            return False
        return bool(self._last_lists.get(shard_id, EMPTY_LIST).files)

    def check_files(self, shard_id: int) -> None:
        with self._open(shard_id) as folder:
            folder.check_sizes()
            # After a crash, other programs should find all files as *.parquet, even if the shard gets no more writes.
            with suppress(OSError):  # the check must work on a full disk, and a write tries again
                folder.clean_up()

    def shards(self) -> list[int]:
        return list(self.parquet_shards().union(self._sqlite.shards()))

    def parquet_shards(self) -> set[int]:
        """The shards that have a folder, or the remains of one that a crash has left half created or half deleted."""
        matches = (_FOLDER_NAME.fullmatch(path.name) for path in self.folder.iterdir())
        return {int(match["id"]) for match in matches if match}

    def shard_bytes(self, shard_id: int) -> int:
        total = self._sqlite.shard_bytes(shard_id)
        with suppress(FileNotFoundError), os.scandir(self.shard_path(shard_id)) as files:
            for file in files:
                with suppress(FileNotFoundError):  # A compaction may be running.
                    total += measure_file(file.stat())
        return total

    def drop(self, shard_id: int) -> None:
        self._sqlite.drop(shard_id)
        self.drop_parquet_files(shard_id)

    def drop_parquet_files(self, shard_id: int) -> None:
        """Like `drop`, but leaves the shard's SQLite file, and the files that were set aside."""
        self._forget(shard_id)
        path, temporary = self.shard_path(shard_id), self.temporary_path(shard_id)
        _delete(temporary)
        # Under its own name, a half deleted shard would look damaged. But a full disk may refuse even a new name.
        with suppress(OSError):
            path.rename(temporary)
            sync_folder(self.folder)
        _delete(path)
        _delete(temporary)

    def row_storage(self, shard_id: int) -> ShardStorage | None:
        if self._has_sqlite_file(shard_id) and not self._has_folder(shard_id):
            return self._sqlite
        return None

    def recover(self, shard_id: int) -> Iterator[pa.RecordBatch]:
        yield from read_intact_rows(self.shard_path(shard_id), shard_id)
        if self._has_sqlite_file(shard_id):
            rows = filter(is_intact, self._sqlite.recover(shard_id))
            yield from map(from_rows, split_pages(rows, _RECOVERED_PAGE_ROWS))

    def set_aside(self, shard_id: int) -> None:
        self._forget(shard_id)
        self._sqlite.set_aside(shard_id)
        if self._has_folder(shard_id):
            aside = self.folder / f"{shard_id}.damaged"
            aside.mkdir(exist_ok=True)
            names = (aside / f"{shard_id}-{number}" for number in itertools.count(1))
            self.shard_path(shard_id).rename(next(name for name in names if not os.path.lexists(name)))
            sync_folder(aside)
            sync_folder(self.folder)

    def drop_set_aside(self, shard_id: int) -> None:
        self._sqlite.drop_set_aside(shard_id)  # both kinds of files are in the same folder

    @contextmanager
    def _open(self, shard_id: int, *, is_selecting: bool = False) -> Iterator[ShardFolder]:
        if self._has_sqlite_file(shard_id) and self._has_folder(shard_id):
            # Release 0.3.0 does not see the folder. If it has run here, each of the two may lack rows of the other.
            raise ShardDamaged("it has both Parquet files and a SQLite file", value=shard_id)
        expected = self._last_lists.get(shard_id, EMPTY_LIST)
        folder = ShardFolder(self.shard_path(shard_id), shard_id, expected, is_selecting=is_selecting)
        self._last_lists[shard_id] = folder.file_list
        # If the shard is dropped under a query, this set is forgotten, along with what the query adds to it.
        known_damage = folder.known_damage = self._known_damage.setdefault(shard_id, set())
        try:
            yield folder
        except ShardDamaged:
            known_damage.update(folder.damaged)
            raise

    @contextmanager
    def _open_pinned(self, shard_id: int) -> Iterator[ShardFolder]:
        """For a call that overlaps others."""
        with pin_files(self.shard_path(shard_id)) as pin, self._open(shard_id, is_selecting=True) as folder:
            pin.names = folder.file_list.names
            yield folder

    def _list_whole_files(self, shard_id: int) -> WholeFiles:
        with self._open(shard_id) as folder:
            return whole_files.list_whole_files(folder.file_list)

    def _load_whole_file(self, shard_id: int, file: WholeFile) -> DataFile | None:
        """Returns None if the file was replaced."""
        with suppress(ShardDamaged):
            return load_file(self.shard_path(shard_id) / file.name, shard_id)
        with self._open(shard_id) as folder:
            listed = whole_files.find_listed(folder.file_list, file)
            return None if listed is None else folder.load(listed)

    def _select(self, folder: ShardFolder, selection: Selection) -> SelectedFiles:
        bad_indexes = self._bad_indexes.setdefault(folder.shard_id, set())
        return SelectedFiles(folder, selection, bad_indexes, self._small_files)

    def _begin_block(self, folder: ShardFolder) -> BlockBuilder | None:
        shard_id, staging = folder.shard_id, self._staging_path(folder.shard_id)
        delete_staging(staging)  # A crash may have left files there.
        is_quiet = monotonic() - self._written_at.get(shard_id, self._started_at) >= _QUIET_SECONDS
        bad_indexes = self._bad_indexes.get(shard_id, ())
        job = find_job(folder, self._known_damage[shard_id], bad_indexes, self.file_bytes, is_quiet=is_quiet)
        return None if job is None else BlockBuilder(job, staging, self.file_bytes)

    def _staging_path(self, shard_id: int) -> Path:
        return self.temporary_path(shard_id) / "next-block"

    def _try_to_compact(self, folder: ShardFolder, new_files: int) -> ShardFolder:
        """Returns the folder as it is afterwards."""
        untouched = set(self._known_damage[folder.shard_id])
        if (builder := self._builders.get(folder.shard_id)) is not None:
            untouched.update(file.name for file in builder.files)
        if folder.shard_id not in self._compactors:
            self._compactors[folder.shard_id] = Compactor(self.file_bytes)
        try:
            self._compactors[folder.shard_id].compact(folder, untouched, new_files)
        except (OSError, MemoryError, pa.ArrowException) as error:
            level = logging.DEBUG if is_out_of_space(error) else logging.WARNING  # the node reports a full disk
            log.log(level, "cannot compact shard %d, and its next write tries again: %r", folder.shard_id, error)
            folder = ShardFolder(folder.path, folder.shard_id)
            folder.clean_up()
        return folder

    def _finish_erasure(self, folder: ShardFolder) -> bool:
        """Returns whether a query still needs a file that was replaced."""
        self._scanner.forget(folder.shard_id)
        self._read_ahead.forget(folder.shard_id)
        self._small_files.forget(folder.shard_id)
        self._builders.pop(folder.shard_id, None)  # Its unfinished block may have the erased values.
        _delete(self.temporary_path(folder.shard_id))
        # Otherwise a power failure could bring deleted files back, also those of a block that was given up earlier.
        sync_folder(self.folder)
        sync_folder(folder.path)
        return folder.has_old_files()

    def _forget(self, shard_id: int) -> None:
        self._scanner.forget(shard_id)
        self._read_ahead.forget(shard_id)
        self._small_files.forget(shard_id)
        self._builders.pop(shard_id, None)
        self._bad_indexes.pop(shard_id, None)
        self._known_damage.pop(shard_id, None)
        self._erasers.pop(shard_id, None)
        self._compactors.pop(shard_id, None)
        self._last_lists.pop(shard_id, None)
        self._written_at.pop(shard_id, None)

    def _has_folder(self, shard_id: int) -> bool:
        return os.path.lexists(self.shard_path(shard_id))

    def _has_sqlite_file(self, shard_id: int) -> bool:
        return os.path.lexists(f"{self.folder}/{shard_id}.sqlite")


def _overrides(storage: ParquetStorage, *methods: str) -> bool:
    return any(getattr(type(storage), name) is not getattr(ParquetStorage, name) for name in methods)


def _delete(path: Path) -> None:
    if path.is_dir() and not path.is_symlink():
        shutil.rmtree(path)
    else:
        path.unlink(missing_ok=True)
