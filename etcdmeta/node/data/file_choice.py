"""Decides which files of its source a copy gets, and which windows are left to a comparison of rows.

Owners compact independently, so different files can have the same rows. A file is sent only for a window of which the
target has less than half in other files. Otherwise the target would store most of it twice.
"""

from __future__ import annotations

import zlib
from collections.abc import Iterable, Sequence, Set
from itertools import accumulate
from typing import NamedTuple

from etcdmeta.node.data.whole_files import (
    NO_GAPS,
    FileGaps,
    WholeFile,
    WholeFiles,
    count_bytes,
    find_windows,
    is_tiny,
    list_windows,
    remove_name,
)
from etcdmeta.node.data.windows import TimeRange, Windows


class BegunFile(NamedTuple):
    """The target has the first ``size`` bytes of the content of a ``file``, with this CRC-32."""

    file: WholeFile
    size: int
    checksum: int

    def matches(self, file: WholeFile, content: bytes) -> bool:
        """A storage may send the same file with another content, for example after it has made an index."""
        beginning = memoryview(content)[: self.size]
        return self.file == remove_name(file) and (len(beginning), zlib.crc32(beginning)) == (self.size, self.checksum)


class FileRequest(NamedTuple):
    """The target of a copy has the files ``present``, and may lack rows in the windows ``needed``.

    One that ``knows_gaps`` keeps its saved digests of the other windows, even if a file has rows on both sides of them.
    """

    present: WholeFiles
    windows: Windows
    needed: frozenset[int]
    begun: BegunFile | None = None
    knows_gaps: bool = False

    def find_times(self, sent: WholeFile) -> list[TimeRange]:
        """Returns the times in which a file can have rows, if the source has chosen it for this request."""
        return self.windows.join_neighbours(sorted(list_windows([sent], self.windows) & self.needed))


class FileChoice(NamedTuple):
    """The ``files`` to send. The windows that are ``left`` have about ``left_bytes`` at the source."""

    files: list[WholeFile]
    left: set[int]
    left_bytes: int


def choose_files(files: Sequence[WholeFile], request: FileRequest, gaps: FileGaps = NO_GAPS) -> FileChoice:
    """``files`` and ``gaps`` are those of the source."""
    windows, present = request.windows, set(request.present.files)
    at_source = _spread_bytes(files, windows, gaps)
    in_other_files = _spread_bytes(present.difference(map(remove_name, files)), windows, NO_GAPS)
    wanted = {index for index in request.needed if 2 * in_other_files[index] < at_source[index]}
    if is_tiny(sum(at_source[index] for index in wanted)):
        wanted = set()
    lacking = [file for file in files if remove_name(file) not in present]
    chosen = select_files(lacking, request, wanted, gaps)
    left = list_windows(set(lacking).difference(chosen), windows, gaps) & request.needed
    return FileChoice(chosen, left, min(count_bytes(files), sum(at_source[index] for index in left)))


def select_files(files: Iterable[WholeFile], request: FileRequest, wanted: Set[int], gaps: FileGaps) -> list[WholeFile]:
    """Returns those that reach into a wanted window, and may be sent.

    One that also reaches into a window that is not needed would cost the target its saved digest of that window.
    """
    selected = []
    for file in files:
        reached = list_windows([file], request.windows, gaps)
        if reached <= request.needed and not reached.isdisjoint(wanted):
            selected.append(file)
    return selected


def _spread_bytes(files: Iterable[WholeFile], windows: Windows, gaps: FileGaps) -> list[int]:
    """Estimates the bytes in each window. One that a file reaches into has at least 1."""
    changes = [0] * (windows.total + 1)
    for file in files:
        runs = find_windows(file, windows, gaps)
        share = max(1, file.size // sum(map(len, runs)))
        for run in runs:
            changes[run.start] += share
            changes[run.stop] -= share
    return list(accumulate(changes[:-1]))
