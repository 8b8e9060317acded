"""`ParquetStorage` keeps each shard as a folder of immutable Parquet files.

In reading order: `storage` has the class. `shard_folder` changes the files of one shard so that a crash loses nothing.
`file_list` and `data_file` are the two formats. `scanning` merges files for a reader, and `compaction` merges them on
the disk; both use `sorting`. `overwritten` finds the files that are mostly obsolete. `erasing` takes deleted rows
out of the files.

`series_index` keeps a `file_index` of each file that was read, and a `key_table` for many of those. With it,
`selecting` reads the selected rows of a file, and `listing` lists series. `searching` does without it. `querying` reads
the rows of a query, while `pins` keeps its files on the disk.
"""

from etcdmeta.reference.parquet.storage import ParquetStorage

__all__ = ["ParquetStorage"]
