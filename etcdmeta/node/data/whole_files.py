"""The immutable files that a storage can offer. "Whole files" in schemas/README.md has the rules."""

from __future__ import annotations

import hashlib
import operator
from collections.abc import Iterable, Sequence
from functools import lru_cache
from itertools import accumulate
from typing import NamedTuple

from etcdmeta.node.data.windows import DIGEST_BYTES, EMPTY_DIGEST, TimeRange, Windows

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


class CheckedWindow(NamedTuple):
    """What one node has just found in a window. None means unknown."""

    fingerprint: bytes | None = None
    digest: bytes | None = None

    def is_within(self, other: CheckedWindow) -> bool:
        """Returns whether the other node is known to have all these rows."""
        if self.digest == EMPTY_DIGEST:
            return True
        if self.fingerprint is not None and self.fingerprint == other.fingerprint:
            return True
        return self.digest is not None and self.digest == other.digest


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


def find_windows(file: WholeFile, windows: Windows) -> range:
    """Returns those into which the file reaches."""
    return windows.find_overlapping(TimeRange(file.first_time, file.last_time + 1))


def make_fingerprints(listed: WholeFiles, windows: Windows) -> list[bytes]:
    """Returns one for each window, which stands for the files that reach into it. Equal ones prove equal rows."""
    changes = [0] * (windows.total + 1)
    for number, file in {_hash_file(listed.format, file): file for file in listed.files}.items():
        reached = find_windows(file, windows)
        changes[reached.start] ^= number
        changes[reached.stop] ^= number
    return [number.to_bytes(DIGEST_BYTES) for number in accumulate(changes[:-1], operator.xor)]


@lru_cache(_CACHED_FILES)
def _hash_file(file_format: str, file: WholeFile) -> int:
    text = f"{file_format} {file.checksum.hex()} {file.size} {file.first_time} {file.last_time}"
    return int.from_bytes(hashlib.sha256(text.encode()).digest()[:DIGEST_BYTES])
