"""`PublishedSnapshot`: holds the published snapshot, and decides which revisions and lists may replace it.

`split_revisions` finds the revisions in the responses of a watch.

If there are records without a cluster record, a backup is being restored, or was restored in part. The published
snapshot stays empty then. When the cluster record appears, all records are listed and published at once.
"""

from __future__ import annotations

from collections.abc import Sequence
from itertools import groupby
from typing import NamedTuple

from etcdmeta.cache.builder import apply_revision
from etcdmeta.cache.changes import Change
from etcdmeta.cache.continuity import (
    Continuity,
    OrphanChange,
    RevisionValidity,
    check_list,
    check_revision,
    classify_orphan_change,
    cluster_destroyed,
    find_cluster_problem,
    has_only_orphans,
    orphaned_records,
    without_records,
)
from etcdmeta.cache.diff import diff_snapshots
from etcdmeta.cache.restores import RestoreTracker
from etcdmeta.errors import EtcdMetaError, PrefixNotEmpty
from etcdmeta.model.snapshot import Snapshot
from etcdmeta.model.tables import GenerationRecord
from etcdmeta.records.transaction import AgentWatchResponse, RawEvent, RawWatchResponse

# --- Complete revisions
#
# A snapshot must never contain half a transaction (F2). etcd never ends a watch response within a revision, unless the
# client allows it with ``fragment``. We do not, because etcd takes quadratic time to split a revision. The revision in
# the response's header does not show which events are complete: while a watch catches up, it is newer than the
# events (F3).


class Revision(NamedTuple):
    """Everything that a revision changed in the watched range.

    ``joined``: an agent has combined several revisions, the last of which is ``number``.
    """

    number: int
    events: Sequence[RawEvent]
    joined: bool = False


class OutOfOrder(Exception):
    """An event is older than the previous event of the same response."""


def split_revisions(response: RawWatchResponse) -> list[Revision]:
    """Returns the revisions in a watch response, in order. Raises `OutOfOrder`."""
    if isinstance(response, AgentWatchResponse) and response.joined:
        return [Revision(response.header.revision, response.events, joined=True)]
    revisions: list[Revision] = []
    for number, events in groupby(response.events, key=lambda event: event.kv.mod_revision):
        if revisions and number < revisions[-1].number:
            raise OutOfOrder(f"revision {number} after {revisions[-1].number}")
        revisions.append(Revision(number, list(events)))
    return revisions


# --- The published snapshot


class Accepted(NamedTuple):
    """There is a new snapshot to publish."""

    snapshot: Snapshot
    changes: Sequence[Change]
    events: Sequence[RawEvent] = ()


class Ignored(NamedTuple):
    """The revision or list is not newer than the published snapshot, or contains nothing that may be published."""

    event_count: int


class RelistNeeded(NamedTuple):
    """The revision cannot be applied: all records must be listed.

    ``counter`` names the field of `FollowerCounters` to increment; it is empty if this is not an error.
    """

    counter: str
    reason: str


class ClusterUnusable(NamedTuple):
    """etcd does not have a cluster that can be followed. The last snapshot remains published."""

    problem: EtcdMetaError


_COUNTERS = {RevisionValidity.FOREIGN: "foreign", RevisionValidity.GAP: "gaps"}


class PublishedSnapshot:
    """Holds the published snapshot, and replaces it if the next revision or list is valid.

    ``snapshot``: the one from the cache file, if any.
    """

    def __init__(self, prefix_length: int, snapshot: Snapshot | None = None) -> None:
        self._prefix_length = prefix_length
        self.snapshot = snapshot
        """None until the first list is published."""
        self.restores = RestoreTracker()
        self.orphans_problem: PrefixNotEmpty | None = None
        """Set while etcd has records, but no cluster record. The published snapshot contains none of them."""

    @property
    def current(self) -> Snapshot:
        """The same as `snapshot`, for callers that run after the first list."""
        assert self.snapshot is not None
        return self.snapshot

    @property
    def revision(self) -> int:
        """0 before the first list."""
        return 0 if self.snapshot is None else self.snapshot.revision

    @property
    def last_commit(self) -> GenerationRecord | None:
        return None if self.snapshot is None else self.snapshot.generation_record

    @property
    def last_commit_revision(self) -> int:
        """0 before the first commit."""
        commit = self.last_commit
        return 0 if commit is None else commit.mod_revision

    def advance(self, revision: Revision) -> Accepted | Ignored | RelistNeeded | ClusterUnusable:
        """Applies the next revision of a watch. The watch must have been verified to continue this snapshot."""
        old = self.snapshot
        if old is None or revision.number <= old.revision:
            return Ignored(len(revision.events))
        if old.cluster is None and old.generation_record is None:
            change = classify_orphan_change(revision.events, self._prefix_length)
            if change is OrphanChange.RECORDS_DELETED or (
                change is OrphanChange.CLUSTER_CREATED and self.orphans_problem
            ):
                return RelistNeeded("", f"revision {revision.number} changes records that had no cluster record")
            if change is OrphanChange.RECORDS_PUT:
                self.orphans_problem = self.orphans_problem or orphaned_records()
                return Ignored(0)
        validity, reason = check_revision(
            revision.events, old.generation_record, self._prefix_length, joined=revision.joined
        )
        if validity is RevisionValidity.DESTROYED:
            return ClusterUnusable(cluster_destroyed())
        if validity is not RevisionValidity.VALID:
            return RelistNeeded(_COUNTERS[validity], f"revision {revision.number}: {reason}")
        new, changes = apply_revision(
            old, revision.events, revision.number, self._prefix_length, joined=revision.joined
        )
        if new.tables.cluster is not old.tables.cluster or new.tables.generation is None:
            problem = self.find_problem(new)
            if problem is not None:
                return ClusterUnusable(problem)
            self.restores.on_continued(old, new, listed=False)
        self.snapshot = new
        return Accepted(new, changes, () if revision.joined else revision.events)

    def without_orphans(self, listing: Snapshot) -> Snapshot:
        """The part of a list that may be published: nothing, if there is no cluster record."""
        if (self.snapshot is not None and self.snapshot.cluster is not None) or not has_only_orphans(listing):
            self.orphans_problem = None
            return listing
        self.orphans_problem = self.orphans_problem or orphaned_records()
        return without_records(listing)

    def find_problem(self, candidate: Snapshot) -> EtcdMetaError | None:
        """The reason why a snapshot can never be published here. Returns None if there is none."""
        initialised = self.snapshot is not None and self.snapshot.cluster is not None
        return find_cluster_problem(candidate, initialised=initialised)

    def replace(self, listing: Snapshot, continuity: Continuity) -> Accepted | Ignored:
        """Replaces the snapshot with a complete list for which `find_problem` returned None.

        ``continuity``: the result of checking that the list continues the published snapshot.
        """
        old = self.snapshot
        if old is None:
            self.snapshot = listing
            return Accepted(listing, ())
        continuity = check_list(continuity, old, listing)
        if continuity is Continuity.BROKEN:
            self.restores.on_broken(old, listing)
        elif listing.revision < old.revision:
            return Ignored(0)
        else:
            self.restores.on_continued(old, listing, listed=True)
        self.snapshot = listing
        return Accepted(listing, diff_snapshots(old, listing))
