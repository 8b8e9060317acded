"""The storage in memory, on a simulated disk. It gives no more than the rules for storages demand."""

import errno
from collections import defaultdict
from contextlib import contextmanager
from functools import partial

import pyarrow as pa

from etcdmeta.errors import PointsRefused
from etcdmeta.node import ColumnStorage
from etcdmeta.node.data.batches import from_rows, to_checked_rows
from etcdmeta.node.data.digests import RowDigest, digest_scans
from etcdmeta.node.data.rows import RowKey
from tests.rigs.memory_storage import MemoryStorage

REFUSED_MEASUREMENT = "refused"
_ROW_BYTES = 40


class StoredShards:
    """What outlasts a process, by the id of the shard. The dicts of a shard have its rows by their keys."""

    def __init__(self):
        self.rows = {}
        self.unreadable_keys = defaultdict(set)
        self.unsynced_erasures = defaultdict(dict)
        self.erased = defaultdict(dict)
        self.file_numbers = defaultdict(dict)

    def remove(self, shard_id):
        for by_shard in (self.rows, self.unreadable_keys, self.unsynced_erasures, self.erased, self.file_numbers):
            by_shard.pop(shard_id, None)

    def lose_unsynced(self):
        for shard_id, erased in self.unsynced_erasures.items():
            self.rows[shard_id] = erased | self.rows[shard_id]
        self.unsynced_erasures.clear()


class RowsOnDisk(MemoryStorage):
    """``calls``: the shard of each call that is running.

    ``changes``: for each of them that changes rows, its shard and their times. None stands for all times.
    """

    def __init__(self, folder, disk, stored):
        super().__init__(folder)
        self.rows, self.calls, self.changes = stored.rows, [], []
        self._disk, self._stored = disk, stored

    def create(self, shard_id):
        if shard_id not in self.rows:
            self._disk.require_space()
        super().create(shard_id)

    def merge(self, shard_id, rows):
        """It takes two steps, so that a crash or a full disk can leave a part of the rows."""
        if any(row.series.startswith(REFUSED_MEASUREMENT) for row in rows):
            raise PointsRefused("the storage does not take this measurement")
        if shard_id in self._disk.failing_merges:
            self._disk.failing_merges.remove(shard_id)
            raise _make_passing_error()
        middle = len(rows) // 2
        with self._changing(shard_id, [row.time for row in rows]):
            for part in filter(None, (rows[:middle], rows[middle:])):
                self._disk.require_space()
                super().merge(shard_id, part)

    def scan(self, shard_id, after, end, limit):
        rows = super().scan(shard_id, after, end, limit)
        unreadable = self._stored.unreadable_keys[shard_id]
        if unreadable and any(row.key in unreadable for row in rows):
            raise OSError(errno.EIO, "a block cannot be read")
        return rows

    def digests(self, shard_id, after, counts):
        """Like the reference node's SQLite, it joins the stored checksums without checking the rows."""
        return digest_scans(partial(self.scan, shard_id), RowDigest.for_copy, after, counts)

    def erase_rows(self, shard_id, keys):
        """Only the last call, which has no keys, makes the erasure durable."""
        self._disk.require_space()
        if not self._disk.can_erase:
            raise OSError(errno.ENOSPC, "there is no room to rewrite a file")
        before = {key: row for key in keys if (row := self._find(shard_id).get(key))}
        erased = {key: row for key, row in before.items() if row.version <= keys[key]}
        with self._changing(shard_id, [key.time for key in erased]):
            super().erase_rows(shard_id, keys)
        if keys:
            self._stored.unsynced_erasures[shard_id] |= erased
        else:
            self._stored.erased[shard_id] |= self._stored.unsynced_erasures.pop(shard_id, {})

    def drop(self, shard_id):
        with self._changing(shard_id, None), self._call("drop", shard_id):
            self._stored.remove(shard_id)

    def shard_bytes(self, shard_id):
        return _ROW_BYTES * len(self.rows.get(shard_id, ()))

    def answer_query(self, query):
        """The answer is the rows themselves, so the client sees each one that would count."""
        return query.rows.read_all()

    def read_times(self, shard_id):
        """For the simulation's own figures. It takes no time."""
        return [key.time for key in self.rows.get(shard_id, ())]

    def read_keys(self, shard_id):
        """It needs no turn. Like an index, it notices no damage."""
        self._disk.access(shard_id)
        return list(self.rows.get(shard_id, ()))

    @contextmanager
    def _changing(self, *change):
        self.changes.append(change)
        try:
            yield
        finally:
            self.changes.remove(change)

    @contextmanager
    def _call(self, _method, shard_id):
        self.calls.append(shard_id)
        try:
            self._disk.access(shard_id)
            if self._disk.does_call_fail(shard_id):
                raise _make_passing_error()
            yield
        finally:
            self.calls.remove(shard_id)


def _make_passing_error():
    return OSError(errno.EMFILE, "too many open files")


class ColumnsOnDisk(ColumnStorage):
    """The same storage for the other form of rows, for which a node has other code. Only this one lists series."""

    def __init__(self, folder, disk, stored):
        super().__init__(folder)
        self._rows = RowsOnDisk(folder, disk, stored)
        self.calls, self.changes = self._rows.calls, self._rows.changes

    def create(self, shard_id):
        self._rows.create(shard_id)

    def merge(self, shard_id, rows):
        self._rows.merge(shard_id, to_checked_rows(rows))

    def scan(self, shard_id, after, end, limit):
        return from_rows(self._rows.scan(shard_id, after, end, limit))

    def erase_rows(self, shard_id, keys):
        versions = {RowKey(key["time"], key["series"], key["field"]): key["version"] for key in keys.to_pylist()}
        self._rows.erase_rows(shard_id, versions)

    def shards(self):
        return self._rows.shards()

    def drop(self, shard_id):
        self._rows.drop(shard_id)

    def shard_bytes(self, shard_id):
        return self._rows.shard_bytes(shard_id)

    def answer_query(self, query):
        return self._rows.answer_query(query)

    def read_times(self, shard_id):
        return self._rows.read_times(shard_id)

    def list_series(self, query):
        """It ignores the selection and the range, and repeats each series."""
        keys = self._rows.read_keys(query.shard_id)
        return pa.table({"series": [key.series for key in keys], "field": [key.field for key in keys]})
