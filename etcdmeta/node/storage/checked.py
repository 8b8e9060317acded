"""`CheckedShard`: notices when the author's storage has lost or changed rows. Step 1 of "Checked copies"."""

from __future__ import annotations

import errno
import logging
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import TypeVar

from etcdmeta import clock
from etcdmeta.callbacks import run_callback
from etcdmeta.dataplane.storage.full_disk import is_full
from etcdmeta.dataplane.storage.unwritable_disk import is_unwritable
from etcdmeta.durable_files import is_out_of_space
from etcdmeta.errors import EtcdMetaError, ShardDamaged
from etcdmeta.model.times import MAX_TIME, MIN_TIME
from etcdmeta.node.data.batches import NO_ROWS, Batch, time_range
from etcdmeta.node.data.pages import PageBudget
from etcdmeta.node.data.queries import Question
from etcdmeta.node.data.rows import Row, RowKey
from etcdmeta.node.data.selection import EVERYTHING, Selection
from etcdmeta.node.data.whole_files import FileGaps, WholeFile, WholeFiles
from etcdmeta.node.data.windows import TimeRange
from etcdmeta.node.storage.base import ColumnStorage
from etcdmeta.node.storage.catalog import ShardCatalog
from etcdmeta.node.storage.forms import ColumnShard, RowShard, ValidRows
from etcdmeta.node.storage.room import has_ample_room, has_room
from etcdmeta.node.storage.shard_state import FilesState, Presence, ShardState
from etcdmeta.node.storage.tombstone_file import TombstoneFile
from etcdmeta.replication.gate_file import READ_ERRORS
from etcdmeta.replication.stored_shards import FILES_MISSING

log = logging.getLogger("etcdmeta.node")

_Page = TypeVar("_Page")


class CheckedShard:
    """Works on one shard of the storage. It keeps nothing itself: the catalog has the `ShardState`.

    Its methods block, and need the shard's turn. They raise `ShardDamaged`, and the storage's errors.

    A shard is recorded once it has a row, and before that row is acknowledged. Only a deletion removes rows, and
    it removes the record before the last one. So a recorded shard without rows is damaged, and it is never created
    again until it is dropped or salvaged.

    Each method that changes rows first removes their `SavedDigests`.

    Scans include deleted rows that are not erased yet. `LocalShards` hides them.
    """

    def __init__(self, catalog: ShardCatalog, shard_id: int) -> None:
        self.id = shard_id
        self.catalog = catalog
        self.storage = catalog.storage

    # --- What any thread may ask, without the shard's turn

    @property
    def known(self) -> ShardState:
        """The shard's state, only for reading."""
        return self.catalog.peek(self.id)

    @property
    def has_failed(self) -> bool:
        """Whether this process has found damage in the shard's present files."""
        return self.known.files.has_failed

    @property
    def has_columns(self) -> bool:
        """Whether the shard was kept as columns at its last use. Before that, it is taken for a new one."""
        form = self.known.files.form
        return isinstance(self.storage if form is None else form.storage, ColumnStorage)

    @property
    def unfinished_rescue(self) -> Path:
        """The name of the shard's file in `ShardCatalog.rescued` until it is complete. A crash may leave it behind."""
        return self.catalog.rescued.file(self.id).with_suffix(".unfinished")

    # --- Its state and its form

    @property
    def state(self) -> ShardState:
        return self.catalog.use(self.id)

    def form(self) -> RowShard | ColumnShard:
        """Returns the shard without the checks of this class."""
        storage, files = self.storage, self.state.files
        if isinstance(storage, ColumnStorage):
            storage = storage.row_storage(self.id) or storage
        if files.form is None or files.form.storage is not storage:
            if isinstance(storage, ColumnStorage):
                files.form = ColumnShard(storage, self.id)
            else:
                files.form = RowShard(storage, self.id)
            self.catalog.note_storage(storage)
        return files.form

    def find_budget(self) -> PageBudget:
        return self.form().budget

    # --- Its tombstones

    def tombstones(self) -> TombstoneFile:
        """Returns them. Their damage is only reported, because a last copy must take further tombstones."""
        state = self.state
        if state.tombstones is None:
            state.tombstones = TombstoneFile(self.storage.folder, self.id)
        if state.tombstones.damage and not self.has_failed:
            self._report(state.tombstones.damage)
        return state.tombstones

    def check_tombstones(self) -> TombstoneFile:
        """Returns them like `tombstones`, but looks at the disk again."""
        if (file := self.state.tombstones) is not None:
            file.check()
        return self.tombstones()

    def require_tombstones(self) -> TombstoneFile:
        """Returns them, and raises their damage. If a tombstone is lost, an answer could have deleted rows."""
        file = self.tombstones()
        if file.damage:
            raise ShardDamaged(file.damage, value=self.id)
        return file

    # --- Whether it is still there

    def check(self) -> None:
        """Looks whether the shard is still there. Also records a shard that an older release has written."""
        self.check_tombstones().note_in_record()
        if self.catalog.recorded.has(self.id):
            self.state.files.presence = Presence.UNOPENED
            self.open()
            self.check_each_file()
        elif not self.state.files.is_open:
            self._adopt()

    def check_each_file(self) -> None:
        """Asks the storage whether it has all files. A shard is still listed when one of several is missing."""
        if self.catalog.recorded.has(self.id) and isinstance(form := self.form(), ColumnShard):
            with self.noticing_damage(is_reading=True):
                run_callback("check_files", form.storage.check_files, self.id)

    def check_not_emptied(self) -> None:
        """Looks whether a shard that had rows still has one. Some storages take an emptied file for an empty shard."""
        if self.state.files.presence is Presence.HAS_ROWS:
            self._require_rows()

    def _require_rows(self) -> None:
        try:
            with self.noticing_damage(is_reading=True):
                has_rows = self.form().has_rows()
        except ShardDamaged:
            return  # damage at the start of the shard must not keep others from using the rest
        if not has_rows:
            self.state.files.presence = Presence.UNOPENED  # a write must not make it look complete again
            raise self._report("it had rows, and is empty now")

    def _adopt(self) -> None:
        """Records the shard if it has rows. It creates nothing, because the shard may have been dropped meanwhile."""
        try:
            has_rows = self.form().has_rows()
        except Exception:  # noqa: BLE001 - a crash may have left it half created, and its first use finds any damage
            has_rows = False
        if has_rows and self.tombstones().is_erased:
            self.catalog.recorded.add(self.id)
            self.tombstones().note_in_record()

    # --- Opening

    def leave_uncreated(self) -> None:
        """Lets reads find no rows in a shard that has no files, instead of creating it."""
        files, catalog = self.state.files, self.catalog
        if files.presence is Presence.UNOPENED and not (catalog.recorded.has(self.id) or self.id in catalog.list_ids()):
            files.presence = Presence.UNCREATED

    def open(self) -> None:
        """Creates the shard, unless it has had rows."""
        files = self.state.files
        if files.is_open:
            return
        if self.catalog.rescued.has(self.id):
            raise self._report("the removal of its damaged parts is not finished")
        if self.catalog.recorded.has(self.id):
            self._require_rows()
            files.presence = Presence.HAS_ROWS
        else:
            self.catalog.digests.forget(self.id)
            with self.noticing_damage(may_be_missing=True):
                run_callback("create", self.storage.create, self.id)
            files.presence = Presence.EMPTY

    def open_for_reading(self) -> bool:
        """Opens the shard. Returns False if it is empty, and a full or unwritable disk does not take its files.

        Such a node must still answer reads of that shard, and on a full disk give it away.
        """
        if self.state.files.presence is Presence.UNCREATED:
            return False
        try:
            self.open()
        except ShardDamaged:
            raise
        except Exception as error:
            # After another fault, such as a disk that is no longer mounted, missing files prove nothing.
            folder = self.storage.folder
            cannot_create = is_out_of_space(error) or is_full(folder) or is_unwritable(folder)
            if not cannot_create or self.catalog.recorded.has(self.id) or self.id in self.catalog.list_ids():
                raise
            self.state.files.presence = Presence.UNCREATED
            return False
        return True

    def _record(self) -> None:
        self.catalog.recorded.add(self.id)
        if self.state.tombstones is not None:
            self.state.tombstones.note_in_record()
        self.state.files.presence = Presence.HAS_ROWS
        self.catalog.note_change(self.id)  # A salvage fills the shard without this class, and ends here.

    # --- Changing rows

    def merge(self, rows: Batch) -> None:
        self.open()
        self.catalog.digests.forget_windows(self.id, rows)
        with self.freeing_space(), self.noticing_damage():
            self.form().merge(rows)
        self._note_stored(rows.get_total_buffer_size(), *time_range(rows))

    def adopt_whole_file(self, file: WholeFile, content: bytes, times: Sequence[TimeRange]) -> None:
        """Adds a file whose rows are all within these ``times``.

        It may have deleted rows. So their erasure begins again, and until its end queries use scans.
        """
        self.open()
        self.state.adoptions += 1
        self.tombstones().note_unerased(times)
        self.catalog.digests.forget_times(self.id, times)
        with self.freeing_space(), self.noticing_damage():
            run_callback("adopt_whole_file", self._require_columns().adopt_whole_file, self.id, file, content)
        self._note_stored(file.size, file.first_time, file.last_time)

    def _note_stored(self, size: int, oldest: int, newest: int) -> None:
        state = self.state
        state.merges += 1
        state.changes += 1
        state.stored_bytes += size
        has_readable_row = any(MIN_TIME <= time < MAX_TIME for time in (oldest, newest))
        if state.files.presence is Presence.EMPTY and has_readable_row:
            self._record()
        state.newest_time = max(newest, state.newest_time)
        state.stored_at = clock.monotonic()

    def allow_empty(self) -> None:
        """Removes the record of a shard whose rows are all deleted. Until they are erased, only a write restores it."""
        self.check_not_emptied()
        self.state.files.presence = Presence.EMPTY
        self.catalog.recorded.remove(self.id)

    def erase(self, keys: Batch, deleted: Batch) -> bool:
        """See `RowShard.erase`. ``deleted`` are the rows that scans will no longer return.

        The other keys have newer rows, and remove only what these have overwritten. That changes no digest.
        """
        self.catalog.digests.forget_windows(self.id, deleted)
        self.state.changes += 1
        if deleted:
            self.state.erased_pages += 1
        with self.freeing_space(), self.noticing_damage():
            return self.form().erase(keys)

    # --- Work in the background that changes no row

    def is_settled(self) -> bool:
        """Returns whether the shard has rows, and these await neither healing, nor an erasure, nor further files."""
        if self.has_failed or self.known.salvage is not None or self.catalog.rescued.has(self.id):
            return False
        if self.id in self.catalog.receiving:
            return False
        if not self.catalog.recorded.has(self.id):  # It may have been dropped, and a call could create it again.
            return False
        # Only the last call of an erasure makes it durable, and a storage may remove no row before that call.
        return self.tombstones().is_erased

    def take_compaction_step(self) -> bool:
        """See `ColumnStorage.take_compaction_step`."""
        if not self.is_settled() or not isinstance(form := self.form(), ColumnShard):
            return False
        with self.noticing_damage():
            return run_callback("take_compaction_step", form.storage.take_compaction_step, self.id) is True

    # --- Reading rows. Without a ``limit`` of rows, a page is as large as the shard's budget allows.

    def scan(self, after: RowKey, end: int, limit: int | None = None) -> Batch:
        """Returns one page, with only rows that are intact and in order. Only an empty one shows the end."""
        return self._read(lambda form: form.scan(after, end, limit or form.budget.rows)) or NO_ROWS

    def scan_selected(self, after: RowKey, end: int, selection: Selection) -> Batch | RowKey:
        """Returns one page like `scan`, by `ColumnStorage.scan_selected`. The page is not filtered yet."""
        if selection == EVERYTHING:
            return self.scan(after, end)
        return self._read(lambda form: form.scan_selected(after, end, form.budget.rows, selection)) or NO_ROWS

    def take_step_before_scan(self, after: RowKey, end: int, selection: Selection = EVERYTHING) -> bool:
        """See `ColumnStorage.take_step_before_scan`. It leaves damage to the scan, which may find a way around it."""
        with suppress(ShardDamaged):
            if self.has_failed or not self.open_for_reading() or not isinstance(form := self.form(), ColumnShard):
                return False
            with self.noticing_damage(is_reading=True):
                return form.take_step_before_scan(after, end, selection)
        return False

    def scan_rows(self, after: RowKey, end: int, limit: int) -> list[Row]:
        """Returns one page like `scan`, as objects."""
        return self._read(lambda form: form.scan_rows(after, end, limit)) or []

    def _read(self, scan: Callable[[RowShard | ColumnShard], _Page]) -> _Page | None:
        if not self.open_for_reading():
            return None
        with self.noticing_damage(is_reading=True):
            rows = scan(self.form())
        has_found_rows = bool(rows) and not isinstance(rows, RowKey)
        if has_found_rows and self.state.files.presence is Presence.EMPTY and self.tombstones().is_erased:
            with suppress(OSError):  # a read must work on a full disk, and the next one tries again
                self._record()
        return rows

    def scan_valid(self, after: RowKey, limit: int) -> ValidRows:
        """Returns what is of use in one page of a shard that is known to be damaged."""
        with self.noticing_damage(is_reading=True):
            valid = self.form().scan_valid(after, limit)
        if valid.has_misplaced:
            self.state.files.has_misplaced_rows = True
            self.state.misplacements += 1
        return valid

    # --- Reading whole files. See the methods of `ColumnStorage` with the same names.

    def list_whole_files(self) -> WholeFiles | None:
        if not self.open_for_reading() or not isinstance(form := self.form(), ColumnShard):
            return None
        with self.noticing_damage(is_reading=True):
            return run_callback("list_whole_files", form.storage.list_whole_files, self.id)

    def list_whole_file_gaps(self) -> FileGaps:
        with self.noticing_damage(is_reading=True):
            return run_callback("list_whole_file_gaps", self._require_columns().list_whole_file_gaps, self.id)

    def check_whole_file(self, file: WholeFile) -> int | None:
        with self.noticing_damage(is_reading=True):
            return run_callback("check_whole_file", self._require_columns().check_whole_file, self.id, file)

    def read_whole_file(self, file: WholeFile) -> bytes | None:
        with self.noticing_damage(is_reading=True):
            return run_callback("read_whole_file", self._require_columns().read_whole_file, self.id, file)

    def _require_columns(self) -> ColumnStorage:
        assert isinstance(self.storage, ColumnStorage)  # No other storage lists files.
        return self.storage

    # --- Around a query

    def may_query_files(self, question: Question) -> bool:
        """Returns whether a query may go without checked scans. Only these avoid known damage and deleted rows."""
        if not self.require_tombstones().is_erased:
            return False
        if not self.open_for_reading() or self.has_failed:
            return False
        if question.is_listing:
            return self.form().storage is self.storage  # A storage does not know the series in its `row_storage`.
        return isinstance(self.form(), ColumnShard)

    def confirm_query(self, failure: EtcdMetaError | None) -> None:
        """Checks the files that a query has read by itself. It may have taken a missing one for an emptier shard."""
        if isinstance(failure, ShardDamaged) and not self.has_failed:
            raise self._report(failure.message)
        storage = self.storage
        if (
            failure is not None
            or not isinstance(storage, ColumnStorage)
            or not storage.has_checked_queried_files(self.id)
        ):
            self.check_each_file()
            self.check_not_emptied()
        if self.has_failed:
            raise ShardDamaged("that was found during the query", value=self.id)

    # --- Damaged files that are set aside

    def set_aside(self) -> None:
        self.catalog.digests.forget(self.id)
        self.catalog.set_aside.add(self.id)
        self.state.has_files_aside = True
        run_callback("set_aside", self.storage.set_aside, self.id)
        self.catalog.note_change(self.id)

    def drop_set_aside(self) -> None:
        run_callback("drop_set_aside", self.storage.drop_set_aside, self.id)
        self.state.has_files_aside = False
        # Without that method, the storage may still have the files, and list the shard for them.
        if self.catalog.abilities.drops_set_aside:
            self.catalog.set_aside.remove(self.id)

    @contextmanager
    def freeing_space(self) -> Iterator[None]:
        """Deletes the files that were set aside, if they take the space that the block needs for storing rows."""
        state = self.state
        if state.has_files_aside is None:
            state.has_files_aside = self.catalog.set_aside.has(self.id)
        if state.has_files_aside and not has_ample_room(self.storage.folder):
            self._try_to_drop_set_aside()
        try:
            yield
        except Exception:
            # A quota does not show in the numbers of the file system.
            if state.has_files_aside and is_full(self.storage.folder):
                self._try_to_drop_set_aside()
            raise

    def _try_to_drop_set_aside(self) -> None:
        """Calls `drop_set_aside`, and only logs a failure, because the rows may fit all the same."""
        try:
            self.drop_set_aside()
        except Exception as error:  # noqa: BLE001 - the storage may raise anything
            self.state.has_files_aside = False  # The next verification tries again, and not each write.
            log.warning("cannot delete the files of shard %d that were set aside: %r", self.id, error)

    # --- Removing

    def discard(self) -> None:
        """Removes a damaged shard without saving any row."""
        # The new copy would wait for the space of these files. On a full disk, even their marker finds none.
        if is_full(self.storage.folder) or not has_room(self.storage.folder):
            self._forget_files()
            self._drop_rows()
        else:
            self.set_aside()
        self.begin_anew()
        if self.tombstones().all or self.tombstones().awaited:
            self.open_for_reading()  # Only a shard that the storage lists is handed over and dropped.

    def begin_anew(self) -> None:
        """Forgets the damage of a shard whose damaged files are out of the way. It keeps its tombstones."""
        self.tombstones().end_damage()
        self._forget_files()

    def drop(self) -> None:
        """Deletes all files. The tombstones go first, because only the storage's listing brings a second try."""
        self._forget_files()
        file = self.state.tombstones or TombstoneFile(self.storage.folder, self.id)
        self.state.tombstones = None
        file.delete()
        self._drop_rows()
        self.catalog.forget(self.id)

    def _drop_rows(self) -> None:
        self.unfinished_rescue.unlink(missing_ok=True)
        run_callback("drop", self.storage.drop, self.id)
        self.catalog.note_change(self.id, may_have_files=False)
        self.catalog.rescued.remove(self.id)
        self.catalog.set_aside.remove(self.id)
        self.state.has_files_aside = False

    def _forget_files(self) -> None:
        """Allows the shard to be created again."""
        self.catalog.digests.forget(self.id)
        self.state.files.presence = Presence.UNOPENED
        self.catalog.recorded.remove(self.id)  # If this fails, the damage must stay known.
        self.state.files = FilesState()

    # --- Damage

    @contextmanager
    def noticing_damage(self, *, is_reading: bool = False, may_be_missing: bool = False) -> Iterator[None]:
        """Reports an error of the block if it means damage, and raises it as `ShardDamaged` then."""
        try:
            yield
        except ShardDamaged as error:
            self._report(error.message)
            raise
        except EtcdMetaError:
            raise
        except Exception as error:
            code = error.errno if isinstance(error, OSError) else None
            if is_reading and code in READ_ERRORS:
                reason = "its files cannot be read"
            elif not may_be_missing and code in (None, errno.ENOENT) and self.catalog.has_vanished(self.id):
                reason = FILES_MISSING
            else:
                raise
            raise self._report(reason) from error
        finally:
            if not is_reading:
                self.catalog.note_change(self.id)

    def report_again(self) -> None:
        """Reports the damage that was found in the present files, if there is any."""
        if (reason := self.known.files.damage) is not None:
            self._report(reason)

    def _report(self, reason: str) -> ShardDamaged:
        self.catalog.on_damage(self.id, reason)  # It raises if the whole disk is missing, which is no damage.
        self.state.files.damage = reason
        self.catalog.note_change(self.id)
        return ShardDamaged(reason, value=self.id)
