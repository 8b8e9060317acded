"""`OpenShard`: all that a storage knows about one shard between two calls, and the changes that need it."""

from __future__ import annotations

import logging
import math
import os
import shutil
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from time import monotonic
from typing import NamedTuple

import pyarrow as pa

from etcdmeta.durable_files import is_out_of_space, sync_folder
from etcdmeta.errors import ShardDamaged
from etcdmeta.node.data.batches import Batch
from etcdmeta.node.data.selection import Selection
from etcdmeta.reference.parquet.block_building import (
    BlockBuilder,
    delete_staging,
    find_job,
    has_room,
    list_intact_blocks,
)
from etcdmeta.reference.parquet.block_plans import Merge, propose_freeing
from etcdmeta.reference.parquet.compaction import Compactor, is_large
from etcdmeta.reference.parquet.data_file import FRESH
from etcdmeta.reference.parquet.erasing import Eraser
from etcdmeta.reference.parquet.file_list import Block, FileList, measure_space
from etcdmeta.reference.parquet.overwritten import OverwrittenRows
from etcdmeta.reference.parquet.pins import pin_files
from etcdmeta.reference.parquet.row_caches import RowCaches
from etcdmeta.reference.parquet.selecting import SelectedFiles
from etcdmeta.reference.parquet.shard_folder import FolderState, ShardFolder
from etcdmeta.reference.parquet.shard_size import QUIET_WASTE, is_settled
from etcdmeta.reference.parquet.stored_list import StoredList

log = logging.getLogger("etcdmeta.node")

_QUIET_SECONDS = 25.0
"""After so long without a write, a shard is *quiet*: compaction no longer waits for rows to fill its files."""
_PATIENT_PAUSES = 24
"""In each period of so many times `_QUIET_SECONDS` in which its size does not settle, a shard counts as quiet once."""
_FORCED_PAUSES = 2
"""That lasts at most so many times `_QUIET_SECONDS`, because steady overwrites would never let the work end."""
_BUSY_WASTE = 1 / 3
"""The share of overwritten rows from which they are freed although the shard is not quiet."""
_MOST_WASTE = 0.5
"""From this share on, the writes take those steps, too. A busy node has too little time left for them."""
_STEPS_PER_FILE = 12
"""Writes take so many steps for the rows of a full file. To free such a file takes about four."""
_STEP_SECONDS = 0.1
"""The node takes a shorter call of an erasure for one that waits, and pauses after it."""


class ShardPaths(NamedTuple):
    """The folder of a shard, a folder whose contents never count, and the file that it would have in SQLite."""

    folder: Path
    temporary: Path
    sqlite: str


class OpenShard:
    """Serves one shard until it is dropped or set aside. Only `open_pinned`, `select` and the properties may
    overlap other calls.

    ``file_bytes`` is the size of a full file. ``written_at`` counts as the time of the last write until there is one.
    """

    def __init__(self, shard_id: int, paths: ShardPaths, caches: RowCaches, file_bytes: int, written_at: float) -> None:
        self.id = shard_id
        self.paths = paths
        self._caches = caches
        self._file_bytes = file_bytes
        self._written_at = written_at
        self._state: FolderState | None = None
        """As the last call has left the folder. After an error that is unknown."""
        self._known_damage: set[str] = set()
        """Files whose damage a caller was told of. Writes avoid them, because a shard's only copy must take writes."""
        self._bad_indexes: set[str] = set()
        self._compactor = Compactor(file_bytes, caches.written_rows)
        self.overwritten = OverwrittenRows(paths.folder, file_bytes)
        self._settled_at = monotonic()
        self._changed_since = -math.inf
        """The time of the first new rows since the work of a pause has ended. Minus infinity if there are none."""
        self._owed_steps = 0.0
        self._builder: BlockBuilder | None = None
        self._eraser: Eraser | None = None
        self._may_have_erased = False
        """Whether the storage has got keys since the end of the last erasure."""
        self._has_lost_merge = False
        """Whether an erasure has ended the last merge into a block."""

    @property
    def last_stored_list(self) -> StoredList | None:
        """Like `last_list`, with what is known about its files."""
        state = self._state
        return None if state is None else state.stored

    @property
    def last_list(self) -> FileList | None:
        """The list that the last call has left, without a look at the disk."""
        state = self._state
        return None if state is None else state.stored.listed

    @property
    def awaits_pause(self) -> bool:
        """Whether it has new rows, of which a pause may free some. Steady writes end that after ten minutes."""
        return monotonic() < self._changed_since + (_PATIENT_PAUSES - _FORCED_PAUSES) * _QUIET_SECONDS

    def note_new_rows(self) -> None:
        """Makes the shard await a pause. Call it before the rows are listed."""
        if self._changed_since == -math.inf:
            self._changed_since = monotonic()

    def has_known_files(self) -> bool:
        """Returns whether the disk still has `last_list`, and that has files."""
        state = self._state
        return state is not None and not state.stored.listed.is_empty and state.stored.is_current()

    # --- Opening the folder

    @contextmanager
    def open(self, *, uses_few_files: bool = False) -> Iterator[ShardFolder]:
        """Opens it for reading. See `ShardFolder`."""
        with self._open(uses_few_files=uses_few_files) as folder:
            self._state = folder.state
            yield folder

    @contextmanager
    def open_pinned(self) -> Iterator[ShardFolder]:
        """Opens it for a call that overlaps others. That may see a change in its middle, so its state is not kept."""
        with pin_files(self.paths.folder) as pin, self._open(uses_few_files=True) as folder:
            pin.names = folder.file_list.names
            yield folder

    @contextmanager
    def open_to_change(self, *, uses_few_files: bool = False) -> Iterator[ShardFolder]:
        with self._open(uses_few_files=uses_few_files) as folder, self._changing(folder):
            folder.require_files(self._known_damage)
            folder.clean_up()
            yield folder

    @contextmanager
    def _changing(self, folder: ShardFolder) -> Iterator[None]:
        try:
            yield
        except BaseException:
            self._state = None
            raise
        self._state = folder.state

    @contextmanager
    def _open(self, *, uses_few_files: bool) -> Iterator[ShardFolder]:
        if os.path.lexists(self.paths.sqlite) and os.path.lexists(self.paths.folder):
            # Release 0.3.0 does not see the folder. If it has run here, each of the two may lack rows of the other.
            raise ShardDamaged("it has both Parquet files and a SQLite file", value=self.id)
        try:
            folder = ShardFolder(self.paths.folder, self.id, self._state, uses_few_files=uses_few_files)
        except ShardDamaged:
            self._state = None  # A write would otherwise pass the damage if the ends of the list are intact.
            raise
        folder.known_damage = self._known_damage
        try:
            yield folder
        except ShardDamaged:
            self._known_damage.update(folder.damaged)
            raise

    def select(self, folder: ShardFolder, selection: Selection) -> SelectedFiles:
        return SelectedFiles(folder, selection, self._bad_indexes, self._caches.small_files)

    def check_files(self) -> None:
        """See `ColumnStorage.check_files`."""
        with self.open() as folder:
            folder.check_sizes()
            # After a crash, other programs should find all files as *.parquet, even if the shard gets no more writes.
            with suppress(OSError), self._changing(folder):  # The check must work on a full disk. A write tries again.
                folder.clean_up()
                folder.renew_torn_journal()

    # --- Writing

    def merge(self, rows: Batch) -> None:
        """See `ColumnStorage.merge`."""
        pages = [rows.slice(start, FRESH.group_rows) for start in range(0, len(rows), FRESH.group_rows)]
        with self.open_to_change(uses_few_files=True) as folder:
            if pages:
                # Compaction comes first, so that damage that it finds does not fail a write that is already durable.
                self._try_to_compact(folder, rows.nbytes)
                self.note_new_rows()
                self._compactor.add(folder, pages, FRESH)
                self._written_at = monotonic()

    def _try_to_compact(self, folder: ShardFolder, new_bytes: int) -> None:
        untouched = set(self._known_damage)
        if self._builder is not None:
            untouched.update(file.name for file in self._builder.files)
        try:
            self._compactor.compact(folder, untouched)
            self._limit_waste(folder, new_bytes)
        except (OSError, MemoryError, pa.ArrowException) as error:
            level = logging.DEBUG if is_out_of_space(error) else logging.WARNING  # the node reports a full disk
            log.log(level, "cannot compact shard %d, and its next write tries again: %r", self.id, error)
            folder.open_again()
            folder.clean_up()

    def _limit_waste(self, folder: ShardFolder, new_bytes: int) -> None:
        """Takes the steps that go with so many new bytes, if most of the shard may be overwritten."""
        # Steps that an error has left are not owed, or one later write would take them all.
        self._owed_steps = min(self._owed_steps, 1) + _STEPS_PER_FILE * new_bytes / self._file_bytes
        while self._owed_steps >= 1:
            self._owed_steps -= 1
            is_due = self.overwritten.may_exceed(folder.file_list, _MOST_WASTE)
            if not (is_due and self._free_overwritten(folder, _BUSY_WASTE)):
                self._owed_steps = -_STEPS_PER_FILE / 2  # That look goes through all files, so the next one waits.

    # --- Erasing

    def erase_rows(self, keys: pa.RecordBatch) -> bool:
        """See `ColumnStorage.erase_rows`."""
        if keys and self._work_on_overdue_merge():
            return True
        self._may_have_erased |= bool(keys)
        # An error discards the collected keys, as a crash does. The node then begins again.
        eraser, self._eraser = self._eraser or Eraser(self._file_bytes), None
        with self.open_to_change() as folder:
            must_repeat = eraser.erase(folder, keys)
        if keys or must_repeat:
            self._eraser = eraser
            return must_repeat
        return self._finish_erasure(folder)

    def _work_on_overdue_merge(self) -> bool:
        """Continues the running merge if an erasure has ended the one before it. Returns whether it has done so.

        If each erasure could end a merge, regular deletions would prevent all blocks.
        """
        if not (self._has_lost_merge and self._is_merging()):
            return False
        deadline = monotonic() + _STEP_SECONDS
        try:
            while self._is_merging() and monotonic() < deadline:
                self.take_compaction_step()
        except (OSError, MemoryError, pa.ArrowException) as error:
            log.warning("cannot make a block of shard %d; the node tries again after the erasure: %r", self.id, error)
        return True

    def _finish_erasure(self, folder: ShardFolder) -> bool:
        """Returns whether a query still needs a file that was replaced."""
        if self._may_have_erased:
            self._caches.forget(self.id)
        if self._builder is not None and not self._builder.has_inputs(folder):
            self._has_lost_merge |= self._builder.is_merge
            self._builder = None  # Its unfinished block may have the erased values.
        self._delete_temporary_files()
        sync_folder(folder.path)
        if folder.has_old_files():
            return True
        self._may_have_erased = False
        return False

    def _delete_temporary_files(self) -> None:
        """Deletes the temporary folder, except for the files of the unfinished block.

        Without the syncs, a power failure could bring deleted files back, also those of a block that was given up.
        """
        temporary = self.paths.temporary
        if self._builder is None or not self._staging_path.exists():
            delete_path(temporary)
        else:
            for path in set(temporary.iterdir()) - {self._staging_path}:
                delete_path(path)
            sync_folder(temporary)
        sync_folder(temporary.parent)

    # --- Compacting in the background

    def _is_merging(self) -> bool:
        return self._builder is not None and self._builder.is_merge

    def take_compaction_step(self) -> bool:
        """See `ColumnStorage.take_compaction_step`."""
        try:
            with self.open_to_change() as folder:
                has_worked = self._continue_job(folder) if self._builder else self._begin_work(folder)
                self._note_if_settled(folder.file_list)
        except BaseException:
            self._end_job()
            raise
        return has_worked

    def _begin_job(self, folder: ShardFolder, job: Merge | Block) -> bool:
        delete_staging(self._staging_path)
        self._builder = BlockBuilder(job, self._staging_path, self._file_bytes)
        return self._continue_job(folder)

    def _continue_job(self, folder: ShardFolder) -> bool:
        """Takes a step of the running job. Returns True, because after its end the next call looks for another."""
        builder, goes_on = self._builder, False
        assert builder is not None
        try:
            goes_on = builder.take_step(folder)
        finally:
            if not goes_on:  # An error discards the unfinished block, as a crash does.
                self._end_job()
        if not goes_on and builder.is_merge:
            self._has_lost_merge = False
        return True

    def _end_job(self) -> None:
        self._builder = None
        delete_staging(self._staging_path)

    def _begin_work(self, folder: ShardFolder) -> bool:
        """Takes a step of the most urgent work. Returns False if there is none."""
        delete_staging(self._staging_path)  # A crash may have left files there.
        if self._free_overwritten(folder, _BUSY_WASTE):
            return True
        is_quiet = self._is_quiet()
        if job := find_job(folder, self._known_damage, self._bad_indexes, self._file_bytes, is_quiet=is_quiet):
            return self._begin_job(folder, job)
        if not is_quiet:
            return False
        if self._compactor.gather_small_files(folder, set(self._known_damage), QUIET_WASTE):
            return True
        if self._free_overwritten(folder, QUIET_WASTE):
            return True
        self.overwritten.save_finding(folder.file_list, QUIET_WASTE)
        if monotonic() - self._written_at >= _QUIET_SECONDS:
            self._changed_since = -math.inf
        is_idle = monotonic() - self._written_at >= _PATIENT_PAUSES * _QUIET_SECONDS
        if is_idle and not self.overwritten.may_exceed(folder.file_list, QUIET_WASTE):
            self.overwritten.forget_samples()
        return False

    def _note_if_settled(self, listed: FileList) -> None:
        if self._builder is None and is_settled(listed, self.overwritten.finding, self._file_bytes):
            self._settled_at = monotonic()

    def _is_quiet(self) -> bool:
        now, period = monotonic(), _PATIENT_PAUSES * _QUIET_SECONDS
        if now - self._written_at >= _QUIET_SECONDS:
            return True
        return (now - self._settled_at) % period >= (_PATIENT_PAUSES - _FORCED_PAUSES) * _QUIET_SECONDS

    def _free_overwritten(self, folder: ShardFolder, share: float) -> bool:
        """Takes a step toward at most this share of overwritten rows. Returns False if none is due, or lacks room."""
        listed = folder.file_list
        if not self.overwritten.may_exceed(listed, share):
            return False
        shared = self.overwritten.examine(folder, list_intact_blocks(listed, self._known_damage))
        if shared is None:
            return True
        if self.overwritten.finding.overwritten_bytes / measure_space(listed.files) <= share:
            return self.overwritten.may_exceed(listed, share)  # Files may have come during the examination.
        if self._builder is not None:
            return self._continue_job(folder)
        for merge in propose_freeing(shared, self._file_bytes):
            if not any(is_large(block, self._file_bytes) for block in merge.inputs):  # These need no block.
                if self._compactor.merge_small_files(folder, set(self._known_damage), merge.files):
                    return True
            elif has_room(folder, merge.files):
                return self._begin_job(folder, merge)
        return False

    @property
    def _staging_path(self) -> Path:
        return self.paths.temporary / "next-block"


def delete_path(path: Path) -> None:
    """Deletes a folder with its contents, a file or a link, if there is one."""
    if path.is_dir() and not path.is_symlink():
        shutil.rmtree(path)
    else:
        path.unlink(missing_ok=True)
