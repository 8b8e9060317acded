"""Keeps a node's `VerificationSchedule` up to date with the metadata."""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Iterable

from etcdmeta.copies.job import Urgency
from etcdmeta.copies.verification_schedule import VerificationSchedule
from etcdmeta.model.doubts import find_report, list_reports
from etcdmeta.model.snapshot import Snapshot
from etcdmeta.model.tables import PolicyChildRow
from etcdmeta.model.verification_results import find_current_record
from etcdmeta.records.keys import RecordKind
from etcdmeta.records.pb import records_pb2 as pb
from etcdmeta.store.listeners import Publication
from etcdmeta.store.operations import Clock
from etcdmeta.threads import Threads

_KINDS_WITH_OBSTACLES = frozenset({RecordKind.CLUSTER, RecordKind.DATABASE, RecordKind.POLICY})
_RELEVANT_KINDS = _KINDS_WITH_OBSTACLES | {RecordKind.GROUP, RecordKind.NODE}


class VerificationNews:
    """Applies each snapshot in turn, so that a short damage is not missed. Only changed groups are read.

    ``snapshot`` is the one that ``schedule`` reflects. Both exist after `load`. Threads change the schedule during
    `load` and `apply`, so only the task that awaits these may use it.
    """

    snapshot: Snapshot
    schedule: VerificationSchedule

    def __init__(self, node_id: int, period: int | None, clock: Clock, first_retry: float, threads: Threads) -> None:
        self._threads = threads
        self._node_id = node_id
        self._first_retry = first_retry
        self._period = period
        self._clock = clock
        self._publications: deque[Publication] = deque()
        self._last_seen: Snapshot | None = None
        """Of the last publication, whether or not it was kept."""

    def note(self, publication: Publication) -> Urgency:
        """Keeps the publication for `apply`, if it can concern the schedule. Call this with each one, in turn."""
        previous, self._last_seen = self._last_seen, publication.snapshot
        if previous is not None and not self._is_relevant(previous, publication):
            return Urgency.NONE
        self._publications.append(publication)
        return Urgency.USUAL

    def _is_relevant(self, previous: Snapshot, publication: Publication) -> bool:
        """The routine reports of other nodes are not, and they are nearly all that happens in a large cluster."""
        if _may_skip_changes(publication) or _find_kinds(publication) & _RELEVANT_KINDS:
            return True
        if self._node_id in _list_changed_nodes(publication, RecordKind.VERIFICATION):
            return True
        reporters = _list_changed_nodes(publication, RecordKind.LIVENESS)
        if any(_describe_state(previous, node) != _describe_state(publication.snapshot, node) for node in reporters):
            return True
        return bool(_find_started_nodes(previous, publication) or _find_doubting_nodes(previous, publication))

    async def load(self, snapshot: Snapshot) -> None:
        """Begins with a new schedule, as after a start of the node."""
        await self._threads.run(self._load, snapshot)

    async def apply(self) -> None:
        """Brings the schedule up to date with the publications that were noted."""
        if self._publications:
            await self._threads.run(self._apply_all)
        while self.schedule.discard_some_outdated():
            await asyncio.sleep(0)

    def _load(self, snapshot: Snapshot) -> None:
        schedule = VerificationSchedule(self._node_id, self._period, self._first_retry)
        now = self._clock.now()
        record = find_current_record(snapshot, self._node_id)
        for row in snapshot.tables.groups.values():
            schedule.load_group(row, record, now)
        schedule.note_starts({self._node_id}, now)
        self.snapshot, self.schedule = snapshot, schedule

    def _apply_all(self) -> None:
        while self._publications:
            publication = self._publications.popleft()
            snapshot = publication.snapshot
            if snapshot.position.epoch != self.snapshot.position.epoch:
                self._load(snapshot)
            elif snapshot.revision > self.snapshot.revision:
                self._apply(publication)

    def _apply(self, publication: Publication) -> None:
        old, new, now = self.snapshot, publication.snapshot, self._clock.now()
        for before, after in _find_changed_groups(old, publication):
            self.schedule.update_group(before, after, now)
        started = _find_started_nodes(old, publication) - {self._node_id}
        returned = _find_returned_nodes(old, publication) | _find_doubting_nodes(old, publication)
        if started:
            self.schedule.note_starts(started, now)
        if started or returned:
            self.schedule.note_returns(started | returned)
        if returned or _may_skip_changes(publication) or _find_kinds(publication) & _KINDS_WITH_OBSTACLES:
            self.schedule.resume()
        elif RecordKind.LIVENESS in _find_kinds(publication) and any(list_reports(new)):
            self.schedule.resume()  # A copy in doubt does not wait for a marked owner that has gone down.
        self.snapshot = new


def _may_skip_changes(publication: Publication) -> bool:
    return publication.joined or not publication.changes


def _find_kinds(publication: Publication) -> set[RecordKind]:
    return {change.ref[0] for change in publication.changes}


def _find_changed_groups(
    old: Snapshot, publication: Publication
) -> Iterable[tuple[PolicyChildRow | None, PolicyChildRow | None]]:
    """The rows before and after."""
    before, after = old.tables.groups, publication.snapshot.tables.groups
    if before is after:
        return ()
    if _may_skip_changes(publication):
        group_ids = set(after.keys_that_differ(before))
    else:
        group_ids = {int(change.ref[1][3]) for change in publication.changes if change.ref[0] is RecordKind.GROUP}
    return ((before.get(group_id), after.get(group_id)) for group_id in group_ids)


def _find_started_nodes(old: Snapshot, publication: Publication) -> set[int]:
    new = publication.snapshot
    if _may_skip_changes(publication):
        changed = new.tables.verifications.keys_that_differ(old.tables.verifications)
    else:
        changed = _list_changed_nodes(publication, RecordKind.VERIFICATION)
    return {node_id for node_id in changed if _count_starts(new, node_id) > _count_starts(old, node_id)}


def _count_starts(snapshot: Snapshot, node_id: int) -> int:
    """Builds no model, because the record lists the times of the node's shards."""
    row = snapshot.tables.verifications.get(node_id)
    return 0 if row is None else pb.Verification.FromString(row[0]).starts


def _describe_state(snapshot: Snapshot, node_id: int) -> tuple[bool | None, str]:
    """All that an obstacle depends on."""
    return snapshot.is_live(node_id), snapshot.database_problem(node_id)


def _find_returned_nodes(old: Snapshot, publication: Publication) -> set[int]:
    new = publication.snapshot
    if _may_skip_changes(publication):
        changed = new.tables.liveness.keys_that_differ(old.tables.liveness)
    else:
        changed = _list_changed_nodes(publication, RecordKind.LIVENESS)
    return {node_id for node_id in changed if new.is_live(node_id) and not old.is_live(node_id)}


def _find_doubting_nodes(old: Snapshot, publication: Publication) -> set[int]:
    """The nodes whose reports have changed, and have or had copies in doubt."""
    new = publication.snapshot
    if _may_skip_changes(publication):
        changed = new.tables.starts.keys_that_differ(old.tables.starts)
    else:
        changed = _list_changed_nodes(publication, RecordKind.STARTS)
    reports = ((node_id, find_report(snapshot, node_id)) for node_id in changed for snapshot in (old, new))
    return {node_id for node_id, report in reports if report is not None and report.has_doubts}


def _list_changed_nodes(publication: Publication, kind: RecordKind) -> list[int]:
    """Every node gets the reports of all others, so one report must not cost a comparison of all nodes' records."""
    refs = (change.ref for change in publication.changes)
    return [int(ids[0]) for changed_kind, ids in refs if changed_kind is kind]
