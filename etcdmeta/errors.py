"""All errors that etcdmeta raises.

Every error is an `EtcdMetaError`, and most belong to a group that can be caught as a whole::

    EtcdMetaError
    ├── InvalidInput (also ValueError)      the request itself is invalid
    │   ├── InvalidName
    │   ├── InvalidDuration
    │   ├── InvalidTime
    │   ├── InvalidAddress
    │   ├── InvalidQuery
    │   ├── RecordTooLarge
    │   ├── UnreadableRequest
    │   ├── UnknownCommand
    │   ├── MessageTooLarge
    │   ├── DeadlineInvalid
    │   ├── OperationIdInvalid
    │   ├── PointsRefused
    │   └── ConfigurationInvalid
    ├── NotFound                            the named object does not exist
    │   ├── DatabaseNotFound
    │   ├── PolicyNotFound
    │   ├── GroupNotFound
    │   ├── ShardNotFound
    │   ├── OwnerNotFound
    │   ├── NodeNotFound
    │   ├── QueryNotFound
    │   ├── SubscriptionNotFound
    │   ├── RecordNotFound
    │   ├── JobNotFound
    │   ├── PlanNotFound
    │   ├── ImportNotFound
    │   └── UserNotFound
    ├── Refused                             a rule forbids the command in the current state of the metadata
    │   ├── AlreadyExists
    │   │   ├── DatabaseExists
    │   │   ├── PolicyExists
    │   │   ├── QueryExists
    │   │   ├── SubscriptionExists
    │   │   ├── UserExists
    │   │   ├── NodeExists
    │   │   └── OwnerExists
    │   ├── NodesRequired
    │   ├── ReplicationFactorTooLow (also InvalidInput)
    │   ├── DurationTooLow (also InvalidInput)
    │   ├── IncompatibleDurations
    │   ├── TransitionRefused
    │   │   ├── StaleAttempt
    │   │   └── ServiceWouldEnd
    │   ├── NodeUnavailable
    │   ├── NodeOwnsShards
    │   ├── NodeIdentityRefused
    │   │   ├── NodeRemoved
    │   │   └── NodeAlreadyRunning
    │   ├── PlanConflict
    │   ├── PlanDoesNotFit
    │   ├── ImportConflict
    │   ├── MoveBlocked
    │   ├── HistoryCompacted
    │   ├── CommandTooLarge
    │   ├── RecordUnreadable
    │   ├── RecordChanged
    │   ├── TooManyRecords
    │   ├── OldAgentsRunning
    │   ├── QueriesUnsupported
    │   ├── DeletionUnsupported
    │   ├── ConcurrentDeletion
    │   ├── ClusterHeld
    │   ├── LeaseHeld
    │   ├── StaleRoute
    │   ├── GateFileLost
    │   ├── DropNotSeen
    │   └── ReadOnly
    ├── ClusterProblem                      the stored cluster is missing, damaged, or not the expected one
    │   ├── NotInitialised
    │   ├── PrefixNotEmpty
    │   ├── SchemaTooNew
    │   ├── UnsupportedVersion
    │   ├── WrongCluster
    │   ├── ClusterDestroyed
    │   └── ClusterRestored
    ├── Unavailable                         etcd did not answer in time; nothing was changed
    │   ├── NotEtcd
    │   ├── NoSpace
    │   ├── AgentBehind
    │   ├── ShardUnavailable
    │   │   └── ShardDamaged
    │   ├── NodeBusy
    │   └── TooStale
    ├── AccessRefused                       the caller has no permission
    │   ├── Unauthenticated
    │   └── PermissionDenied
    ├── LimitReached                        an agent already serves as many clients as it may
    │   ├── TooManyStreams
    │   └── TooManyRequests
    ├── ConflictPersists                    other writers changed the same records until the deadline
    ├── Fenced                              the process is no longer the leader, or its node no longer live
    │   └── CopyCancelled
    ├── OperationIdReused                   the operation id belongs to another command
    ├── OutcomeUnknown                      the command may have been committed: ask again with its operation id
    ├── NotAcknowledged                     some points of a write are not safely stored: write them again
    ├── DeletionIncomplete                  a deletion of points has failed half way: repeat it
    ├── WaitTimedOut (also TimeoutError)
    │   └── QueryTimedOut
    ├── StoreClosed
    │   └── ForkedProcess
    └── Defect                              a bug in etcdmeta

Errors never contain passwords or password hashes.
"""

from __future__ import annotations

import re
from collections.abc import Sequence
from typing import Any, ClassVar, Self


class EtcdMetaError(Exception):
    """Base class of all errors of etcdmeta.

    ``message`` says what happened, ``value`` is the rejected value, ``rule`` is the rule that it breaks, and ``remedy``
    is what to do next; each of the last three is None where it does not apply. ``str()`` joins message, rule and
    remedy.

    ``reason`` identifies the class in JSON output and in messages between agents. It is the name of the class
    in capitals, with underscores between the words, such as ``DATABASE_NOT_FOUND``.
    It does not change between releases.
    """

    reason: ClassVar[str] = "ERROR"

    def __init_subclass__(cls) -> None:
        super().__init_subclass__()
        cls.reason = re.sub(r"(?<=[a-z])(?=[A-Z])", "_", cls.__name__).upper()

    def __init__(
        self,
        message: str,
        *,
        value: object = None,
        rule: str | None = None,
        remedy: str | None = None,
    ) -> None:
        super().__init__(message)
        self.message = message
        self.value = value
        self.rule = rule
        self.remedy = remedy

    def __str__(self) -> str:
        parts = (self.message, self.rule, self.remedy)
        return "; ".join(part for part in parts if part)

    def __repr__(self) -> str:
        return f"{type(self).__name__}({str(self)!r})"


# --- The request itself is invalid


class InvalidInput(EtcdMetaError, ValueError):
    """The request is invalid, whatever the cluster contains. Nothing was sent to etcd."""


class InvalidName(InvalidInput):
    """The name of a new object breaks the rules of InfluxDB 1.x."""


class InvalidDuration(InvalidInput):
    """The text is not a duration, or the duration does not fit into 64 bits of nanoseconds."""


class InvalidTime(InvalidInput):
    """The text is not a time, or the time is outside of 1677-09-21 … 2262-04-11."""


class InvalidAddress(InvalidInput):
    """The address of a node, an endpoint or a subscription is malformed."""


class InvalidQuery(InvalidInput):
    """The text is not valid InfluxQL, or no storage could answer this query about points."""


class RecordTooLarge(InvalidInput):
    """One record is larger than an etcd transaction may be (1 MiB), or a custom record is above its limit."""


class UnreadableRequest(InvalidInput):
    """An agent received a request that is incomplete or not a valid message."""


class UnknownCommand(InvalidInput):
    """An agent received a command that its version does not have."""


class MessageTooLarge(InvalidInput):
    """A request is larger than an agent accepts."""


class DeadlineInvalid(InvalidInput):
    """An agent was called without a deadline, or with one that is too far in the future."""


class OperationIdInvalid(InvalidInput):
    """The time in an operation id is more than an hour ahead."""


class PointsRefused(InvalidInput):
    """The points themselves are bad, for example a value of the wrong type. Writing them again does not help."""


class ConfigurationInvalid(InvalidInput):
    """A setting from a flag, the environment or a file is invalid; the message names its origin."""


# --- The named object does not exist


class NotFound(EtcdMetaError):
    """The named object does not exist. The metadata was up to date when this was decided."""


class DatabaseNotFound(NotFound):
    """There is no database with this name or id."""


class PolicyNotFound(NotFound):
    """The database has no retention policy with this name or id, or no default policy."""


class GroupNotFound(NotFound):
    """There is no shard group with this id."""


class ShardNotFound(NotFound):
    """There is no shard with this id."""


class OwnerNotFound(NotFound):
    """The node does not own the shard."""


class NodeNotFound(NotFound):
    """There is no node with this id or address."""


class QueryNotFound(NotFound):
    """The database has no continuous query with this name."""


class SubscriptionNotFound(NotFound):
    """The retention policy has no subscription with this name."""


class UserNotFound(NotFound):
    """There is no user with this name."""


class RecordNotFound(NotFound):
    """The database, or the cluster, has no custom record with this name."""


class JobNotFound(NotFound):
    """No job with this name is known in the cluster."""


class PlanNotFound(NotFound):
    """There is no plan with this id."""


class ImportNotFound(NotFound):
    """There is no import with this id."""


# --- A rule forbids the command


class Refused(EtcdMetaError):
    """A rule forbids the command in the current state of the metadata. Nothing was changed."""


class AlreadyExists(Refused):
    """The name is taken by an object with other properties. Creating an identical object again is not an error."""


class DatabaseExists(AlreadyExists):
    """Another database has this name."""


class PolicyExists(AlreadyExists):
    """Another retention policy of the database has this name."""


class QueryExists(AlreadyExists):
    """Another continuous query of the database has this name."""


class SubscriptionExists(AlreadyExists):
    """Another subscription of the retention policy has this name."""


class UserExists(AlreadyExists):
    """Another user has this name."""


class NodeExists(AlreadyExists):
    """Another node has this address."""


class OwnerExists(AlreadyExists):
    """The node already owns the shard."""


class NodesRequired(Refused):
    """No node accepts new shards, so a shard group cannot be created."""


class ReplicationFactorTooLow(Refused, InvalidInput):
    """A retention policy must keep at least one copy."""


class DurationTooLow(Refused, InvalidInput):
    """A retention policy must keep data for at least an hour, or forever (0)."""


class IncompatibleDurations(Refused):
    """A retention policy must keep data at least as long as one of its shard groups covers."""


class TransitionRefused(Refused):
    """The owner of a shard cannot change from its current status to the requested one."""


class StaleAttempt(TransitionRefused):
    """The attempt to copy a shard was cancelled or replaced by a newer one, so its result does not count."""


class ServiceWouldEnd(TransitionRefused):
    """Too few owners would be left to serve the shard. The command can be forced with a reason."""


class NodeUnavailable(Refused):
    """The node is draining, being removed, removed or down, and does not accept shards."""


class NodeOwnsShards(Refused):
    """The node still owns shards. Move or remove them first, or force the removal."""


class NodeIdentityRefused(Refused):
    """The identity in a node's data directory does not match the node that the cluster has under this id."""


class NodeRemoved(NodeIdentityRefused):
    """The node was removed from the cluster. Its id is never used again."""


class NodeAlreadyRunning(NodeIdentityRefused):
    """Another running process uses the identity or the data directory of this node."""


class PlanConflict(Refused):
    """The state of the plan does not allow this, or another plan moves the same owners."""


class PlanDoesNotFit(Refused):
    """The disks of some nodes lack the space for a plan's copies. ``wait_for_space=True`` starts it anyway."""

    @property
    def missing_bytes(self) -> dict[int, int]:
        """By node id."""
        return dict(self.value) if isinstance(self.value, dict) else {}


class ImportConflict(Refused):
    """Another import is in progress, or the imported data conflict with existing objects."""


class MoveBlocked(Refused):
    """A move of a plan cannot continue now: for example, its target is down, or no owner can serve as the source."""


class HistoryCompacted(Refused):
    """etcd has already deleted this part of the history by compaction."""


class CommandTooLarge(Refused):
    """The command exceeds the limits of one transaction: 100 compares, 100 operations, 1 MiB."""


class RecordUnreadable(Refused):
    """A stored record that the command needs cannot be decoded. ``etcdmeta shard status`` lists such records.

    It is also raised if the value of a custom record does not fit the model with which a program reads it, or if a
    change through a model would lose a part of it.
    """


class RecordChanged(Refused):
    """A custom record does not have the required version. ``value`` is its version; 0 if it does not exist."""


class TooManyRecords(Refused):
    """The custom records of the cluster would exceed the limit for their number or their bytes."""


class OldAgentsRunning(Refused):
    """The cluster cannot be upgraded yet, or an agent cannot start, because agents of an older release are running."""


class QueriesUnsupported(Refused):
    """A node cannot answer queries about points: its storage lacks the method, or its release is too old."""


class DeletionUnsupported(Refused):
    """A node cannot delete points: its storage lacks the method, or its release is too old."""


class ConcurrentDeletion(Refused):
    """A deletion covers points whose versions the node has chosen. Write them again, so that they get later ones."""


class StaleRoute(Refused):
    """A gate refuses a ticket: it is for another cluster, epoch or node, or the shard's owners have changed."""


class GateFileLost(Refused):
    """The file of a node's gate is missing or damaged, so the node's shards may be, too."""


class DropNotSeen(Refused):
    """The name belonged to a database or policy whose owners have not seen its drop. The command can be forced."""

    is_passing = False
    """Whether those owners may be about to see it. A store waits for them before it raises this error."""


class ClusterHeld(Refused):
    """After a restore, plans and retention wait until an operator releases the cluster."""


class LeaseHeld(Refused):
    """Another holder has the named lease. ``value`` is its name."""


class ReadOnly(Refused):
    """The cluster was set to read-only."""


# --- The stored cluster is missing, damaged, or not the expected one


class ClusterProblem(EtcdMetaError):
    """The cluster that is stored in etcd is missing, damaged, or not the expected one."""


class NotInitialised(ClusterProblem):
    """There is no cluster with this name yet. The first node that joins creates it, or ``etcdmeta cluster init``."""


class PrefixNotEmpty(ClusterProblem):
    """The place for a new cluster already contains keys, or two clusters' key prefixes overlap."""


class SchemaTooNew(ClusterProblem):
    """A newer version of etcdmeta changed the cluster's schema, and this version cannot read or write it."""


class UnsupportedVersion(ClusterProblem):
    """The other side is not an agent, or does not support this version of the agents' protocol."""


class WrongCluster(ClusterProblem):
    """The agent or the data directory belongs to another cluster."""


class ClusterDestroyed(ClusterProblem):
    """The cluster record or the generation was deleted from etcd. Reads return the last known metadata; writes fail."""


class ClusterRestored(ClusterProblem):
    """etcd was restored from an older backup. Writes fail until ``cluster recover`` or ``accept-restore``."""


# --- etcd or an agent did not answer as needed


class Unavailable(EtcdMetaError):
    """etcd is unreachable, has no quorum or did not answer in time. A write was definitely not committed."""


class NotEtcd(Unavailable):
    """The server at the endpoint does not speak etcd's v3 protocol."""


class NoSpace(Unavailable):
    """etcd's database has reached its size quota and accepts no writes."""


class AgentBehind(Unavailable):
    """The caller has already seen newer metadata than the agent has, and the agent cannot catch up now. Try another."""


class ShardUnavailable(Unavailable):
    """Too few owners of a shard serve it, or answer."""


class ShardDamaged(ShardUnavailable):
    """A node's files of a shard are missing or unreadable, or a row in them has changed."""


class NodeBusy(Unavailable):
    """A database node has as many writes waiting as it can store in time. Send this one again after a pause."""


class TooStale(Unavailable):
    """The local copy of the metadata is too old, or cannot be proven to be current, for what the caller asked."""


class AccessRefused(EtcdMetaError):
    """etcd or an agent refused the caller."""


class Unauthenticated(AccessRefused):
    """The user name, password, token or certificate was not accepted."""


class PermissionDenied(AccessRefused):
    """The user's etcd roles, or the agent's rules, do not allow this."""


class LimitReached(EtcdMetaError):
    """An agent already serves as many clients as it may. Try again later, or try another agent."""


class TooManyStreams(LimitReached):
    """Too many watch streams are open at the agent, in total or from this client."""


class TooManyRequests(LimitReached):
    """The agent is processing too many requests."""


class ConflictPersists(EtcdMetaError):
    """Other writers kept changing the same records until the deadline. The command was definitely not committed."""


class Fenced(EtcdMetaError):
    """The process is no longer the leader of its service, or its node is no longer live.

    The command was definitely not committed, and must not be retried under the same fence.
    """


class CopyCancelled(Fenced):
    """The copy of a shard was cancelled, was replaced by a newer attempt, or its shard group was deleted."""


class OperationIdReused(EtcdMetaError):
    """The operation id was already used for another command."""


class OutcomeUnknown(EtcdMetaError):
    """The command may or may not have been committed. ``store.outcome(error.operation_id)`` finds out later."""

    def __init__(
        self, message: str, *, operation_id: str, value: object = None, rule: str | None = None,
        remedy: str | None = None,
    ) -> None:  # fmt: skip
        super().__init__(message, value=value, rule=rule, remedy=remedy)
        self.operation_id = operation_id


class NotAcknowledged(EtcdMetaError):
    """Some points of a write are not safely stored. Some owners may have them. All other points are acknowledged.

    ``failures`` has pairs of points and the cause of their failure.
    """

    failures: Sequence[tuple[Sequence[Any], EtcdMetaError]] = ()

    @classmethod
    def from_failures(cls, failures: Sequence[tuple[Sequence[Any], EtcdMetaError]], total: int) -> Self:
        """The error for a write of ``total`` points. Its text names the first cause."""
        count, cause = sum(len(points) for points, _ in failures), failures[0][1]
        message = f"{count} of {total} points are not acknowledged: {cause.message}"
        error = cls(message, value=count, rule=cause.rule, remedy=cause.remedy)
        error.failures = failures
        return error

    @property
    def points(self) -> list[Any]:
        """All points that are not acknowledged."""
        return [point for points, _ in self.failures for point in points]

    @property
    def is_retryable(self) -> bool:
        """Whether writing the points again can help. False if all failures are due to the input itself."""
        return not all(isinstance(cause, InvalidInput | NotFound) for _, cause in self.failures)


class DeletionIncomplete(EtcdMetaError):
    """A deletion of points has failed half way, and can be repeated. ``value`` has the ids of the unfinished shards."""


class WaitTimedOut(EtcdMetaError, TimeoutError):
    """The awaited state was not reached before the deadline.

    From a method of a store that commits a command, it means that the command is committed.
    """


class QueryTimedOut(WaitTimedOut):
    """A query about points has not ended within its timeout."""


class StoreClosed(EtcdMetaError):
    """The store was closed. Open a new one."""


class ForkedProcess(StoreClosed):
    """A store was opened before this process was forked. gRPC does not survive that: fork first, or spawn."""


class Defect(EtcdMetaError):
    """A bug in etcdmeta: the code found itself in a state that should be impossible. Please report it."""
