"""The first release's functions for importing InfluxDB's metadata, on top of today's."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass, field
from typing import NamedTuple

from etcdmeta._compat.incoming import Incoming
from etcdmeta.errors import ImportConflict
from etcdmeta.influxdb import Data, InfluxSource, SourceUnreadable, decode, detect_source
from etcdmeta.model.entities import Import
from etcdmeta.store import MetaStore, importer

unknown_number, unknown_path = property(lambda _: None), property(lambda _: "")


class InfluxDataTooLarge(SourceUnreadable):
    """Not raised any more: such a file raises the base class."""


def detect(blob: bytes) -> InfluxSource:
    return detect_source(blob)


def decode_source(self: InfluxSource) -> Data:
    return decode(self.data)


@dataclass(frozen=True, slots=True)
class Intake:
    """An `ImportRequest` whose source is read by ``make``, given the time in nanoseconds."""

    source: str
    digest: bytes
    make: Callable[[int], Incoming] = field(repr=False)
    nodes: Mapping[int, int] = field(default_factory=dict)


class Findings(NamedTuple):
    """Part of an `ImportPreview`."""

    conflicts: tuple[str, ...]
    notices: tuple[str, ...]

    def raise_first(self) -> None:
        if self.conflicts:
            shown = "; ".join(self.conflicts[: importer.MAX_LISTED_CONFLICTS])
            raise ImportConflict(f"the source cannot be imported: {shown}", value=self.conflicts)


class Preview(NamedTuple):
    """An `ImportPreview`. ``resumes``: the import was interrupted. ``stands``: it is done."""

    record: Import
    incoming: Incoming
    findings: Findings
    resumes: bool
    stands: bool
    steps: int


class ImportProgress(NamedTuple):
    """Records that are written, all records, and the size of the written ones."""

    done: int
    total: int
    bytes: int


Report = Callable[[ImportProgress], None]


class MappedRun(NamedTuple):
    """Consecutive ids of the source, and what they became."""

    kind: str
    theirs: int
    ours: int
    length: int


def _make_request(intake: Intake, incoming: Incoming) -> importer.ImportRequest:
    nodes = {(importer.NO_OWNER if old == incoming.owner else old): new for old, new in intake.nodes.items()}
    return importer.ImportRequest(intake.source, intake.digest, incoming.metadata, nodes)


def preview_import(store: MetaStore, intake: Intake, *, now: int, timeout: float | None = None) -> Preview:
    incoming = intake.make(now)
    found = importer.preview_import(store, _make_request(intake, incoming), timeout=timeout)
    findings = Findings(found.conflicts, found.notices)
    return Preview(found.record, incoming, findings, found.is_begun and not found.is_done, found.is_done, found.steps)


def run_import(
    store: MetaStore,
    intake: Intake,
    *,
    now: int,
    timeout: float | None = None,
    report: Report | None = None,
) -> Import:
    request = _make_request(intake, intake.make(now))
    sizes = [0]

    def report_step(done: int, total: int) -> None:
        if report is None:
            return
        if len(sizes) == 1:
            digests = request.stored_digests()
            record = [found for found in store.snapshot().imports() if found.digest in digests][-1]
            for step in importer.make_steps(request.metadata, record):
                for key, value in step.records:
                    sizes.append(sizes[-1] + len(key) + len(value))
        report(ImportProgress(done, total, sizes[done]))

    return importer.run_import(store, request, timeout=timeout, report=report_step)


def read_id_map(store: MetaStore, import_id: int, *, timeout: float | None = None) -> Iterator[MappedRun]:
    for kind, run in importer.read_id_map(store, import_id, timeout=timeout):
        yield MappedRun(kind, run.theirs, run.ours, run.count)
