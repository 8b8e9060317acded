"""`CheckedStorage`: notices when the author's storage has lost or changed rows. Step 1 of "Checked copies"."""

from __future__ import annotations

import errno
import logging
from collections import Counter
from collections.abc import Callable, Generator, Iterator, Sequence
from contextlib import closing, contextmanager, suppress
from functools import cached_property, partial
from pathlib import Path
from typing import TypeVar

from etcdmeta import clock
from etcdmeta.durable_files import is_out_of_space
from etcdmeta.errors import EtcdMetaError, ShardDamaged
from etcdmeta.model.times import MAX_TIME, MIN_TIME
from etcdmeta.node.data.batches import NO_ROWS, Batch, time_range
from etcdmeta.node.data.digests import Comparison, RowDigest, digest_scans
from etcdmeta.node.data.rows import Row, RowKey
from etcdmeta.node.data.selection import EVERYTHING, Selection
from etcdmeta.node.storage.base import AnyStorage, BaseStorage, ColumnStorage
from etcdmeta.node.storage.forms import ColumnShard, RowShard, ValidRows, out_of_order
from etcdmeta.node.storage.full_disk import is_full
from etcdmeta.node.storage.room import has_ample_room, has_room
from etcdmeta.node.storage.tombstone_file import TombstoneFile
from etcdmeta.replication.gate_file import READ_ERRORS
from etcdmeta.replication.markers import MarkerFolder
from etcdmeta.throttle import Throttle

log = logging.getLogger("etcdmeta.node")

_Page = TypeVar("_Page")

_SHARDS_PER_SEARCH = 20


class CheckedStorage:
    """Its methods block, and calls for one shard must not overlap. They raise `ShardDamaged`, and the storage's errors.

    A shard is recorded once it has a row, and before that row is acknowledged. Only a deletion removes rows, and
    it removes the record before the last one. So a recorded shard without rows is damaged, and it is never created
    again until it is dropped or salvaged.

    Scans and digests include deleted rows that are not erased yet. `LocalShards` hides them.

    ``on_damage`` gets the id of a damaged shard and the reason, before the error is raised.
    """

    def __init__(self, storage: AnyStorage, on_damage: Callable[[int, str], None]) -> None:
        self.storage = storage
        self.rescued = MarkerFolder(storage.folder / "gate.salvage")
        """The valid rows of each shard that is being salvaged. Its files are incomplete until that has ended."""
        self.misplaced: set[int] = set()
        """Damaged shards with valid rows in a wrong place. Those may be another shard's, so no row can be trusted."""
        self.misplacements: Counter[int] = Counter()
        """How often such rows were found in each shard. Unlike `misplaced`, this outlasts its healing."""
        self.merges: Counter[int] = Counter()
        """How often this process has stored rows in each shard."""
        self.rescue_bytes: dict[int, int] = {}
        """For each shard whose valid rows did not fit on the disk, how much space they need at least."""
        self._on_damage = on_damage
        self._recorded = MarkerFolder(storage.folder / "gate.stored")
        self._set_aside = MarkerFolder(storage.folder / "gate.aside")
        """The storage may list these shards only for their old files, so a listing does not show that they exist."""
        self._has_rows: dict[int, bool] = {}
        """For each shard that this process has opened."""
        self._uncreated: set[int] = set()
        """Shards that have never had rows, and that a read could not create because the disk was full."""
        self._failed: set[int] = set()
        self._next_recorded: list[int] = []
        self._changed: dict[int, bool] = {}
        self._listings = Throttle()
        self._forms: dict[int, RowShard | ColumnShard] = {}
        self._storages: dict[type, AnyStorage] = {type(storage): storage}
        self.tombstone_files: dict[int, TombstoneFile] = {}
        """Those that `tombstones` has loaded."""

    def tombstones(self, shard_id: int) -> TombstoneFile:
        """Reports their damage, but does not raise it, because a shard's only copy must take writes."""
        file = self.tombstone_files.get(shard_id)
        if file is None:
            file = self.tombstone_files[shard_id] = TombstoneFile(self.storage.folder, shard_id)
        if file.damage and not self.has_failed(shard_id):
            self._report(shard_id, file.damage)
        return file

    def check_tombstones(self, shard_id: int) -> TombstoneFile:
        """Like `tombstones`, but looks at the disk again."""
        if (file := self.tombstone_files.get(shard_id)) is not None:
            file.check()
        return self.tombstones(shard_id)

    def require_tombstones(self, shard_id: int) -> TombstoneFile:
        """For an answer, which could have deleted rows if a tombstone is lost."""
        file = self.tombstones(shard_id)
        if file.damage:
            raise ShardDamaged(file.damage, value=shard_id)
        return file

    def form(self, shard_id: int) -> RowShard | ColumnShard:
        """The shard without the checks of this class."""
        storage = self.storage
        if isinstance(storage, ColumnStorage):
            storage = storage.row_storage(shard_id) or storage
        form = self._forms.get(shard_id)
        if form is None or form.storage is not storage:
            form = ColumnShard(storage, shard_id) if isinstance(storage, ColumnStorage) else RowShard(storage, shard_id)
            self._forms[shard_id] = form
            self._storages[type(storage)] = storage
        return form

    def list_storages(self) -> list[AnyStorage]:
        """The storage, and one of each class that its `row_storage` has returned. This does not block."""
        return list(self._storages.values())

    def has_columns(self, shard_id: int) -> bool:
        """As of the last use of the shard. Before that, it is taken for a new one. This does not block."""
        form = self._forms.get(shard_id)
        return isinstance(self.storage if form is None else form.storage, ColumnStorage)

    def has_failed(self, shard_id: int) -> bool:
        """Whether this process has found damage in the shard's present files."""
        return shard_id in self._failed

    def unfinished_rescue(self, shard_id: int) -> Path:
        """The name of the shard's file in `rescued` until it is complete. A crash may leave it behind."""
        return self.rescued.file(shard_id).with_suffix(".unfinished")

    def take_changed(self) -> dict[int, bool]:
        """The shards whose files may have changed since the last call, with False for those that were dropped.

        This does not block, and may overlap all other methods.
        """
        return dict(self._changed.popitem() for _ in range(len(self._changed)))

    def count_opened(self) -> int:
        return len(self._has_rows)

    def list_ids(self) -> set[int]:
        return {int(shard_id) for shard_id in self.storage.shards()} | self.rescued.list_ids()

    def find_unopened(self) -> set[int]:
        """The shards that have files, and that this process has not used yet."""
        return self.list_ids().difference(self._has_rows.copy())

    def find_vanished(self) -> set[int]:
        """The recorded shards that may have no files, unless that is known. A drop may be running, so `check` each."""
        present = self.list_ids() - self._set_aside.list_ids()
        return self._recorded.list_ids() - present - self._failed

    def check(self, shard_id: int) -> None:
        """Looks whether the shard is still there. Also records a shard that an older release has written."""
        self.check_tombstones(shard_id)
        if self._recorded.has(shard_id):
            self._has_rows.pop(shard_id, None)
            self.open(shard_id)
            self.check_each_file(shard_id)
        elif shard_id not in self._has_rows:
            self._adopt(shard_id)

    def take_next_recorded(self) -> set[int]:
        """A few of the shards that have had rows. They take turns, so that an idle node with many stays idle."""
        waiting = self._next_recorded or sorted(self._recorded.list_ids())
        self._next_recorded = waiting[_SHARDS_PER_SEARCH:]
        return set(waiting[:_SHARDS_PER_SEARCH]) - self._failed

    def check_each_file(self, shard_id: int) -> None:
        """A shard of several files is still listed when one of them is missing."""
        if self._recorded.has(shard_id) and isinstance(form := self.form(shard_id), ColumnShard):
            with self._noticing_damage(shard_id, is_reading=True):
                form.storage.check_files(shard_id)

    def _adopt(self, shard_id: int) -> None:
        """Creates nothing, because the shard may have been dropped since it was listed."""
        try:
            has_rows = self.form(shard_id).has_rows()
        except Exception:  # noqa: BLE001 - a crash may have left it half created, and its first use finds any damage
            has_rows = False
        if has_rows and self.tombstones(shard_id).is_erased:
            self._recorded.add(shard_id)

    def open(self, shard_id: int) -> None:
        """Creates the shard, unless it has had rows."""
        if shard_id in self._has_rows:
            return
        if self.rescued.has(shard_id):
            raise self._report(shard_id, "the removal of its damaged parts is not finished")
        is_recorded = self._recorded.has(shard_id)
        if is_recorded:
            self._require_rows(shard_id)
        else:
            with self._noticing_damage(shard_id, may_be_missing=True):
                self.storage.create(shard_id)
        self._has_rows[shard_id] = is_recorded
        self._uncreated.discard(shard_id)

    def _open_for_reading(self, shard_id: int) -> bool:
        """False if the shard is empty and has no files. A node with a full disk must be able to give it away."""
        if shard_id in self._uncreated:
            return False
        try:
            self.open(shard_id)
        except ShardDamaged:
            raise
        except Exception as error:
            # After another fault, such as a disk that is no longer mounted, missing files prove nothing.
            lacks_space = is_out_of_space(error) or is_full(self.storage.folder)
            if not lacks_space or self._recorded.has(shard_id) or shard_id in self.list_ids():
                raise
            self._uncreated.add(shard_id)
            return False
        return True

    def merge(self, shard_id: int, rows: Batch) -> None:
        self.open(shard_id)
        with self.freeing_space(shard_id), self._noticing_damage(shard_id):
            self.form(shard_id).merge(rows)
        self.merges[shard_id] += 1
        if not self._has_rows[shard_id] and any(MIN_TIME <= time < MAX_TIME for time in time_range(rows)):
            self._record(shard_id)

    def allow_empty(self, shard_id: int) -> None:
        """For a shard whose rows are all deleted. Until they are erased, only a write records it again."""
        self.check_not_emptied(shard_id)
        self._has_rows[shard_id] = False
        self._recorded.remove(shard_id)

    def erase(self, shard_id: int, rows: Batch) -> bool:
        """See `RowShard.erase`."""
        with self.freeing_space(shard_id), self._noticing_damage(shard_id):
            return self.form(shard_id).erase(rows)

    def scan(self, shard_id: int, after: RowKey, end: int, limit: int) -> Batch:
        """Returns one page, with only rows that are intact and in order. Only an empty one shows the end."""
        return self._read(shard_id, lambda: self.form(shard_id).scan(after, end, limit)) or NO_ROWS

    def scan_selected(self, shard_id: int, after: RowKey, end: int, limit: int, selection: Selection) -> Batch | RowKey:
        """Like `scan`, for `ColumnStorage.scan_selected`. The page is not filtered yet."""
        if selection == EVERYTHING:
            return self.scan(shard_id, after, end, limit)
        return self._read(shard_id, lambda: self.form(shard_id).scan_selected(after, end, limit, selection)) or NO_ROWS

    def may_query_files(self, shard_id: int) -> bool:
        """Whether a query may go without checked scans. Only these stay clear of known damage and of deleted rows."""
        if not self.require_tombstones(shard_id).is_erased:
            return False
        if not self._open_for_reading(shard_id) or self.has_failed(shard_id):
            return False
        return isinstance(self.form(shard_id), ColumnShard)

    def confirm_query(self, shard_id: int, failure: EtcdMetaError | None) -> None:
        """For a query that has read the files by itself, and may have taken a missing one for an emptier shard."""
        if isinstance(failure, ShardDamaged) and not self.has_failed(shard_id):
            raise self._report(shard_id, failure.message)
        self.check_each_file(shard_id)
        self.check_not_emptied(shard_id)
        if self.has_failed(shard_id):
            raise ShardDamaged("that was found during the query", value=shard_id)

    def _scan_rows(self, shard_id: int, after: RowKey, end: int, limit: int) -> list[Row]:
        """`scan` for the digests of rows."""
        return self._read(shard_id, lambda: self.form(shard_id).scan_rows(after, end, limit)) or []

    def _read(self, shard_id: int, scan: Callable[[], _Page]) -> _Page | None:
        if not self._open_for_reading(shard_id):
            return None
        with self._noticing_damage(shard_id, is_reading=True):
            rows = scan()
        has_found_rows = bool(rows) and not isinstance(rows, RowKey)
        if has_found_rows and not self._has_rows[shard_id] and self.tombstones(shard_id).is_erased:
            with suppress(OSError):  # a read must work on a full disk, and the next one tries again
                self._record(shard_id)
        return rows

    def scan_valid(self, shard_id: int, after: RowKey, limit: int) -> ValidRows:
        """For a shard that is known to be damaged."""
        with self._noticing_damage(shard_id, is_reading=True):
            valid = self.form(shard_id).scan_valid(after, limit)
        if valid.has_misplaced:
            self.misplaced.add(shard_id)
            self.misplacements[shard_id] += 1
        return valid

    def check_not_emptied(self, shard_id: int) -> None:
        """For a read that has found nothing. Some storages take a file that was emptied for a shard without rows."""
        if self._has_rows.get(shard_id):
            self._require_rows(shard_id)

    def _require_rows(self, shard_id: int) -> None:
        try:
            with self._noticing_damage(shard_id, is_reading=True):
                has_rows = self.form(shard_id).has_rows()
        except ShardDamaged:
            return  # damage at the start of the shard must not keep others from using the rest
        if not has_rows:
            self._has_rows.pop(shard_id, None)  # a write must not make it look complete again
            raise self._report(shard_id, "it had rows, and is empty now")

    def digest(self, shard_id: int, after: RowKey, counts: Sequence[int], *, checks_rows: bool) -> list[RowDigest]:
        """See `ShardStorage.digests`. ``checks_rows``: the same digests are made from rows that were checked."""
        self.open(shard_id)
        if checks_rows:
            return list(digest_scans(partial(self._scan_rows, shard_id), RowDigest.for_copy, after, counts))
        digests: list[RowDigest] = []
        with self._noticing_damage(shard_id, is_reading=True):
            for digest in self._digest_for_copy(shard_id, after, counts):
                if digest.last <= (digests[-1].last if digests else after):
                    raise out_of_order(shard_id, digest.last.time)
                digests.append(digest)
        return digests

    def _digest_for_copy(self, shard_id: int, after: RowKey, counts: Sequence[int]) -> Generator[RowDigest, None, None]:
        form = self.form(shard_id)
        if isinstance(form, RowShard):
            return form.storage.digests(shard_id, after, counts)
        return digest_scans(form.scan_rows, RowDigest.for_copy, after, counts)

    def find_differences(self, shard_id: int, comparison: Comparison, *, checks_rows: bool) -> list[int]:
        """The indexes of the ranges in which this node may have other rows.

        ``checks_rows``: the digests are those of a verification, of the contents of rows that were checked.
        """
        has_files = self._open_for_reading(shard_id)
        make_digests = partial(self._digest_for_copy, shard_id)
        if checks_rows or not has_files:
            make_digests = partial(digest_scans, partial(self._scan_rows, shard_id), RowDigest.of_contents)
        theirs, differing, index = comparison.digests, [], 0
        while index < len(theirs):
            # After a difference the storage must begin again, because its digests no longer end at the same keys.
            counts = [digest.rows for digest in theirs[index:]]
            with (
                self._noticing_damage(shard_id, is_reading=True),
                closing(make_digests(comparison.start_of(index), counts)) as ours,
            ):
                while index < len(theirs) and next(ours, None) == theirs[index]:
                    index += 1
            if index < len(theirs):
                differing.append(index)
                index += 1
        return [*differing, len(theirs)] if comparison.to_end else differing

    def set_aside(self, shard_id: int) -> None:
        self._set_aside.add(shard_id)
        self._kept_aside.add(shard_id)
        self.storage.set_aside(shard_id)
        self._changed[shard_id] = True

    def discard(self, shard_id: int) -> None:
        """Removes a damaged shard without saving any row."""
        # The new copy would wait for the space of these files. On a full disk, even their marker finds none.
        if is_full(self.storage.folder) or not has_room(self.storage.folder):
            self.forget(shard_id)
            self._drop_rows(shard_id)
        else:
            self.set_aside(shard_id)
        self.begin_anew(shard_id)
        if self.tombstones(shard_id).all:
            self._open_for_reading(shard_id)  # Only a shard that the storage lists is handed over and dropped.

    def begin_anew(self, shard_id: int) -> None:
        """For a shard whose damaged files are out of the way. It keeps its tombstones."""
        self.tombstones(shard_id).end_damage()
        self.forget(shard_id)

    def drop_set_aside(self, shard_id: int) -> None:
        self.storage.drop_set_aside(shard_id)
        self._kept_aside.discard(shard_id)
        # Without that method, the storage may still have the files, and list the shard for them.
        if type(self.storage).drop_set_aside is not BaseStorage.drop_set_aside:
            self._set_aside.remove(shard_id)

    @contextmanager
    def freeing_space(self, shard_id: int) -> Iterator[None]:
        """For a block that stores rows. The shard's files that were set aside must not take the space that it needs."""
        if shard_id in self._kept_aside and not has_ample_room(self.storage.folder):
            self._try_to_drop_set_aside(shard_id)
        try:
            yield
        except Exception:
            # A quota does not show in the numbers of the file system.
            if shard_id in self._kept_aside and is_full(self.storage.folder):
                self._try_to_drop_set_aside(shard_id)
            raise

    def _try_to_drop_set_aside(self, shard_id: int) -> None:
        """The rows may fit all the same. After a failure, the next verification tries again, and not each write."""
        try:
            self.drop_set_aside(shard_id)
        except Exception as error:  # noqa: BLE001 - the storage may raise anything
            self._kept_aside.discard(shard_id)
            log.warning("cannot delete the files of shard %d that were set aside: %r", shard_id, error)

    @cached_property
    def _kept_aside(self) -> set[int]:
        """The shards whose files that were set aside may still take space. Each write asks, so this is in memory."""
        return self._set_aside.list_ids()

    def drop(self, shard_id: int) -> None:
        """The tombstones go before the rows, because only the storage's listing brings a second try."""
        self.forget(shard_id)
        file = self.tombstone_files.pop(shard_id, None) or TombstoneFile(self.storage.folder, shard_id)
        file.delete()
        del self.merges[shard_id]
        self._drop_rows(shard_id)

    def _drop_rows(self, shard_id: int) -> None:
        self.unfinished_rescue(shard_id).unlink(missing_ok=True)
        self.storage.drop(shard_id)
        self._changed[shard_id] = False
        self.rescued.remove(shard_id)
        self._set_aside.remove(shard_id)
        self._kept_aside.discard(shard_id)

    def forget(self, shard_id: int) -> None:
        """Allows the shard to be created again."""
        self._has_rows.pop(shard_id, None)
        self._uncreated.discard(shard_id)
        self._recorded.remove(shard_id)
        self._failed.discard(shard_id)
        self.misplaced.discard(shard_id)
        self.rescue_bytes.pop(shard_id, None)
        self._forms.pop(shard_id, None)

    def _record(self, shard_id: int) -> None:
        self._recorded.add(shard_id)
        self._has_rows[shard_id] = True
        self._changed[shard_id] = True  # A salvage fills the shard without this class, and ends here.

    @contextmanager
    def _noticing_damage(
        self, shard_id: int, *, is_reading: bool = False, may_be_missing: bool = False
    ) -> Iterator[None]:
        """Reports an error of the block if it means damage, and raises it as `ShardDamaged` then."""
        try:
            yield
        except ShardDamaged as error:
            self._report(shard_id, error.message)
            raise
        except EtcdMetaError:
            raise
        except Exception as error:
            code = error.errno if isinstance(error, OSError) else None
            if is_reading and code in READ_ERRORS:
                reason = "its files cannot be read"
            elif not may_be_missing and code in (None, errno.ENOENT) and self._has_vanished(shard_id):
                reason = "its files are missing"
            else:
                raise
            raise self._report(shard_id, reason) from error
        finally:
            if not is_reading:
                self._changed[shard_id] = True

    def _has_vanished(self, shard_id: int) -> bool:
        """False if that is unknown. On a full disk each write fails, and must not list all shards."""
        if self._listings.is_resting:
            return False
        began = clock.monotonic()
        if shard_id not in self.list_ids():
            return True
        self._listings.rest_after(clock.monotonic() - began)
        return False

    def _report(self, shard_id: int, reason: str) -> ShardDamaged:
        self._on_damage(shard_id, reason)  # It raises if the whole disk is missing, which is no damage.
        self._failed.add(shard_id)
        self._changed[shard_id] = True
        return ShardDamaged(reason, value=shard_id)
