"""`Erasure`: one pass over a shard, which takes the rows of its new tombstones out of the storage's files."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from enum import Enum, auto

from etcdmeta import clock
from etcdmeta.errors import ShardDamaged, ShardUnavailable
from etcdmeta.model.times import MAX_TIME, MIN_TIME
from etcdmeta.node.data.batches import NO_ROWS, Batch, last_key, replace_column
from etcdmeta.node.data.rows import FIRST_KEY, RowKey, key_before
from etcdmeta.node.data.selection import EVERYTHING, CheckedKeys, Selection
from etcdmeta.node.data.tombstone_set import TombstoneSet
from etcdmeta.node.storage.checked import CheckedStorage
from etcdmeta.node.storage.scan_end import ScanEnd

REPEAT_SECONDS = 0.1
"""A storage that asks for another call sooner than this is waiting for something, such as the end of a query."""


class Step(Enum):
    """For ``WAITS``, see `REPEAT_SECONDS`."""

    GOES_ON = auto()
    WAITS = auto()
    DONE = auto()


class Erasure:
    """The constructor and each step block, and need the shard's turn. It can be given up after any step."""

    def __init__(
        self, checked: CheckedStorage, shard_id: int, make_scan_end: Callable[[int], ScanEnd], page_rows: int
    ) -> None:
        self._checked = checked
        self._shard_id = shard_id
        self._make_scan_end = make_scan_end
        self._page_rows = page_rows
        self._file = checked.tombstones(shard_id)
        self._tombstones = TombstoneSet(self._file.list_unerased())
        self._steps = self._erase_shard()

    def take_step(self) -> Step:
        checked, shard_id = self._checked, self._shard_id
        is_dropped = checked.tombstone_files.get(shard_id) is not self._file
        if is_dropped or not self._tombstones:
            return Step.DONE
        if checked.has_failed(shard_id) or checked.rescued.has(shard_id):
            raise ShardDamaged("its deleted rows are erased when it has healed", value=shard_id)
        checked.open(shard_id)
        return next(self._steps)

    def _erase_shard(self) -> Iterator[Step]:
        checked, shard_id = self._checked, self._shard_id
        last_deleted = None
        for page in self._scan():
            yield Step.GOES_ON
            if deleted := page.filter(self._tombstones.find_covered(page)):
                if last_deleted is None:
                    yield from self._look_for_kept_row()
                last_deleted = last_key(deleted)
            if keys := self._find_keys(page):
                yield from self._erase(keys)
        yield from self._erase(NO_ROWS)
        if last_deleted is not None:
            self._require_erased(last_deleted)
        # Nobody can tell which rows damaged files have, so these go as a whole.
        checked.unfinished_rescue(shard_id).unlink(missing_ok=True)
        checked.drop_set_aside(shard_id)
        self._file.note_erased(list(self._tombstones))
        yield Step.DONE

    def _look_for_kept_row(self) -> Iterator[Step]:
        """Only a shard without one may become empty. Otherwise an erasure could hide the loss of all other rows."""
        checked, shard_id = self._checked, self._shard_id
        merges = checked.merges[shard_id]
        after, limit = FIRST_KEY, 1
        while page := checked.scan(shard_id, after, MAX_TIME, limit):
            yield Step.GOES_ON
            if self._tombstones.find_covered(page).false_count or checked.merges[shard_id] > merges:
                return
            after, limit = last_key(page), self._page_rows
        checked.allow_empty(shard_id)

    def _scan(self) -> Iterator[Batch]:
        """Pages that have all selected rows. They may have others, or none."""
        first, *others = self._tombstones
        selection = EVERYTHING if others else first.selection
        after = key_before(max(MIN_TIME, min(each.start for each in self._tombstones)))
        end = self._make_scan_end(min(MAX_TIME, max(each.end for each in self._tombstones)))
        while found := self._checked.scan_selected(self._shard_id, after, end.time, self._page_rows, selection):
            if isinstance(found, RowKey):
                after = found
                yield NO_ROWS
            else:
                after = last_key(found)
                yield found
            end.narrow()

    def _find_keys(self, page: Batch) -> Batch:
        """Also the keys of newer rows, because an older file may still have the rows that these have overwritten."""
        if not page:
            return NO_ROWS
        versions = self._tombstones.find_versions(page)
        return replace_column(page, "version", versions).filter(versions.is_valid())

    def _erase(self, keys: Batch) -> Iterator[Step]:
        has_more = True
        while has_more:
            began = clock.monotonic()
            has_more = self._checked.erase(self._shard_id, keys)
            is_waiting = has_more and clock.monotonic() - began < REPEAT_SECONDS
            yield Step.WAITS if is_waiting else Step.GOES_ON

    def _require_erased(self, key: RowKey) -> None:
        """A sample shows a method that does nothing, such as an inherited one in a storage that changes the keys."""
        before = key._replace(field="")
        selection = Selection(series=CheckedKeys([key.series]))
        found = self._checked.scan_selected(self._shard_id, before, key.time + 1, self._page_rows, selection)
        if not isinstance(found, RowKey) and self._tombstones.find_covered(found).true_count:
            raise ShardUnavailable("erase_rows() has left a row that it should have removed", value=self._shard_id)
