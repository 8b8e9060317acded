"""The first release's readers and writers of backups and JSON documents. These hold the whole file in memory."""

from __future__ import annotations

import re
import time
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from dataclasses import asdict, dataclass, fields
from typing import Any, NamedTuple

from etcdmeta._compat.exporting import keep_databases
from etcdmeta._compat.incoming import Incoming
from etcdmeta.backup import document, file
from etcdmeta.backup.document_problems import repair_document
from etcdmeta.backup.file import ArchiveDamaged
from etcdmeta.cache.metadata import ClusterMetadata, load_metadata
from etcdmeta.errors import InvalidInput, RecordUnreadable
from etcdmeta.influxdb import ProblemList, Treatment
from etcdmeta.model.snapshot import Snapshot
from etcdmeta.records.pb import backup_pb2 as pb
from etcdmeta.records.transaction import KeyValue

damage_offset = property(lambda error: error.value if isinstance(error.value, int) else 0)


class ArchiveTooNew(ArchiveDamaged):
    """The backup has a newer format."""


class DocumentInvalid(InvalidInput):
    """``path`` is empty if only the message says where the fault is."""

    def __init__(self, why: str, *, path: str = "", **details: Any) -> None:
        super().__init__(f"{path}: {why}" if path else why, **details)
        self.path = path


class Stored(NamedTuple):
    key: bytes
    value: bytes
    create_revision: int
    mod_revision: int
    version: int


@dataclass(frozen=True, slots=True)
class Header:
    cluster: str
    cluster_id: int
    epoch: int
    generation: int
    revision: int
    created_at: int
    made_by: str


@dataclass(frozen=True, slots=True)
class Summary:
    sha256: bytes
    records: int
    counts: Mapping[str, int]


def _summary(backup: file.Backup) -> Summary:
    return Summary(backup.end.sha256, backup.end.records, dict(sorted(backup.end.counts.items())))


def _parse_backup(content: bytes) -> file.Backup:
    try:
        return file.parse_backup(content)
    except ArchiveDamaged as error:
        if file.parse_header(content)[0].oldest_reader <= file.FORMAT_VERSION:
            raise
        raise ArchiveTooNew(error.message, value=error.value, rule=error.rule, remedy=error.remedy) from None


class BackupWriter:
    """`end` returns the whole file."""

    def __init__(self, header: Header) -> None:
        self._header = pb.BackupHeader(oldest_reader=file.FORMAT_VERSION, **asdict(header))
        self._records: list[KeyValue] = []
        self.records = 0

    def begin(self) -> bytes:
        return b""

    def add(self, records: Iterable[Stored]) -> bytes:
        for record in records:
            if self._records and record.key <= self._records[-1].key:
                raise ValueError(f"{record.key!r} after {self._records[-1].key!r}")
            self._records.append(KeyValue(*record))
            self.records += 1
        return b""

    def end(self) -> tuple[bytes, Summary]:
        content = file.encode_backup(self._header, self._records)
        return content, _summary(file.parse_backup(content))


class BackupReader:
    """`blocks` yields all records at once."""

    def __init__(self, read: Callable[[int], bytes]) -> None:
        self.read = read
        self._content = b"".join(iter(lambda: read(file.BLOCK_BYTES), b""))
        header, self.offset = file.parse_header(self._content)
        if header.oldest_reader > file.FORMAT_VERSION:
            _parse_backup(self._content)
        self.header = Header(*(getattr(header, field.name) for field in fields(Header)))
        self.summary: Summary | None = None

    def blocks(self) -> Iterator[tuple[int, list[Stored]]]:
        backup = _parse_backup(self._content)
        yield self.offset, [Stored._make(record[: len(Stored._fields)]) for record in backup.records]
        self.offset, self.summary = backup.size, _summary(backup)

    def records(self) -> Iterator[Stored]:
        for _, block in self.blocks():
            yield from block


def read_backup(blob: bytes) -> Incoming:
    backup = _parse_backup(blob)
    try:
        return Incoming(load_metadata(backup.records), generation=backup.header.generation)
    except RecordUnreadable as error:
        raise ArchiveDamaged(error.message, rule=error.rule, remedy=error.remedy) from None


def incoming_of(snapshot: Snapshot, hashes: Mapping[int, bytes], counters: Mapping[str, int]) -> Incoming:
    return Incoming(ClusterMetadata(snapshot, hashes, counters), generation=snapshot.generation)


def is_backup(first_bytes: bytes) -> bool:
    return file.is_backup(first_bytes)


def is_document(first_bytes: bytes) -> bool:
    return document.is_document(first_bytes)


def write_document(
    snapshot: Snapshot,
    *,
    hashes: Mapping[int, bytes],
    counters: Mapping[str, int],
    databases: Collection[str] | None = None,
) -> Iterator[bytes]:
    yield document.write_document(keep_databases(ClusterMetadata(snapshot, hashes, counters), databases))


def read_document(blob: bytes) -> Incoming:
    """Refuses unknown keys, which the caller could not learn of otherwise."""
    problems = ProblemList()
    try:
        parsed, unknown_keys = document.parse_document(blob)
        repair_document(parsed, problems, time.time_ns())
        metadata = document.document_to_metadata(parsed)
    except InvalidInput as error:
        found = re.fullmatch(r"(?:([\w.\[\]]+): )?(.*)", error.message, re.DOTALL)
        assert found is not None
        details = {"value": error.value, "rule": error.rule, "remedy": error.remedy}
        raise DocumentInvalid(found[2], path=found[1] or "", **details) from None
    if unknown_keys:
        raise DocumentInvalid("this version of etcdmeta does not know the key", path=unknown_keys[0])
    for problem in problems:
        if problem.rule.treatment is Treatment.REFUSED:
            raise DocumentInvalid(problem.description, path=problem.path, rule=problem.rule.resolution)
    return Incoming(metadata, generation=parsed.generation)
