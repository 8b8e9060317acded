"""The cache file: a snapshot on disk, so that a node can start and serve reads while etcd is unreachable.

This covers failure mode F15 (schemas/README.md). The file has one line of JSON, with format, cluster, revision, size
and SHA-256 checksum, followed by all records.

A large file is continued by a *changes file*, whose name has the suffix ``.changes``. It has the same form, and the
records that have changed since the cache file was written; of several with one key, the last counts. It applies only to
the file whose checksum it names.

The changes file grows in place: records are appended and synced, and then the header is overwritten, which fits into
one sector of a disk. A reader ignores what lies behind the size in the header, so a crash between the two loses nothing
that was saved before.

A snapshot from the file is stale. The follower checks that it is part of etcd's history before it continues from it.
"""

from __future__ import annotations

import hashlib
import json
import logging
import math
import os
import struct
import time
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any, NamedTuple

from etcdmeta.cache.builder import SnapshotLoader
from etcdmeta.cache.diff import list_records, relative_key
from etcdmeta.durable_files import replace_file
from etcdmeta.errors import ConfigurationInvalid
from etcdmeta.model.durations import DAY
from etcdmeta.model.snapshot import Snapshot
from etcdmeta.reading import MAX_BACKUP_BYTES, MAX_SETTINGS_BYTES, read_file
from etcdmeta.records import keys
from etcdmeta.records.codec import SCHEMA_VERSION
from etcdmeta.records.keys import RecordRef
from etcdmeta.records.transaction import KeyValue

log = logging.getLogger("etcdmeta.cache")

CACHE_FILE_FORMATS = ("etcdmeta cache 1", "etcdmeta cache 2")
"""They differ only in their names; see `choose_format`."""
CHANGES_FILE_FORMAT = "etcdmeta cache changes 1"
CHANGES_SUFFIX = ".changes"
_RECORD_HEADER = struct.Struct(">IIQQQ")
"""Length of the key and of the value, mod revision, create revision, version. Version 0 stands for a deleted key."""
_HEADER_CHECKSUM = "headerSha256"
_HEADER_ROOM = 48
"""Spaces behind the first header of a changes file, for the numbers of later ones."""
_PARSE_ERRORS = (ValueError, TypeError, KeyError, OverflowError, RecursionError, struct.error)


class CachedSnapshot(NamedTuple):
    """A snapshot from a cache file."""

    snapshot: Snapshot
    age: float
    """Seconds since the snapshot was last known to be current; infinite if it never was."""


class ParsedCacheFile(NamedTuple):
    """``warning``: why the file's last changes may be missing, if its changes file cannot be used."""

    cluster: str
    cached: CachedSnapshot
    warning: str = ""


class _Stamp(NamedTuple):
    inode: int
    size: int
    modified_at: int


class WrittenFile(NamedTuple):
    """A cache file that this process has written."""

    path: Path
    stamp: _Stamp
    changes: ChangesFile | None

    def is_untouched(self) -> bool:
        """False if somebody has deleted, replaced or changed the file or its changes file."""
        try:
            return _read_stamp(self.path) == self.stamp and (self.changes is None or self.changes.is_untouched())
        except OSError:
            return False


class _Content(NamedTuple):
    """A cache file or a changes file whose checksums are correct."""

    header: dict[str, Any]
    body: bytes


def changes_file_of(path: Path) -> Path:
    return path.with_name(path.name + CHANGES_SUFFIX)


# --- Writing


def choose_format(snapshot: Snapshot) -> str:
    """Returns the second format for an upgraded cluster.

    Release 0.7.0 would start from a file in the first one, because it does not check the schema version in the file.
    """
    first, second = CACHE_FILE_FORMATS
    return second if snapshot.cluster is not None and snapshot.cluster.oldest_reader > 1 else first


def save_snapshot(
    path: Path, cluster: str, snapshot: Snapshot, *, age: float, changes_above: int | None = None
) -> WrittenFile:
    """Write a snapshot to a cache file. Raises OSError.

    ``age``: seconds since it was last known to be current. ``changes_above``: a file with more bytes than this gets a
    changes file, which the caller keeps current.
    """
    body = b"".join(_encode_record(snapshot, *record) for record in list_records(snapshot))
    has_changes_file = changes_above is not None and len(body) > changes_above
    header = {
        "format": choose_format(snapshot),
        **_describe(cluster, snapshot, age),
        "hasChangesFile": has_changes_file,
    }
    sha256 = hashlib.sha256(body).hexdigest()
    replace_file(path, _encode_header(header, len(body), sha256) + b"\n" + body)
    stamp = _read_stamp(path)  # at once, because damage before this moment is never noticed
    if not has_changes_file:
        changes_file_of(path).unlink(missing_ok=True)
        return WrittenFile(path, stamp, None)
    changes = ChangesFile(changes_file_of(path), cluster, CachedSnapshot(snapshot, age), continues=sha256)
    return WrittenFile(path, stamp, changes)


class ChangesFile:
    """The changes file of a cache file that this process has just written. After an OSError it cannot be used."""

    def __init__(self, path: Path, cluster: str, saved: CachedSnapshot, *, continues: str) -> None:
        """Writes it without records, so that a reader can tell when it is missing."""
        self.size = 0
        """The bytes of its records."""
        self._path = path
        self._cluster = cluster
        self._continues = continues
        self._checksum = hashlib.sha256()
        header = self._encode_header(saved) + b" " * _HEADER_ROOM
        self._header_length = len(header)
        replace_file(path, header + b"\n")
        self._stamp = _read_stamp(path)

    def is_untouched(self) -> bool:
        """The size is also calculated, because the stamp includes what others have appended during a sync."""
        return _read_stamp(self._path) == self._stamp and self._stamp.size == self._header_length + 1 + self.size

    def append(self, current: CachedSnapshot, rows: Mapping[RecordRef, Any]) -> None:
        """``rows``: all in which the snapshot differs from the one that was last saved; None for a deleted record."""
        records = _encode_changes(current.snapshot, rows)
        self._checksum.update(records)
        self.size += len(records)
        header = self._encode_header(current).ljust(self._header_length)
        with self._path.open("r+b") as file:
            for offset, content in ((self._stamp.size, records), (0, header)):
                file.seek(offset)
                file.write(content)
                file.flush()
                os.fsync(file.fileno())
        self._stamp = _read_stamp(self._path)

    def _encode_header(self, current: CachedSnapshot) -> bytes:
        described = _describe(self._cluster, current.snapshot, current.age)
        fields = {"format": CHANGES_FILE_FORMAT, **described, "continues": self._continues}
        return _encode_header(fields, self.size, self._checksum.hexdigest())


def _encode_changes(snapshot: Snapshot, rows: Mapping[RecordRef, Any]) -> bytes:
    # Deletions come first, because a record that enters or leaves quarantine is deleted and put under the same key.
    deleted = [relative_key(ref) for ref, row in rows.items() if row is None]
    parts = [_RECORD_HEADER.pack(len(key), 0, 0, 0, 0) + key for key in deleted]
    parts += [_encode_record(snapshot, relative_key(ref), *row[:3]) for ref, row in rows.items() if row is not None]
    return b"".join(parts)


def _describe(cluster: str, snapshot: Snapshot, age: float) -> dict[str, Any]:
    current_at = time.time_ns() - int(age * 1e9) if math.isfinite(age) else 0
    return {"cluster": cluster, "revision": snapshot.revision, "provenAt": current_at}


def _encode_header(fields: Mapping[str, Any], size: int, sha256: str) -> bytes:
    """``size``, ``sha256``: of the records that follow."""
    header = {**fields, "bytes": size, "sha256": sha256}
    header[_HEADER_CHECKSUM] = _hash_header(header)
    return json.dumps(header).encode()


def _hash_header(header: Mapping[str, Any]) -> str:
    fields = {name: value for name, value in header.items() if name != _HEADER_CHECKSUM}
    return hashlib.sha256(json.dumps(fields, sort_keys=True).encode()).hexdigest()


def _encode_record(snapshot: Snapshot, key: bytes, value: bytes, mod_revision: int, create_revision: int) -> bytes:
    generation = snapshot.generation_record if key == keys.GENERATION else None
    version = 1 if generation is None else generation.version
    return _RECORD_HEADER.pack(len(key), len(value), mod_revision, create_revision, version) + key + value


def _read_stamp(path: Path) -> _Stamp:
    status = path.stat()
    return _Stamp(status.st_ino, status.st_size, status.st_mtime_ns)


# --- Reading


def load_snapshot(path: Path, cluster: str) -> CachedSnapshot | None:
    """Read a snapshot from a cache file and its changes file.

    Returns None if the file does not exist, is damaged, or has a newer schema. That does not prevent a start, because
    etcd may have an older schema again. Raises `ConfigurationInvalid` if the file belongs to another cluster.
    """
    try:
        raw = read_file(path, _find_limit)
    except FileNotFoundError:
        return None
    except OSError as error:
        log.warning("cannot read the cache file %s (%s): starting without it", path, error.strerror)
        return None
    parsed = parse_cache_file(raw, changes_file_of(path))
    if parsed is None:
        log.warning("the cache file %s is damaged: starting without it", path)
        return None
    if parsed.cluster != cluster:
        raise ConfigurationInvalid(
            f"the cache file {path} belongs to cluster {parsed.cluster!r}, not to {cluster!r}",
            value=str(path),
            rule="each cluster needs a cache file of its own",
            remedy="check the name of the cluster; if that is right, delete the file, or choose another one",
        )
    if (record := parsed.cached.snapshot.cluster) is not None and record.oldest_reader > SCHEMA_VERSION:
        log.warning("the cache file %s needs a newer version of etcdmeta: starting without it", path)
        return None
    if parsed.warning:
        log.warning("%s", parsed.warning)
    return parsed.cached


def is_cache_file(head: bytes) -> bool:
    """Whether the first line of a file may be the header of a cache file."""
    line, newline, _ = head[:4096].partition(b"\n")
    return bool(newline) and b'"sha256"' in line


def parse_cache_file(raw: bytes, changes_file: Path | None = None) -> ParsedCacheFile | None:
    """The cluster and the snapshot in the content of a cache file. None if it is damaged.

    ``changes_file``: is read, too, if the cache file has one.
    """
    base = _parse_content(raw, *CACHE_FILE_FORMATS)
    if base is None:
        return None
    changes, warning = None, ""
    if changes_file is not None and base.header.get("hasChangesFile"):
        try:
            changes = _read_changes(changes_file, base)
        except ValueError as problem:
            warning = (
                f"{changes_file} {problem}: the cache file beside it may lack the latest shard groups and other changes"
            )
    header = (changes or base).header
    try:
        revision, current_at, name = int(header["revision"]), int(header["provenAt"]), header["cluster"]
        changed = {record.key: record for record in _decode(changes.body)} if changes else {}
        loader = SnapshotLoader(0)
        loader.add(record for record in _decode(base.body) if record.key not in changed)
        loader.add(record for record in changed.values() if record.version)
        # For "never", older releases write a time shortly after 0.
        age = math.inf if current_at < DAY else max(0.0, (time.time_ns() - current_at) / 1e9)
    except _PARSE_ERRORS:
        return None
    return ParsedCacheFile(name, CachedSnapshot(loader.finish(revision), age), warning)


def _read_changes(path: Path, base: _Content) -> _Content:
    """Raises ValueError, whose text follows the name of the file."""
    try:
        changes = _parse_content(read_file(path, _find_limit), CHANGES_FILE_FORMAT)
    except FileNotFoundError:
        raise ValueError("is missing") from None
    except OSError as error:
        raise ValueError(f"cannot be read ({error.strerror})") from None
    if changes is None:
        raise ValueError("is damaged")
    if changes.header.get("continues") != base.header["sha256"]:
        raise ValueError("was written at another time")
    return changes


def _parse_content(raw: bytes, *formats: str) -> _Content | None:
    """None if it is damaged, or has another format."""
    line, _, body = raw.partition(b"\n")
    try:
        header = json.loads(line)
        if header["format"] == CHANGES_FILE_FORMAT:
            body = body[: header["bytes"]]
        if header["format"] not in formats or hashlib.sha256(body).hexdigest() != header["sha256"]:
            return None
        # Older releases write no checksum of the header.
        if _HEADER_CHECKSUM in header and header[_HEADER_CHECKSUM] != _hash_header(header):
            return None
    except _PARSE_ERRORS:
        return None
    return _Content(header, body)


def _find_limit(head: bytes) -> int:
    return MAX_BACKUP_BYTES if is_cache_file(head) else MAX_SETTINGS_BYTES


def _decode(body: bytes) -> Iterator[KeyValue]:
    offset = 0
    while offset < len(body):
        key_length, value_length, mod_revision, create_revision, version = _RECORD_HEADER.unpack_from(body, offset)
        offset += _RECORD_HEADER.size
        key = body[offset : offset + key_length]
        offset += key_length
        yield KeyValue(key, body[offset : offset + value_length], create_revision, mod_revision, version)
        offset += value_length
