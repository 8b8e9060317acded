"""The list of a shard's Parquet files. Without it, a shard that has lost a file would merely look smaller.

It is ASCII text: the format, the shard, the number of the next file, a line for each file, a line for each block, and
the CRC-32 of all that.
"""

from __future__ import annotations

import re
import zlib
from collections.abc import Collection, Iterable, Sequence
from dataclasses import dataclass
from functools import cached_property, lru_cache
from typing import NamedTuple, TypeVar

from etcdmeta.errors import ShardDamaged, ShardUnavailable

LIST_NAME = "files.list"
DATA_SUFFIX = ".parquet"
INDEX_SUFFIX = ".block-index"
FORMAT_WITHOUT_BLOCKS = "etcdmeta parquet 1"
FORMAT_WITH_BLOCKS = "etcdmeta parquet 2"
"""A release that knows no blocks would erase rows, and leave their series in an index. It refuses this format."""
_BLOCK_WORD = "block"
_NO_INDEX = "-"
_CHECKSUM_LINE_BYTES = len("crc32 00000000\n")
_FILE_NAME = re.compile(r"(?P<number>[0-9]{8,})-(?P<checksum>[0-9a-f]{8})(?P<suffix>\..*)")
_CACHED_LINES = 16_384
"""Each call of the storage reads the list from the disk, but few of its lines are new."""


class FileName(NamedTuple):
    """The name has the checksum of the file's footer, so that the file can be checked even if the list is lost."""

    number: int
    checksum: int
    suffix: str = DATA_SUFFIX

    def __str__(self) -> str:
        return f"{self.number:08d}-{self.checksum:08x}{self.suffix}"

    @classmethod
    def parse(cls, name: str, suffix: str = DATA_SUFFIX) -> FileName | None:
        """None if the storage gives no file of this kind such a name."""
        match = _FILE_NAME.fullmatch(name)
        if match is None or match["suffix"] != suffix:
            return None
        return cls(int(match["number"]), int(match["checksum"], 16), suffix)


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

    @property
    def number(self) -> int:
        number, _ = self.name.split("-")
        return int(number)


@dataclass(frozen=True)
class Block:
    """Files whose rows are sorted by series, field and time, from the first file to the last. No key occurs twice.

    ``index`` is the name of the block's index. It is empty from a change of the files until the index is made again.
    """

    files: tuple[ListedFile, ...]
    index: str = ""

    @cached_property
    def memory_bytes(self) -> int:
        return sum(file.memory_bytes for file in self.files)

    @cached_property
    def first_time(self) -> int:
        return min(file.first_time for file in self.files)

    @cached_property
    def last_time(self) -> int:
        return max(file.last_time for file in self.files)

    @cached_property
    def line(self) -> bytes:
        numbers = (str(file.number) for file in self.files)
        return " ".join([_BLOCK_WORD, self.index or _NO_INDEX, *numbers]).encode() + b"\n"


class FileList(NamedTuple):
    """All files that the shard has ever had have a number below ``next_number``.

    ``names``, ``lines`` and ``loose`` follow from ``files`` and ``blocks``. With them, a write need not go through
    thousands of older files. A *loose* file is in no block.
    """

    next_number: int = 1
    files: tuple[ListedFile, ...] = ()
    blocks: tuple[Block, ...] = ()
    names: frozenset[str] = frozenset()
    lines: bytes = b""
    loose: tuple[ListedFile, ...] = ()
    format: str = FORMAT_WITHOUT_BLOCKS

    @property
    def indexes(self) -> set[str]:
        return {block.index for block in self.blocks if block.index}

    def list_as_blocks(self) -> list[Block]:
        """Returns the blocks, and a block for each loose file. The rows of a loose file may be in any order."""
        return [*self.blocks, *(Block((file,)) for file in self.loose)]

    def add(self, files: Sequence[ListedFile]) -> FileList:
        return self._replace(
            next_number=self.next_number + len(files),
            files=self.files + tuple(files),
            names=self.names.union(file.name for file in files),
            lines=self.lines + b"".join(map(_format_line, files)),
            loose=self.loose + tuple(files),
        )

    def remove(self, files: Collection[ListedFile]) -> FileList:
        """A block that loses a file also loses its index."""
        if not files:
            return self
        removed = set(files)
        kept = tuple(file for file in self.files if file not in removed)
        blocks = []
        for block in self.blocks:
            if removed.isdisjoint(block.files):
                blocks.append(block)
            elif rest := tuple(file for file in block.files if file not in removed):
                blocks.append(Block(rest))
        return self._replace(
            files=kept,
            blocks=tuple(blocks),
            names=self.names.difference(file.name for file in files),
            lines=b"".join(map(_format_line, kept)),
            loose=tuple(file for file in self.loose if file not in removed),
        )

    def set_block(self, block: Block) -> FileList:
        """Its files must be listed. It replaces the block that has one of them."""
        files = set(block.files)
        others = (other for other in self.blocks if files.isdisjoint(other.files))
        return self._replace(blocks=(*others, block), loose=tuple(file for file in self.loose if file not in files))


EMPTY_LIST = FileList()
_Timed = TypeVar("_Timed", ListedFile, Block)


def select_files(files: Iterable[_Timed], first_time: int, last_time: int) -> list[_Timed]:
    """The files or blocks that may have rows in this range, which includes both times."""
    return [file for file in files if file.last_time >= first_time and file.first_time <= last_time]


def encode_list(shard_id: int, listed: FileList) -> bytes:
    body = f"{listed.format}\nshard {shard_id}\nnext {listed.next_number}\n".encode() + _join_lines(listed)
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
    if found_format not in (FORMAT_WITHOUT_BLOCKS, FORMAT_WITH_BLOCKS):
        raise ShardUnavailable(
            f"shard {shard_id} has the format {found_format!r}, and this release reads only up to "
            f"{FORMAT_WITH_BLOCKS!r}: run the release that wrote it",
            value=shard_id,
        )
    try:
        shard_line, next_line, lines = parts
        next_number = int(next_line.removeprefix(b"next "))
        listed = expected if lines == _join_lines(expected) else _parse_lines(lines)
    except (ValueError, KeyError) as error:
        raise ShardDamaged(f"its file {LIST_NAME} has an invalid line", value=shard_id) from error
    if shard_line != b"shard %d" % shard_id:
        raise ShardDamaged(f"its file {LIST_NAME} is that of another shard", value=shard_id)
    return listed._replace(next_number=next_number, format=found_format)


def _join_lines(listed: FileList) -> bytes:
    return listed.lines + b"".join(block.line for block in listed.blocks)


def _make_checksum_line(body: bytes) -> bytes:
    return b"crc32 %08x\n" % zlib.crc32(body)


@lru_cache(_CACHED_LINES)
def _format_line(file: ListedFile) -> bytes:
    return " ".join(map(str, file)).encode() + b"\n"


def _parse_lines(content: bytes) -> FileList:
    lines = content.decode(errors="replace").splitlines()
    listed = EMPTY_LIST.add([_parse_line(line) for line in lines if not line.startswith(_BLOCK_WORD)])
    loose = {file.number: file for file in listed.files}
    blocks = [_parse_block(line, loose) for line in lines if line.startswith(_BLOCK_WORD)]
    return listed._replace(blocks=tuple(blocks), loose=tuple(loose.values()))


def _parse_block(line: str, loose: dict[int, ListedFile]) -> Block:
    """Takes its files out of ``loose``."""
    _, index, *numbers = line.split(" ")
    is_valid_index = index == _NO_INDEX or FileName.parse(index, INDEX_SUFFIX) is not None
    if not numbers or not is_valid_index:
        raise ValueError(line)
    return Block(tuple(loose.pop(int(number)) for number in numbers), "" if index == _NO_INDEX else index)


@lru_cache(_CACHED_LINES)
def _parse_line(line: str) -> ListedFile:
    name, disk_bytes, memory_bytes, first_time, last_time = line.split(" ")
    if FileName.parse(name) is None:
        raise ValueError(name)
    return ListedFile(name, int(disk_bytes), int(memory_bytes), int(first_time), int(last_time))
