"""Converts the shards of a stopped node to files without blocks, which releases 0.4.0 and 0.5.0 can read.

It converts one block at a time, and needs free space only for that. If it is interrupted, nothing is lost: run it again
before you start the node.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from pathlib import Path

from etcdmeta.node.data.batches import Batch, keep_times
from etcdmeta.reference.conversion import Conversion, convert_folders, report
from etcdmeta.reference.parquet import ParquetStorage
from etcdmeta.reference.parquet.data_file import COMPACTED, count_fitting_rows
from etcdmeta.reference.parquet.file_list import Block
from etcdmeta.reference.parquet.list_format import FORMAT_WITHOUT_BLOCKS
from etcdmeta.reference.parquet.selecting import AllFiles
from etcdmeta.reference.parquet.shard_folder import ShardFolder
from etcdmeta.reference.parquet.slicing import Slicer
from etcdmeta.reference.parquet.sorting import BY_SERIES, sort_newest
from etcdmeta.reference.parquet.steps import finish


def convert(data_dir: Path) -> int:
    """Returns the number of converted shards. Raises `EtcdMetaError` and OSError."""
    return convert_folders(data_dir, _convert_shard)


def _convert_shard(folder: ShardFolder) -> bool:
    """Returns whether that was needed."""
    if folder.state.stored.format == FORMAT_WITHOUT_BLOCKS:
        return False
    folder.require_files(known_damage=())
    folder.clean_up()
    # Older releases could read the files of a block, but would decode all of them for every few pages.
    blocks = [block for block in folder.file_list.blocks if len(block.files) > 1]
    for number, block in enumerate(blocks, start=1):
        report(f"shard {folder.shard_id}: block {number} of {len(blocks)}")
        folder.add(_cut_by_time(folder, block, ParquetStorage.file_bytes), COMPACTED, replaced=block.files)
    folder.dissolve_blocks()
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
