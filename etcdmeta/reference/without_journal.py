"""Converts the shards of a stopped node to lists of files without a journal, which release 0.6.0 can read.

It changes no Parquet file. If it is interrupted, nothing is lost: run it again before you start the node.
"""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path

from etcdmeta.reference.conversion import Conversion, convert_folders
from etcdmeta.reference.parquet.list_format import FORMAT_WITH_BLOCKS, FORMAT_WITH_JOURNAL
from etcdmeta.reference.parquet.shard_folder import ShardFolder


def convert(data_dir: Path) -> int:
    """Returns the number of converted shards. Raises `EtcdMetaError` and OSError."""
    return convert_folders(data_dir, _convert_shard)


def _convert_shard(folder: ShardFolder) -> bool:
    """Returns whether that was needed."""
    if folder.state.stored.format != FORMAT_WITH_JOURNAL:
        return False
    folder.convert_list(FORMAT_WITH_BLOCKS)
    return True


def main(arguments: Sequence[str] | None = None) -> int:
    """Returns the exit code."""
    return Conversion("etcdmeta.reference.without_journal", __doc__, convert, removed="journals").run(arguments)


if __name__ == "__main__":
    raise SystemExit(main())
