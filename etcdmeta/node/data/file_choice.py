"""Decides which files of its source a copy gets, and which windows are left to a comparison of rows.

Owners compact independently, so different files can have the same rows. A file is sent only for a window of which the
target has less than half in other files. Otherwise the target would store most of it twice.
"""

from __future__ import annotations

import zlib
from collections.abc import Collection, Iterable, Sequence
from itertools import accumulate
from typing import NamedTuple

from etcdmeta.node.data.whole_files import WholeFile, WholeFiles, count_bytes, find_windows, is_tiny, remove_name
from etcdmeta.node.data.windows import Windows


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
    """The target of a copy has the files ``present``, and may lack rows in the windows ``needed``."""

    present: WholeFiles
    windows: Windows
    needed: frozenset[int]
    begun: BegunFile | None = None


class FileChoice(NamedTuple):
    """The ``files`` to send. The windows that are ``left`` have about ``left_bytes`` at the source."""

    files: list[WholeFile]
    left: set[int]
    left_bytes: int


def choose_files(files: Sequence[WholeFile], request: FileRequest) -> FileChoice:
    """``files`` are those of the source."""
    windows, present = request.windows, set(request.present.files)
    at_source = _spread_bytes(files, windows)
    in_other_files = _spread_bytes(present.difference(map(remove_name, files)), windows)
    wanted = {index for index in request.needed if 2 * in_other_files[index] < at_source[index]}
    if is_tiny(sum(at_source[index] for index in wanted)):
        wanted = set()
    lacking = [file for file in files if remove_name(file) not in present]
    chosen = select_files(lacking, request, wanted)
    left = list_windows(set(lacking).difference(chosen), windows) & request.needed
    return FileChoice(chosen, left, min(count_bytes(files), sum(at_source[index] for index in left)))


def select_files(files: Iterable[WholeFile], request: FileRequest, wanted: Collection[int]) -> list[WholeFile]:
    """Returns those that reach into a wanted window, and may be sent.

    One that also reaches into a window that is not needed would cost the target its saved digest of that window.
    """
    selected = []
    for file in files:
        reached = find_windows(file, request.windows)
        if request.needed.issuperset(reached) and any(index in wanted for index in reached):
            selected.append(file)
    return selected


def list_windows(files: Iterable[WholeFile], windows: Windows) -> set[int]:
    return {index for reached in {find_windows(file, windows) for file in files} for index in reached}


def _spread_bytes(files: Iterable[WholeFile], windows: Windows) -> list[int]:
    """Estimates the bytes in each window. One that a file reaches into has at least 1."""
    changes = [0] * (windows.total + 1)
    for file in files:
        reached = find_windows(file, windows)
        share = max(1, file.size // len(reached))
        changes[reached.start] += share
        changes[reached.stop] -= share
    return list(accumulate(changes[:-1]))
