"""The immutable files that a storage can offer. "Whole files" in schemas/README.md has the rules."""

from __future__ import annotations

import hashlib
import operator
from collections.abc import Iterable, Mapping, Sequence
from functools import lru_cache
from itertools import accumulate
from types import MappingProxyType
from typing import NamedTuple, TypeAlias

from etcdmeta.node.data.windows import DIGEST_BYTES, Windows

MIN_BYTES = 1_000_000
"""The rows of fewer bytes are copied or compared in a moment, and each file and window has a cost of its own."""
NO_FILES = bytes(DIGEST_BYTES)
"""The fingerprint of a window that no file reaches into."""
_CACHED_FILES = 16_384


class WholeFile(NamedTuple):
    """One immutable file of a shard, which has rows from ``first_time`` to ``last_time``, including both.

    The times are those of the rows, in nanoseconds. ``size`` is in bytes.

    ``name`` is for your storage alone, and is empty in a file from another node. Two files count as the same if all
    their other fields are equal, so ``checksum`` must cover every row.
    """

    name: str
    checksum: bytes
    size: int
    first_time: int
    last_time: int


class WholeFiles(NamedTuple):
    """The ``files`` that together have all rows of a shard. They travel only between storages with the same ``format``.

    That is any name. Change it when older versions of your storage could not adopt your files.

    The files are sent in this order, so begin with those that you replace soonest.
    """

    format: str
    files: Sequence[WholeFile]


FileGaps: TypeAlias = Mapping[WholeFile, Sequence[tuple[int, int]]]
"""See `ColumnStorage.list_whole_file_gaps`."""
NO_GAPS: FileGaps = MappingProxyType({})


class Fingerprints(NamedTuple):
    """The two fingerprints of each window. Nodes that have one of them in common have equal rows in that window.

    A ``wide`` one stands for the files whose times include a part of the window. It needs no gaps.
    A ``narrow`` one leaves out the files that have a gap there, so a late point changes it only for its own window.
    """

    wide: Sequence[bytes]
    narrow: Sequence[bytes]

    @classmethod
    def of(cls, listed: WholeFiles, windows: Windows, gaps: FileGaps) -> Fingerprints:
        wide = make_fingerprints(listed, windows)
        return cls(wide, make_fingerprints(listed, windows, gaps) if gaps else wide)

    def has(self, index: int, fingerprint: bytes | None) -> bool:
        return fingerprint in (self.wide[index], self.narrow[index])

    def choose_for(self, other: Fingerprints, index: int) -> bytes:
        """Returns the window's narrow fingerprint if the other node has it, too, and otherwise the wide one."""
        return self.narrow[index] if other.has(index, self.narrow[index]) else self.wide[index]


class CheckedWindow(NamedTuple):
    """What one node has just found in a window. None means unknown."""

    fingerprint: bytes | None = None
    digest: bytes | None = None


class OfferedDigest(NamedTuple):
    """The saved digest of a window at the source of a copy. ``is_noted``: it was made from the present files."""

    window: int
    fingerprint: bytes
    digest: bytes
    is_noted: bool


def remove_name(file: WholeFile) -> WholeFile:
    """Returns the file as other nodes know it."""
    return file._replace(name="")


def count_bytes(files: Iterable[WholeFile]) -> int:
    return sum(file.size for file in files)


def is_tiny(size: float) -> bool:
    return size < MIN_BYTES


def find_windows(file: WholeFile, windows: Windows, gaps: FileGaps = NO_GAPS) -> list[range]:
    """Returns the windows into which the file reaches, in order. Those within one of its gaps are left out."""
    runs, first = [], windows.index_at(file.first_time)
    for start, end in sorted(gaps.get(file, ())):
        if end - start >= windows.width:
            runs.append(range(first, windows.index_at(start - 1) + 1))
            first = max(first, runs[-1].stop, windows.index_at(end))
    runs.append(range(first, windows.index_at(file.last_time) + 1))
    return list(filter(None, runs))


def list_windows(files: Iterable[WholeFile], windows: Windows, gaps: FileGaps = NO_GAPS) -> set[int]:
    """Returns the windows into which one of the files reaches."""
    return set().union(*{run for file in files for run in find_windows(file, windows, gaps)})


def make_fingerprints(listed: WholeFiles, windows: Windows, gaps: FileGaps = NO_GAPS) -> list[bytes]:
    """Returns one for each window, which stands for the files that reach into it. Equal ones prove equal rows."""
    changes = [0] * (windows.total + 1)
    for number, file in {_hash_file(listed.format, file): file for file in listed.files}.items():
        for run in find_windows(file, windows, gaps):
            changes[run.start] ^= number
            changes[run.stop] ^= number
    return [number.to_bytes(DIGEST_BYTES) for number in accumulate(changes[:-1], operator.xor)]


@lru_cache(_CACHED_FILES)
def _hash_file(file_format: str, file: WholeFile) -> int:
    text = f"{file_format} {file.checksum.hex()} {file.size} {file.first_time} {file.last_time}"
    return int.from_bytes(hashlib.sha256(text.encode()).digest()[:DIGEST_BYTES])
