"""`WindowCheck`: finds out what a copy has in each window now, from the bytes of its files where those are enough."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Mapping
from operator import attrgetter
from typing import NamedTuple

from etcdmeta.errors import ShardDamaged
from etcdmeta.node.data.whole_files import (
    NO_FILES,
    CheckedWindow,
    Fingerprints,
    WholeFiles,
    list_windows,
    make_fingerprints,
)
from etcdmeta.node.data.windows import EMPTY_DIGEST, TimeRange, Windows, WindowSplitter
from etcdmeta.node.storage.checked import CheckedShard
from etcdmeta.node.storage.file_listing import list_valid_gaps
from etcdmeta.node.storage.scan_end import ScanEnd

WantsDigest = Callable[[int], bool]
"""Whether the window with this index will be compared with other files."""


class CheckRequest(NamedTuple):
    """A node that pushes has these ``fingerprints``. Unless it ``is_urgent``, the owner rests between its steps."""

    windows: Windows
    fingerprints: Fingerprints
    is_urgent: bool


class WindowCheck:
    """One pass over all windows, in their order. The constructor and each step block, and need the shard's turn.

    It checks the bytes of each listed file. It decodes a window only for a digest that was not made from these files
    before, and then saves that digest with their narrow fingerprint.
    """

    def __init__(self, shard: CheckedShard, listed: WholeFiles, windows: Windows) -> None:
        self._gaps = list_valid_gaps(shard)
        self.fingerprints = Fingerprints.of(listed, windows, self._gaps)
        self._narrow = self.fingerprints.narrow
        self.results: list[CheckedWindow] = []
        """Those of the first windows, with their narrow fingerprints."""
        self._shard = shard
        self._files_state = shard.known.files
        self._windows = windows
        self._end = ScanEnd(shard)
        self._unchecked = deque(sorted(listed.files, key=attrgetter("first_time")))
        self._damaged: set[int] = set()
        self._replaced: set[int] = set()
        """The windows with a file that was gone before its check."""
        self._with_deletions: set[int] = set()
        """Only decoding shows that an older file has brought deleted rows back."""
        tombstones = shard.tombstones().all
        for covered in {windows.find_overlapping(TimeRange(each.start, each.end)) for each in tombstones}:
            self._with_deletions.update(covered)
        self._splitter = WindowSplitter(windows, 0)
        self._scan_stop = 0
        self._erased_pages: int | None = None
        """The result of `_count_erased_pages` when the scan came to its present window."""
        self._decoded: dict[int, bytes] = {}

    @property
    def is_done(self) -> bool:
        return len(self.results) == self._windows.total

    @property
    def unexplained_damage(self) -> str | None:
        """The reason, if the copy is damaged in a way that no window shows."""
        return None if self._damaged else self._shard.known.files.damage

    @property
    def is_outdated(self) -> bool:
        """Whether a healing or a drop has removed the listed files."""
        return self._shard.known.files is not self._files_state

    def take_step(self, stop: int, wants_digest: WantsDigest) -> int:
        """Works on the windows before ``stop``, and reads one file or page at most. Returns the rows of that file.

        After `ShardDamaged`, further steps may follow. The damaged windows then stay unknown.
        """
        if self.is_outdated:
            self.results += [CheckedWindow()] * (stop - len(self.results))
        for index in range(len(self.results), stop):
            if self._unchecked and self._windows.index_at(self._unchecked[0].first_time) <= index:
                return self._check_next_file()
            if self._must_decode(index, wants_digest):
                self._decode_page(index, stop, wants_digest)
                break
            self.results.append(self._describe(index))
        return 0

    def _describe(self, index: int) -> CheckedWindow:
        if index in self._damaged:
            return CheckedWindow()
        return CheckedWindow(None if index in self._replaced else self._narrow[index], self._find_digest(index))

    def _find_digest(self, index: int) -> bytes | None:
        if self._narrow[index] == NO_FILES:
            return EMPTY_DIGEST
        if index in self._decoded or index in self._replaced:
            return self._decoded.get(index)
        known = self._shard.catalog.digests.find(self._shard.id)
        if known is None or known.windows != self._windows:
            return None
        return known.find_noted(index, self._narrow[index])

    def _must_decode(self, index: int, wants_digest: WantsDigest) -> bool:
        if index in self._damaged or self._find_digest(index) is not None:
            return False
        return index in self._replaced or index in self._with_deletions or wants_digest(index)

    def _check_next_file(self) -> int:
        file = self._unchecked[0]
        try:
            rows = self._shard.check_whole_file(file)
        except ShardDamaged:
            self._damaged |= list_windows([file], self._windows)  # A scan may need the file even within its gaps.
            self._unchecked.popleft()
            raise
        self._unchecked.popleft()
        if rows is None:
            self._replaced |= list_windows([file], self._windows, self._gaps)
        return rows or 0

    # --- Decoding

    def _decode_page(self, index: int, stop: int, wants_digest: WantsDigest) -> None:
        if self._splitter.index != index or self._scan_stop <= index:
            self._splitter = WindowSplitter(self._windows, index)
            self._scan_stop = self._find_scan_stop(index, stop, wants_digest)
            self._erased_pages = self._count_erased_pages()
        self._end.narrow()
        shard, after = self._shard, self._splitter.after
        end = min(self._end.time, self._windows.start_of(self._scan_stop))
        if shard.take_step_before_scan(after, end):
            return
        try:
            page = shard.scan(after, end)
        except ShardDamaged:
            self._damaged.add(index)
            raise
        shard.tombstones().hide_deleted(page)  # This only notices rows that need another erasure.
        digests = self._splitter.add(page) if page else self._splitter.finish(self._scan_stop)
        if digests:
            self._decoded |= digests
            self._save(digests)
            self._erased_pages = self._count_erased_pages()

    def _count_erased_pages(self) -> int | None:
        """Returns `ShardState.erased_pages`, or None unless the shard is settled.

        During an erasure, the storage may remove a row some calls after it got its key.
        """
        return self._shard.known.erased_pages if self._shard.is_settled() else None

    def _find_scan_stop(self, first: int, stop: int, wants_digest: WantsDigest) -> int:
        """One scan covers many windows, because each of them may have only a few rows."""
        for index in range(first, stop):
            if self._narrow[index] != NO_FILES and not self._must_decode(index, wants_digest):
                return index
        return stop

    def _save(self, digests: Mapping[int, bytes]) -> None:
        """Saves the digests of the windows that have had the same files all the time."""
        shard = self._shard
        # A write and its erasure could have changed the rows in between, and have left the same files.
        if self._erased_pages is None or self._erased_pages != self._count_erased_pages():
            return
        if (listed := shard.list_whole_files()) is None:
            return
        current = make_fingerprints(listed, self._windows, list_valid_gaps(shard))
        unchanged = {index: current[index] for index in digests if NO_FILES != current[index] == self._narrow[index]}
        if unchanged:
            saved = shard.catalog.digests
            known = saved.begin(shard.id, self._windows)
            saved.save(shard.id, known, {index: digests[index] for index in unchanged}, unchanged)
