"""Checks the changes that a store reports: applied one after the other, they must lead to its current snapshot."""

from __future__ import annotations

import secrets
from typing import TYPE_CHECKING

from etcdmeta.cache.changes import INDEX_KINDS, Change, Lagged
from etcdmeta.cache.diff import list_records
from etcdmeta.records import keys
from tests.store.invariants import check_snapshot
from tests.store.worlds import TIMEOUT

if TYPE_CHECKING:
    from etcdmeta.model.snapshot import Snapshot
    from etcdmeta.store import MetaStore
    from tests.store.worlds import World

Rows = dict[bytes, tuple[bytes, int, int]]


def reported_records(snapshot: Snapshot) -> Rows:
    """All records whose changes are reported, by key."""
    return {
        key: (value, mod, create)
        for key, value, mod, create in list_records(snapshot)
        if keys.parse_key(key)[0] not in INDEX_KINDS
    }


class ChangeReplay:
    """Applies all changes that a store reports from now on to its first snapshot."""

    def __init__(self, store: MetaStore, timeout: float = TIMEOUT) -> None:
        self._store = store
        first = store.snapshot()
        self._rows = reported_records(first)
        self._changes = store.changes(since=first, timeout=timeout)
        self.joined = 0
        """Number of changes that are the difference of two snapshots."""
        self.group_counts: set[int] = set()
        """The numbers of shard groups in the snapshots of all changes."""

    def check(self, world: World, writer: MetaStore) -> Snapshot:
        """Wait until the store has all changes, and check that cache, changes and etcd agree.

        ``writer`` creates a database that marks the last change.
        """
        marker = f"marker-{secrets.token_hex(4)}"
        mark(writer, self._store, marker)
        self.until(marker)
        return self.compare(world)

    def until(self, marker: str) -> None:
        """Apply changes up to the creation of the database ``marker``."""
        for item in self._changes:
            assert not isinstance(item, Lagged), "the changes were not read in time"
            self._apply(item)
            if (item.kind, item.where) == ("policy", f"{marker}.autogen"):
                # In the difference of two snapshots, older changes can follow the marker.
                while isinstance(rest := self._changes.poll(), Change):
                    self._apply(rest)
                return
        raise AssertionError(f"the creation of database {marker} was not reported")

    def compare(self, world: World) -> Snapshot:
        """Check that the snapshot equals the records in etcd, and the result of the changes."""
        snapshot = self._store.snapshot()
        assert list_records(snapshot) == world.records(snapshot.revision)
        check_snapshot(snapshot)
        assert self._rows == reported_records(snapshot), "the changes do not lead to the snapshot"
        return snapshot

    def _apply(self, change: Change) -> None:
        self.group_counts.add(len(change.snapshot.tables.groups))
        key = keys.format_key(change.ref)
        before, after = (None if row is None else tuple(row[:3]) for row in change.rows)
        assert self._rows.get(key) == before, f"{change!r} does not follow from the changes before it"
        self.joined += change.joined
        if after is None:
            del self._rows[key]
        else:
            self._rows[key] = after


def mark(writer: MetaStore, reader: MetaStore, marker: str) -> None:
    """Create a database, and wait until ``reader`` has it."""
    writer.create_database(marker)
    reader.wait_for(lambda snapshot: snapshot.find_database(marker), TIMEOUT)
