"""The cache file: a snapshot on disk, so that a node can start and serve reads while etcd is unreachable.

This covers failure mode F15 (schemas/README.md). The file has one line of JSON, with format, cluster, revision, size
and SHA-256 checksum, followed by all records.

A large file is continued by a *changes file*, whose name has the suffix ``.changes``. It has the same form, and the
records that have changed since the cache file was written. It applies only to the file whose checksum it names. Older
releases ignore it.

A snapshot from the file is stale. The follower checks that it is part of etcd's history before it continues from it.
"""

from __future__ import annotations

import hashlib
import json
import logging
import struct
import time
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any, NamedTuple

from etcdmeta.cache.builder import SnapshotLoader
from etcdmeta.cache.diff import list_records, relative_key
from etcdmeta.durable_files import replace_file
from etcdmeta.errors import ConfigurationInvalid
from etcdmeta.model.snapshot import Snapshot
from etcdmeta.reading import MAX_BACKUP_BYTES, MAX_SETTINGS_BYTES, read_file
from etcdmeta.records import keys
from etcdmeta.records.keys import RecordRef
from etcdmeta.records.transaction import KeyValue

log = logging.getLogger("etcdmeta.cache")

CACHE_FILE_FORMAT = "etcdmeta cache 1"
CHANGES_FILE_FORMAT = "etcdmeta cache changes 1"
CHANGES_SUFFIX = ".changes"
_RECORD_HEADER = struct.Struct(">IIQQQ")
"""Length of the key and of the value, mod revision, create revision, version. Version 0 stands for a deleted key."""
_HEADER_CHECKSUM = "headerSha256"
_PARSE_ERRORS = (ValueError, TypeError, KeyError, OverflowError, RecursionError, struct.error)


class CachedSnapshot(NamedTuple):
    """A snapshot from a cache file."""

    snapshot: Snapshot
    age: float
    """Seconds since the snapshot was last known to be current."""


class ParsedCacheFile(NamedTuple):
    """``warning``: why the file's last changes may be missing, if its changes file cannot be used."""

    cluster: str
    cached: CachedSnapshot
    warning: str = ""


class WrittenFile(NamedTuple):
    """A cache file that this process has written. ``stamp``: its inode, size and time of modification."""

    path: Path
    sha256: str
    has_changes_file: bool
    stamp: tuple[int, int, int]

    def is_untouched(self) -> bool:
        """False if somebody has deleted, replaced or changed the file."""
        try:
            return _read_stamp(self.path) == self.stamp
        except OSError:
            return False


class _Content(NamedTuple):
    """A cache file or a changes file whose checksums are correct."""

    header: dict[str, Any]
    body: bytes


def changes_file_of(path: Path) -> Path:
    return path.with_name(path.name + CHANGES_SUFFIX)


# --- Writing


def save_snapshot(
    path: Path, cluster: str, snapshot: Snapshot, *, age: float, changes_above: int | None = None
) -> WrittenFile:
    """Write a snapshot to a cache file. Raises OSError.

    ``age``: seconds since it was last known to be current. ``changes_above``: a file with more bytes than this gets a
    changes file, which `save_changes` keeps current.
    """
    body = b"".join(_encode_record(snapshot, *record) for record in list_records(snapshot))
    has_changes_file = changes_above is not None and len(body) > changes_above
    header = {"format": CACHE_FILE_FORMAT, **_describe(cluster, snapshot, age), "hasChangesFile": has_changes_file}
    sha256 = _write_content(path, header, body)
    file = WrittenFile(path, sha256, has_changes_file, _read_stamp(path))
    if has_changes_file:
        save_changes(file, cluster, snapshot, {}, age=age)  # so that a reader can tell when it is missing
    else:
        changes_file_of(path).unlink(missing_ok=True)
    return file


def save_changes(
    base: WrittenFile, cluster: str, snapshot: Snapshot, rows: Mapping[RecordRef, Any], *, age: float
) -> None:
    """Write the changes file. Raises OSError.

    ``rows``: all in which the snapshot differs from the one in ``base``; None for a record that was deleted.
    """
    # Deletions come first, because a record that enters or leaves quarantine is deleted and put under the same key.
    deleted = [relative_key(ref) for ref, row in rows.items() if row is None]
    parts = [_RECORD_HEADER.pack(len(key), 0, 0, 0, 0) + key for key in deleted]
    parts += [_encode_record(snapshot, relative_key(ref), *row[:3]) for ref, row in rows.items() if row is not None]
    header = {"format": CHANGES_FILE_FORMAT, **_describe(cluster, snapshot, age), "continues": base.sha256}
    _write_content(changes_file_of(base.path), header, b"".join(parts))


def _describe(cluster: str, snapshot: Snapshot, age: float) -> dict[str, Any]:
    return {"cluster": cluster, "revision": snapshot.revision, "provenAt": time.time_ns() - int(age * 1e9)}


def _write_content(path: Path, fields: Mapping[str, Any], body: bytes) -> str:
    """Returns the checksum of the body."""
    sha256 = hashlib.sha256(body).hexdigest()
    header = {**fields, "bytes": len(body), "sha256": sha256}
    header[_HEADER_CHECKSUM] = _hash_header(header)
    replace_file(path, json.dumps(header).encode() + b"\n" + body)
    return sha256


def _hash_header(header: Mapping[str, Any]) -> str:
    fields = {name: value for name, value in header.items() if name != _HEADER_CHECKSUM}
    return hashlib.sha256(json.dumps(fields, sort_keys=True).encode()).hexdigest()


def _encode_record(snapshot: Snapshot, key: bytes, value: bytes, mod_revision: int, create_revision: int) -> bytes:
    generation = snapshot.generation_record if key == keys.GENERATION else None
    version = 1 if generation is None else generation.version
    return _RECORD_HEADER.pack(len(key), len(value), mod_revision, create_revision, version) + key + value


def _read_stamp(path: Path) -> tuple[int, int, int]:
    status = path.stat()
    return status.st_ino, status.st_size, status.st_mtime_ns


# --- Reading


def load_snapshot(path: Path, cluster: str) -> CachedSnapshot | None:
    """Read a snapshot from a cache file and its changes file.

    Returns None if the file does not exist or is damaged. A damaged file is logged and does not prevent a start. Raises
    `ConfigurationInvalid` if the file belongs to another cluster.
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
    base = _parse_content(raw, CACHE_FILE_FORMAT)
    if base is None:
        return None
    changes, warning = None, ""
    if changes_file is not None and base.header.get("hasChangesFile"):
        try:
            changes = _read_changes(changes_file, base)
        except ValueError as problem:
            warning = f"{changes_file} {problem}: the cache file beside it may lack the shard groups of its last minute"
    header = (changes or base).header
    try:
        revision, current_at, name = int(header["revision"]), int(header["provenAt"]), header["cluster"]
        changed = {record.key: record for record in _decode(changes.body)} if changes else {}
        loader = SnapshotLoader(0)
        loader.add(record for record in _decode(base.body) if record.key not in changed)
        loader.add(record for record in changed.values() if record.version)
        age = max(0.0, (time.time_ns() - current_at) / 1e9)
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


def _parse_content(raw: bytes, format_name: str) -> _Content | None:
    """None if it is damaged, or has another format."""
    line, _, body = raw.partition(b"\n")
    try:
        header = json.loads(line)
        if header["format"] != format_name or hashlib.sha256(body).hexdigest() != header["sha256"]:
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
