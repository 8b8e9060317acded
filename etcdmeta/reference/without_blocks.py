"""Converts the shards of a stopped node to files without blocks, which releases 0.4.0 and 0.5.0 can read.

It converts one block at a time, and needs free space only for that. If it is interrupted, nothing is lost: run it again
before you start the node.
"""

from __future__ import annotations

import shutil
from collections.abc import Iterator, Sequence
from pathlib import Path

from etcdmeta.node.data.batches import Batch, keep_times
from etcdmeta.reference.conversion import Conversion, explaining_damage, give_to_owner_of, lock_shards, report
from etcdmeta.reference.parquet import ParquetStorage
from etcdmeta.reference.parquet.data_file import COMPACTED, count_fitting_rows
from etcdmeta.reference.parquet.file_list import FORMAT_WITH_BLOCKS, Block
from etcdmeta.reference.parquet.selecting import AllFiles
from etcdmeta.reference.parquet.shard_folder import ShardFolder
from etcdmeta.reference.parquet.slicing import Slicer
from etcdmeta.reference.parquet.sorting import BY_SERIES, sort_newest
from etcdmeta.reference.parquet.steps import finish


def convert(data_dir: Path) -> int:
    """Returns the number of converted shards. Raises `EtcdMetaError` and OSError."""
    with lock_shards(data_dir) as shards:
        storage = ParquetStorage(shards)
        converted = 0
        for shard_id in sorted(storage.parquet_shards()):
            shutil.rmtree(storage.temporary_path(shard_id), ignore_errors=True)
            if storage.shard_path(shard_id).exists():
                with explaining_damage(shard_id):
                    converted += _convert_shard(ShardFolder(storage.shard_path(shard_id), shard_id), storage.file_bytes)
        return converted


def _convert_shard(folder: ShardFolder, file_bytes: int) -> bool:
    """Returns whether that was needed."""
    if folder.file_list.format != FORMAT_WITH_BLOCKS:
        return False
    folder.require_files(known_damage=())
    # Older releases could read the files of a block, but would decode all of them for every few pages.
    blocks = [block for block in folder.file_list.blocks if len(block.files) > 1]
    try:
        folder.clean_up()
        for number, block in enumerate(blocks, start=1):
            report(f"shard {folder.shard_id}: block {number} of {len(blocks)}")
            folder.add(_cut_by_time(folder, block, file_bytes), COMPACTED, replaced=block.files)
        folder.dissolve_blocks()
    finally:
        for path in folder.path.iterdir():
            give_to_owner_of(folder.path, path)
    return True


def _cut_by_time(folder: ShardFolder, block: Block, file_bytes: int) -> Iterator[Batch]:
    """Yields the rows of each new file."""
    slicer, start = Slicer(file_bytes), block.first_time
    while start <= block.last_time:
        part = finish(slicer.read(AllFiles(folder), block, start))
        rows = sort_newest([keep_times(rows, start, part.end) for rows in part.batches], BY_SERIES)
        while count := count_fitting_rows(rows, 2 * file_bytes):
            yield rows[:count]
            rows = rows[count:]
        start = part.end


def main(arguments: Sequence[str] | None = None) -> int:
    """Returns the exit code."""
    return Conversion("etcdmeta.reference.without_blocks", __doc__, convert, removed="blocks").run(arguments)


if __name__ == "__main__":
    raise SystemExit(main())
