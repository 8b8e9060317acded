"""The follower's inputs, and the actions that it returns.

The follower itself does no I/O. Its driver (`etcdmeta.store.local_cache`) carries out the actions, and passes every
answer and the time to `Follower.receive`. Each request and each watch has an id. The follower ignores answers to
requests that it has abandoned.

Keys in actions are absolute. Deadlines and times are seconds of the clock that the driver passes to `Follower.receive`.

A message has one receiver. The classes are not frozen, because that doubles the time to define and to create them.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

from etcdmeta.cache.changes import Change
from etcdmeta.cache.state import FollowerState
from etcdmeta.errors import EtcdMetaError
from etcdmeta.model.snapshot import Position, Snapshot
from etcdmeta.records.transaction import RawEvent, RawWatchResponse, ReadResult

# --- Actions


@dataclass(slots=True)
class RequestList:
    """Read all keys in [start, end) in pages, all at the same revision. ``page_timeout``: seconds for each page."""

    request_id: int
    endpoint: str
    start: bytes
    end: bytes
    page_timeout: float


@dataclass(slots=True)
class RequestRead:
    """Read one key, or [key, range_end). The read is linearizable, unless ``revision`` pins it to a past revision."""

    request_id: int
    endpoint: str
    key: bytes
    deadline: float
    revision: int = 0
    range_end: bytes | None = None


@dataclass(slots=True)
class OpenWatch:
    """Watch [start, end) from a revision on."""

    stream_id: int
    endpoint: str
    start: bytes
    end: bytes
    from_revision: int


@dataclass(slots=True)
class CancelWatch:
    """End a watch."""

    stream_id: int


@dataclass(slots=True)
class Publish:
    """Replace the published snapshot with this one.

    ``changes`` lists what differs from the previous snapshot. ``joined``: they are the difference between two lists, or
    several revisions at once, so that the order of the changes is unknown; otherwise they are one revision, and
    ``events`` has its events as etcd sent them. If the snapshot's position has another epoch than the previous one,
    etcd was restored.
    """

    snapshot: Snapshot
    changes: Sequence[Change]
    joined: bool
    events: Sequence[RawEvent] = ()


@dataclass(slots=True)
class ReportState:
    """The state, the problem or the member has changed. ``problem`` is None if all is well."""

    state: FollowerState
    problem: EtcdMetaError | None
    endpoint: str | None


@dataclass(slots=True)
class LogWarning:
    """Log a warning. ``counter`` is the incremented field of `FollowerCounters`, ``total`` its new value."""

    text: str
    counter: str
    total: int


@dataclass(slots=True)
class WakeAt:
    """Send a `Tick` at this time. Replaces the previous `WakeAt`. Every tick is answered by a new one until the end."""

    time: float


Action = RequestList | RequestRead | OpenWatch | CancelWatch | Publish | ReportState | LogWarning | WakeAt

# --- Inputs


@dataclass(slots=True)
class Start:
    """Start following."""


@dataclass(slots=True)
class Tick:
    """Time has passed. Required at the time of the latest `WakeAt`; harmless at any other time."""


@dataclass(slots=True)
class Close:
    """Stop for good."""


@dataclass(slots=True)
class InconsistencyFound:
    """The store has seen something that the snapshot does not explain, for example a failed compare although no record
    differs. The follower then lists all records."""

    reason: str


@dataclass(slots=True)
class WatchLate:
    """Somebody waits for a change that etcd is known to have. The follower then checks its member without delay."""


@dataclass(slots=True)
class CommitAcknowledged:
    """etcd has acknowledged a commit of this process. Until it is published, verifications check that etcd has it.

    ``position``: its revision, in the epoch on which it was prepared. ``ledger_key``: relative to the cluster's prefix.
    """

    position: Position
    ledger_key: bytes


@dataclass(slots=True)
class RecoveryExpected:
    """The store replaces the cluster's records. The follower does not warn of that until it publishes the new ones.

    ``replaced_epoch``: that of the records in etcd. None if no records are replaced, or not any more.
    """

    replaced_epoch: int | None


@dataclass(slots=True)
class EndpointsChanged:
    """Members were added to etcd, or removed. ``endpoints``: all that are to be used from now on."""

    endpoints: Sequence[str]


@dataclass(slots=True)
class ListPage:
    """One page of a list. The header of the first page has the revision of all pages."""

    request_id: int
    page: ReadResult


@dataclass(slots=True)
class ListEnded:
    """The list is complete."""

    request_id: int


@dataclass(slots=True)
class ListCompacted:
    """etcd compacted the list's revision between two pages."""

    request_id: int


@dataclass(slots=True)
class ListFailed:
    """The list ended with an error. Its earlier pages are discarded."""

    request_id: int
    error: EtcdMetaError


@dataclass(slots=True)
class ReadAnswered:
    """A read succeeded. The header has etcd's current revision, even if the read was pinned to an earlier one."""

    request_id: int
    result: ReadResult


@dataclass(slots=True)
class ReadCompacted:
    """etcd has compacted the revision that a read was pinned to."""

    request_id: int


@dataclass(slots=True)
class ReadFutureRevision:
    """The revision that a read was pinned to does not exist yet, although it was published before: etcd went back."""

    request_id: int


@dataclass(slots=True)
class ReadFailed:
    """A read got no answer, or was refused."""

    request_id: int
    error: EtcdMetaError


@dataclass(slots=True)
class WatchMessage:
    """The next response of a watch, in order."""

    stream_id: int
    response: RawWatchResponse


@dataclass(slots=True)
class WatchEnded:
    """A watch ended without being cancelled, or could not be opened. ``error`` is None if it ended without one."""

    stream_id: int
    error: EtcdMetaError | None


ReadOutcome = ReadAnswered | ReadCompacted | ReadFutureRevision | ReadFailed

Input = (
    Start
    | Tick
    | Close
    | InconsistencyFound
    | WatchLate
    | CommitAcknowledged
    | RecoveryExpected
    | EndpointsChanged
    | ListPage
    | ListEnded
    | ListCompacted
    | ListFailed
    | ReadOutcome
    | WatchMessage
    | WatchEnded
)
