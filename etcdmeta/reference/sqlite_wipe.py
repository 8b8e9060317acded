"""Overwrites the unused bytes of a SQLite file with zeros, in short steps.

They keep rows that were deleted or overwritten. Even with ``secure_delete``, SQLite leaves a copy behind when it moves
a row to another page. ``VACUUM`` would stop the shard's writes for minutes, and need twice its space.

No byte that SQLite uses changes. So a crash at any moment is harmless, and other programs can go on reading.
"""

from __future__ import annotations

import os
import struct
from collections.abc import Iterable, Iterator
from pathlib import Path
from time import monotonic

from etcdmeta.errors import ShardDamaged, ShardUnavailable
from etcdmeta.node.data.rows import is_intact
from etcdmeta.reference.sqlite_pages import (
    INTERIOR,
    LEAF,
    PAGE_BYTES,
    POINTER_BYTES,
    count_local_bytes,
    parse_record,
    parse_varint,
    read_payload,
)

_STEP_SECONDS = 0.1
_FIRST_PAGE_WITH_ROWS = 2
_EMPTY_PAGE = bytes(PAGE_BYTES)
_FILE_HEADER = struct.Struct(">16x H B x B 11x I 16x I")
_PAGE_HEADER = struct.Struct(">B H H H B")
_FREE_BLOCK_HEADER = struct.Struct(">H H")
_TRUNK_HEADER = struct.Struct(">I I")
"""A *trunk* is a free page that lists other free pages."""
_JOURNAL_HEADER = struct.Struct(">20x I")
_JOURNAL_RECORD_BYTES = POINTER_BYTES + PAGE_BYTES + 4
_WAL_VERSION = 2


class Wipe:
    """The progress of one pass over a file. Writes between its steps must use ``secure_delete``."""

    def __init__(self) -> None:
        self.is_finished = False
        self._wiped_trunks: set[int] = set()
        self._next_page = _FIRST_PAGE_WITH_ROWS

    @property
    def is_among_used_pages(self) -> bool:
        """While this is true, a write could move old bytes to a page that the pass has left behind."""
        return self._next_page > _FIRST_PAGE_WITH_ROWS and not self.is_finished

    def step(self, file: PageFile) -> None:
        deadline = monotonic() + _STEP_SECONDS
        for _ in self._wipe_rest(file):
            if monotonic() >= deadline:
                return
        self.is_finished = True

    def _wipe_rest(self, file: PageFile) -> Iterator[None]:
        """Yields wherever a step may end. Free pages come first, because until then they look like used ones."""
        if not self.is_among_used_pages:
            for trunk in file.find_trunks() - self._wiped_trunks:
                file.wipe_free_pages(trunk)
                self._wiped_trunks.add(trunk)
                yield
        while self._next_page <= file.page_count:
            file.wipe_used_pages([self._next_page])
            self._next_page += 1
            yield


class PageFile:
    """An open file. The caller holds SQLite's lock for writing. A page that does not add up raises `ShardDamaged`."""

    def __init__(self, path: Path, descriptor: int) -> None:
        self._descriptor = descriptor
        self.page_count = os.fstat(descriptor).st_size // PAGE_BYTES
        header = os.pread(descriptor, _FILE_HEADER.size, 0)
        page_bytes, version, reserved_bytes, self._first_trunk, auto_vacuum = _FILE_HEADER.unpack(header)
        if page_bytes != PAGE_BYTES or version == _WAL_VERSION or reserved_bytes or auto_vacuum:
            raise ShardUnavailable(
                f"deleted values cannot be erased from {path.name}, because it lacks SQLite's default settings",
                remedy="stop the node, and run this on the file: "
                f"PRAGMA journal_mode = DELETE; PRAGMA page_size = {PAGE_BYTES}; PRAGMA auto_vacuum = NONE; VACUUM",
            )

    def find_trunks(self) -> set[int]:
        trunks: set[int] = set()
        number = self._first_trunk
        while number:
            if number in trunks:
                raise _corrupt(number)
            trunks.add(number)
            number, _ = _TRUNK_HEADER.unpack_from(self._read(number))
        return trunks

    def wipe_free_pages(self, trunk: int) -> None:
        page = self._read(trunk)
        _, count = _TRUNK_HEADER.unpack_from(page)
        used_bytes = _TRUNK_HEADER.size + count * POINTER_BYTES
        if used_bytes > PAGE_BYTES:
            raise _corrupt(trunk)
        for number in struct.unpack_from(f">{count}I", page, _TRUNK_HEADER.size):
            self._replace(number, self._read(number), _EMPTY_PAGE)
        self._replace(trunk, page, _cut_page(page, used_bytes))

    def wipe_used_pages(self, numbers: Iterable[int]) -> None:
        """Skips those that are not part of the table's tree. An overflow page is wiped along with its row."""
        for number in numbers:
            page = self._read(number)
            if page[0] not in (INTERIOR, LEAF):
                continue
            try:
                self._replace(number, page, self._keep_used_bytes(page))
            except (ValueError, IndexError, struct.error) as error:
                # From 128 GiB on, the pointer that begins other pages can look like the header of a tree's page.
                if int.from_bytes(page[:POINTER_BYTES]) > self.page_count:
                    raise _corrupt(number) from error

    def _keep_used_bytes(self, page: bytes) -> bytes:
        """Each byte must be accounted for. Otherwise a changed header could make rows look like unused space."""
        kind, first_free_block, cell_count, content_at, fragment_bytes = _PAGE_HEADER.unpack_from(page)
        child_bytes = POINTER_BYTES if kind == INTERIOR else 0
        pointers_at = _PAGE_HEADER.size + child_bytes
        cells = struct.unpack_from(f">{cell_count}H", page, pointers_at)
        extents = [(start, self._finish_cell(page, start + child_bytes)) for start in cells]
        free_blocks = list(_find_free_blocks(page, first_free_block))
        fragments = _find_gaps([*extents, *free_blocks], content_at)
        if sum(end - start for start, end in fragments) != fragment_bytes:
            raise ValueError("the page has bytes that are neither used nor free")
        unused = [(pointers_at + 2 * cell_count, content_at), *fragments]
        unused += [(start + _FREE_BLOCK_HEADER.size, end) for start, end in free_blocks]
        wiped = bytearray(page)
        for start, end in unused:
            wiped[start:end] = bytes(end - start)
        return bytes(wiped)

    def _finish_cell(self, page: bytes, at: int) -> int:
        """Returns where the cell ends. If its row continues in overflow pages, this wipes the rest of the last."""
        size, record_at = parse_varint(page, at)
        local_bytes = count_local_bytes(size)
        end = record_at + local_bytes
        if local_bytes == size:
            return end
        full_pages, last_bytes = divmod(size - local_bytes, PAGE_BYTES - POINTER_BYTES)
        if last_bytes:
            number = self._follow_chain(page[end : end + POINTER_BYTES], full_pages)
            last = self._read(number)
            wiped = _cut_page(last, POINTER_BYTES + last_bytes)
            if wiped != last:
                self._check_row(page, at)  # A changed pointer would lead to the page of another row.
                self._replace(number, last, wiped)
        return end + POINTER_BYTES

    def _follow_chain(self, pointer: bytes, steps: int) -> int:
        if steps > self.page_count:
            raise ValueError("the record is larger than the file")
        for _ in range(steps):
            pointer = self._read(int.from_bytes(pointer))[:POINTER_BYTES]
        return int.from_bytes(pointer)

    def _check_row(self, page: bytes, at: int) -> None:
        if not is_intact(parse_record(read_payload(page, at, self._read, self.page_count), name=0)):
            raise ValueError("the row does not match its checksum")

    def _read(self, number: int) -> bytes:
        if not _FIRST_PAGE_WITH_ROWS <= number <= self.page_count:
            raise _corrupt(number)
        return os.pread(self._descriptor, PAGE_BYTES, (number - 1) * PAGE_BYTES)

    def _replace(self, number: int, page: bytes, wiped: bytes) -> None:
        if wiped != page and os.pwrite(self._descriptor, wiped, (number - 1) * PAGE_BYTES) != PAGE_BYTES:
            raise OSError(f"page {number} was written only in part")


def list_changed_pages(journal: Path) -> list[int]:
    """The pages with rows that an open transaction has changed. It must run without ``cache_spill``."""
    content = journal.read_bytes()
    (header_bytes,) = _JOURNAL_HEADER.unpack_from(content)
    starts = range(header_bytes, len(content), _JOURNAL_RECORD_BYTES)
    numbers = (int.from_bytes(content[start : start + POINTER_BYTES]) for start in starts)
    return [number for number in numbers if number >= _FIRST_PAGE_WITH_ROWS]


def _find_free_blocks(page: bytes, start: int) -> Iterator[tuple[int, int]]:
    while start:
        following, size = _FREE_BLOCK_HEADER.unpack_from(page, start)
        if 0 < following <= start:
            raise ValueError("the free blocks are out of order")
        yield start, start + size
        start = following


def _find_gaps(extents: list[tuple[int, int]], position: int) -> list[tuple[int, int]]:
    """The ranges that no extent covers, from this position to the end of the page."""
    gaps = []
    for start, end in [*sorted(extents), (PAGE_BYTES, PAGE_BYTES)]:
        if start < position:
            raise ValueError("two parts of the page overlap")
        if start > position:
            gaps.append((position, start))
        position = end
    return gaps


def _cut_page(page: bytes, used_bytes: int) -> bytes:
    return page[:used_bytes].ljust(PAGE_BYTES, b"\0")


def _corrupt(page_number: int) -> ShardDamaged:
    return ShardDamaged(f"its file is corrupt at page {page_number}")
