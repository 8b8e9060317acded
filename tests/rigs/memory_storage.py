"""A storage in memory whose calls a test can hold or break."""

import itertools
import threading
from collections import Counter
from contextlib import contextmanager

from etcdmeta import errors
from etcdmeta.node import ShardStorage
from tests.rigs.waiting import TIMEOUT


class MemoryStorage(ShardStorage):
    """``before``: by the name of a method, a function that is called first, with the id of the shard."""

    def __init__(self, folder):
        super().__init__(folder)
        self.rows = {}
        self.before = {}
        self.overlaps = []
        self._running = Counter()
        self._lock = threading.Lock()

    def create(self, shard_id):
        with self._call("create", shard_id):
            self.rows.setdefault(shard_id, {})

    def merge(self, shard_id, rows):
        with self._call("merge", shard_id):
            keep_newer(self._find(shard_id), rows)

    def scan(self, shard_id, after, end, limit):
        with self._call("scan", shard_id):
            return sorted(row for key, row in self._find(shard_id).items() if key > after and key.time < end)[:limit]

    def erase_rows(self, shard_id, keys):
        with self._call("erase_rows", shard_id):
            shard = self._find(shard_id)
            for key, version in keys.items():
                if key in shard and shard[key].version <= version:
                    del shard[key]

    def shards(self):
        self.before.get("shards", lambda _: None)(None)
        return list(self.rows)

    def drop(self, shard_id):
        with self._call("drop", shard_id):
            self.rows.pop(shard_id, None)

    def times(self, shard_id):
        return sorted(key.time for key in list(self.rows.get(shard_id, ())))

    def fail(self, method, error, *, after_calls=0, only_shard=None):
        calls = itertools.count()

        def raise_error(shard_id):
            if only_shard in (None, shard_id) and next(calls) >= after_calls:
                raise error

        self.before[method] = raise_error

    @contextmanager
    def hold(self, method, *, after_calls=0, only_shard=None):
        """Calls of the method wait until the block ends. Yields an event that is set when the first one waits."""
        calls, reached, released = itertools.count(), threading.Event(), threading.Event()

        def wait(shard_id):
            if only_shard in (None, shard_id) and next(calls) >= after_calls:
                reached.set()
                released.wait(4 * TIMEOUT)

        self.before[method] = wait
        try:
            yield reached
        finally:
            del self.before[method]
            released.set()

    def _find(self, shard_id):
        if shard_id not in self.rows:
            raise errors.ShardDamaged(f"shard {shard_id} is missing")
        return self.rows[shard_id]

    @contextmanager
    def _call(self, method, shard_id):
        with self._lock:
            self._running[shard_id] += 1
            if self._running[shard_id] > 1:
                self.overlaps.append((method, shard_id))
        try:
            self.before.get(method, lambda _: None)(shard_id)
            yield
        finally:
            with self._lock:
                self._running[shard_id] -= 1


def keep_newer(shard, rows):
    for row in rows:
        shard[row.key] = max(shard.get(row.key, row), row, key=lambda row: (row.version, row.value))
