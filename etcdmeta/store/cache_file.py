"""The cache file: a snapshot on disk, so that a node can start and serve reads while etcd is unreachable.

This covers failure mode F15 (schemas/README.md). The file has one line of JSON, with format, cluster, revision, size
and SHA-256 checksum, followed by all records.

A snapshot from the file is stale. The follower checks that it is part of etcd's history before it continues from it.
"""

from __future__ import annotations

import contextlib
import hashlib
import json
import logging
import os
import struct
import time
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

from etcdmeta.cache.builder import SnapshotLoader
from etcdmeta.cache.diff import list_records
from etcdmeta.errors import ConfigurationInvalid
from etcdmeta.model.snapshot import Snapshot
from etcdmeta.reading import MAX_BACKUP_BYTES, MAX_SETTINGS_BYTES, read_file
from etcdmeta.records import keys
from etcdmeta.records.transaction import KeyValue

log = logging.getLogger("etcdmeta.cache")

CACHE_FILE_FORMAT = "etcdmeta cache 1"
_RECORD_HEADER = struct.Struct(">IIQQQ")
"""Length of the key and of the value, mod revision, create revision, version."""


class CachedSnapshot(NamedTuple):
    """A snapshot from a cache file."""

    snapshot: Snapshot
    age: float
    """Seconds since the snapshot was last known to be current."""


def save_snapshot(path: Path, cluster: str, snapshot: Snapshot, *, age: float) -> None:
    """Write a snapshot to a cache file. ``age``: seconds since it was last known to be current. Raises OSError."""
    body = b"".join(_encode(snapshot))
    header = {
        "format": CACHE_FILE_FORMAT,
        "cluster": cluster,
        "revision": snapshot.revision,
        "provenAt": time.time_ns() - int(age * 1e9),
        "bytes": len(body),
        "sha256": hashlib.sha256(body).hexdigest(),
    }
    replace_file(path, json.dumps(header).encode() + b"\n" + body)


def replace_file(path: Path, content: bytes) -> None:
    """Replace a file, or create it, with mode 0600. Raises OSError.

    A reader finds the old file or the complete new one, even after a power failure.
    """
    temporary = path.with_name(f".{path.name}.new")  # a fixed name, so that crashes leave at most one such file
    try:
        temporary.unlink(missing_ok=True)
        with open(os.open(temporary, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600), "wb") as file:
            file.write(content)
            file.flush()
            os.fsync(file.fileno())
        temporary.replace(path)
    except OSError:
        with contextlib.suppress(OSError):
            temporary.unlink()
        raise
    sync_folder(path.parent)


def sync_folder(path: Path) -> None:
    """Make the names of new files in a folder survive a power failure. Raises OSError."""
    folder = os.open(path, os.O_RDONLY)
    try:
        os.fsync(folder)
    finally:
        os.close(folder)


def load_snapshot(path: Path, cluster: str) -> CachedSnapshot | None:
    """Read a snapshot from a cache file.

    Returns None if the file does not exist or is damaged. A damaged file is logged and does not prevent a start. Raises
    `ConfigurationInvalid` if the file belongs to another cluster.
    """
    try:
        raw = read_file(path, lambda head: MAX_BACKUP_BYTES if is_cache_file(head) else MAX_SETTINGS_BYTES)
    except FileNotFoundError:
        return None
    except OSError as error:
        log.warning("cannot read the cache file %s (%s): starting without it", path, error.strerror)
        return None
    parsed = parse_cache_file(raw)
    if parsed is None:
        log.warning("the cache file %s is damaged: starting without it", path)
        return None
    name, cached = parsed
    if name != cluster:
        raise ConfigurationInvalid(
            f"the cache file {path} belongs to cluster {name!r}, not to {cluster!r}",
            value=str(path),
            rule="each cluster needs a cache file of its own",
            remedy="choose another file, or check the name of the cluster",
        )
    return cached


def is_cache_file(head: bytes) -> bool:
    """Whether the first line of a file may be the header of a cache file."""
    line, newline, _ = head[:4096].partition(b"\n")
    return bool(newline) and b'"sha256"' in line


def parse_cache_file(raw: bytes) -> tuple[str, CachedSnapshot] | None:
    """The name of the cluster and the snapshot in the content of a cache file. None if it is damaged."""
    line, _, body = raw.partition(b"\n")
    try:
        header = json.loads(line)
        if header["format"] != CACHE_FILE_FORMAT or hashlib.sha256(body).hexdigest() != header["sha256"]:
            return None
        revision, current_at, name = int(header["revision"]), int(header["provenAt"]), header["cluster"]
        loader = SnapshotLoader(0)
        loader.add(_decode(body))
    except (ValueError, TypeError, KeyError, OverflowError, RecursionError, struct.error):
        return None
    return name, CachedSnapshot(loader.finish(revision), max(0.0, (time.time_ns() - current_at) / 1e9))


def _encode(snapshot: Snapshot) -> Iterator[bytes]:
    generation = snapshot.generation_record
    for key, value, mod_revision, create_revision in list_records(snapshot):
        version = generation.version if generation is not None and key == keys.GENERATION else 1
        yield _RECORD_HEADER.pack(len(key), len(value), mod_revision, create_revision, version) + key + value


def _decode(body: bytes) -> Iterator[KeyValue]:
    offset = 0
    while offset < len(body):
        key_length, value_length, mod_revision, create_revision, version = _RECORD_HEADER.unpack_from(body, offset)
        offset += _RECORD_HEADER.size
        key = body[offset : offset + key_length]
        offset += key_length
        yield KeyValue(key, body[offset : offset + value_length], create_revision, mod_revision, version)
        offset += value_length
