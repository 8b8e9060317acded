"""`Strategy`: the interface through which the store reads, watches and changes the data in etcd.

The store does not know which implementation it uses, with one exception: if the strategy is a `DelegatingStrategy`, the
store sends commands to agents, which prepare and commit them.

All keys are absolute. ``deadline`` is a time of ``time.monotonic()``, in seconds; every call has one. Errors are
classes of `etcdmeta.errors`, except for the three exceptions of this module.
"""

from __future__ import annotations

import math
import time
from collections.abc import Iterator
from contextvars import ContextVar
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Protocol, runtime_checkable

from etcdmeta.errors import EtcdMetaError, RecordTooLarge
from etcdmeta.records.transaction import RawWatchResponse, ReadResult, Transaction, TxnResult

if TYPE_CHECKING:
    from google.protobuf.message import Message

MAX_REQUEST_BYTES = 1_572_864
"""etcd's default for --max-request-bytes: 1.5 MiB. The store itself limits transactions to 1 MiB."""

WAITS_FOR_CONNECTION = ContextVar("waits_for_connection", default=True)
"""A thread that works for several callers sets this to False. Its reads then fail at once if there is no connection to
any member, as transactions do, instead of trying again until their deadline."""


class Ambiguous(Exception):
    """A transaction was sent, but its outcome is unknown. It may have been committed, or may still be committed later.

    Callers of the store never see this exception: the store resolves the outcome with a write to the ledger
    (schemas/README.md, "Outcomes").

    ``refusal``: set if etcd answered with this error although it may have committed the transaction. The request has
    ended then, so a linearizable read shows whether it was committed.
    """

    def __init__(self, message: str, refusal: EtcdMetaError | None = None) -> None:
        super().__init__(message)
        self.refusal = refusal


class Compacted(Exception):
    """The requested revision is compacted. ``compact_revision``: the oldest available one, or 0 if it is unknown."""

    def __init__(self, compact_revision: int) -> None:
        super().__init__(f"compacted at revision {compact_revision}")
        self.compact_revision = compact_revision


class FutureRevision(Exception):
    """The requested revision does not exist yet. If it was seen before, etcd was restored from a backup."""


@dataclass(frozen=True, slots=True)
class MemberStatus:
    """The status that a member of etcd, or an agent, reports."""

    endpoint: str
    version: str
    """Empty if etcd shows its status only to root, and its HTTP pages cannot be read. Then only ``alarms`` is known."""
    revision: int
    member_id: int
    leader: int
    """The leader's member id; 0 if there is no leader. For an agent: 1 while it is connected to its source."""
    is_leader: bool = False
    db_size: int = 0
    """Bytes."""
    alarms: tuple[str, ...] = ()
    """For an agent: the problem of its snapshot, if there is one."""
    db_size_in_use: int | None = None
    """Bytes that would be left of ``db_size`` after a defragmentation."""
    quota: int | None = None
    """Bytes of ``db_size`` at which the member stops accepting writes. It can be unknown before etcd 3.6."""
    is_learner: bool = False
    """A learner receives the data, but does not vote and serves no stores."""
    downgrade_to: str | None = None
    """The target version while a downgrade of the cluster is in progress. Reported since etcd 3.6."""
    relayed_alarms: tuple[str, ...] | None = None
    """For an agent: the alarms of etcd, as far as it could ask for them. None for a member of etcd."""

    @property
    def etcd_alarms(self) -> tuple[str, ...]:
        """The alarms of etcd, such as ``NOSPACE``, whether this is a member or an agent."""
        return self.alarms if self.relayed_alarms is None else self.relayed_alarms


class WatchStream(Protocol):
    """A watch on one member.

    Iterating over it blocks until the next response. It ends after `cancel`, and raises an error if the watch fails.
    """

    @property
    def endpoint(self) -> str: ...
    def __iter__(self) -> Iterator[RawWatchResponse]: ...
    def cancel(self) -> None:
        """Ends the iteration, without an error. May be called from any thread."""


class Strategy(Protocol):
    """Access to the data in etcd."""

    @property
    def endpoints(self) -> tuple[str, ...]:
        """The addresses of the members, which may change; ("local",) for the in-process implementation."""

    def transact(self, txn: Transaction, *, deadline: float) -> TxnResult:
        """Sends a transaction to one member, exactly once. Raises `Ambiguous` if the outcome is unknown."""

    def read(
        self,
        key: bytes,
        *,
        deadline: float,
        range_end: bytes | None = None,
        revision: int = 0,
        limit: int = 0,
        keys_only: bool = False,
        endpoint: str | None = None,
    ) -> ReadResult:
        """Reads a key or a range. The read is linearizable, unless ``revision`` pins it to a past revision.

        Without ``endpoint``, one member after the other is tried until the deadline. With ``keys_only``, the values
        are empty, and etcd 3.7 also leaves out the leases. Raises `Compacted`, `FutureRevision`.
        """

    def list(
        self,
        start: bytes,
        end: bytes,
        *,
        deadline: float,
        page_timeout: float = math.inf,
        revision: int = 0,
        page: int = 10_000,
        endpoint: str | None = None,
    ) -> Iterator[ReadResult]:
        """Reads a range in pages, all at the same revision. If ``revision`` is 0, that is the revision of the first
        page. Each page may raise the same errors as `read`.

        ``deadline``: for the whole list. ``page_timeout``: seconds for each page, for a caller that accepts that a
        large list takes long, but not that the member stops answering. ``page``: the maximum number of keys per page.
        """
        while True:
            page_deadline = min(deadline, time.monotonic() + page_timeout)
            result = self.read(
                start, range_end=end, deadline=page_deadline, revision=revision, limit=page, endpoint=endpoint
            )
            yield result
            if not result.more:
                return
            revision = revision or result.header.revision
            start = result.kvs[-1].key + b"\0"

    def watch(self, start: bytes, end: bytes, *, from_revision: int, endpoint: str) -> WatchStream:
        """Watches a range from a revision on. Responses contain complete revisions. The member must have a leader."""

    def grant_lease(self, ttl: int, *, deadline: float) -> int:
        """Creates a lease of ``ttl`` seconds and returns its id."""

    def keep_alive(self, lease: int, *, deadline: float) -> int:
        """Renews a lease once. Returns the granted seconds, or 0 if the lease does not exist any more."""

    def revoke_lease(self, lease: int, *, deadline: float) -> None: ...

    def peers(self, *, deadline: float) -> tuple[str, ...]:
        """The client URLs in etcd's member list. A node that joins the cluster uses them as its endpoints.

        Empty if other processes cannot reach the members.
        """

    def status(self, endpoint: str, *, deadline: float, is_brief: bool = False) -> MemberStatus:
        """``is_brief``: the caller needs only the alarms, so all else may be unknown."""

    def close(self) -> None:
        """Ends all calls, watches and threads."""


@runtime_checkable
class DelegatingStrategy(Strategy, Protocol):
    """A strategy that can also send commands to agents, which prepare and commit them.

    `transact` only accepts transactions on ephemeral keys, and raises `Defect` for all others.
    """

    def preferred_endpoints(self) -> tuple[str, ...]:
        """The agents' endpoints, best first. Never empty."""

    def call(
        self, method: str, request: Message, *, deadline: float, endpoint: str | None = None, repeatable: bool = True
    ) -> Any:
        """Calls a method of the agents' gRPC service, and returns its response.

        ``endpoint``: without it, one agent after the other is tried until the deadline. ``repeatable``: False for
        Execute. Then the request is sent exactly once, and `Ambiguous` is raised if there was no answer. The same
        request may then be sent again, because it contains the operation ids.
        """


@runtime_checkable
class PeerFallback(Protocol):
    """A strategy that turns to other agents (peers) while etcd is unreachable."""

    def get_followed_peer(self) -> DelegatingStrategy | None:
        """The connection to the peer in use; None while there is none. It may be closed at any time."""

    def get_outage_confirmation(self, cluster_id: int) -> float:
        """The last time at which peers of this cluster answered, and all of them had lost etcd. ``-inf``: never."""


def check_request_size(size: int) -> None:
    """Raises `RecordTooLarge` if etcd would refuse a request of ``size`` bytes."""
    if size > MAX_REQUEST_BYTES:
        raise RecordTooLarge(
            f"the transaction has {size:,} bytes",
            value=size,
            rule=f"etcd accepts at most {MAX_REQUEST_BYTES:,} bytes per request",
            remedy="make the record smaller, or split the command or batch",
        )
