"""Builds a long shard directly on the disk, by repeating the blocks of a shorter one that a node has written."""

import io
from collections.abc import Iterable, Iterator
from pathlib import Path

import pyarrow as pa
import pyarrow.compute as pc

from etcdmeta.node.data.batches import Batch, drop_unused_names, int64, join_batches, keep_times, replace_column
from etcdmeta.reference.parquet.block_index import IndexWriter
from etcdmeta.reference.parquet.data_file import COMPACTED, DataFile, encode_file
from etcdmeta.reference.parquet.file_list import Block
from etcdmeta.reference.parquet.shard_folder import ShardFolder, make_empty_folder
from etcdmeta.reference.parquet.storage import ParquetStorage
from tests.benchmarks.old_shards.building import OldShard, fill_folder, write_shard


def repeat_shard(short: OldShard, long: OldShard) -> None:
    """Keeps the files of ``long`` for `place_files`, unless there are some already."""
    if long.folder.exists():
        return
    if not short.folder.exists():
        write_shard(short)
    (path,) = short.folder.iterdir()
    source = ShardFolder(path, int(path.name))
    with fill_folder(long.folder) as unfinished:
        target = _make_shard(unfinished, source.shard_id)
        for repetition, start in enumerate(range(long.start, long.end, short.end - short.start)):
            for block in source.file_list.list_as_blocks():
                shifted = (_shift(rows, start - short.start, repetition) for rows in _read_files(source, block))
                inside = filter(None, (keep_times(rows, long.start, long.end) for rows in shifted))
                _add_block(target, inside, is_loose=not block.index)


def _make_shard(folder: Path, shard_id: int) -> ShardFolder:
    folder.mkdir()
    make_empty_folder(folder / str(shard_id), shard_id)
    return ShardFolder(folder / str(shard_id), shard_id)


def _read_files(folder: ShardFolder, block: Block) -> Iterator[Batch]:
    return (join_batches(folder.read(file)) for file in block.files)


def _shift(rows: Batch, offset: int, repetition: int) -> Batch:
    """Pods get new names in each repetition. The name ends the key, so a suffix keeps the order of the rows."""
    series = rows["series"]
    keys = pc.replace_substring_regex(series.dictionary, "(,pod=.*)", rf"\1-{repetition}")
    rows = replace_column(rows, "series", pa.DictionaryArray.from_arrays(series.indices, keys))
    return replace_column(rows, "time", pc.add(rows["time"], int64(offset)))


def _add_block(folder: ShardFolder, files: Iterable[Batch], *, is_loose: bool) -> None:
    index = IndexWriter(folder.shard_id, ParquetStorage.file_bytes, folder.path.with_suffix(".index"))
    earlier = None if is_loose else []
    for rows in files:
        encoded = encode_file(folder.shard_id, drop_unused_names(rows), COMPACTED)
        folder.adopt(encoded, earlier)
        if earlier is not None:
            earlier.append(folder.files[-1])
            list(index.add_in_steps(DataFile(folder.shard_id, folder.files[-1].name, io.BytesIO(encoded.content))))
    if earlier:
        folder.set_index(Block(tuple(earlier)), index.finish())
