"""Deletes old entries of the ledger (schemas/README.md, "Pruning the ledger").

These entries are kept:

- the newest 50,000;
- those of the last 30 days, except for the `ROUTINE_COMMANDS` of a large cluster;
- up to 10,000 older ones that are marked as lasting. Those are commands that were forced, removed the last owner of a
  shard, dropped databases, policies or users, deleted points, deleted groups by hand, removed nodes, or changed plans.
  If there are more, the most frequent commands lose entries first. So a program that creates and drops databases all
  day does not displace the history of plans;
- those that cannot be decoded, because their age and content are unknown.

The ledger is read in pages, and entries are deleted on the way. So the memory does not depend on the ledger's size, and
a pass that runs out of time has still made the next one shorter.
"""

from __future__ import annotations

import heapq
from collections import defaultdict
from collections.abc import Callable, Collection, Iterator, Sequence
from typing import NamedTuple

from etcdmeta.consensus.base import Ambiguous, Strategy
from etcdmeta.consensus.leased_key import Fence
from etcdmeta.errors import ConflictPersists, RecordUnreadable
from etcdmeta.model.snapshot import Snapshot
from etcdmeta.records import keys
from etcdmeta.records.keys import Keyspace
from etcdmeta.records.transaction import Compare, Delete, RawKeyValue, Transaction
from etcdmeta.store.ledger import ROUTINE_COMMANDS, HistoryEntry, PruneResult, decode_entry, format_key

MIN_KEPT_ENTRIES = 50_000
"""The newest entries, which are kept however old they are."""
MAX_LASTING_ENTRIES = 10_000
MAX_LISTED_KEYS = 10
"""How many keys of undecodable entries are listed. The others are only counted."""
_ENTRIES_PER_PAGE = 5_000
_DELETES_PER_FLOOR = 25_000
"""Each new floor changes the cluster record, which wakes all nodes and conflicts with the commits that are underway."""
_DELETES_PER_TRANSACTION = 100


class _Entry(NamedTuple):
    """What pruning must know of an entry. Entries sort by age, and ``key`` is absolute."""

    revision: int
    key: bytes
    is_readable: bool = True
    is_expired: bool = False
    is_routine: bool = False
    lasting_command: str | None = None


class PruneSelection:
    """Takes the entries in any order, and collects those that may be deleted in ``prunable``. No I/O.

    Keys begin with the time of the author's clock, which may be wrong. So only revisions say which entries are the
    newest. ``before``: older entries are expired, in nanoseconds since 1970. ``is_early``: routine ones need not be.
    """

    def __init__(self, before: int, *, is_early: bool) -> None:
        self.prunable: list[_Entry] = []
        self._before = before
        self._is_early = is_early
        self._seen = 0
        self._newest: dict[int, list[_Entry]] = {}
        """By revision."""
        self._newest_revisions: list[int] = []
        """A heap."""
        self._newest_count = 0
        self._lasting: defaultdict[str, list[_Entry]] = defaultdict(list)
        """For each command, a heap of its expired entries."""
        self._unreadable: list[_Entry] = []
        self._unreadable_count = 0

    def add(self, kv: RawKeyValue) -> None:
        if kv.mod_revision not in self._newest:
            heapq.heappush(self._newest_revisions, kv.mod_revision)
        self._newest.setdefault(kv.mod_revision, []).append(self._describe(kv))
        self._seen += 1
        self._newest_count += 1
        while self._newest_count - len(self._newest[self._newest_revisions[0]]) >= MIN_KEPT_ENTRIES:
            commit = self._newest.pop(heapq.heappop(self._newest_revisions))
            self._newest_count -= len(commit)
            self._judge_commit(commit)

    def finish(self) -> None:
        """All entries were added, so the share of each command among the lasting ones is known."""
        limit = _limit_per_command([len(entries) for entries in self._lasting.values()], MAX_LASTING_ENTRIES)
        for entries in self._lasting.values():
            while len(entries) > limit:
                self.prunable.append(heapq.heappop(entries))

    def to_result(self, deleted: int, *, is_complete: bool) -> PruneResult:
        listed = tuple(format_key(entry.key) for entry in self._unreadable)
        return PruneResult(deleted, listed, self._unreadable_count, self._seen - deleted if is_complete else 0)

    def _describe(self, kv: RawKeyValue) -> _Entry:
        try:
            entry = decode_entry(kv)
        except RecordUnreadable:
            return _Entry(kv.mod_revision, kv.key, is_readable=False)
        return _Entry(
            kv.mod_revision,
            kv.key,
            is_expired=entry.time < self._before,
            is_routine=_is_routine(kv.key, entry),
            lasting_command=entry.command if entry.lasting else None,
        )

    def _judge_commit(self, commit: Sequence[_Entry]) -> None:
        """These entries are not among the newest. A batch is repeated as a whole, so it must keep all of them."""
        goes_early = self._is_early and all(entry.is_routine for entry in commit)
        for entry in commit:
            if not entry.is_readable:
                self._unreadable = sorted([*self._unreadable, entry])[:MAX_LISTED_KEYS]
                self._unreadable_count += 1
            elif entry.is_expired and entry.lasting_command is not None:
                entries = self._lasting[entry.lasting_command]
                heapq.heappush(entries, entry)
                if len(entries) > MAX_LASTING_ENTRIES:
                    self.prunable.append(heapq.heappop(entries))
            elif entry.is_expired or goes_early:
                self.prunable.append(entry)


def _is_routine(key: bytes, entry: HistoryEntry) -> bool:
    """An operation with a void attempt keeps all its entries.

    The void one holds back a lost transaction. Without the later one, it would say that nothing was committed.
    """
    is_first_attempt = key.endswith(keys.ledger(entry.operation_id))
    return entry.command in ROUTINE_COMMANDS and is_first_attempt and not entry.void


class LedgerPruning:
    """One pass over the ledger. ``deadline`` is in seconds of ``time.monotonic()``.

    ``raise_floor`` commits `RaiseLedgerFloor`, and returns a snapshot that shows it. That comes before each deletion,
    so that no follower takes a missing entry for a restore of etcd.
    """

    def __init__(
        self,
        strategy: Strategy,
        keyspace: Keyspace,
        raise_floor: Callable[[int], Snapshot],
        deadline: float,
        fence: Fence | None = None,
    ) -> None:
        self._strategy = strategy
        self._keyspace = keyspace
        self._raise_floor = raise_floor
        self._deadline = deadline
        self._fence = fence
        self._deleted = 0

    def run(self, selection: PruneSelection) -> PruneResult:
        """Stops if the answer to a transaction is lost: the next pass finds the entries that are left.

        Raises `ConflictPersists` if the cluster record changes or the fence does not hold any more, and the errors of
        the strategy.
        """
        try:
            for kv in self._read_entries():
                selection.add(kv)
                if len(selection.prunable) >= _DELETES_PER_FLOOR:
                    self._delete_selected(selection)
            selection.finish()
            self._delete_selected(selection)
        except Ambiguous:
            return selection.to_result(self._deleted, is_complete=False)
        return selection.to_result(self._deleted, is_complete=True)

    def _read_entries(self) -> Iterator[RawKeyValue]:
        """Unlike `Strategy.list`, this keeps to no revision, which etcd could compact during a long pass."""
        start, end = (self._keyspace.absolute(key) for key in keys.LEDGER_RANGE)
        while True:
            page = self._strategy.read(start, range_end=end, limit=_ENTRIES_PER_PAGE, deadline=self._deadline)
            yield from page.kvs
            if not page.more:
                return
            start = page.kvs[-1].key + b"\0"

    def _delete_selected(self, selection: PruneSelection) -> None:
        entries, selection.prunable = sorted(selection.prunable), []
        if not entries:
            return
        cluster = self._raise_floor(entries[-1].revision + 1).cluster
        absolute = self._keyspace.absolute
        compares = [Compare.mod_revision(absolute(keys.CLUSTER), cluster.mod_revision if cluster else 0)]
        if self._fence is not None:
            compares.append(Compare.create_revision(absolute(self._fence.key), self._fence.create_revision))
        for begin in range(0, len(entries), _DELETES_PER_TRANSACTION):
            deletes = tuple(Delete(entry.key) for entry in entries[begin : begin + _DELETES_PER_TRANSACTION])
            if not self._strategy.transact(Transaction(tuple(compares), deletes), deadline=self._deadline).succeeded:
                raise ConflictPersists(
                    "pruning the ledger stopped: the cluster record changed, or the service lost its leader lock",
                    value=self._deleted,
                    remedy="prune again: it continues with the entries that are left",
                )
            self._deleted += len(deletes)


def _limit_per_command(counts: Collection[int], limit: int) -> int:
    """The largest number of entries that each command may keep so that all together keep at most ``limit``.

    ``counts``: the entries of each command. Commands with fewer entries leave room for the others.
    """
    remaining = limit
    for position, count in enumerate(sorted(counts)):
        share = remaining // (len(counts) - position)
        if count > share:
            return share
        remaining -= count
    return limit
