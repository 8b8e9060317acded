"""An engine with one file of lines for each shard. It imports nothing that knows rows."""

import os
from collections import Counter
from contextlib import contextmanager

from etcdmeta.errors import PointsRefused

REFUSED = b"refuse me"


class FileEngine:
    """An answer is the data of the entries that contain the request, joined in the order of their times.

    ``before``: by the name of a method, a function to call first. ``overlaps``: the calls that met another one.
    """

    def __init__(self, folder):
        folder.mkdir(parents=True, exist_ok=True)
        self.folder = folder
        self.before, self.overlaps = {}, []
        self._running = Counter()

    def store(self, shard_id, entries):
        with self._call("store", shard_id):
            if any(entry.data == REFUSED for entry in entries):
                raise PointsRefused("the engine refuses an entry")
            self._append(shard_id, "".join(f"{entry.time} {entry.data.hex()}\n" for entry in entries).encode())

    def answer(self, shard_id, request, start, end):
        with self._call("answer", shard_id):
            return b"".join(data for time, data in self.load(shard_id) if start <= time < end and request in data)

    def export(self, shard_id):
        yield from self._read_lines(shard_id)

    def merge(self, shard_id, part):
        with self._call("merge", shard_id):
            self._append(shard_id, part)

    def drop(self, shard_id):
        self.file(shard_id).unlink(missing_ok=True)

    def shards(self):
        return [int(file.stem) for file in self.folder.glob("*.log")]

    def exists(self, shard_id):
        return self.file(shard_id).exists()

    def file(self, shard_id):
        return self.folder / f"{shard_id}.log"

    def load(self, shard_id):
        """Returns the time and the data of each distinct entry."""
        fields = [line.decode().split(" ") for line in set(self._read_lines(shard_id))]
        return sorted((int(time), bytes.fromhex(data)) for time, data in fields)

    def _read_lines(self, shard_id):
        return self.file(shard_id).read_bytes().splitlines(keepends=True) if self.exists(shard_id) else []

    def _append(self, shard_id, lines):
        with self.file(shard_id).open("ab") as file:
            file.write(lines)
            file.flush()
            os.fsync(file.fileno())

    @contextmanager
    def _call(self, method, shard_id):
        self._running[shard_id] += 1
        try:
            if self._running[shard_id] > 1:
                self.overlaps.append(method)
            self.before.get(method, lambda: None)()
            yield
        finally:
            self._running[shard_id] -= 1
