"""The storage for columns, with whole files.

A file consists of the present rows that have its number. So whatever changes one of them replaces the file, also a
fault that leaves no trace. Only a row that cannot be read leaves the list as it was.
"""

import errno
import hashlib
import pickle
from collections import defaultdict
from itertools import pairwise

from etcdmeta.node import WholeFile, WholeFiles
from etcdmeta.node.data.batches import to_checked_rows
from tests.rigs.memory_storage import keep_newer
from tests.simulation.world.storage import ColumnsOnDisk

_FILES_AT_REST = 4
_FILES_UNDER_WRITES = 8


class FilesOnDisk(ColumnsOnDisk):
    def __init__(self, folder, disk, stored):
        super().__init__(folder, disk, stored)
        self._disk, self._stored = disk, stored

    def merge(self, shard_id, rows):
        self._number(shard_id, to_checked_rows(rows))
        super().merge(shard_id, rows)
        self._join_two(shard_id, _FILES_UNDER_WRITES)

    def scan_selected(self, shard_id, after, end, limit, _selection):
        """With this method, an erasure after an adoption looks for each tombstone alone."""
        return self.scan(shard_id, after, end, limit)

    def take_compaction_step(self, shard_id):
        with self._rows._call("take_compaction_step", shard_id):
            return self._join_two(shard_id, _FILES_AT_REST)

    def list_whole_files(self, shard_id):
        with self._rows._call("list_whole_files", shard_id):
            return WholeFiles("rows", sorted(self._list(shard_id), key=lambda file: file.size))

    def list_whole_file_gaps(self, shard_id):
        """It takes no time, so that no fault can change a file between the two lists."""
        return {file: _find_gaps(rows) for file, rows in self._list(shard_id).items()}

    def check_whole_file(self, shard_id, file):
        rows = self._load(shard_id, file)
        return rows and len(rows)

    def read_whole_file(self, shard_id, file):
        rows = self._load(shard_id, file)
        return rows and pickle.dumps(rows)

    def adopt_whole_file(self, shard_id, _file, content):
        rows = decode_file(content)
        with self._rows._changing(shard_id, [row.time for row in rows]), self._rows._call("adopt", shard_id):
            self._disk.require_space()
            keep_newer(self._rows._find(shard_id), rows)
            self._number(shard_id, rows)

    def _load(self, shard_id, file):
        with self._rows._call("read", shard_id):
            rows = self._list(shard_id).get(file)
            if rows and not self._stored.unreadable_keys[shard_id].isdisjoint(row.key for row in rows):
                raise OSError(errno.EIO, "a block cannot be read")
            return rows

    def _number(self, shard_id, rows):
        numbers = self._stored.file_numbers[shard_id]
        numbers |= dict.fromkeys((row.key for row in rows), 1 + max(numbers.values(), default=0))

    def _group(self, shard_id):
        """Returns the rows by the numbers of their files, both in order."""
        numbers, files = self._stored.file_numbers[shard_id], defaultdict(list)
        for key, row in sorted(self._rows._find(shard_id).items()):
            files[numbers.get(key, 0)].append(row)
        return dict(sorted(files.items()))

    def _list(self, shard_id):
        return {_describe(number, rows): rows for number, rows in self._group(shard_id).items()}

    def _join_two(self, shard_id, max_files):
        """Joins the smallest neighbours. Returns whether there were too many files."""
        files = self._group(shard_id)
        if len(files) <= max_files:
            return False

        first, second = min(pairwise(files), key=lambda pair: sum(len(files[number]) for number in pair))
        self._stored.file_numbers[shard_id] |= dict.fromkeys((row.key for row in files[second]), first)
        return True


def decode_file(content):
    return pickle.loads(content)


def _find_gaps(rows):
    return [(earlier.time + 1, later.time) for earlier, later in pairwise(rows) if earlier.time < later.time]


def _describe(number, rows):
    checksum = hashlib.sha256(repr(rows).encode()).digest()[:8]
    return WholeFile(str(number), checksum, 1000 * len(rows), rows[0].time, rows[-1].time)
