"""A storage that has nothing in common with SQLite: LMDB, with binary keys. Run it like the reference node."""

import json
import shutil
import subprocess
import sys
from contextlib import contextmanager

import lmdb

from etcdmeta.errors import PointsRefused, ShardDamaged
from etcdmeta.node import Row, ShardStorage
from etcdmeta.reference import main

WALK = "import lmdb, sys; sum(1 for _ in lmdb.open(sys.argv[1], readonly=True, lock=False).begin().cursor())"
"""LMDB ends the process when it meets a broken page. So another process reads each file first, after a start."""


def encode_key(key):
    """Bytes in the order of the keys. A zero byte within the series is escaped, so that it differs from its end."""
    series = key.series.encode().replace(b"\0", b"\0\xff")
    return (key.time + 2**63).to_bytes(8) + series + b"\0\0" + key.field.encode()


class LmdbStorage(ShardStorage):
    def __init__(self, folder):
        super().__init__(folder)
        self.environments = {}
        self.is_readable = {}

    def create(self, shard_id):
        if shard_id not in self.environments:
            self.environments[shard_id] = lmdb.open(str(self.folder / str(shard_id)), map_size=2**30)

    def merge(self, shard_id, rows):
        with self.begin(shard_id, write=True) as transaction:
            for row in rows:
                key = encode_key(row.key)
                if len(key) > 511:
                    raise PointsRefused("the series is too long for LMDB")
                stored = transaction.get(key)
                if stored is None or rank(row) > rank(Row(*json.loads(stored))):
                    transaction.put(key, json.dumps(row).encode())

    def scan(self, shard_id, after, end, limit):
        rows = []
        with self.begin(shard_id) as transaction:
            cursor = transaction.cursor()
            for _, stored in cursor if cursor.set_range(encode_key(after) + b"\0") else ():
                row = Row(*json.loads(stored))
                if row.time >= end or len(rows) == limit:
                    break
                rows.append(row)
        return rows

    def shards(self):
        return [int(path.name) for path in self.folder.iterdir() if path.name.isdecimal()]

    def drop(self, shard_id):
        self.is_readable.pop(shard_id, None)
        if shard_id in self.environments:
            self.environments.pop(shard_id).close()
        if (self.folder / str(shard_id)).exists():
            shutil.rmtree(self.folder / str(shard_id))

    def can_read(self, shard_id):
        if shard_id not in self.is_readable:
            command = [sys.executable, "-c", WALK, self.folder / str(shard_id)]
            self.is_readable[shard_id] = subprocess.run(command, capture_output=True, check=False).returncode == 0
        return self.is_readable[shard_id]

    @contextmanager
    def begin(self, shard_id, write=False):
        file = self.folder / str(shard_id) / "data.mdb"
        if not file.exists() or not file.stat().st_size:  # LMDB would create it again
            raise ShardDamaged("its file is missing or empty")
        if shard_id not in self.environments and not self.can_read(shard_id):
            raise ShardDamaged("its file is unreadable")
        try:
            self.create(shard_id)
            environment = self.environments[shard_id]
            # A read of the mapped file behind its end would kill the process.
            if file.stat().st_size <= environment.info()["last_pgno"] * environment.stat()["psize"]:
                raise ShardDamaged("its file is cut off")
            with environment.begin(write=write) as transaction:
                yield transaction
        except (lmdb.CorruptedError, lmdb.InvalidError, lmdb.PageNotFoundError, ValueError) as error:
            raise ShardDamaged(f"its file is unreadable: {type(error).__name__}") from error


def rank(row):
    return row.version, row.value


if __name__ == "__main__":
    main(LmdbStorage)
