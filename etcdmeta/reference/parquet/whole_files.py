"""The files of a shard as they travel between nodes.

A file travels behind one line of JSON, which names the files before it in its block. So the target builds the block
again, file by file. The block's index follows the bytes of its last file.
"""

from __future__ import annotations

import io
import json
from collections.abc import Sequence
from contextlib import suppress
from functools import lru_cache
from operator import attrgetter
from pathlib import Path
from typing import NamedTuple

from etcdmeta.errors import PointsRefused, ShardDamaged
from etcdmeta.model.bounded_json import is_within_limits
from etcdmeta.node import WholeFile, WholeFiles
from etcdmeta.node.data.whole_files import FileGaps
from etcdmeta.reference.parquet.block_index import BlockIndex
from etcdmeta.reference.parquet.checked_file import CheckedBytes, noticing_damage
from etcdmeta.reference.parquet.data_file import DataFile, EncodedFile
from etcdmeta.reference.parquet.file_list import INDEX_SUFFIX, Block, FileList, FileName, ListedFile
from etcdmeta.reference.parquet.gaps import are_gaps, parse_gaps
from etcdmeta.reference.parquet.shard_folder import ShardFolder

FORMAT = "etcdmeta parquet 2"
"""Change it if a release writes files that the one before it cannot adopt."""
_CHECKSUM_BYTES = 4
_MAX_INDEX_BYTES = 40_000_000
"""A larger one stays behind, because both nodes would have it in memory several times."""
_CACHED_FILES = 16_384


class _Header(NamedTuple):
    """``earlier`` has what `_identify` returns, and is None for a loose file."""

    memory_bytes: int
    earlier: list[str] | None = None
    index_checksum: int | None = None


def list_whole_files(listed: FileList) -> WholeFiles:
    """Small files and blocks are merged soonest. The files of a block keep their order."""
    loose = sorted(listed.loose, key=attrgetter("memory_bytes"))
    in_blocks = [file for block in sorted(listed.blocks, key=attrgetter("memory_bytes")) for file in block.files]
    return WholeFiles(FORMAT, list(map(_describe, loose + in_blocks)))


def list_whole_file_gaps(listed: FileList) -> FileGaps:
    return {_describe(file): _list_gaps(file) for file in listed.files if file.gaps}


def find_listed(listed: FileList, file: WholeFile) -> ListedFile | None:
    return next((each for each in listed.files if each.name == file.name), None)


def encode_whole_file(path: Path, shard_id: int, listed: FileList, file: ListedFile, loaded: DataFile) -> bytes:
    """``path`` is the shard's folder. Without an intact index, the target makes its own."""
    header, index = _Header(file.memory_bytes), b""
    if (block := next((block for block in listed.blocks if file in block.files), None)) is not None:
        header = header._replace(earlier=_identify(block.files[: block.files.index(file)]))
        if file == block.files[-1] and (name := FileName.parse(block.index, INDEX_SUFFIX)) is not None:
            with suppress(ShardDamaged), noticing_damage(shard_id, f"its file {name}"):
                if (path / block.index).stat().st_size <= _MAX_INDEX_BYTES:
                    index = _check_index(shard_id, (path / block.index).read_bytes(), name.checksum).content
                    header = header._replace(index_checksum=name.checksum)
    return b"".join([json.dumps(header._asdict()).encode(), b"\n", loaded.content, index])


def adopt_whole_file(folder: ShardFolder, file: WholeFile, content: bytes) -> None:
    """Raises `PointsRefused` unless the content is an intact file of this shard."""
    shard_id, checksum = folder.shard_id, int.from_bytes(file.checksum)
    try:
        start = content.index(b"\n") + 1
        if not is_within_limits(content[:start]):
            raise ValueError("the header is too long")
        header = _Header(**json.loads(content[:start]))
        rows, rest = content[start : start + file.size], content[start + file.size :]
        loaded = DataFile(shard_id, str(FileName(0, checksum)), io.BytesIO(rows))
        loaded.check()
        if not are_gaps(loaded.gaps):  # They would make the list unreadable.
            raise ValueError(loaded.gaps)
        index = None if header.index_checksum is None else _check_index(shard_id, rest, header.index_checksum)
    except (ShardDamaged, ValueError, TypeError, KeyError) as error:
        raise PointsRefused(f"the file is damaged, or is not one of shard {shard_id}", value=shard_id) from error
    encoded = EncodedFile(rows, checksum, header.memory_bytes, file.first_time, file.last_time, loaded.gaps)
    if header.earlier is None:
        folder.adopt(encoded)
        return
    earlier = _find_beginning(folder.file_list.blocks, header.earlier)
    is_complete = len(earlier) == len(header.earlier)
    folder.adopt(encoded, earlier, index if is_complete else None)


def _find_beginning(blocks: Sequence[Block], earlier: list[str]) -> Sequence[ListedFile]:
    """Returns the block that the file continues. It lacks the first files if those were not sent, or are replaced."""
    for block in reversed(blocks):
        if not block.index and _identify(block.files) == earlier[-len(block.files) :]:
            return block.files
    return ()


def _identify(files: Sequence[ListedFile]) -> list[str]:
    return [f"{each.checksum.hex()} {each.size} {each.first_time} {each.last_time}" for each in map(_describe, files)]


def _check_index(shard_id: int, content: bytes, checksum: int) -> CheckedBytes:
    BlockIndex(shard_id, str(FileName(0, checksum, INDEX_SUFFIX)), io.BytesIO(content)).check()
    return CheckedBytes(content, checksum)


@lru_cache(_CACHED_FILES)
def _list_gaps(file: ListedFile) -> Sequence[tuple[int, int]]:
    return tuple(parse_gaps(file.gaps, file.first_time))


@lru_cache(_CACHED_FILES)
def _describe(file: ListedFile) -> WholeFile:
    name = FileName.parse(file.name)
    assert name is not None  # A list with another name is not decoded.
    checksum = name.checksum.to_bytes(_CHECKSUM_BYTES)
    return WholeFile(file.name, checksum, file.disk_bytes, file.first_time, file.last_time)
