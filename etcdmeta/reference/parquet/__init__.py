"""`ParquetStorage` keeps each shard as a folder of immutable Parquet files.

In reading order: `storage` has the class, and `open_shard` what it knows about one shard. `shard_folder` changes that
shard's files so that a crash loses nothing. `file_list` names them, and `stored_list` keeps that list on the disk.
`list_format`, `data_file` and `block_index` are the formats, and `checked_file` gives the last two their checksums.

A write adds a file. `compaction` merges small files during later writes, for which `written_rows` keeps the rows of
tiny ones. In the background, `block_building` merges large files into *blocks*, in which the rows of a series lie
together. `block_plans` says which, and `block_merging` streams their rows. `overwritten` finds the blocks that have the
same keys, with `overlaps` and `key_samples`. `shard_size` says whether all this may still make the shard smaller.
`erasing` takes deleted rows out. `whole_files` sends files to other nodes, and adopts theirs.

`scanning` reads in the order of times, with `slicing`, `sorting` and `first_row`. `selecting` asks the indexes where a
selection may have rows, and `searching` finds them there. `listing` lists series. `querying` reads the rows of a query,
while `pins` keeps its files on the disk. `row_caches`, `time_samples`, `compressed_rows` and `heap_holes` serve several
of these.
"""

from etcdmeta.reference.parquet.storage import ParquetStorage

__all__ = ["ParquetStorage"]
