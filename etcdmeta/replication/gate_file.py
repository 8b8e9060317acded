"""The file of a gate: one line of JSON with a `Floor`, and one with the SHA-256 of that line."""

from __future__ import annotations

import errno
import fcntl
import hashlib
import json
from pathlib import Path
from typing import NamedTuple

from etcdmeta.errors import ConfigurationInvalid, NodeAlreadyRunning
from etcdmeta.reading import decode_text, parse_json
from etcdmeta.store.cache_file import replace_file

GATE_FILE_FORMAT = "etcdmeta gate 1"
READ_ERRORS = frozenset({errno.EIO, errno.EISDIR, errno.EBADMSG})
"""The disk or the file system cannot return what it was given. That is damage, unlike a lack of rights or space."""
_MAX_BYTES = 4096


class Floor(NamedTuple):
    """The oldest metadata by which a node's gate may decide.

    Attempts never decrease within an epoch. So this one generation is a floor for the tokens of all shards, and a
    tombstone for each shard that the node did not own then.
    """

    cluster_id: int
    node_id: int
    epoch: int
    generation: int


class GateFile:
    """Stores a floor. Only one process can have the file open, because a gate must see all writes of its node.

    ``starts`` is stored with the floor: how often the node has started. None if the starts are not counted, or if a
    release that does not count them has written the file.
    """

    def __init__(self, path: Path) -> None:
        """Raises `NodeAlreadyRunning`, `ConfigurationInvalid`."""
        self.path = path
        self.starts: int | None = None
        try:
            self._lock = path.with_name(f"{path.name}.lock").open("ab")
        except OSError as error:
            raise self._unusable(error) from None
        try:
            fcntl.flock(self._lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            self._lock.close()
            raise NodeAlreadyRunning(
                f"another gate uses {path}",
                value=str(path),
                rule="all writes of a node pass one gate, in one process",
                remedy="stop the other process, or share its Gate object",
            ) from None

    def close(self) -> None:
        self._lock.close()

    def read(self) -> Floor | None:
        """None if the file is missing or damaged. Raises `ConfigurationInvalid`."""
        try:
            with self.path.open("rb") as file:
                line, _, checksum = decode_text(file.read(_MAX_BYTES), "replace").encode().partition(b"\n")
        except FileNotFoundError:
            return None
        except OSError as error:
            if error.errno in READ_ERRORS:
                return None
            raise self._unusable(error) from None
        if checksum.strip() != _checksum(line.rstrip()):
            return None
        try:
            fields = parse_json(line)
            if fields["format"] != GATE_FILE_FORMAT:
                return None
            floor = Floor(*(int(fields[name]) for name in Floor._fields))
            self.starts = int(fields["starts"]) if "starts" in fields else None
        except (ValueError, TypeError, KeyError):
            return None
        return floor

    def write(self, floor: Floor, starts: int | None = None) -> None:
        """Returns when the floor survives a power failure. ``starts``: a new number. Raises `ConfigurationInvalid`."""
        starts = starts or self.starts
        counted = {} if starts is None else {"starts": starts}
        line = json.dumps({"format": GATE_FILE_FORMAT, **floor._asdict(), **counted}).encode()
        try:
            replace_file(self.path, line + b"\n" + _checksum(line) + b"\n")
        except OSError as error:
            raise self._unusable(error) from None
        self.starts = starts

    def _unusable(self, error: OSError) -> ConfigurationInvalid:
        return ConfigurationInvalid(
            f"cannot use the gate's file {self.path}: {error.strerror}",
            value=str(self.path),
            rule="it is a file in a writable folder, on the disk that has the shards",
            remedy="check the path, its permissions and the free space",
        )


def _checksum(line: bytes) -> bytes:
    return hashlib.sha256(line).hexdigest().encode()
