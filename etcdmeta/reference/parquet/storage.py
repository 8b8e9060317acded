"""The storage of the reference database: a folder of Parquet files for each shard."""

from __future__ import annotations

import itertools
import os
import re
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path
from time import monotonic

import pyarrow as pa

from etcdmeta.durable_files import make_private_folder, sync_folder
from etcdmeta.errors import ShardDamaged, ShardUnavailable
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
from etcdmeta.reference.parquet.data_file import DataFile
from etcdmeta.reference.parquet.edges import EdgeReader
from etcdmeta.reference.parquet.file_list import FileList
from etcdmeta.reference.parquet.listing import list_series
from etcdmeta.reference.parquet.open_shard import OpenShard, ShardPaths, delete_path
from etcdmeta.reference.parquet.overwritten import read_finding
from etcdmeta.reference.parquet.querying import QueryReader
from etcdmeta.reference.parquet.row_caches import RowCaches
from etcdmeta.reference.parquet.selecting import AllFiles
from etcdmeta.reference.parquet.shard_folder import load_file, make_empty_folder, read_intact_rows
from etcdmeta.reference.parquet.shard_size import is_settled, measure_shard
from etcdmeta.reference.parquet.stored_list import StoredList, read_list
from etcdmeta.reference.storage import Storage

_FOLDER_NAME = re.compile(r"(?P<id>0|[1-9][0-9]*)(\.tmp)?")
_RECOVERED_PAGE_ROWS = 10_000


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
        self._caches = RowCaches(self.file_bytes)
        self._open_shards: dict[int, OpenShard] = {}
        self._started_at = monotonic()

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
        delete_path(temporary)
        try:
            make_empty_folder(temporary, shard_id)
            temporary.rename(self.shard_path(shard_id))
        finally:
            delete_path(temporary)
        sync_folder(self.folder)

    def merge(self, shard_id: int, rows: pa.RecordBatch) -> None:
        self._use(shard_id).merge(to_batch(rows))

    def scan(self, shard_id: int, after: RowKey, end: int, limit: int) -> pa.RecordBatch:
        with self._use(shard_id).open() as folder:
            return self._caches.scanner.scan(folder, after, end, limit)

    def scan_selected(
        self, shard_id: int, after: RowKey, end: int, limit: int, selection: Selection
    ) -> pa.RecordBatch | RowKey:
        if selection == EVERYTHING or not files_hold_rows(self, "scan"):
            return self.scan(shard_id, after, end, limit)
        shard = self._use(shard_id)
        with shard.open(uses_few_files=True) as folder:
            return self._caches.scanner.scan_selected(shard.select(folder, selection), after, end, limit)

    def take_step_before_scan(self, shard_id: int, after: RowKey, end: int, limit: int, selection: Selection) -> bool:
        if after.time >= end:
            return False
        if not files_hold_rows(self, "scan"):
            selection = EVERYTHING
        shard = self._use(shard_id)
        # Most pages need no step. The last known list shows that, which saves opening the folder twice for each.
        if (known := shard.last_list) is not None and (
            not known.blocks or self._caches.scanner.has_window(shard_id, selection, known.files, after, end)
        ):
            return False
        if not self._has_folder(shard_id):  # A subclass may keep this shard elsewhere.
            return False
        with shard.open(uses_few_files=selection != EVERYTHING) as folder:
            selected = AllFiles(folder) if selection == EVERYTHING else shard.select(folder, selection)
            return self._caches.read_ahead.take_step(selected, after, end, limit)

    def erase_rows(self, shard_id: int, keys: pa.RecordBatch) -> bool:
        return self._use(shard_id).erase_rows(keys)

    def take_compaction_step(self, shard_id: int) -> bool:
        return self._has_folder(shard_id) and self._use(shard_id).take_compaction_step()

    def list_whole_files(self, shard_id: int) -> WholeFiles | None:
        if not (files_hold_rows(self, "merge", "scan") and self._has_folder(shard_id)):
            return None
        return whole_files.list_whole_files(self._read_list(shard_id))

    def list_whole_file_gaps(self, shard_id: int) -> Mapping[WholeFile, Sequence[tuple[int, int]]]:
        if not self._has_folder(shard_id):  # A subclass may keep this shard elsewhere.
            return {}
        return whole_files.list_whole_file_gaps(self._read_list(shard_id))

    def check_whole_file(self, shard_id: int, file: WholeFile) -> int | None:
        loaded = self._load_whole_file(shard_id, file)
        return None if loaded is None else loaded.total_rows

    def read_whole_file(self, shard_id: int, file: WholeFile) -> bytes | None:
        loaded = self._load_whole_file(shard_id, file)
        file_list = self._use(shard_id).last_list
        if file_list is None or file.name not in file_list.names:
            file_list = self._read_list(shard_id)
        listed = whole_files.find_listed(file_list, file)
        if loaded is None or listed is None:
            return None
        return whole_files.encode_whole_file(self.shard_path(shard_id), shard_id, file_list, listed, loaded)

    def adopt_whole_file(self, shard_id: int, file: WholeFile, content: bytes) -> None:
        shard = self._use(shard_id)
        with shard.open_to_change() as folder:
            shard.note_new_rows()
            whole_files.adopt_whole_file(folder, file, content)

    def answer_query(self, query: ShardQuery) -> pa.Table:
        aggregation = Aggregation.decode(query.request)
        columns = ["time", "series", "value"] if aggregation.by else ["time", "value"]
        edges = find_deciding_edges(aggregation)
        if edges and query.shard_id is not None and files_hold_rows(self, "scan") and not _overrides(self, "open_rows"):
            shard = self._use(query.shard_id)
            with shard.open_pinned() as folder:
                readers = [
                    EdgeReader(shard.select(folder, query.selection), query, edge, aggregation.tags, self.file_bytes)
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
            shard = self._use(shard_id)
            with shard.open_pinned() as folder:
                yield from list_series(shard.select(folder, query.selection), query, only)

        return pa.RecordBatchReader.from_batches(NAME_SCHEMA if only else PAIR_SCHEMA, read())

    @contextmanager
    def open_rows(self, query: ShardQuery, columns: Sequence[str]) -> Iterator[Iterator[pa.RecordBatch]]:
        """These columns of ``query.rows``, but faster, and in any order. In some batches ``value`` is a dictionary."""
        if query.shard_id is None or not files_hold_rows(self, "scan"):
            yield (rows.select(columns) for rows in query.rows)
            return
        shard = self._use(query.shard_id)
        with shard.open_pinned() as folder:
            reader = QueryReader(shard.select(folder, query.selection), query, self.file_bytes)
            yield reader.read_range(columns, query.start, query.end)

    def has_checked_queried_files(self, shard_id: int) -> bool:
        if not files_hold_rows(self, "scan"):
            return False
        if _overrides(self, "open_rows", "answer_query", "list_series", "check_files"):
            return False
        return self._use(shard_id).has_known_files()

    def check_files(self, shard_id: int) -> None:
        self._use(shard_id).check_files()

    def shards(self) -> list[int]:
        """Includes the remains of a folder that a crash has left half created or half deleted."""
        matches = (_FOLDER_NAME.fullmatch(path.name) for path in self.folder.iterdir())
        return list({int(match["id"]) for match in matches if match}.union(self._sqlite.shards()))

    def shard_bytes(self, shard_id: int) -> int | None:
        """Counts only the list of files, and the files that it names. Returns None if the list cannot be read."""
        total = self._sqlite.shard_bytes(shard_id)
        if not self._has_folder(shard_id):
            return total
        stored = self._peek_at_list(shard_id)
        return None if stored is None else total + measure_shard(stored)

    def is_size_settled(self, shard_id: int) -> bool | None:
        if not self._has_folder(shard_id):
            return self._has_sqlite_file(shard_id) or None  # A subclass may keep this shard elsewhere.
        # In the other order, a finding from after a compaction could vouch for the list from before it.
        shard = self._open_shards.get(shard_id)
        if shard is not None and shard.awaits_pause:
            return False
        finding = read_finding(self.shard_path(shard_id)) if shard is None else shard.overwritten.finding
        stored = self._peek_at_list(shard_id)
        return stored is not None and is_settled(stored.listed, finding, self.file_bytes)

    def drop(self, shard_id: int) -> None:
        self._sqlite.drop(shard_id)
        self._forget(shard_id)
        path, temporary = self.shard_path(shard_id), self.temporary_path(shard_id)
        delete_path(temporary)
        # Under its own name, a half deleted shard would look damaged. But a full disk may refuse even a new name.
        with suppress(OSError):
            path.rename(temporary)
            sync_folder(self.folder)
        delete_path(path)
        delete_path(temporary)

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
            make_private_folder(aside)
            names = (aside / f"{shard_id}-{number}" for number in itertools.count(1))
            self.shard_path(shard_id).rename(next(name for name in names if not os.path.lexists(name)))
            sync_folder(aside)
            sync_folder(self.folder)

    def drop_set_aside(self, shard_id: int) -> None:
        self._sqlite.drop_set_aside(shard_id)  # both kinds of files are in the same folder

    def _use(self, shard_id: int) -> OpenShard:
        """Returns the open shard. If that is dropped under a query, so is what the query finds out about it."""
        if (shard := self._open_shards.get(shard_id)) is not None:
            return shard
        paths = ShardPaths(self.shard_path(shard_id), self.temporary_path(shard_id), self._sqlite_path(shard_id))
        shard = OpenShard(shard_id, paths, self._caches, self.file_bytes, written_at=self._started_at)
        return self._open_shards.setdefault(shard_id, shard)  # A query in another thread may have been quicker.

    def _forget(self, shard_id: int) -> None:
        self._open_shards.pop(shard_id, None)
        self._caches.forget(shard_id)

    def _read_list(self, shard_id: int) -> FileList:
        with self._use(shard_id).open() as folder:
            return folder.file_list

    def _peek_at_list(self, shard_id: int) -> StoredList | None:
        """Returns the list on the disk, or None if it is damaged. It may overlap any call, and keeps nothing."""
        shard = self._open_shards.get(shard_id)
        try:
            return read_list(self.shard_path(shard_id), shard_id, None if shard is None else shard.last_stored_list)
        except (ShardDamaged, ShardUnavailable):
            return None

    def _load_whole_file(self, shard_id: int, file: WholeFile) -> DataFile | None:
        """Returns None if the file was replaced."""
        with suppress(ShardDamaged):
            return load_file(self.shard_path(shard_id) / file.name, shard_id)
        with self._use(shard_id).open() as folder:
            listed = whole_files.find_listed(folder.file_list, file)
            return None if listed is None else folder.load(listed)

    def _has_folder(self, shard_id: int) -> bool:
        return os.path.lexists(self.shard_path(shard_id))

    def _has_sqlite_file(self, shard_id: int) -> bool:
        return os.path.lexists(self._sqlite_path(shard_id))

    def _sqlite_path(self, shard_id: int) -> str:
        return f"{self.folder}/{shard_id}.sqlite"


def _overrides(storage: ParquetStorage, *methods: str) -> bool:
    return any(getattr(type(storage), name) is not getattr(ParquetStorage, name) for name in methods)
