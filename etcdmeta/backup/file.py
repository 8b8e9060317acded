"""The file format of backups: `encode_backup` creates the content of a file, `parse_backup` reads and checks it.

A backup consists of blocks. Each block has a checksum, and the last one has the SHA-256 of everything before it.
``schemas/etcdmeta/v1/backup.proto`` defines the format. Each key occurs once, and the keys are in ascending order.
"""

from __future__ import annotations

import hashlib
import heapq
import struct
import zlib
from collections import Counter
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, replace
from itertools import chain
from operator import attrgetter
from pathlib import Path
from typing import IO, Final

from google.protobuf.message import DecodeError

from etcdmeta.errors import InvalidInput
from etcdmeta.model.entities import RetentionPolicy
from etcdmeta.reading import MAX_BACKUP_BYTES, describe_packing, is_bolt_database, read_file, read_stream
from etcdmeta.records import keys
from etcdmeta.records.codec import check_value, encode_record, parse_message
from etcdmeta.records.keys import RecordKind
from etcdmeta.records.pb import backup_pb2 as pb
from etcdmeta.records.pb import records_pb2
from etcdmeta.records.transaction import KeyValue, RawKeyValue

BACKUP_PREFIXES: Final = (b"ids/", b"import/", b"ledger/", b"secret/", b"state/")
"""The keys that a backup contains, relative to the cluster's prefix.

Leader locks, grace periods and the marker of a running restore are not part of a backup."""
EPHEMERAL_PREFIXES: Final = (b"state/live/", b"state/progress/")
"""Keys below ``state/`` that a backup does not contain, because they only describe running nodes and copies."""

MAGIC: Final = b"etcdmeta backup\n"
FORMAT_VERSION: Final = 1
"""The version of the format that this program writes, and the highest that it can read."""
BLOCK_BYTES: Final = 256 << 10
"""The approximate size of a block."""
_BLOCK_HEADER: Final = struct.Struct(">II")
"""Length and checksum of a block."""

_FIRST_KINDS: Final = frozenset(
    {
        "cluster",
        "database",
        "database name",
        "generation",
        "grant",
        "group",
        "host name",
        "id counter",
        "identity name",
        "import",
        "ledger entry",
        "moves",
        "node",
        "plan",
        "policy",
        "policy name",
        "query",
        "secret",
        "subscription",
        "user",
        "user name",
    }
)
"""The kinds of records that a backup counts by name. Never add one: some stored backups count it as another."""


class ArchiveDamaged(InvalidInput):
    """The file is not a complete and undamaged backup."""


@dataclass(frozen=True, slots=True)
class Backup:
    """A complete and undamaged backup.

    ``end`` has the SHA-256 and the number of records of each kind. Keys are relative to the cluster's prefix.
    ``unreadable`` has the keys of records that cannot be decoded: etcd had the same values. ``size`` is in bytes.
    ``uncounted`` has the keys of the records that the file does not count. ``end`` includes them.
    """

    header: pb.BackupHeader
    records: list[KeyValue]
    end: pb.BackupEnd
    unreadable: list[bytes]
    size: int
    uncounted: frozenset[bytes] = frozenset()

    @property
    def cluster_record(self) -> bytes:
        return next(record.value for record in self.records if record.key == keys.CLUSTER)

    def with_policies(self, policies: Iterable[RetentionPolicy]) -> Backup:
        """Returns a backup with other records of some policies. It has another SHA-256, as if it were another file."""
        values = {keys.policy_info(policy.database_id, policy.id): encode_record(policy) for policy in policies}
        end = pb.BackupEnd()
        end.CopyFrom(self.end)
        end.sha256 = hashlib.sha256(end.sha256 + b"".join(chain(*sorted(values.items())))).digest()
        records = [record._replace(value=values.get(record.key, record.value)) for record in self.records]
        return replace(self, records=records, end=end)


def belongs_in_backup(record: KeyValue) -> bool:
    """Whether a key of a cluster is a persistent record."""
    return record.key.startswith(BACKUP_PREFIXES) and not record.key.startswith(EPHEMERAL_PREFIXES) and not record.lease


def find_id_counters(records: Iterable[KeyValue]) -> dict[str, int]:
    """The highest id of each kind, from those of the records that are readable id counters."""
    return {
        record.key.removeprefix(b"ids/").decode("latin-1"): parse_message(records_pb2.IdCounter, record.value).highest
        for record in records
        if record.key.startswith(b"ids/") and _is_readable(record)
    }


def encode_backup(header: pb.BackupHeader, records: Iterable[RawKeyValue]) -> bytes:
    """Returns the content of a backup. ``records`` must be in ascending order of their keys."""
    content = bytearray(MAGIC + _encode_block(pb.BackupBlock(header=header)))
    counts: Counter[str] = Counter()
    block, size = pb.BackupRecords(), 0
    for record in records:
        kind = _record_kind(record.key)
        if kind == RecordKind.FILE_REPORT:
            # The format leaves file reports out of the counts: see backup.proto.
            section = block.uncounted
        else:
            section = block.records
            counts[kind] += 1
        section.add(
            key=record.key,
            value=record.value,
            create_revision=record.create_revision,
            mod_revision=record.mod_revision,
            version=record.version,
        )
        size += len(record.key) + len(record.value)
        if size >= BLOCK_BYTES:
            content += _encode_block(pb.BackupBlock(records=block))
            block, size = pb.BackupRecords(), 0
    if block.records or block.uncounted:
        content += _encode_block(pb.BackupBlock(records=block))
    end = pb.BackupEnd(sha256=hashlib.sha256(content).digest(), records=counts.total(), counts=_fold_kinds(counts))
    return bytes(content + _encode_block(pb.BackupBlock(end=end)))


def is_backup(content: bytes) -> bool:
    """Whether a file that starts with these bytes is a backup. 16 bytes are enough."""
    return content.startswith(MAGIC)


def read_backup_file(path: Path, stream: IO[bytes] | None = None) -> Backup:
    """`parse_backup` for a file, or for the ``stream`` that ``path`` stands for.

    Another kind of file is refused by its first bytes. Raises `InvalidInput`.
    """

    def find_limit(head: bytes) -> int:
        _require_backup(head)
        return MAX_BACKUP_BYTES

    try:
        return parse_backup(read_file(path, find_limit) if stream is None else read_stream(stream, find_limit))
    except OSError as error:
        raise InvalidInput(f"cannot read {path}: {error.strerror}", value=str(path)) from None


def refuse_known_format(head: bytes, name: str = "the file") -> None:
    """Raises `ArchiveDamaged` for the kinds of files that people take for a backup."""
    if is_bolt_database(head):
        raise ArchiveDamaged(
            f"{name} is a bolt database, such as a snapshot of etcd or its snap/db, not a backup of etcdmeta",
            remedy="etcd's own `etcdutl snapshot restore` reads those; first see `etcdmeta help recovery`",
        )
    if packing := describe_packing(head):
        raise ArchiveDamaged(f"{name} is {packing}", remedy="unpack it first")


def _require_backup(head: bytes) -> None:
    if not is_backup(head):
        refuse_known_format(head)
        raise ArchiveDamaged(
            "the file is not a backup of etcdmeta",
            rule="a backup begins with the line 'etcdmeta backup'",
            remedy="for files of other formats see `etcdmeta import --help`",
        )


def parse_header(content: bytes) -> tuple[pb.BackupHeader, int]:
    """Returns the header of a backup of any version, and the position after it. Raises `ArchiveDamaged`."""
    _require_backup(content)
    block, offset = _read_block(content, len(MAGIC))
    if block.WhichOneof("content") != "header":
        raise _damaged_error("the backup has no header", len(MAGIC))
    return block.header, offset


def parse_backup(content: bytes) -> Backup:
    """Reads a backup and checks that it can be restored.

    Checks checksums, order and counts, decodes every record, and compares the cluster record and the generation with
    the header. Raises `ArchiveDamaged`.
    """
    header, offset = parse_header(content)
    if header.oldest_reader > FORMAT_VERSION:
        raise ArchiveDamaged(
            f"the backup has format version {header.oldest_reader}, written by {header.made_by or 'a newer etcdmeta'}",
            value=header.oldest_reader,
            rule=f"this program reads versions up to {FORMAT_VERSION}",
            remedy="use the version of etcdmeta that wrote it, or a newer one",
        )
    records: list[KeyValue] = []
    uncounted: set[bytes] = set()
    while True:
        begin = offset
        block, offset = _read_block(content, begin)
        if block.WhichOneof("content") == "end":
            break
        uncounted.update(r.key for r in block.records.uncounted)
        for r in _merge_records(block.records):
            if records and r.key <= records[-1].key:
                raise _damaged_error(f"the key {r.key!r} is out of order", begin)
            if not r.key.startswith(BACKUP_PREFIXES) or r.key.startswith(EPHEMERAL_PREFIXES):
                raise _damaged_error(f"the key {r.key!r} does not belong in a backup", begin)
            records.append(KeyValue(r.key, r.value, r.create_revision, r.mod_revision, r.version))
    stored = block.end
    if stored.sha256 != hashlib.sha256(memoryview(content)[:begin]).digest():
        raise _damaged_error("the content of the backup does not match its SHA-256", begin)
    counts = Counter(_record_kind(record.key) for record in records)
    counted = counts - Counter(map(_record_kind, uncounted))
    if stored.records != counted.total() or _fold_kinds(stored.counts) != _fold_kinds(counted):
        raise _damaged_error("the number of records in the backup does not match its summary", begin)
    if offset != len(content):
        raise _damaged_error("the file continues after the end of the backup", offset)
    _check_cluster(header, {record.key: record for record in records if record.key in {keys.CLUSTER, keys.GENERATION}})
    end = pb.BackupEnd(sha256=stored.sha256, records=len(records), counts=counts)
    unreadable = [record.key for record in records if not _is_readable(record)]
    return Backup(header, records, end, unreadable, len(content), frozenset(uncounted))


def _merge_records(block: pb.BackupRecords) -> Iterable[pb.BackupRecord]:
    """Returns the counted and the uncounted records of a block. They are in order only if both lists are."""
    return heapq.merge(block.records, block.uncounted, key=attrgetter("key"))


def _fold_kinds(counts: Mapping[str, int]) -> Counter[str]:
    """Returns the counts on which all releases agree: kinds that not all of them know count as "other"."""
    folded: Counter[str] = Counter()
    for kind, count in counts.items():
        name = kind if kind in _FIRST_KINDS else RecordKind.OTHER.value
        folded[name] += count
    return folded


def _check_cluster(header: pb.BackupHeader, records: dict[bytes, KeyValue]) -> None:
    """Checks that the header matches the cluster record, and the generation."""
    if keys.CLUSTER not in records or not _is_readable(records[keys.CLUSTER]):
        raise _damaged_error("the cluster record (state/cluster) is missing or unreadable")
    cluster = parse_message(records_pb2.Cluster, records[keys.CLUSTER].value)
    # The generation counts commits: each one writes `state/generation`, which increases the key's version by 1.
    commits = records[keys.GENERATION].version if keys.GENERATION in records else 0
    if cluster.cluster_id != header.cluster_id or cluster.generation_base + commits != header.generation:
        raise _damaged_error("the cluster record does not match the header of the backup")


def _read_block(content: bytes, offset: int) -> tuple[pb.BackupBlock, int]:
    """Returns the block at ``offset``, and the position after it."""
    begin = offset + _BLOCK_HEADER.size
    if begin > len(content):
        raise _damaged_error("the backup is truncated", offset)
    length, checksum = _BLOCK_HEADER.unpack_from(content, offset)
    message = content[begin : begin + length]
    if len(message) < length:
        raise _damaged_error("the backup is truncated within a block", offset)
    if checksum != _checksum(message):
        raise _damaged_error("a block does not match its checksum", offset)
    try:
        return pb.BackupBlock.FromString(message), begin + length
    except DecodeError as error:
        raise _damaged_error(f"a block cannot be decoded: {error}", offset) from None


def _encode_block(block: pb.BackupBlock) -> bytes:
    message = block.SerializeToString(deterministic=True)
    return _BLOCK_HEADER.pack(len(message), _checksum(message)) + message


def _checksum(message: bytes) -> int:
    """Computes the CRC-32 of the length and the message.

    It includes the length, so that a block with a changed length does not pass for a shorter one.
    """
    return zlib.crc32(message, zlib.crc32(len(message).to_bytes(4, "big")))


def _damaged_error(message: str, offset: int | None = None) -> ArchiveDamaged:
    """``offset`` is the position of the fault in the file, in bytes."""
    return ArchiveDamaged(
        message if offset is None else f"{message} (byte {offset})",
        value=offset,
        rule="a backup can only be used if it is complete and undamaged",
        remedy="use another copy of the file, or another backup",
    )


_MESSAGE_TYPES: Final = {
    b"ids": ("id counter", records_pb2.IdCounter),
    b"import": ("import", records_pb2.IdRuns),
    b"ledger": ("ledger entry", records_pb2.LedgerEntry),
    b"secret": ("secret", records_pb2.Secret),
}
"""For records outside of ``state/``: the name of the kind in `Backup.end`, and the type of the value."""


def _record_kind(key: bytes) -> str:
    prefix = key.partition(b"/")[0]
    return str(keys.parse_key(key)[0]) if prefix == b"state" else _MESSAGE_TYPES[prefix][0]


def _is_readable(record: KeyValue) -> bool:
    """Whether the value can be decoded. Fields and kinds that a later version added do not matter."""
    prefix = record.key.partition(b"/")[0]
    try:
        if prefix == b"state":
            check_value(keys.parse_key(record.key)[0], record.value)
        else:
            parse_message(_MESSAGE_TYPES[prefix][1], record.value)
    except ValueError:
        return False
    return True
