"""`FileExport`: reads the files that the source of a copy sends, while compactions and erasures replace them."""

from __future__ import annotations

from collections import deque
from collections.abc import Iterator, Sequence
from typing import NamedTuple

from etcdmeta.errors import ShardUnavailable
from etcdmeta.node.data.file_choice import FileRequest, choose_files, select_files
from etcdmeta.node.data.pages import PAGE_BYTES
from etcdmeta.node.data.whole_files import (
    NO_FILES,
    NO_GAPS,
    FileGaps,
    OfferedDigest,
    WholeFile,
    WholeFiles,
    count_bytes,
    list_windows,
    make_fingerprints,
    remove_name,
)
from etcdmeta.node.storage.checked import CheckedShard
from etcdmeta.node.storage.file_listing import list_all_rows_as_files, list_valid_gaps

_MAX_GROWTH = 2
"""Writes could replace files faster than they are sent. Beyond so many times the chosen bytes, rows are compared."""


class SentFile(NamedTuple):
    """``bytes_to_come``: those of the files that follow. ``row_bytes``: the size of what is left to rows.

    ``content`` lacks its first ``skipped`` bytes, which the target has. If it ``is_cut``, it also lacks its end.
    """

    file: WholeFile
    content: bytes
    bytes_to_come: int
    row_bytes: int
    skipped: int = 0
    is_cut: bool = False


class ExportEnd(NamedTuple):
    """The target now has all rows of the needed windows, except for those that are ``left``."""

    left: Sequence[int]
    row_bytes: int
    digests: Sequence[OfferedDigest]


class FileExport:
    """Each step blocks, and needs the shard's turn. Nothing is held between two, so a stalled receiver delays nobody.

    The first step lists the files, which then have all rows that the copy needs. It also reads the small ones, before
    the next write merges them.
    """

    def __init__(self, shard: CheckedShard, request: FileRequest) -> None:
        self._shard = shard
        self._request = request
        self._at_target = set(request.present.files)
        self._waiting: deque[WholeFile] = deque()
        self._waiting_bytes = self._allowed_bytes = self._row_bytes = 0
        self._left: set[int] = set()
        self._gaps = NO_GAPS
        """Those of the files as they were last listed."""
        self._steps = self._export()

    def take_step(self) -> Sequence[SentFile | ExportEnd]:
        """Returns nothing after the end, and if the rows must travel instead."""
        return next(self._steps, ())

    def _export(self) -> Iterator[Sequence[SentFile | ExportEnd]]:
        self._shard.require_tombstones()
        listed = list_all_rows_as_files(self._shard)
        if listed is None or listed.format != self._request.present.format:
            return
        self._gaps = self._list_gaps()
        choice = choose_files(listed.files, self._request, self._gaps)
        self._left, self._row_bytes = choice.left, choice.left_bytes
        self._wait_for(choice.files)
        self._allowed_bytes = _MAX_GROWTH * self._waiting_bytes
        while files := self._read_files():
            yield files
        yield [ExportEnd(sorted(self._left), self._row_bytes, self._offer_digests())]

    def _read_files(self) -> list[SentFile]:
        files: list[SentFile] = []
        size = 0
        while self._waiting and size < PAGE_BYTES:
            file = self._waiting[0]
            content = self._shard.read_whole_file(file)
            if content is None:
                self._follow_replacements()
                continue
            self._waiting.popleft()
            self._at_target.add(remove_name(file))
            self._waiting_bytes -= file.size
            self._allowed_bytes -= file.size
            size += file.size
            begun = self._request.begun
            skipped = begun.size if begun is not None and begun.matches(file, content) else 0
            files.append(SentFile(remove_name(file), content[skipped:], self._waiting_bytes, self._row_bytes, skipped))
        return files

    def _follow_replacements(self) -> None:
        """The rows of a replaced file, or those that have overwritten them, can be in any file of its times."""
        self._shard.check_not_emptied()  # Otherwise files that were lost would count as replaced by nothing.
        files, windows = self._list_again().files, self._request.windows
        replaced = set(self._waiting).difference(files)
        if not replaced:
            raise ShardUnavailable("read_whole_file() has returned None for a file that is still listed")
        affected = list_windows(replaced, windows, self._gaps) - self._left
        self._gaps = self._list_gaps()
        lacking = [file for file in files if remove_name(file) not in self._at_target]
        chosen = set(self._waiting) - replaced
        with_successors = chosen.union(select_files(lacking, self._request, affected, self._gaps))
        if count_bytes(with_successors) <= self._allowed_bytes:
            chosen = with_successors
        if left := affected & list_windows(set(lacking) - chosen, windows, self._gaps):
            self._left |= left
            self._row_bytes += count_bytes(replaced)
        self._wait_for([file for file in files if file in chosen])

    def _wait_for(self, files: Sequence[WholeFile]) -> None:
        self._waiting, self._waiting_bytes = deque(files), count_bytes(files)

    def _offer_digests(self) -> list[OfferedDigest]:
        known = self._shard.catalog.digests.find(self._shard.id)
        if known is None or known.windows != self._request.windows:
            return []
        fingerprints = make_fingerprints(self._list_again(), known.windows, self._list_gaps())
        offers = []
        for index in sorted(self._request.needed):
            fingerprint, digest = fingerprints[index], known.find_saved(index)
            if fingerprint != NO_FILES and digest is not None:
                is_noted = known.find_noted(index, fingerprint) is not None
                offers.append(OfferedDigest(index, fingerprint, digest, is_noted))
        return offers

    def _list_gaps(self) -> FileGaps:
        return list_valid_gaps(self._shard) if self._request.knows_gaps else NO_GAPS

    def _list_again(self) -> WholeFiles:
        listed = self._shard.list_whole_files()
        if listed is None:
            raise ShardUnavailable("the storage has stopped listing the files of the shard")
        return listed
