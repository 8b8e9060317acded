"""The first release's functions for importing InfluxDB's metadata, on top of today's."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass, field
from typing import NamedTuple

from etcdmeta.cache.metadata import ClusterMetadata
from etcdmeta.errors import ImportConflict
from etcdmeta.influxdb import Data, InfluxSource, ProblemList, decode, detect_source, read_metadata
from etcdmeta.model.entities import Import
from etcdmeta.store import MetaStore, importer


def detect(blob: bytes) -> InfluxSource:
    return detect_source(blob)


def decode_source(self: InfluxSource) -> Data:
    return decode(self.data)


class Arrival(NamedTuple):
    """``owner``: the key in `Intake.nodes` of the node for shards without owners."""

    metadata: ClusterMetadata
    oddities: ProblemList
    owner: int | None


def arrive(data: Data, *, now: int, owner: int | None = None) -> Arrival:
    return Arrival(*read_metadata(data.SerializeToString(), now=now), owner)


def hand_on(arrival: Arrival) -> Arrival:
    return arrival


@dataclass(frozen=True, slots=True)
class Intake:
    """An `ImportRequest` whose source is read by ``make``, given the time in nanoseconds."""

    source: str
    digest: bytes
    make: Callable[[int], Arrival] = field(repr=False)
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
    incoming: Arrival
    findings: Findings
    resumes: bool
    stands: bool
    steps: int


class ImportProgress(NamedTuple):
    """Records that are written, all records, and the size of the written ones."""

    done: int
    total: int
    bytes: int


class MappedRun(NamedTuple):
    """Consecutive ids of the source, and what they became."""

    kind: str
    theirs: int
    ours: int
    length: int


def _make_request(intake: Intake, arrival: Arrival) -> importer.ImportRequest:
    nodes = {(importer.NO_OWNER if old == arrival.owner else old): new for old, new in intake.nodes.items()}
    return importer.ImportRequest(intake.source, intake.digest, arrival.metadata, nodes)


def preview_import(store: MetaStore, intake: Intake, *, now: int, timeout: float | None = None) -> Preview:
    arrival = intake.make(now)
    found = importer.preview_import(store, _make_request(intake, arrival), timeout=timeout)
    findings = Findings(found.conflicts, found.notices)
    return Preview(found.record, arrival, findings, found.is_begun and not found.is_done, found.is_done, found.steps)


def run_import(
    store: MetaStore,
    intake: Intake,
    *,
    now: int,
    timeout: float | None = None,
    report: Callable[[ImportProgress], None] | None = None,
) -> Import:
    request = _make_request(intake, intake.make(now))
    sizes = [0]

    def report_step(done: int, total: int) -> None:
        if report is None:
            return
        if len(sizes) == 1:
            record = [found for found in store.snapshot().imports() if found.digest == request.digest][-1]
            for step in importer.make_steps(request.metadata, record):
                for key, value in step.records:
                    sizes.append(sizes[-1] + len(key) + len(value))
        report(ImportProgress(done, total, sizes[done]))

    return importer.run_import(store, request, timeout=timeout, report=report_step)


def read_id_map(store: MetaStore, import_id: int, *, timeout: float | None = None) -> Iterator[MappedRun]:
    for kind, run in importer.read_id_map(store, import_id, timeout=timeout):
        yield MappedRun(kind, run.theirs, run.ours, run.count)
