"""The text of a list of files, and of its journal. "files.list" in schemas/formats.md describes both.

The list has the format, the shard, the number of the next file, a line for each file, and a line for each block. Each
change in the journal has a line for each loose file that it adds or removes. The list and each change end with the
CRC-32 of all bytes before, in both files. So a change counts only behind the very list and changes that it followed.
"""

from __future__ import annotations

import re
import zlib
from collections.abc import Iterable
from functools import lru_cache
from typing import NamedTuple

from etcdmeta.errors import ShardDamaged, ShardUnavailable
from etcdmeta.model.persistentmap import PersistentMap
from etcdmeta.reference.parquet.file_list import (
    INDEX_SUFFIX,
    JOURNAL_NAME,
    LIST_NAME,
    Block,
    FileList,
    FileName,
    ListedFile,
)
from etcdmeta.reference.parquet.gaps import are_gaps

FORMAT_WITHOUT_BLOCKS = "etcdmeta parquet 1"
FORMAT_WITH_BLOCKS = "etcdmeta parquet 2"
"""A release that knows no blocks would erase rows, and leave their series in an index. It refuses this format."""
FORMAT_WITH_JOURNAL = "etcdmeta parquet 3"
"""A release that knows no journal would take the list for an older one, and so for damage. It refuses this format.

Only this one has the gaps of files.
"""
_FORMATS = (FORMAT_WITHOUT_BLOCKS, FORMAT_WITH_BLOCKS, FORMAT_WITH_JOURNAL)
_BLOCK_WORD = "block"
_REMOVE_WORD = "remove"
_NO_INDEX = "-"
_CHECKSUM_LINE_BYTES = len("crc32 00000000\n")
_CHECKSUM_LINE = re.compile(rb"crc32 [0-9a-f]{8}\n")
_CACHED_LINES = 16_384
"""When a list is written anew, few of its lines are new."""


class TextEnd(NamedTuple):
    """The size of a list, or of some changes in a journal, and the checksum in the last line up to there."""

    size: int
    checksum: int

    @property
    def last_line(self) -> bytes:
        return _format_checksum(self.checksum) if self.size else b""

    def begin_journal(self) -> TextEnd:
        """Returns the end of an empty journal, for the list that has this end."""
        return TextEnd(size=0, checksum=self.checksum)

    def extend(self, lines: bytes | memoryview) -> TextEnd:
        """Returns the end behind these further lines, and behind the line with their checksum."""
        so_far = zlib.crc32(_format_checksum(self.checksum), self.checksum)
        return TextEnd(self.size + len(lines) + _CHECKSUM_LINE_BYTES, zlib.crc32(lines, so_far))


# --- The list


def encode_list(shard_id: int, listed: FileList, list_format: str) -> bytes:
    head = f"{list_format}\nshard {shard_id}\nnext {listed.next_number}\n".encode()
    lines = b"".join([head, *map(_format_file, listed.files), *map(_format_block, listed.blocks)])
    return lines + _format_checksum(zlib.crc32(lines))


def check_list(shard_id: int, content: bytes) -> TextEnd:
    """Returns its end. Raises `ShardDamaged` unless it matches its checksum."""
    lines = memoryview(content)[:-_CHECKSUM_LINE_BYTES]
    end = TextEnd(len(content), zlib.crc32(lines))
    if not lines or not content.endswith(end.last_line):
        raise ShardDamaged(f"its file {LIST_NAME} does not match its checksum", value=shard_id)
    return end


def read_format(shard_id: int, content: bytes) -> str:
    """Returns that of a checked list. A later one raises `ShardUnavailable`, so that nothing "heals" the shard."""
    found = content.partition(b"\n")[0].decode(errors="replace")
    if found not in _FORMATS:
        raise ShardUnavailable(
            f"shard {shard_id} has the format {found!r}, and this release reads only up to "
            f"{_FORMATS[-1]!r}: run the release that wrote it",
            value=shard_id,
        )
    return found


def parse_list(shard_id: int, content: bytes) -> FileList:
    """Returns the files of a checked list in a known format. Raises `ShardDamaged`."""
    try:
        _, shard_line, next_line, *lines, _ = content.decode(errors="replace").splitlines()
        next_number = int(next_line.removeprefix("next "))
        loose = {file.number: file for file in (_parse_file(line) for line in lines if not _is_block(line))}
        blocks = tuple(_parse_block(line, loose) for line in filter(_is_block, lines))
    except (ValueError, KeyError) as error:
        raise ShardDamaged(f"its file {LIST_NAME} has an invalid line", value=shard_id) from error
    if shard_line != f"shard {shard_id}":
        raise ShardDamaged(f"its file {LIST_NAME} is that of another shard", value=shard_id)
    return FileList(next_number, blocks, PersistentMap.from_dict({file.name: file for file in loose.values()}))


# --- The journal


def format_change(added: Iterable[ListedFile], removed: Iterable[ListedFile]) -> bytes:
    """Returns its lines, without the checksum."""
    removals = (f"{_REMOVE_WORD} {file.name}\n".encode() for file in removed)
    return b"".join([*map(_format_file, added), *removals])


def has_changes(journal: bytes, start: TextEnd, end: TextEnd) -> bool:
    """Returns whether the journal still has the changes that were once found between these places."""
    if end == start:
        return True
    lines = memoryview(journal)[start.size : end.size - _CHECKSUM_LINE_BYTES]
    return start.extend(lines) == end and journal.endswith(end.last_line, 0, end.size)


def read_changes(journal: bytes, start: TextEnd) -> tuple[bytes, TextEnd]:
    """Returns the lines of the changes behind ``start``, up to the first one that is not intact, and their end."""
    changes, end = [], start
    for found in _CHECKSUM_LINE.finditer(journal, start.size):
        lines = journal[end.size : found.start()]
        further = end.extend(lines)
        if found[0] != further.last_line:
            break
        changes.append(lines)
        end = further
    return b"".join(changes), end


def apply_changes(shard_id: int, listed: FileList, lines: bytes) -> FileList:
    """Returns the list after these changes from `read_changes`. Raises `ShardDamaged`."""
    if not lines:
        return listed
    loose, next_number = dict(listed.loose_by_name.items()), listed.next_number
    try:
        for line in lines.decode(errors="replace").splitlines():
            word, _, name = line.partition(" ")
            if word == _REMOVE_WORD:
                del loose[name]
            else:
                file = _parse_file(line)
                loose[file.name] = file
                next_number += 1
    except (ValueError, KeyError) as error:
        raise ShardDamaged(f"its file {JOURNAL_NAME} has an invalid line", value=shard_id) from error
    return FileList(next_number, listed.blocks, PersistentMap.from_dict(loose))


# --- Single lines


def _format_checksum(checksum: int) -> bytes:
    return b"crc32 %08x\n" % checksum


@lru_cache(_CACHED_LINES)
def _format_file(file: ListedFile) -> bytes:
    gaps = f" {file.gaps}" if file.gaps else ""
    return f"{file.name} {file.disk_bytes} {file.memory_bytes} {file.first_time} {file.last_time}{gaps}\n".encode()


@lru_cache(_CACHED_LINES)
def _parse_file(line: str) -> ListedFile:
    name, disk_bytes, memory_bytes, first_time, last_time, *rest = line.split(" ")
    (gaps,) = rest or [""]
    if FileName.parse(name) is None or not are_gaps(gaps):
        raise ValueError(line)
    return ListedFile(name, int(disk_bytes), int(memory_bytes), int(first_time), int(last_time), gaps)


def _is_block(line: str) -> bool:
    return line.startswith(_BLOCK_WORD)


def _format_block(block: Block) -> bytes:
    numbers = map(str, block.file_numbers)
    return " ".join([_BLOCK_WORD, block.index or _NO_INDEX, *numbers]).encode() + b"\n"


def _parse_block(line: str, loose: dict[int, ListedFile]) -> Block:
    """Takes its files out of ``loose``."""
    _, index, *numbers = line.split(" ")
    is_valid_index = index == _NO_INDEX or FileName.parse(index, INDEX_SUFFIX) is not None
    if not numbers or not is_valid_index:
        raise ValueError(line)
    return Block(tuple(loose.pop(int(number)) for number in numbers), "" if index == _NO_INDEX else index)
