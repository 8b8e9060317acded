"""A reference node that treats a few rows like a large shard, and has a job."""

import errno
from pathlib import Path

from etcdmeta.node import Job
from etcdmeta.node.data import whole_files
from etcdmeta.node.repair import digest_saving
from etcdmeta.node.times import DEFAULT_TIMES
from etcdmeta.reference import main
from etcdmeta.reference.parquet import ParquetStorage
from etcdmeta.reference.storage import Storage as SqliteStorage

SQLITE_SHARD = 1


class SmallFiles(ParquetStorage):
    file_bytes = 20_000

    def create(self, shard_id):
        if Path(f"stuck-{shard_id}").exists():
            raise OSError(errno.EIO, "stuck on purpose")
        if shard_id == SQLITE_SHARD:
            SqliteStorage(self.folder).create(shard_id)
        super().create(shard_id)


def roll_up(_run):
    if Path("fault").exists():
        raise ValueError("no more means")


if __name__ == "__main__":
    digest_saving.MIN_SHARD_BYTES, whole_files.MIN_BYTES = 0, 1
    for name in ("file_search", "quiet_window", "job_takeover"):
        object.__setattr__(DEFAULT_TIMES, name, 0.1)
    main(SmallFiles, jobs=[Job("means", 0.1, roll_up)])
