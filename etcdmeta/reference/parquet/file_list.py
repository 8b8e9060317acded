"""The list of a shard's Parquet files. Without it, a shard that has lost a file would merely look smaller."""

from __future__ import annotations

import re
from collections.abc import Collection, Iterable, Iterator, Sequence
from dataclasses import dataclass
from functools import cached_property
from itertools import chain
from operator import attrgetter
from typing import NamedTuple, TypeVar

from etcdmeta.model.persistentmap import EMPTY_MAP, PersistentMap

LIST_NAME = "files.list"
JOURNAL_NAME = "files.journal"
FINDING_NAME = "files.overwritten"
DATA_SUFFIX = ".parquet"
INDEX_SUFFIX = ".block-index"
_DISK_BLOCK_BYTES = 4096
_FILE_NAME = re.compile(r"(?P<number>[0-9]{8,})-(?P<checksum>[0-9a-f]{8})(?P<suffix>\..*)")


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
    """One line of the list. ``memory_bytes`` is the size of the file's rows, by `measure_memory`.

    ``gaps`` is the result of `find_gaps`, or empty if that is not known.
    """

    name: str
    disk_bytes: int
    memory_bytes: int
    first_time: int
    last_time: int
    gaps: str = ""

    @property
    def duration(self) -> int:
        return self.last_time - self.first_time

    @property
    def space_bytes(self) -> int:
        """What it takes on a usual disk."""
        return -(-self.disk_bytes // _DISK_BLOCK_BYTES) * _DISK_BLOCK_BYTES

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
    def space_bytes(self) -> int:
        return measure_space(self.files)

    @cached_property
    def first_time(self) -> int:
        return min(file.first_time for file in self.files)

    @cached_property
    def last_time(self) -> int:
        return max(file.last_time for file in self.files)

    @cached_property
    def file_numbers(self) -> tuple[int, ...]:
        return tuple(file.number for file in self.files)


@dataclass(frozen=True, eq=False)
class FileList:
    """All files that the shard has ever had have a number below ``next_number``. A *loose* file is in no block.

    To add or remove a loose file takes the same time in a list of any length. The cached properties go through all
    files at their first use, so a change of only small files must not use them.
    """

    next_number: int
    blocks: tuple[Block, ...]
    loose_by_name: PersistentMap[str, ListedFile]

    @cached_property
    def loose(self) -> tuple[ListedFile, ...]:
        """In the order of their names."""
        return tuple(sorted(file for _, file in self.loose_by_name.items()))

    @cached_property
    def files(self) -> tuple[ListedFile, ...]:
        """In the order of their names."""
        return tuple(sorted(chain(*(block.files for block in self.blocks), self.loose)))

    @cached_property
    def names(self) -> frozenset[str]:
        return frozenset(map(attrgetter("name"), self.files))

    @property
    def is_empty(self) -> bool:
        return not self.blocks and not self.loose_by_name

    @property
    def indexes(self) -> set[str]:
        return {block.index for block in self.blocks if block.index}

    def list_as_blocks(self) -> list[Block]:
        """Returns the blocks, and a block for each loose file. The rows of a loose file may be in any order."""
        return [*self.blocks, *(Block((file,)) for file in self.loose)]

    def add(self, files: Sequence[ListedFile]) -> FileList:
        loose = self.loose_by_name
        for file in files:
            loose = loose.set(file.name, file)
        return FileList(self.next_number + len(files), self.blocks, loose)

    def remove(self, files: Collection[ListedFile]) -> FileList:
        """A block that loses a file also loses its index. If none does, ``blocks`` stays the same object."""
        in_blocks = {file for file in files if file.name not in self.loose_by_name}
        blocks = tuple(_remove_from_blocks(self.blocks, in_blocks)) if in_blocks else self.blocks
        return FileList(self.next_number, blocks, self._remove_loose(files))

    def set_block(self, block: Block) -> FileList:
        """Its files must be listed. It replaces the block that has one of them."""
        files = set(block.files)
        others = (other for other in self.blocks if files.isdisjoint(other.files))
        return FileList(self.next_number, (*others, block), self._remove_loose(files))

    def _remove_loose(self, files: Iterable[ListedFile]) -> PersistentMap[str, ListedFile]:
        loose = self.loose_by_name
        for file in files:
            if file.name in loose:
                loose = loose.remove(file.name)
        return loose


EMPTY_LIST = FileList(next_number=1, blocks=(), loose_by_name=EMPTY_MAP)
_Timed = TypeVar("_Timed", ListedFile, Block)


def select_files(files: Iterable[_Timed], first_time: int, last_time: int) -> list[_Timed]:
    """The files or blocks that may have rows in this range, which includes both times."""
    return [file for file in files if file.last_time >= first_time and file.first_time <= last_time]


def measure_space(files: Iterable[ListedFile | Block]) -> int:
    return sum(file.space_bytes for file in files)


def _remove_from_blocks(blocks: Iterable[Block], removed: set[ListedFile]) -> Iterator[Block]:
    for block in blocks:
        if removed.isdisjoint(block.files):
            yield block
        elif rest := tuple(file for file in block.files if file not in removed):
            yield Block(rest)
