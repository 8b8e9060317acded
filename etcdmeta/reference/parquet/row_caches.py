"""`RowCaches`: the decoded rows that a storage keeps between calls. All its shards share their limits of memory."""

from __future__ import annotations

from etcdmeta.reference.parquet.read_ahead import ReadAhead
from etcdmeta.reference.parquet.scanning import Scanner
from etcdmeta.reference.parquet.small_files import SmallFiles
from etcdmeta.reference.parquet.written_rows import WrittenRows


class RowCaches:
    """Any thread may use them. ``file_bytes`` is the size of a full file in memory."""

    def __init__(self, file_bytes: int) -> None:
        self.scanner = Scanner(file_bytes)
        self.read_ahead = ReadAhead(self.scanner)
        self.small_files = SmallFiles(file_bytes)
        self.written_rows = WrittenRows(max_bytes=file_bytes)

    def forget(self, shard_id: int) -> None:
        self.scanner.forget(shard_id)
        self.read_ahead.forget(shard_id)
        self.small_files.forget(shard_id)
        self.written_rows.forget(shard_id)
