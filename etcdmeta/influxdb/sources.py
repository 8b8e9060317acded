"""Finds InfluxDB's metadata, an encoded `Data` message, in files and folders of several formats.

=====================  ===========================================================================================
format                 content
=====================  ===========================================================================================
bare message           only the `Data` message: ``meta.db`` of 1.x, ``state.bin`` of a raft snapshot of 0.9 or 0.10
fetch response         what a 0.9 node answers to another: 8 bytes length and 8 bytes type 2 (both big-endian), then a
                       message with header, index, term and `Data`. The first 16 bytes may be missing.
legacy backup          ``meta.NN``: 8 bytes 0x59590101, 8 bytes length (both big-endian), `Data`, 8 bytes length, JSON
portable backup        ``*.meta``: a message with `Data` and MaxNodeID. ``*.manifest`` is JSON with its name and size.
raft snapshot          a folder with ``state.bin`` and ``meta.json``, which has the size and the CRC-64 of the former
=====================  ===========================================================================================
"""

from __future__ import annotations

import re
from base64 import b64decode
from collections.abc import Iterable
from enum import StrEnum
from functools import cache
from itertools import islice
from pathlib import Path
from typing import Any, Final, NamedTuple

from google.protobuf.message import DecodeError, Message
from google.protobuf.unknown_fields import UnknownFieldSet

from etcdmeta.errors import InvalidInput
from etcdmeta.influxdb.wire import split_fields
from etcdmeta.reading import MAX_INFLUXDB_BYTES, decode_text, describe_packing, is_bolt_database, parse_json, read_file


class SourceUnreadable(InvalidInput):
    """A file, folder or response does not contain valid metadata of InfluxDB."""


class SourceKind(StrEnum):
    """The format of a source, as it is shown to users."""

    BARE = "a bare Data message"
    FETCH_RESPONSE = "a 0.9 fetch response"
    LEGACY_BACKUP = "a legacy backup"
    PORTABLE_BACKUP = "a portable backup"
    RAFT_SNAPSHOT = "a raft snapshot"


class InfluxSource(NamedTuple):
    """The `Data` message of a source, still encoded, and the format in which it was found."""

    kind: SourceKind
    data: bytes


LEGACY_MAGIC: Final = (0x59590101).to_bytes(8, "big")
_FETCH_RESPONSE_TYPE: Final = 2
_RAFT_SNAPSHOT_NAME: Final = re.compile(r"([0-9]+)-([0-9]+)-([0-9]+)")
"""Term, index, and a time. Unfinished snapshots end with ``.tmp``."""


def detect_source(content: bytes) -> InfluxSource:
    """Detects the format of a file by its first bytes. Anything unknown is taken for a bare `Data` message.

    Raises `SourceUnreadable` if the content has a known format but is incomplete, or is known not to have metadata.
    """
    if not content:
        raise _unreadable_error("the input is empty", "check that this is the right file")
    if content.startswith(LEGACY_MAGIC):
        return _read_legacy_backup(content)
    if len(content) >= 16 and int.from_bytes(content[:8], "big") == len(content) - 8:
        return _read_framed_response(content)
    if is_bolt_database(content):
        raise _unreadable_error(
            "the input is a bolt database, such as a snapshot of etcd, or raft.db of 0.9, which has only the raft log",
            "for etcd see `etcdmeta help recovery`; for 0.9 use the folder of a raft snapshot, or a fetch response",
        )
    if packing := describe_packing(content):
        raise _unreadable_error(f"the input is {packing}", "unpack it first")
    match _read_fields(content):
        case {1: bytes(data), 2: int(), **others} if not others:
            return InfluxSource(SourceKind.PORTABLE_BACKUP, data)
        case {1: bytes(), 2: int(), 4: bytes(data)}:
            return InfluxSource(SourceKind.FETCH_RESPONSE, data)
    if decode_text(content[:4096], "ignore").lstrip()[:1] in {"{", "["}:
        raise _unreadable_error(
            'the input is JSON without "apiVersion": "etcdmeta/v1", possibly the manifest of a backup',
            "use the folder, or the .meta file beside it",
        )
    return InfluxSource(SourceKind.BARE, content)


def _read_legacy_backup(content: bytes) -> InfluxSource:
    size = int.from_bytes(content[8:16], "big")
    if size > len(content) - 16:
        raise _unreadable_error(
            f"the legacy backup announces {size} bytes of metadata but has only {max(0, len(content) - 16)}",
            "the file is truncated; copy it again",
        )
    return InfluxSource(SourceKind.LEGACY_BACKUP, content[16 : 16 + size])


def _read_framed_response(content: bytes) -> InfluxSource:
    response_type = int.from_bytes(content[8:16], "big")
    if response_type != _FETCH_RESPONSE_TYPE:
        what = "an error response" if response_type == 1 else f"a response of type {response_type}"
        raise _unreadable_error(
            f"the input is {what} of a 0.9 node, not a fetch response (type {_FETCH_RESPONSE_TYPE})", "fetch it again"
        )
    data = _read_fields(content[16:]).get(4)
    if not isinstance(data, bytes):
        raise _unreadable_error(
            "the 0.9 fetch response has no metadata: it is damaged, or the node that asked was up to date",
            "ask with index 0 and without Blocking",
        )
    return InfluxSource(SourceKind.FETCH_RESPONSE, data)


def _read_fields(content: bytes) -> dict[int, Any]:
    """Returns the first fields of a protobuf message by number: ``int`` or ``bytes``. Empty if it is no message."""
    try:
        fields = islice(split_fields(memoryview(content)), 16)
        return {number: value if isinstance(value, int) else bytes(value) for number, value in fields}
    except DecodeError:
        return {}


def unknown_fields(message: Message) -> Iterable[Any]:
    """Returns the fields that the type of the message does not have, with ``field_number`` and ``data``."""
    fields: Any = UnknownFieldSet(message)
    return list(fields)


# --- Folders


def read_folder(folder: Path) -> tuple[Path, InfluxSource]:
    """Reads the newest metadata in the folder of raft, of a raft snapshot, of a backup, or of 1.x's ``meta.db``.

    Returns the file that has the metadata, too. Raises `SourceUnreadable` and `OSError`.
    """
    if (folder / "snapshots").is_dir():
        folder = folder / "snapshots"
    names = {entry.name for entry in folder.iterdir()}
    snapshots = [
        (tuple(map(int, match.groups())), name) for name in names if (match := _RAFT_SNAPSHOT_NAME.fullmatch(name))
    ]
    if snapshots and "state.bin" not in names:
        folder = folder / max(snapshots)[1]
    if (state := folder / "state.bin").exists():
        meta = folder / "meta.json"
        return state, check_raft_snapshot(
            read_file(state, MAX_INFLUXDB_BYTES), read_file(meta, MAX_INFLUXDB_BYTES) if meta.exists() else b"{}"
        )
    if manifests := sorted(folder.glob("*.manifest")):
        return read_portable_backup(manifests[-1])
    legacy = sorted(folder.glob("meta.[0-9]*"), key=lambda path: (len(path.name), path.name))
    for path in (folder / "meta.db", *sorted(folder.glob("*.meta"))[-1:], *legacy[-1:]):
        if path.exists():
            return path, detect_source(read_file(path, MAX_INFLUXDB_BYTES))
    raise _unreadable_error(
        "the folder has no InfluxDB metadata", "it must have one of: state.bin, meta.db, *.manifest, *.meta, meta.NN"
    )


def read_portable_backup(manifest: Path) -> tuple[Path, InfluxSource]:
    """Reads the ``*.meta`` file beside a manifest, and checks its size. Raises `SourceUnreadable` and `OSError`."""
    path = manifest.with_suffix(".meta")
    source = detect_source(read_file(path, MAX_INFLUXDB_BYTES))
    meta = _parse_json_object(read_file(manifest, MAX_INFLUXDB_BYTES), "the manifest").get("meta")
    size = meta.get("size") if isinstance(meta, dict) else None
    if isinstance(size, int) and size != len(source.data):
        raise _unreadable_error(
            f"the backup has {len(source.data)} bytes of metadata, but its manifest gives the size as {size}",
            "copy the backup again",
        )
    return path, source


def check_raft_snapshot(state: bytes, meta_json: bytes) -> InfluxSource:
    """Checks size and CRC-64 of ``state.bin`` against ``meta.json``. Raises `SourceUnreadable` if they differ."""
    description = _parse_json_object(meta_json, "meta.json")
    size, crc = description.get("Size"), description.get("CRC")
    if isinstance(size, int) and size != len(state):
        raise _unreadable_error(
            f"state.bin has {len(state)} bytes, but meta.json gives its size as {size}", "copy the snapshot again"
        )
    if isinstance(crc, str):
        try:
            expected = b64decode(crc, validate=True)
        except ValueError:
            raise _unreadable_error("the CRC in meta.json is not valid base64", "copy the snapshot again") from None
        if expected and expected != crc64(state).to_bytes(8, "big"):
            raise _unreadable_error("the CRC-64 of state.bin differs from that in meta.json", "copy the snapshot again")
    return InfluxSource(SourceKind.RAFT_SNAPSHOT, state)


def crc64(data: bytes) -> int:
    """Computes the reflected CRC-64 of ECMA-182, like Go's ``hash/crc64`` with its ECMA table."""
    table, crc = _crc_table(), 2**64 - 1
    for byte in data:
        crc = table[(crc ^ byte) & 0xFF] ^ (crc >> 8)
    return crc ^ (2**64 - 1)


@cache
def _crc_table() -> tuple[int, ...]:
    table = []
    for byte in range(256):
        crc = byte
        for _ in range(8):
            crc = (crc >> 1) ^ (0xC96C5795D7870F42 if crc & 1 else 0)
        table.append(crc)
    return tuple(table)


def _parse_json_object(text: bytes, what: str) -> dict[str, Any]:
    try:
        value = parse_json(text)
    except ValueError:
        raise _unreadable_error(f"{what} is not valid JSON", "the file is damaged") from None
    if not isinstance(value, dict):
        raise _unreadable_error(f"{what} is not a JSON object", "the file is damaged")
    return value


def _unreadable_error(message: str, remedy: str) -> SourceUnreadable:
    return SourceUnreadable(message, rule="a source must contain InfluxDB's metadata", remedy=remedy)
