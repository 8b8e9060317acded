"""`History`: etcd's multi-version store in memory. Also leases, and the checks that etcd does before a transaction.

The behaviour follows etcd 3.5 (``server/storage/mvcc`` and ``server/etcdserver/apply.go``), and the conformance tests
compare both. The classes are not thread-safe: `etcdmeta.consensus.local.client.LocalCluster` holds the lock.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right, insort
from dataclasses import dataclass, field
from operator import attrgetter
from typing import TYPE_CHECKING

from etcdmeta.consensus.base import Compacted, FutureRevision, check_request_size
from etcdmeta.errors import CommandTooLarge, Fenced, InvalidInput
from etcdmeta.records.transaction import (
    DELETE_EVENT,
    PUT_EVENT,
    Compare,
    CompareTarget,
    Delete,
    DeleteRange,
    Event,
    KeyValue,
    Put,
)

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence

    from etcdmeta.records.transaction import Transaction


_TARGET_FIELDS = {
    CompareTarget.CREATE: attrgetter("create_revision"),
    CompareTarget.MOD: attrgetter("mod_revision"),
    CompareTarget.VERSION: attrgetter("version"),
}
_ABSENT_KEY = KeyValue(b"", b"", 0, 0, 0)
_NO_UPPER_BOUND = b"\0"
"""A range with this end contains all keys from its start on."""


def in_range(key: bytes, start: bytes, end: bytes | None) -> bool:
    """Whether the range [start, end) contains the key. Without an end, the range is the single key ``start``."""
    if end is None or end == b"":
        return key == start
    return key >= start and (end == _NO_UPPER_BOUND or key < end)


class History:
    """All keys with their past values since the last compaction. The first revision is 1, as in etcd."""

    def __init__(self) -> None:
        self.revision = 1
        self.compacted = 0
        """Reads below this revision are refused."""
        self._sorted_keys: list[bytes] = []
        self._versions: dict[bytes, list[KeyValue]] = {}  # oldest first; version 0 marks a deletion
        self._events: list[tuple[int, tuple[Event, ...]]] = []  # one entry per revision

    def copy(self) -> History:
        """An independent copy. It shares the key-values, which are immutable."""
        other = History()
        other.revision, other.compacted = self.revision, self.compacted
        other._sorted_keys = list(self._sorted_keys)
        other._versions = {key: list(versions) for key, versions in self._versions.items()}
        other._events = list(self._events)
        return other

    def get(self, key: bytes) -> KeyValue | None:
        """The current value of a key. Returns None if the key does not exist."""
        versions = self._versions.get(key)
        return versions[-1] if versions and versions[-1].version else None

    def range(self, start: bytes, end: bytes | None, revision: int = 0) -> Iterator[KeyValue]:
        """The keys of [start, end) in order, at a revision or now (0). Raises `Compacted`, `FutureRevision`."""
        if revision > self.revision:
            raise FutureRevision(f"revision {revision} was requested, but the current one is {self.revision}")
        if 0 < revision < self.compacted:
            raise Compacted(self.compacted)
        for key in self._keys(start, end):
            found = self._version_at(key, revision or self.revision)
            if found is not None:
                yield found

    def is_satisfied(self, compare: Compare) -> bool:
        """Whether every key in the compare's range satisfies it.

        If there is no key, etcd compares with counters of 0. So `Compare.absent` and `Compare.unchanged_range` are
        satisfied, and `Compare.create_revision` is not.
        """
        found = tuple(self.range(compare.key, compare.range_end)) or (_ABSENT_KEY,)
        return all(_satisfies(compare, each) for each in found)

    def events_since(self, revision: int, start: bytes, end: bytes | None) -> tuple[Event, ...]:
        """The events in [start, end) from a revision on, in order. Raises `Compacted`."""
        if revision < self.compacted:
            raise Compacted(self.compacted)
        first = bisect_left(self._events, revision, key=lambda entry: entry[0])
        return tuple(
            event for _, events in self._events[first:] for event in events if in_range(event.kv.key, start, end)
        )

    def commit(self, puts: Sequence[tuple[bytes, bytes, int]], deleted: Sequence[bytes]) -> tuple[Event, ...]:
        """Does all puts (key, value, lease) and deletions at one revision, and returns their events.

        If nothing changes, because the deleted keys do not exist, there is no new revision.
        """
        events = []
        revision = self.revision + 1
        for key, value, lease in puts:
            before = self.get(key) or _ABSENT_KEY
            after = KeyValue(key, value, before.create_revision or revision, revision, before.version + 1, lease)
            events.append(Event(PUT_EVENT, after))
        events.extend(
            Event(DELETE_EVENT, KeyValue(key, b"", 0, revision, 0)) for key in deleted if self.get(key) is not None
        )
        if events:
            self.revision = revision
            self._events.append((revision, tuple(events)))
            for event in events:
                self._append(event.kv)
        return tuple(events)

    def compact(self, revision: int) -> None:
        """Removes all values that were replaced before a revision. Raises `Compacted`, `FutureRevision`."""
        if revision <= self.compacted:
            raise Compacted(self.compacted)
        if revision > self.revision:
            raise FutureRevision(f"revision {revision} was requested, but the current one is {self.revision}")
        self.compacted = revision
        self._events = self._events[bisect_left(self._events, revision, key=lambda entry: entry[0]) :]
        for key in list(self._versions):
            versions = self._versions[key]
            current = bisect_right(versions, revision, key=lambda each: each.mod_revision) - 1
            kept = versions[max(current, 0) :]
            if len(kept) == 1 and not kept[0].version:
                del self._versions[key]
                del self._sorted_keys[bisect_left(self._sorted_keys, key)]
            else:
                self._versions[key] = kept

    def _append(self, after: KeyValue) -> None:
        versions = self._versions.get(after.key)
        if versions is None:
            self._versions[after.key] = [after]
            insort(self._sorted_keys, after.key)
        else:
            versions.append(after)

    def _keys(self, start: bytes, end: bytes | None) -> Sequence[bytes]:
        if end is None or end == b"":
            return (start,) if start in self._versions else ()
        first = bisect_left(self._sorted_keys, start)
        last = len(self._sorted_keys) if end == _NO_UPPER_BOUND else bisect_left(self._sorted_keys, end)
        return self._sorted_keys[first:last]

    def _version_at(self, key: bytes, revision: int) -> KeyValue | None:
        versions = self._versions[key]
        position = bisect_right(versions, revision, key=lambda each: each.mod_revision) - 1
        if position < 0 or not versions[position].version:
            return None
        return versions[position]


def _satisfies(compare: Compare, kv: KeyValue) -> bool:
    actual = _TARGET_FIELDS[compare.target](kv)
    return bool(actual < compare.number if compare.less else actual == compare.number)


# --- Leases

MIN_TTL = 2
"""Shorter leases are extended to this number of seconds, as etcd does with its default election timeout."""


@dataclass(slots=True)
class _Lease:
    ttl: int
    expires_at: float
    keys: set[bytes] = field(default_factory=set)


class Leases:
    """All leases with their keys. The current time is an argument, in seconds."""

    def __init__(self) -> None:
        self._leases: dict[int, _Lease] = {}
        self._of_key: dict[bytes, int] = {}
        self._last_id = 0

    def grant(self, ttl: int, now: float) -> int:
        """Creates a lease and returns its id."""
        self._last_id += 1
        granted = max(ttl, MIN_TTL)
        self._leases[self._last_id] = _Lease(granted, now + granted)
        return self._last_id

    def keep_alive(self, lease: int, now: float) -> int:
        """Renews a lease. Returns the granted seconds, or 0 if the lease does not exist any more."""
        found = self._leases.get(lease)
        if found is None:
            return 0
        found.expires_at = now + found.ttl
        return found.ttl

    def check(self, lease: int) -> None:
        """Raises `Fenced` if a put uses a lease that does not exist any more."""
        if lease and lease not in self._leases:
            raise Fenced(
                f"the lease {lease:x} does not exist any more",
                value=lease,
                rule="a key can only be put with an existing lease",
            )

    def attach(self, key: bytes, lease: int) -> None:
        """Attaches a key to a lease, and detaches it from its previous one. Lease 0 means none."""
        before = self._of_key.pop(key, 0)
        if before:
            self._leases[before].keys.discard(key)
        if lease:
            self._leases[lease].keys.add(key)
            self._of_key[key] = lease

    def revoke(self, lease: int) -> list[bytes]:
        """Removes a lease and returns its keys, sorted. The caller must delete them."""
        found = self._leases.pop(lease, None)
        keys = sorted(found.keys) if found else []
        for key in keys:
            del self._of_key[key]
        return keys

    def expired(self, now: float) -> list[int]:
        """The leases that have expired."""
        return [lease for lease, each in self._leases.items() if each.expires_at <= now]

    def next_expiry(self) -> float | None:
        """When the next lease expires if it is not renewed. Returns None if there is no lease."""
        return min((each.expires_at for each in self._leases.values()), default=None)


# --- Checks before a transaction is applied. They raise the same errors as `etcdmeta.consensus.etcd`.

MAX_OPERATIONS = 128
_MESSAGE_BYTES = 8
"""Approximate size of a serialized operation without its keys and values."""


def check_transaction(txn: Transaction) -> None:
    """Raises `RecordTooLarge`, `CommandTooLarge`, `InvalidInput`."""
    check_request_size(_size(txn))
    operations = max(len(txn.compares), len(txn.writes), len(txn.reads))
    if operations > MAX_OPERATIONS:
        raise CommandTooLarge(
            f"the transaction has {operations} operations",
            value=operations,
            rule=f"etcd accepts at most {MAX_OPERATIONS} compares and {MAX_OPERATIONS} operations per transaction",
            remedy="split the command or batch",
        )
    keys = [compare.key for compare in txn.compares] + [read.key for read in txn.reads]
    keys += [write.start if isinstance(write, DeleteRange) else write.key for write in txn.writes]
    if not all(keys):
        raise InvalidInput("a key in the transaction is empty", value=b"", rule="an etcd key has at least one byte")
    _check_written_once(txn)


def _check_written_once(txn: Transaction) -> None:
    puts: set[bytes] = set()
    for write in txn.writes:
        if isinstance(write, Put):
            if write.key in puts:
                raise _written_twice(write.key)
            puts.add(write.key)
    for write in txn.writes:
        for key in puts:
            if (isinstance(write, Delete) and write.key == key) or (
                isinstance(write, DeleteRange) and in_range(key, write.start, write.end)
            ):
                raise _written_twice(key)


def _written_twice(key: bytes) -> InvalidInput:
    return InvalidInput(
        f"the transaction writes {key!r} twice",
        value=key,
        rule="a transaction may write each key only once",
    )


def _size(txn: Transaction) -> int:
    size = sum(len(each.key) + len(each.range_end or b"") + _MESSAGE_BYTES for each in txn.compares)
    size += sum(len(each.key) + len(each.range_end or b"") + _MESSAGE_BYTES for each in txn.reads)
    for write in txn.writes:
        match write:
            case Put():
                size += len(write.key) + len(write.value) + _MESSAGE_BYTES
            case Delete():
                size += len(write.key) + _MESSAGE_BYTES
            case DeleteRange():
                size += len(write.start) + len(write.end) + _MESSAGE_BYTES
    return size
