"""`Erasure`: one pass over a shard, which takes the rows of its new tombstones out of the storage's files."""

from __future__ import annotations

from collections.abc import Generator, Iterator
from enum import Enum, auto

from etcdmeta import clock
from etcdmeta.dataplane.streams import WORKING, Working
from etcdmeta.errors import ShardDamaged, ShardUnavailable
from etcdmeta.model.times import MAX_TIME
from etcdmeta.node.data.batches import NO_ROWS, Batch, last_key, replace_column
from etcdmeta.node.data.rows import FIRST_KEY, RowKey, key_before
from etcdmeta.node.data.selection import CheckedKeys, Selection
from etcdmeta.node.data.tombstone_set import TombstoneSet
from etcdmeta.node.data.windows import TimeRange
from etcdmeta.node.storage.checked import CheckedShard
from etcdmeta.node.storage.erasure_searches import Search, merge_scans, plan_searches
from etcdmeta.node.storage.scan_end import ScanEnd

REPEAT_SECONDS = 0.1
"""A storage that asks for another call sooner than this is waiting for something, such as the end of a query."""
_MAX_SEARCHES = 16
"""Each opens the files again, and has a page in memory. Beyond this number, one wider search replaces them."""


class Step(Enum):
    """For ``WAITS``, see `REPEAT_SECONDS`."""

    GOES_ON = auto()
    WAITS = auto()
    DONE = auto()


class Erasure:
    """One pass over a shard. The constructor and each step block, and need its turn. It can end after any step."""

    def __init__(self, shard: CheckedShard) -> None:
        self._shard = shard
        self._file = shard.tombstones()
        self._tombstones = TombstoneSet(self._file.list_unerased())
        self._adoptions = shard.known.adoptions
        self._adopted = self._file.adopted
        self._steps = self._erase_shard()

    def take_step(self) -> Step:
        shard = self._shard
        is_dropped = shard.known.tombstones is not self._file
        if is_dropped or not self._tombstones:
            return Step.DONE
        if shard.known.adoptions != self._adoptions or self._file.adopted != self._adopted:
            return Step.DONE  # Deleted rows may be in times that it has passed or left out, so another one must follow.
        if shard.has_failed or shard.catalog.rescued.has(shard.id):
            raise ShardDamaged("its deleted rows are erased when it has healed", value=shard.id)
        shard.open()
        return next(self._steps)

    def _erase_shard(self) -> Iterator[Step]:
        shard = self._shard
        last_deleted = None
        searches = yield from self._plan_searches()
        for page in merge_scans(map(self._scan, searches), shard.find_budget()):
            yield Step.GOES_ON
            if page is WORKING:
                continue
            if deleted := page.filter(self._tombstones.find_covered(page)):
                if last_deleted is None:
                    yield from self._look_for_kept_row()
                last_deleted = last_key(deleted)
            if keys := self._find_keys(page):
                yield from self._erase(keys, deleted)
        yield from self._erase(NO_ROWS, NO_ROWS)
        if last_deleted is not None:
            yield from self._require_erased(last_deleted)
        # Nobody can tell which rows damaged files have, so these go as a whole.
        if self._adopted is None or self._adopted.erased_before < len(self._tombstones):
            shard.unfinished_rescue.unlink(missing_ok=True)
            shard.drop_set_aside()
        self._file.note_erased(list(self._tombstones))
        yield Step.DONE

    def _plan_searches(self) -> Generator[Step, None, list[Search]]:
        wanted = self._list_wanted()
        if not self._shard.catalog.note_storage(self._shard.form().storage).selects:
            return plan_searches(wanted, limit=1)  # Each search would read all rows.
        if self._adopted is None:
            return plan_searches(wanted, _MAX_SEARCHES)
        # The source of adopted files has usually erased the rows of all tombstones, and there may be very many.
        with_rows = []
        for search in wanted:
            for page in self._scan(*plan_searches([search], limit=1)):
                yield Step.GOES_ON
                if page is not WORKING and search.selection.filter(page):
                    with_rows.append(search)
                    break
        return plan_searches(with_rows, _MAX_SEARCHES)

    def _list_wanted(self) -> list[Search]:
        """Returns where the rows of each tombstone can be. For one that was erased before, only in adopted files."""
        wanted = [Search(each.selection, each.start, each.end) for each in self._tombstones]
        if self._adopted is None:
            return wanted
        count, times = self._adopted
        return [search._replace(within=times) for search in wanted[:count]] + wanted[count:]

    def _look_for_kept_row(self) -> Iterator[Step]:
        """Lets the shard become empty, unless it keeps a row. An erasure must not hide the loss of such rows."""
        shard = self._shard
        merges = shard.state.merges
        after, limit = FIRST_KEY, 1
        while page := shard.scan(after, MAX_TIME, limit):
            yield Step.GOES_ON
            if self._tombstones.find_covered(page).false_count:
                return
            after, limit = last_key(page), shard.find_budget().rows
            while shard.take_step_before_scan(after, MAX_TIME):
                yield Step.GOES_ON
            if shard.state.merges > merges:
                return
        shard.allow_empty()

    def _scan(self, search: Search) -> Iterator[Batch | Working]:
        """Yields pages that have all selected rows. They may have others, too."""
        for times in search.list_times():
            yield from self._scan_times(search.selection, times)

    def _scan_times(self, selection: Selection, times: TimeRange) -> Iterator[Batch | Working]:
        after, end = key_before(times.start), ScanEnd(self._shard, times.end)
        while True:
            while self._shard.take_step_before_scan(after, end.time, selection):
                yield WORKING
            found = self._shard.scan_selected(after, end.time, selection)
            if not found:
                yield WORKING  # Writes must pass between two searches.
                return
            if isinstance(found, RowKey):
                after = found
                yield WORKING
            else:
                after = last_key(found)
                yield found
            end.narrow()

    def _find_keys(self, page: Batch) -> Batch:
        """Returns the keys that the tombstones select, each with their version.

        That includes the keys of newer rows, because an older file may still have the rows that these have overwritten.
        """
        versions = self._tombstones.find_versions(page)
        return replace_column(page, "version", versions).filter(versions.is_valid())

    def _erase(self, keys: Batch, deleted: Batch) -> Iterator[Step]:
        has_more = True
        while has_more:
            began = clock.monotonic()
            has_more = self._shard.erase(keys, deleted)
            is_waiting = has_more and clock.monotonic() - began < REPEAT_SECONDS
            yield Step.WAITS if is_waiting else Step.GOES_ON

    def _require_erased(self, key: RowKey) -> Iterator[Step]:
        """Checks that one erased row is gone. An inherited method does nothing in a storage that changes the keys."""
        before = key._replace(field="")
        selection = Selection(series=CheckedKeys([key.series]))
        while self._shard.take_step_before_scan(before, key.time + 1, selection):
            yield Step.GOES_ON
        found = self._shard.scan_selected(before, key.time + 1, selection)
        if not isinstance(found, RowKey) and self._tombstones.find_covered(found).true_count:
            raise ShardUnavailable("erase_rows() has left a row that it should have removed", value=self._shard.id)
