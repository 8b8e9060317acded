"""The list of a shard's Parquet files. Without it, a shard that has lost a file would merely look smaller.

It is ASCII text: the format, the shard, the number of the next file, a line for each file, and the CRC-32 of all that.
"""

from __future__ import annotations

import re
import zlib
from collections.abc import Collection, Iterable, Sequence
from functools import lru_cache
from typing import NamedTuple

from etcdmeta.errors import ShardDamaged, ShardUnavailable

LIST_NAME = "files.list"
_FORMAT = "etcdmeta parquet 1"
_CHECKSUM_LINE_BYTES = len("crc32 00000000\n")
_FILE_NAME = re.compile(r"(?P<number>[0-9]{8,})-(?P<checksum>[0-9a-f]{8})\.parquet")
_CACHED_LINES = 16_384
"""Each call of the storage reads the list from the disk, but few of its lines are new."""


class FileName(NamedTuple):
    """The name has the checksum of the file's footer, so that the file can be checked even if the list is lost."""

    number: int
    checksum: int

    def __str__(self) -> str:
        return f"{self.number:08d}-{self.checksum:08x}.parquet"

    @classmethod
    def parse(cls, name: str) -> FileName | None:
        """None if the storage gives no file such a name."""
        match = _FILE_NAME.fullmatch(name)
        return cls(int(match["number"]), int(match["checksum"], 16)) if match else None


class ListedFile(NamedTuple):
    """One line of the list. ``memory_bytes`` is the size of the file's rows, by `measure_memory`."""

    name: str
    disk_bytes: int
    memory_bytes: int
    first_time: int
    last_time: int

    @property
    def duration(self) -> int:
        return self.last_time - self.first_time


class FileList(NamedTuple):
    """All files that the shard has ever had have a number below ``next_number``.

    ``names`` and ``lines`` follow from ``files``. With them, a write need not go through thousands of older files.
    """

    next_number: int = 1
    files: tuple[ListedFile, ...] = ()
    names: frozenset[str] = frozenset()
    lines: bytes = b""

    def add(self, files: Sequence[ListedFile]) -> FileList:
        return FileList(
            next_number=self.next_number + len(files),
            files=self.files + tuple(files),
            names=self.names.union(file.name for file in files),
            lines=self.lines + b"".join(map(_format_line, files)),
        )

    def remove(self, files: Collection[ListedFile]) -> FileList:
        if not files:
            return self
        removed = {file.name for file in files}
        kept = tuple(file for file in self.files if file.name not in removed)
        return FileList(self.next_number, kept, self.names - removed, b"".join(map(_format_line, kept)))


EMPTY_LIST = FileList()


def select_files(files: Iterable[ListedFile], first_time: int, last_time: int) -> list[ListedFile]:
    """Those that may have rows in this range, which includes both times."""
    return [file for file in files if file.last_time >= first_time and file.first_time <= last_time]


def encode_list(shard_id: int, listed: FileList) -> bytes:
    body = f"{_FORMAT}\nshard {shard_id}\nnext {listed.next_number}\n".encode() + listed.lines
    return body + _make_checksum_line(body)


def decode_list(shard_id: int, content: bytes, expected: FileList = EMPTY_LIST) -> FileList:
    """Raises `ShardDamaged`. An intact list in a later format raises `ShardUnavailable`, so that nothing "heals" it.

    If the content has the files of ``expected``, their lines are not parsed again.
    """
    body = content[:-_CHECKSUM_LINE_BYTES]
    if not body or not content.endswith(_make_checksum_line(body)):
        raise ShardDamaged(f"its file {LIST_NAME} does not match its checksum", value=shard_id)
    format_line, *parts = body.split(b"\n", 3)
    found_format = format_line.decode(errors="replace")
    if found_format != _FORMAT:
        raise ShardUnavailable(
            f"shard {shard_id} has the format {found_format!r}, and this release reads only {_FORMAT!r}: "
            "run the release that wrote it",
            value=shard_id,
        )
    try:
        shard_line, next_line, lines = parts
        next_number = int(next_line.removeprefix(b"next "))
        listed = expected if lines == expected.lines else _parse_lines(lines)
    except ValueError as error:
        raise ShardDamaged(f"its file {LIST_NAME} has an invalid line", value=shard_id) from error
    if shard_line != b"shard %d" % shard_id:
        raise ShardDamaged(f"its file {LIST_NAME} is that of another shard", value=shard_id)
    return listed._replace(next_number=next_number)


def _make_checksum_line(body: bytes) -> bytes:
    return b"crc32 %08x\n" % zlib.crc32(body)


@lru_cache(_CACHED_LINES)
def _format_line(file: ListedFile) -> bytes:
    return " ".join(map(str, file)).encode() + b"\n"


def _parse_lines(lines: bytes) -> FileList:
    files = tuple(map(_parse_line, lines.decode(errors="replace").splitlines()))
    return FileList(files=files, names=frozenset({file.name for file in files}), lines=lines)


@lru_cache(_CACHED_LINES)
def _parse_line(line: str) -> ListedFile:
    name, disk_bytes, memory_bytes, first_time, last_time = line.split(" ")
    if FileName.parse(name) is None:
        raise ValueError(name)
    return ListedFile(name, int(disk_bytes), int(memory_bytes), int(first_time), int(last_time))
