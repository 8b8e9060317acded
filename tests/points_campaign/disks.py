"""Slow and hanging disks. The campaign describes the fault in a file, and the node's storage obeys that file.

So a fault also lasts through a restart of the node.
"""

import json
import threading
from contextlib import contextmanager
from time import sleep
from typing import NamedTuple

from etcdmeta.reference.parquet import ParquetStorage
from etcdmeta.reference.parquet.scanning import Scanner
from etcdmeta.reference.storage import Storage

_POLL_SECONDS = 0.05


class DiskFault(NamedTuple):
    seconds_per_write: float = 0.0
    hangs: bool = False
    hanging_shard: int = 0

    def __str__(self):
        if self.hanging_shard:
            return f"shard {self.hanging_shard}"
        return "all files" if self.hangs else f"{self.seconds_per_write:g} s per write"


class Disk:
    """The disk of the node that has this data directory."""

    def __init__(self, folder):
        self._path = folder.with_suffix(".disk")
        self._writing = threading.Lock()

    @contextmanager
    def suffering(self, fault):
        """For the campaign. One thread at a time may use it for a node."""
        new = self._path.with_suffix(".new")
        new.write_text(json.dumps(fault._asdict()))
        new.replace(self._path)
        try:
            yield
        finally:
            self._path.unlink()

    def wait_while_hanging(self, shard_id=None):
        while (fault := self._read_fault()).hangs or fault.hanging_shard == shard_id:
            sleep(_POLL_SECONDS)

    def wait_for_write(self):
        """The writes of all shards share the disk, so they wait for each other."""
        with self._writing:
            sleep(self._read_fault().seconds_per_write)

    def _read_fault(self):
        try:
            return DiskFault(**json.loads(self._path.read_text()))
        except FileNotFoundError:
            return DiskFault()


class SqliteOnDisk(Storage):
    """A call hangs before its work, so a write can reach the file long after its router has given it up."""

    def __init__(self, folder, disk):
        super().__init__(folder)
        self._disk = disk

    def merge(self, shard_id, rows):
        self._disk.wait_for_write()
        super().merge(shard_id, rows)

    def shards(self):
        self._disk.wait_while_hanging()
        return super().shards()

    def _path(self, shard_id):
        """Each method for a shard asks for this before it touches the file."""
        self._disk.wait_while_hanging(shard_id)
        return super()._path(shard_id)


class ParquetOnDisk(ParquetStorage):
    """Like `SqliteOnDisk`, which it uses for its older shards. So the list of all shards hangs there."""

    files_hold_rows = True

    def __init__(self, folder, disk):
        super().__init__(folder)
        self._sqlite = SqliteOnDisk(folder, disk)
        self._disk = disk

    def merge(self, shard_id, rows):
        self._disk.wait_for_write()
        super().merge(shard_id, rows)

    def adopt_whole_file(self, shard_id, file, content):
        self._disk.wait_for_write()
        super().adopt_whole_file(shard_id, file, content)

    def shard_path(self, shard_id):
        """Each method for a shard asks for this before it touches the folder."""
        self._disk.wait_while_hanging(shard_id)
        return super().shard_path(shard_id)


class SmallParquetOnDisk(ParquetOnDisk):
    """Even the small shards of a campaign go through each kind of compaction here."""

    file_bytes = 30_000

    def __init__(self, folder, disk):
        super().__init__(folder, disk)
        # With windows as small as the files, a scan would decode a whole file for every four wide values. On a busy
        # machine, the readers would then keep a healing from ending before the next fault.
        self._scanner = Scanner(5 * self.file_bytes)
