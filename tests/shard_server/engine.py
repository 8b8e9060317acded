"""An engine with one file of lines for each shard. It imports nothing that knows rows."""

import os
from collections import defaultdict
from contextlib import contextmanager

from etcdmeta.errors import PointsRefused, ShardDamaged
from etcdmeta.shard_server import Engine

REFUSED = b"refuse me"
GARBAGE = b"garbage\n"


class FileEngine(Engine):
    """An answer is the data of the entries that contain the request, joined in the order of their times.

    Its salvage moves the whole file aside, so a needless one shows as a loss.

    ``before``: by the name of a method, a function to call first. ``calls``: the names of the methods that have run,
    except for the frequent ones. ``overlaps``: the calls that met one which `Engine` rules out.
    """

    def __init__(self, folder):
        super().__init__(folder)
        self.before, self.calls, self.overlaps, self.batches = {}, [], [], []
        self.open_exports = 0
        self._running = defaultdict(list)

    def create(self, shard_id):
        with self._call("create", shard_id):
            self.file(shard_id).touch(exist_ok=False)

    def store(self, shard_id, entries):
        with self._call("store", shard_id):
            if any(entry.data == REFUSED for entry in entries):
                raise PointsRefused("the engine refuses an entry")
            self._append(shard_id, "".join(f"{entry.time} {entry.data.hex()}\n" for entry in entries).encode())
            self.batches.append(len(entries))

    def answer(self, shard_id, start, end, request):
        with self._call("answer", shard_id):
            return b"".join(data for time, data in self.load(shard_id) if start <= time < end and request in data)

    def export(self, shard_id):
        self.open_exports += 1
        try:
            for line in self._read_lines(shard_id):
                with self._call("export", shard_id):
                    pass
                yield line
        finally:
            self.open_exports -= 1

    def merge(self, shard_id, part):
        with self._call("merge", shard_id):
            self._append(shard_id, part)

    def salvage(self, shard_id):
        with self._call("salvage", shard_id):
            self.file(shard_id).rename(self.folder / f"{shard_id}.aside")

    def drop(self, shard_id):
        with self._call("drop", shard_id):
            for file in self.folder.glob(f"{shard_id}.*"):
                file.unlink()

    def shards(self):
        return [int(file.stem) for file in self.folder.glob("*.log")]

    def size(self, shard_id):
        try:
            return self.file(shard_id).stat().st_size
        except FileNotFoundError:
            return None

    def file(self, shard_id):
        return self.folder / f"{shard_id}.log"

    def load(self, shard_id):
        """Returns the time and the data of each distinct entry."""
        fields = [line.decode().split(" ") for line in set(self._read_lines(shard_id))]
        return sorted((int(time), bytes.fromhex(data)) for time, data in fields)

    def _read_lines(self, shard_id):
        lines = self.file(shard_id).read_bytes().splitlines(keepends=True)
        if GARBAGE in lines:
            raise ShardDamaged("a line is garbage")
        return [line for line in lines if line.endswith(b"\n")]  # Another one is still being written.

    def _append(self, shard_id, lines):
        with open(os.open(self.file(shard_id), os.O_WRONLY | os.O_APPEND), "ab") as file:
            file.write(lines)
            file.flush()
            os.fsync(file.fileno())

    @contextmanager
    def _call(self, method, shard_id):
        running = self._running[shard_id]
        running.append(method)
        self.calls.append(method)
        try:
            removes = {"drop", "salvage"}.intersection(running)
            exclusive = [each for each in running if each != "answer" or removes]
            if len(exclusive) > 1 or (removes and self.open_exports):
                self.overlaps.append(running.copy())
            self.before.get(method, lambda: None)()
            yield
        finally:
            running.remove(method)
