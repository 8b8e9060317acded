"""A correct engine whose files are only appended to, and the methods that `EngineTests` needs for it."""

import json
import os
import zlib
from contextlib import suppress
from itertools import count

from etcdmeta.durable_files import replace_file, sync_folder
from etcdmeta.errors import PointsRefused, ShardDamaged
from etcdmeta.shard_server import Engine, Entry
from etcdmeta.testing import EngineTests

PART_LINES = 500
MAX_BYTES = 100_000


class AppendEngine(Engine):
    """``7.log`` has a line for each entry. ``7.end`` says how many of its bytes are complete.

    So a shorter log is cut, and a longer one is from a crash. Readers remove the duplicates.
    """

    def create(self, shard_id):
        self.write_end(shard_id, 0)
        replace_file(self.log(shard_id), b"")

    def store(self, shard_id, entries):
        self.check(entries)
        self.append(shard_id, b"".join(map(encode, entries)))

    def answer(self, shard_id, start, end, request):
        return b"".join(encode(entry) for entry in self.load(shard_id) if start <= entry.time < end)

    def export(self, shard_id):
        lines = list(map(encode, self.load(shard_id)))
        for first in range(0, len(lines), PART_LINES):
            yield b"".join(lines[first : first + PART_LINES])

    def merge(self, shard_id, part):
        self.append(shard_id, part)

    def salvage(self, shard_id):
        names = (self.folder / f"{shard_id}.damaged{number}" for number in count())
        os.link(self.log(shard_id), next(name for name in names if not name.exists()))
        readable = b"".join(filter(is_intact, self.log(shard_id).read_bytes().splitlines(keepends=True)))
        replace_file(self.log(shard_id), readable)
        self.write_end(shard_id, len(readable))

    def drop(self, shard_id):
        self.log(shard_id).unlink(missing_ok=True)
        for file in self.folder.glob(f"{shard_id}.*"):
            file.unlink()
        sync_folder(self.folder)

    def shards(self):
        return [int(file.stem) for file in self.folder.glob("*.log")]

    def size(self, shard_id):
        with suppress(FileNotFoundError):
            return self.log(shard_id).stat().st_size
        return None

    def log(self, shard_id):
        return self.folder / f"{shard_id}.log"

    def check(self, entries):
        if any(len(entry.series) + len(entry.data) > MAX_BYTES for entry in entries):
            raise PointsRefused("an entry is too large")

    def load(self, shard_id):
        return sorted(set(self.read_all(shard_id)))

    def read_all(self, shard_id):
        """Returns the entries in the order of their arrival."""
        end = self.read_end(shard_id)
        lines = self.log(shard_id).read_bytes()[:end].splitlines(keepends=True)
        if not all(map(is_intact, lines)):
            raise ShardDamaged("a line is corrupt")
        return list(map(decode, lines))

    def append(self, shard_id, lines):
        end = self.read_end(shard_id)
        with self.log(shard_id).open("r+b") as log:
            log.seek(end)
            log.write(lines)
            log.flush()
            os.fsync(log.fileno())
        self.write_end(shard_id, end + len(lines))

    def read_end(self, shard_id):
        line = b""
        with suppress(FileNotFoundError):
            line = (self.folder / f"{shard_id}.end").read_bytes()
        length = self.log(shard_id).stat().st_size
        if not line.endswith(b"\n") or length < int(line):
            raise ShardDamaged("a file is cut off or missing")
        return int(line)

    def write_end(self, shard_id, end):
        replace_file(self.folder / f"{shard_id}.end", b"%d\n" % end)


def encode(entry):
    text = json.dumps([entry.time, entry.series, entry.data.hex()]).encode()
    return b"%08x%s\n" % (zlib.crc32(text), text)


def is_intact(line):
    return line.endswith(b"\n") and line[:8] == b"%08x" % zlib.crc32(line[8:-1])


def decode(line):
    time, series, data = json.loads(line[8:])
    return Entry(time, series, bytes.fromhex(data))


class AppendTests(EngineTests):
    engine_class = AppendEngine

    def make_engine(self, folder):
        return self.engine_class(folder)

    def make_entry(self, time, series, number):
        return Entry(time, series, b"value %d" % number)

    def list_entries(self, engine, shard_id):
        return map(decode, engine.answer(shard_id, -(2**63), 2**63, b"").splitlines())

    def make_bad_entries(self):
        return [Entry(0, "web", bytes(MAX_BYTES))]
