"""etcd's transactions, read results and watch responses as plain data. No I/O.

Commands build transactions with keys relative to the cluster's prefix; the store adds the prefix before it sends them.

There are two forms of etcd's answers. The ``Raw…`` protocols have the field names of etcd's own protobuf messages, so
that code can use those messages directly: converting each of 100,000 listed records into an object of our own would
take longer than reading them. `KeyValue`, `Header`, `Event` and `WatchResponse` are our own implementations of the same
protocols, for code that does not have etcd's messages.

The parts of a transaction are named tuples, because a transaction has about twenty of them and a frozen dataclass takes
more than twice as long to create and to hash.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from enum import StrEnum
from typing import NamedTuple, Protocol

# --- Requests


class CompareTarget(StrEnum):
    """Which of etcd's counters of a key a compare checks."""

    CREATE = "create"
    """The revision at which the key was created."""
    MOD = "mod"
    """The revision at which the key was last modified."""
    VERSION = "version"
    """The number of changes since the key was created."""


class Compare(NamedTuple):
    """A condition of a transaction. Every existing key in [key, range_end) must satisfy it.

    ``number`` is the expected value of the counter; with ``less`` the counter must be below it.

    If the range contains no key, etcd compares with counters of 0 (measured on etcd 3.5.1, also for ranges). An empty
    range therefore satisfies `empty_range` and `unchanged_range`, and neither notices a deletion. That is why records
    which such a compare protects are marked as deleted first, and removed later (invariant I1, schemas/README.md).
    """

    key: bytes
    target: CompareTarget
    number: int
    less: bool = False
    range_end: bytes | None = None

    @classmethod
    def absent(cls, key: bytes) -> Compare:
        """The key does not exist."""
        return cls(key, CompareTarget.CREATE, 0)

    @classmethod
    def create_revision(cls, key: bytes, revision: int) -> Compare:
        """The key was created at this revision: it was not deleted and created again since it was read."""
        return cls(key, CompareTarget.CREATE, revision)

    @classmethod
    def mod_revision(cls, key: bytes, revision: int) -> Compare:
        """The key was last modified at this revision: it has not changed since it was read."""
        return cls(key, CompareTarget.MOD, revision)

    @classmethod
    def empty_range(cls, start: bytes, end: bytes) -> Compare:
        """No key exists in [start, end)."""
        return cls(start, CompareTarget.CREATE, 0, range_end=end)

    @classmethod
    def unchanged_range(cls, start: bytes, end: bytes, revision: int) -> Compare:
        """No key in [start, end) was put after ``revision``. Does not notice deletions (I1)."""
        return cls(start, CompareTarget.MOD, revision + 1, less=True, range_end=end)

    @classmethod
    def no_new_key(cls, start: bytes, end: bytes, revision: int) -> Compare:
        """No key in [start, end) was created after ``revision``. Keys may have been modified or deleted."""
        return cls(start, CompareTarget.CREATE, revision + 1, less=True, range_end=end)

    def covers(self, key: bytes) -> bool:
        """Whether the compare checks this key."""
        if self.range_end is None:
            return key == self.key
        return self.key <= key < self.range_end


class Put(NamedTuple):
    """Sets a key. ``lease`` 0 means no lease. ``return_previous`` asks for the previous value in the result."""

    key: bytes
    value: bytes
    lease: int = 0
    return_previous: bool = False


class Delete(NamedTuple):
    """Deletes one key."""

    key: bytes


class DeleteRange(NamedTuple):
    """Deletes all keys in [start, end). Counts as one operation, however many keys there are."""

    start: bytes
    end: bytes


Write = Put | Delete | DeleteRange


class Read(NamedTuple):
    """A read that the transaction does if a compare fails."""

    key: bytes
    range_end: bytes | None = None
    keys_only: bool = False


class Transaction(NamedTuple):
    """Does all writes if every compare holds, and otherwise all reads. The keys are absolute."""

    compares: tuple[Compare, ...]
    writes: tuple[Write, ...]
    reads: tuple[Read, ...] = ()


# --- Answers


class RawKeyValue(Protocol):
    """etcd's ``mvccpb.KeyValue``."""

    @property
    def key(self) -> bytes: ...
    @property
    def value(self) -> bytes: ...
    @property
    def create_revision(self) -> int: ...
    @property
    def mod_revision(self) -> int: ...
    @property
    def version(self) -> int: ...
    @property
    def lease(self) -> int: ...


class KeyValue(NamedTuple):
    """Our own `RawKeyValue`."""

    key: bytes
    value: bytes
    create_revision: int = 0
    mod_revision: int = 0
    version: int = 1
    lease: int = 0


class RawHeader(Protocol):
    """etcd's ``ResponseHeader``: the cluster and member that answered, with their revision and raft term."""

    @property
    def cluster_id(self) -> int: ...
    @property
    def member_id(self) -> int: ...
    @property
    def revision(self) -> int: ...
    @property
    def raft_term(self) -> int: ...


class Header(NamedTuple):
    """Our own `RawHeader`."""

    revision: int
    cluster_id: int = 1
    member_id: int = 1
    raft_term: int = 1


class TxnResult(NamedTuple):
    """The result of a transaction.

    ``succeeded``: every compare held. ``previous``: the earlier values of the puts that asked for them, by key.
    ``reads``: the results of the transaction's reads, in their order.
    """

    succeeded: bool
    header: RawHeader
    previous: dict[bytes, RawKeyValue]
    reads: tuple[Sequence[RawKeyValue], ...] = ()


class ReadResult(NamedTuple):
    """The result of a read, or one page of a list. The header has the revision at which it was answered.

    ``more``: the range has more keys than the limit allowed. ``age`` and ``live`` are set if an agent answered from its
    own snapshot; they mean the same as in `AgentWatchResponse`. ``epoch``: that of this snapshot's position.
    ``relayed_term``: set if an agent has passed the read on, because the header then hides etcd's raft term.
    ``range_size``: the number of keys in the range of a read, whatever its limit.
    """

    header: RawHeader
    kvs: Sequence[RawKeyValue]
    more: bool = False
    age: float | None = None
    live: bool = True
    epoch: int | None = None
    relayed_term: int | None = None
    range_size: int = 0

    @property
    def raft_term(self) -> int:
        """It changes with each election in etcd. Through an agent, lists and reads of the generation may lack it."""
        return self.header.raft_term if self.relayed_term is None else self.relayed_term


# --- Watches

PUT_EVENT = 0
DELETE_EVENT = 1


class RawEvent(Protocol):
    """etcd's ``mvccpb.Event``. ``type`` is `PUT_EVENT` or `DELETE_EVENT`; a deleted ``kv`` has only key and
    mod_revision."""

    @property
    def type(self) -> int: ...
    @property
    def kv(self) -> RawKeyValue: ...


class Event(NamedTuple):
    """Our own `RawEvent`."""

    type: int
    kv: KeyValue


class RawWatchResponse(Protocol):
    """etcd's ``WatchResponse``."""

    @property
    def header(self) -> RawHeader: ...
    @property
    def events(self) -> Sequence[RawEvent]: ...
    @property
    def created(self) -> bool: ...
    @property
    def canceled(self) -> bool: ...
    @property
    def compact_revision(self) -> int: ...
    @property
    def cancel_reason(self) -> str: ...


class WatchResponse(NamedTuple):
    """Our own `RawWatchResponse`."""

    header: Header
    events: tuple[Event, ...] = ()
    created: bool = False
    canceled: bool = False
    compact_revision: int = 0
    cancel_reason: str = ""


class AgentWatchResponse(NamedTuple):
    """A watch response from an agent instead of etcd. It also reports how current the agent's own snapshot is.

    ``age``: seconds since the agent last proved that its snapshot is current; None if it never did.
    ``live``: the agent is connected to its source, so that the age does not grow.
    ``joined``: the events combine several revisions into one step, which ends at the header's revision. The order of
    the changes within the step is unknown.
    ``outage_age``: seconds since another agent confirmed that it has lost etcd too; infinite if none did.
    """

    header: RawHeader
    age: float | None
    live: bool
    events: Sequence[RawEvent] = ()
    created: bool = False
    canceled: bool = False
    compact_revision: int = 0
    cancel_reason: str = ""
    joined: bool = False
    outage_age: float = math.inf
