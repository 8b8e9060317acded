"""Reads the SOURCE of ``etcdmeta import``. Its format is detected from the content, not from the name."""

from __future__ import annotations

import hashlib
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import BinaryIO

from etcdmeta.backup.document import document_to_metadata, is_document, is_json_object, parse_document
from etcdmeta.backup.document_problems import repair_document
from etcdmeta.backup.file import is_backup, parse_backup
from etcdmeta.cache.metadata import ClusterMetadata, extract_databases, load_metadata, replace_records
from etcdmeta.influxdb.client import fetch_metastore_backup
from etcdmeta.influxdb.importing import read_metadata
from etcdmeta.influxdb.queries import rename_database
from etcdmeta.influxdb.rules import ProblemList, Rule
from etcdmeta.influxdb.sources import (
    InfluxSource,
    SourceUnreadable,
    detect_source,
    read_folder,
    read_portable_backup,
)
from etcdmeta.reading import MAX_BACKUP_BYTES, MAX_DOCUMENT_BYTES, MAX_INFLUXDB_BYTES, read_file, read_stream

SERVER_SCHEME = "influxdb://"
_SOURCE_RULE = "SOURCE is a file, a directory, - for standard input, or influxdb://HOST:8088"


@dataclass(slots=True)
class ImportSource:
    """A source that has been read. ``kind``: the detected format, for people. ``digest``: SHA-256 of the content."""

    name: str
    kind: str
    digest: bytes
    metadata: ClusterMetadata
    problems: ProblemList
    database_paths: Mapping[str, str] | None = None
    """Where a JSON document has each database."""

    def select_databases(self, names: Mapping[str, str]) -> None:
        """Keep only these databases, and their problems. ``names`` maps old names to new ones."""
        paths = {view.name: f"Databases[{i}]" for i, view in enumerate(self.metadata.snapshot.databases())}
        paths.update(self.database_paths or {})
        selected = [f"{path}." for name, path in paths.items() if name in names]
        # Nodes may own shards of these databases.
        self.problems = ProblemList(
            problem
            for problem in self.problems
            if problem.path.startswith((*selected, "Nodes[", "DataNodes[", "nodes["))
        )
        self.metadata = extract_databases(self.metadata, names)
        queries = []
        for name, new_name in names.items():
            renamed = self.metadata.snapshot.database(new_name).queries() if new_name != name else ()
            for index, query in enumerate(renamed):
                text = rename_database(query.query, name, new_name)
                if text is None:
                    path = f"{paths[name]}.ContinuousQueries[{index}].Query"
                    self.problems.add(Rule.QUERY_NOT_RENAMED, path, f"query {query.name!r} is not one of {name!r}")
                else:
                    queries.append(query.model_copy(update={"query": text}))
        self.metadata = replace_records(self.metadata, queries)


def read_source(text: str, stdin: BinaryIO, *, now: int, timeout: float) -> ImportSource:
    """Read SOURCE, given as on the command line. ``now``: for repairs, in nanoseconds since 1970.

    Raises `InvalidInput`, `RecordUnreadable`, and `Unavailable` for a server.
    """
    if text.startswith(SERVER_SCHEME):
        address = text.removeprefix(SERVER_SCHEME)
        source = detect_source(fetch_metastore_backup(address, timeout=timeout))
        return _from_influxdb(text, source, now, f"the InfluxDB server at {address}")
    if "://" in text:
        scheme = text.partition("://")[0]
        raise SourceUnreadable(
            f"cannot import from {scheme}://",  # the rest of the URL may contain a password
            value=scheme,
            rule=_SOURCE_RULE,
            remedy="for a running InfluxDB 1.x use influxdb://HOST:8088",
        )
    path = Path(text)
    try:
        if text == "-":
            return _from_bytes("standard input", read_stream(stdin, _find_limit), now)
        if path.is_dir():
            path, source = read_folder(path)
            return _from_influxdb(str(path), source, now)
        if path.suffix == ".manifest":
            return _from_influxdb(text, read_portable_backup(path)[1], now)
        return _from_bytes(text, read_file(path, _find_limit), now)
    except OSError as error:
        raise SourceUnreadable(f"cannot read {text}: {error.strerror}", value=text, rule=_SOURCE_RULE) from None


def _find_limit(head: bytes) -> int:
    return MAX_BACKUP_BYTES if is_backup(head) else MAX_DOCUMENT_BYTES if is_json_object(head) else MAX_INFLUXDB_BYTES


def _from_bytes(name: str, content: bytes, now: int) -> ImportSource:
    digest, problems = hashlib.sha256(content).digest(), ProblemList()
    if is_backup(content[:128]):
        metadata = load_metadata(parse_backup(content).records)
        return ImportSource(name, "a backup of etcdmeta", digest, metadata, problems)
    if is_document(content):
        document, unknown_keys = parse_document(content)
        for path in unknown_keys:
            problems.add(Rule.UNKNOWN_KEY, path, "this version of etcdmeta does not know the key")
        repair_document(document, problems, now)
        paths = {database.name: f"databases[{index}]" for index, database in enumerate(document.databases)}
        metadata = document_to_metadata(document)
        return ImportSource(name, "a JSON document of etcdmeta", digest, metadata, problems, paths)
    return _from_influxdb(name, detect_source(content), now)


def _from_influxdb(name: str, source: InfluxSource, now: int, kind: str = "") -> ImportSource:
    metadata, problems = read_metadata(source.data, now=now)
    return ImportSource(name, kind or source.kind, hashlib.sha256(source.data).digest(), metadata, problems)
