"""`RecentHistory`: the newest entries of the history, for a reader that asks after each commit."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import suppress
from dataclasses import replace
from itertools import islice

from etcdmeta.cache.continuity import generation_record_of
from etcdmeta.consensus.base import Compacted, FutureRevision, Strategy
from etcdmeta.model.snapshot import Snapshot
from etcdmeta.records import keys
from etcdmeta.records.keys import Keyspace
from etcdmeta.store.history import GenerationLookup, HistoryFilter, read_history, read_operation_entries
from etcdmeta.store.ledger import HistoryEntry, parse_operation_ids

_MAX_WALKED_ENTRIES = 300
"""How many entries are read one by one, before the whole ledger is read. Each takes three small reads."""


class RecentHistory:
    """Keeps the newest ``limit`` entries that match a filter. It may leave out those that have changed nothing.

    It goes back commit by commit, as far as its last reading. It reads the whole ledger only if that is too far, or
    etcd has compacted those commits. Not thread-safe.
    """

    def __init__(self, limit: int, wanted: HistoryFilter) -> None:
        self._limit = limit
        self._wanted = wanted
        self._newest_first: list[HistoryEntry] = []
        self._epoch: int | None = None
        self._revision = 0
        """Up to this revision, all commits were read."""

    def read(self, strategy: Strategy, keyspace: Keyspace, snapshot: Snapshot, deadline: float) -> list[HistoryEntry]:
        """Returns the entries, oldest first. Raises the errors of the strategy."""
        if snapshot.position.epoch != self._epoch or snapshot.restores:
            # After a restore of etcd, the same revisions belong to other commits.
            self._newest_first, self._epoch, self._revision = [], snapshot.position.epoch, 0
        found = None
        with suppress(Compacted, FutureRevision):
            found = self._join(_walk_back(strategy, keyspace, snapshot, deadline))
        if found is None:
            found = read_history(strategy, keyspace, snapshot, self._limit, None, deadline, self._wanted)[::-1]
        self._newest_first = found
        self._revision = max([snapshot.revision, self._revision, *(entry.revision for entry in found)])
        return found[::-1]

    def _join(self, newest_first: Iterator[HistoryEntry]) -> list[HistoryEntry] | None:
        """Returns the new entries, followed by the known ones. None if the walk ends before it has enough."""
        new: list[HistoryEntry] = []
        for entry in islice(newest_first, _MAX_WALKED_ENTRIES):
            if entry.revision <= self._revision:
                return [*new, *self._newest_first][: self._limit]
            if self._wanted.matches(entry):
                new.append(entry)
            if len(new) == self._limit:
                return new
        return None


def _walk_back(strategy: Strategy, keyspace: Keyspace, snapshot: Snapshot, deadline: float) -> Iterator[HistoryEntry]:
    """The entries of the commits, newest first. Their keys would not give that order, because clocks can be wrong."""
    lookup = GenerationLookup(strategy, keyspace, snapshot, deadline)
    commit = snapshot.generation_record
    while commit is not None:
        revision = commit.mod_revision
        generation = lookup.find_committed_at(revision)
        entries = read_operation_entries(strategy, keyspace, parse_operation_ids(commit.value), revision, deadline)
        for entry in sorted(entries, key=lambda entry: entry.operation_id, reverse=True):
            yield replace(entry, generation=generation)
        earlier = strategy.read(keyspace.absolute(keys.GENERATION), revision=revision - 1, deadline=deadline)
        commit = generation_record_of(earlier.kvs)
