"""The file of a gate: one line of JSON with a `Floor`, and one with the SHA-256 of that line.

The file is normally replaced. On a full disk it is overwritten instead, because a node can free space only after it has
raised its floor. That needs no block and no inode, unless the file system copies on write. The file is smaller than a
sector, which a disk writes completely or not at all; PostgreSQL relies on the same for its control file. If a disk did
tear the sector, the checksum would show the file as damaged.

The cache file cannot be updated on a full disk, so the floor can get ahead of it. If the node then restarts while etcd
is away, it refuses requests until it reaches etcd.
"""

from __future__ import annotations

import errno
import json
import logging
import os
from collections.abc import Mapping
from pathlib import Path
from typing import NamedTuple

from etcdmeta.durable_files import is_out_of_space, open_to_append, replace_file, sync_folder
from etcdmeta.errors import ConfigurationInvalid, NodeAlreadyRunning
from etcdmeta.file_locks import FileLock
from etcdmeta.reading import parse_json
from etcdmeta.replication.sealed_files import overwrite, seal, unseal

log = logging.getLogger("etcdmeta.replication")

GATE_FILE_FORMAT = "etcdmeta gate 1"
READ_ERRORS = frozenset({errno.EIO, errno.EISDIR, errno.EBADMSG})
"""The disk or the file system cannot return what it was given. That is damage, unlike a lack of rights or space."""
_MAX_BYTES = 4096


class Floor(NamedTuple):
    """The oldest metadata by which a node's gate may decide.

    Attempts never decrease within an epoch. So this one generation is a floor for the tokens of all shards, and it
    closes each shard that the node did not own then.
    """

    cluster_id: int
    node_id: int
    epoch: int
    generation: int


class GateTimes(NamedTuple):
    """The times in a gate's file, each None if it is absent. 0.7.0 removes both when it writes the file.

    - ``doubt_from``: see `Doubts.since`. An orderly stop removes it.
    - ``noted_from``: the `WriteNotes` are complete from this time on.
    """

    doubt_from: int | None = None
    noted_from: int | None = None


class GateFile:
    """Stores a floor. Only one process can have the file open, because a gate must see all writes of its node.

    ``starts`` is stored with the floor: how often the node has started. None if an earlier release has written the
    file without counting.

    So is ``note``, the text of a `GateNote`. ``found_note`` is the one that was read, which a write does not repeat.
    So are ``times``.
    """

    def __init__(self, path: Path) -> None:
        """Raises `NodeAlreadyRunning`, `ConfigurationInvalid`."""
        self.path = path
        self.starts: int | None = None
        self.times = GateTimes()
        self.note = self.found_note = ""
        self._absolute_folder = path.parent.absolute()
        self._lock_path = path.with_name(f"{path.name}.lock")
        try:
            self._lock_file = open_to_append(self._lock_path)
            self._lock_status = os.fstat(self._lock_file.fileno())
        except OSError as error:
            raise self._unusable(error) from None
        try:
            self._lock = FileLock(self._lock_file.fileno())
        except BlockingIOError:
            self._lock_file.close()
            raise NodeAlreadyRunning(
                f"another gate uses {path}",
                value=str(path),
                rule="all writes of a node pass one gate, in one process",
                remedy="stop the other process, or share its Gate object",
            ) from None

    def close(self) -> None:
        """May be called again."""
        if not self._lock_file.closed:
            self._lock.release()
            self._lock_file.close()

    def sync(self) -> None:
        """Syncs this file, its folder, and the folders of markers beside it. Logs a failure.

        A process that was killed may have left a name or a content that a power failure would still undo.
        """
        try:
            sync_folder(self.path.parent)
            for path in self.path.parent.iterdir():
                if path.name.startswith(f"{self.path.name}.") and path.is_dir():
                    sync_folder(path)
            if self.path.is_file():
                with self.path.open("rb") as file:
                    os.fsync(file.fileno())
        except OSError as error:  # A node must start on a full or damaged disk.
            log.warning("cannot sync the gate's files in %s: %s; check that disk", self.path.parent, error.strerror)

    def read(self) -> Floor | None:
        """None if the file is missing or damaged. Raises `ConfigurationInvalid`."""
        try:
            with self.path.open("rb") as file:
                line = unseal(file.read(_MAX_BYTES))
        except FileNotFoundError:
            return None
        except OSError as error:
            if error.errno in READ_ERRORS:
                return None
            raise self._unusable(error) from None
        if line is None:
            return None
        try:
            fields = parse_json(line)
            if fields["format"] != GATE_FILE_FORMAT:
                return None
            floor = Floor(*(int(fields[name]) for name in Floor._fields))
            self.starts = int(fields["starts"]) if "starts" in fields else None
            self.times = GateTimes(**{name: int(fields[name]) for name in GateTimes._fields if name in fields})
            self.found_note = str(fields.get("note", ""))
        except (ValueError, TypeError, KeyError):
            return None
        return floor

    def write(self, floor: Floor, starts: int | None = None, times: GateTimes | None = None) -> None:
        """Returns when the floor survives a power failure, with any new values. Raises `ConfigurationInvalid`."""
        starts, times = self.starts if starts is None else starts, times or self.times
        counted = {name: value for name, value in {"starts": starts, **times._asdict()}.items() if value is not None}
        noted = {"note": self.note} if self.note else {}
        try:
            self._require_same_disk()
            self._store({"format": GATE_FILE_FORMAT, **floor._asdict(), **counted, **noted})
        except OSError as error:
            raise self._unusable(error) from None
        self.starts, self.times = starts, times

    def find_disk_problem(self) -> str:
        """See `Gate.find_disk_problem`. While the lock file is open, no other file can have its device and inode."""
        folder = self._absolute_folder
        try:
            is_same = os.path.samestat(self._lock_status, self._lock_path.stat())
        except FileNotFoundError:
            return f"unmounted, or {self._lock_path.name} was deleted: {folder}"
        except OSError as error:
            return f"{error.strerror}: {folder}"
        return "" if is_same else f"another disk, or a copy: {folder}"

    def _require_same_disk(self) -> None:
        """A file in an empty mount point would make the next start take that folder for the node's disk."""
        if problem := self.find_disk_problem():
            raise ConfigurationInvalid(
                f"the gate's folder is not the disk with which the node has started ({problem})",
                value=str(self.path.parent),
                rule="the gate's file stays with the shards of its node",
                remedy="mount its disk again; if the disk is there, restart the node",
            )

    def _store(self, fields: Mapping[str, object]) -> None:
        try:
            replace_file(self.path, seal(json.dumps(fields)))
        except OSError as error:
            if not (is_out_of_space(error) and self.path.is_file()):
                raise
            # Without the spaces, numbers that have grown still fit into the present size of the file.
            overwrite(self.path, seal(json.dumps(fields, separators=(",", ":"))), _MAX_BYTES)

    def _unusable(self, error: OSError) -> ConfigurationInvalid:
        remedy = "check the path and its permissions"
        if is_out_of_space(error):
            remedy = "free a little space on that disk: delete another file or a snapshot, or enlarge the disk"
        return ConfigurationInvalid(
            f"cannot use the gate's file {self.path}: {error.strerror}",
            value=str(self.path),
            rule="it is a file in a writable folder, on the disk that has the shards",
            remedy=remedy,
        )
