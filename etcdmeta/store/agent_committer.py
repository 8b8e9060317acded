"""Commits operations through agents, for stores that do not connect to etcd themselves.

The store sends commands with their operation ids to an agent, which prepares and commits them. If an answer is lost or
an agent stops, the store sends the same ids to the next agent. The ledger makes sure that each operation is committed
only once, whichever agent handles it.

The first message is marked ``once``: the agent need not look into the ledger first, and a command that changes nothing
leaves no entry there. Later messages are not marked, so the agent checks the ledger. If it then refuses the command,
no earlier message can be committed any more.

An agent may itself be connected to other agents. A call that it forwards is sent to each of them only once, within the
caller's deadline, because the caller repeats it.
"""

from __future__ import annotations

import json
import random
import threading
import time
from collections.abc import Sequence

from etcdmeta.commands.base import PreparedTransaction
from etcdmeta.consensus.base import Ambiguous, DelegatingStrategy
from etcdmeta.consensus.interrupts import uninterrupted
from etcdmeta.consensus.leased_key import Fence
from etcdmeta.errors import (
    CommandTooLarge,
    ConflictPersists,
    DeadlineInvalid,
    Defect,
    EtcdMetaError,
    Fenced,
    InvalidInput,
    LimitReached,
    MessageTooLarge,
    NotFound,
    OperationIdInvalid,
    OperationIdReused,
    OutcomeUnknown,
    ReadOnly,
    Refused,
    StoreClosed,
    Unavailable,
    UnknownCommand,
    UnreadableRequest,
    WaitTimedOut,
)
from etcdmeta.model.backoff import backoff_delay
from etcdmeta.model.snapshot import Snapshot
from etcdmeta.records.keys import Keyspace
from etcdmeta.rpc.commands import command_to_wire
from etcdmeta.rpc.forwarding import current_forwarded_call
from etcdmeta.rpc.pb import agent_pb2 as pb
from etcdmeta.rpc.position import encode_position
from etcdmeta.store.commit_thread import LEDGER_RETENTION_NS
from etcdmeta.store.committer import TEMPORARY_PROBLEMS, not_visible, preview_operation
from etcdmeta.store.ledger import PruneResult, to_valid_utf8
from etcdmeta.store.local_cache import LocalCache
from etcdmeta.store.operations import Clock, Operation, Outcome, describe_commands, operation_time
from etcdmeta.store.outcome_resolver import RESOLUTION_GRACE_SECONDS

CALL_TIME_SHARE = 0.6
"""Part of the remaining time that one call may take if there are other agents, in case this one does not answer."""
MIN_RETRY_SECONDS = 0.5
"""With less time left, a refused command is not sent again: a late answer would make a certain outcome unknown."""
MAX_SENT_ACTOR_LENGTH = 200
"""Agents refuse a longer author. They add how they know the caller."""

_NOT_COMMITTED = (Unavailable, LimitReached, ConflictPersists)
"""With these errors the agent certainly committed nothing. Another agent may be able to."""
_CONCLUSIVE = (InvalidInput, NotFound, Refused, OperationIdReused, Fenced)
"""Refusals that an agent gives only after it has ruled out that an earlier message was committed."""
_INVALID_CALLS = (UnreadableRequest, UnknownCommand, MessageTooLarge, DeadlineInvalid)
"""Subclasses of `_CONCLUSIVE` that an agent raises without looking into the ledger."""
_INCONCLUSIVE = (*_INVALID_CALLS, CommandTooLarge, OperationIdInvalid, ReadOnly)
"""After these subclasses of `_CONCLUSIVE`, a message that is still on its way can be committed."""


class AgentCommitter:
    """The `etcdmeta.store.committer.Committer` that sends commands to agents. Thread-safe."""

    def __init__(self, agents: DelegatingStrategy, keyspace: Keyspace, cache: LocalCache, clock: Clock) -> None:
        self._agents = agents
        self._keyspace = keyspace
        self._cache = cache
        self._clock = clock
        self._closing = threading.Event()

    @uninterrupted
    def commit(self, operations: Sequence[Operation], deadline: float) -> tuple[Outcome, ...]:
        """Commit operations in one transaction. Returns when the local cache shows them.

        Raises the errors of the agent's store. `Unavailable` means: not committed. `OutcomeUnknown`: an answer was lost
        and no agent could clarify it in time. `WaitTimedOut`: committed, but not in the local cache in time.
        """
        if self._closing.is_set():
            raise StoreClosed("the store was closed")
        request = pb.ExecuteRequest(
            cluster=self._keyspace.cluster,
            operations=[_operation_to_wire(operation) for operation in operations],
            position=encode_position(self._cache.snapshot().position),
            actor=to_valid_utf8(operations[0].actor)[:MAX_SENT_ACTOR_LENGTH],
            once=not any(operation.repeatable for operation in operations),
        )
        command_names = describe_commands(operations)
        try:
            response = self._send(request, command_names, deadline)
        except EtcdMetaError as problem:
            if request.once or not isinstance(problem, (*TEMPORARY_PROBLEMS, *_INVALID_CALLS)):
                raise
            raise _unknown_outcome(request, command_names, problem) from problem
        outcomes = tuple(map(outcome_from_wire, response.outcomes))
        if not outcomes:
            raise Unavailable(f"the agent's answer to {command_names!r} has no outcomes")
        self._wait_until_visible(outcomes, command_names, deadline)
        return outcomes

    def preview(self, operation: Operation, snapshot: Snapshot, deadline: float) -> PreparedTransaction:
        return preview_operation(operation, snapshot, self._agents, self._keyspace, self._clock.now(), deadline)

    def outcome(self, operation_id: str, deadline: float) -> Outcome | None:
        request = pb.ConcludeRequest(cluster=self._keyspace.cluster, operation_id=operation_id)
        response = self._agents.call("Conclude", request, deadline=deadline)
        return outcome_from_wire(response.outcome) if response.HasField("outcome") else None

    def verify_password(self, name: str, password: str, deadline: float) -> bool:
        request = pb.VerifyPasswordRequest(cluster=self._keyspace.cluster, user=name, password=password)
        return bool(self._agents.call("VerifyPassword", request, deadline=deadline).correct)

    def prune(
        self,
        actor: str,  # noqa: ARG002
        deadline: float,
        fence: Fence | None = None,  # noqa: ARG002
        now: int | None = None,  # noqa: ARG002
    ) -> PruneResult:
        """Let an agent prune the ledger, as itself and by its own clock.

        ``fence`` and ``now`` are for services, and those run only on agents that are connected to etcd.
        """
        request = pb.PruneLedgerRequest(cluster=self._keyspace.cluster)
        response = self._agents.call("PruneLedger", request, deadline=deadline)
        return PruneResult(response.forgotten, tuple(response.unreadable), response.unreadable_count)

    def close(self) -> None:
        self._closing.set()

    def _send(self, request: pb.ExecuteRequest, command_names: str, deadline: float) -> pb.ExecuteResponse:
        """Send a request to one agent after the other until one gives a certain answer.

        The order of the agents is fixed for each round. If it were looked up for each call, a whole round could go to
        one agent while the others are backing off, and a call in a circle of agents would multiply.
        """
        is_forwarding = current_forwarded_call() is not None
        has_other_agents = len(self._agents.endpoints) > 1
        lost: BaseException | None = None
        """Why the answer to an earlier call is not known."""
        failure: EtcdMetaError | None = None
        """Why the last call has certainly committed nothing."""
        rounds = 0
        round_: list[str] = []
        while not self._closing.is_set():
            # A certain answer is worth a short delay. But when forwarding, the caller does not wait any longer.
            end = deadline if lost is None or is_forwarding else deadline + RESOLUTION_GRACE_SECONDS
            remaining = end - time.monotonic()
            if remaining <= 0:
                break
            endpoint, *round_ = round_ or self._agents.preferred_endpoints()
            try:
                timeout = remaining * CALL_TIME_SHARE if has_other_agents else remaining
                response: pb.ExecuteResponse = self._agents.call(
                    "Execute", request, deadline=time.monotonic() + timeout, endpoint=endpoint, repeatable=False
                )
                return response
            except Ambiguous as error:
                lost = error
            except OutcomeUnknown as error:
                if self._is_older_than_ledger(error.operation_id):
                    raise
                lost = error
            except WaitTimedOut as error:  # the agent's cache was late, either before its commit or after it
                lost = error
            except _NOT_COMMITTED as error:
                failure = error
            except EtcdMetaError as error:
                if lost is None or (isinstance(error, _CONCLUSIVE) and not isinstance(error, _INCONCLUSIVE)):
                    raise
                raise _unknown_outcome(request, command_names, error) from error
            request.once = request.once and lost is None
            if not round_:
                if is_forwarding:
                    break
                rounds += 1
                delay = backoff_delay(rounds, random.random(), first=0.02, maximum=0.5)
                if lost is None and time.monotonic() + delay + MIN_RETRY_SECONDS > end:
                    break
                self._closing.wait(min(delay, max(0.0, end - time.monotonic())))
        if lost is not None:
            raise _unknown_outcome(request, command_names, lost) from lost
        if self._closing.is_set():
            raise StoreClosed("the store was closed")
        if failure is None:
            failure = Unavailable(
                f"there was no time left to send {command_names!r} to an agent",
                rule="the deadline had passed",
                remedy="use a longer timeout (--timeout)",
            )
        # When forwarding, the committer that sent the original call adds that nothing was changed.
        raise failure if is_forwarding else _not_committed(failure)

    def _is_older_than_ledger(self, operation_id: str) -> bool:
        """Whether an operation id is so old that no agent can find out any more what became of it."""
        cluster = self._cache.snapshot().cluster if self._cache.has_snapshot else None
        lost_at = cluster.ledger_lost_at if cluster else 0
        return operation_time(operation_id) < max(lost_at, self._clock.now() - LEDGER_RETENTION_NS)

    def _wait_until_visible(self, outcomes: Sequence[Outcome], command_names: str, deadline: float) -> None:
        """Wait until the local cache has the commit, so that callers can read their own writes."""
        last = outcomes[-1]
        if any(outcome.changed for outcome in outcomes):
            is_visible = self._cache.waiters.wait(last.revision, deadline)
        else:
            # Without a commit, the revision is that of the agent's snapshot. Perhaps it changed none of our records, so
            # that our cache never gets to it. The same generation will do.
            is_visible = self._cache.wait_for_known_change(lambda: self._has_reached(last), deadline)
        if not is_visible:
            raise not_visible(command_names, last.operation_id, last.revision)

    def _has_reached(self, outcome: Outcome) -> bool:
        snapshot = self._cache.snapshot()
        generation = outcome.generation
        return snapshot.revision >= outcome.revision or (generation is not None and snapshot.generation >= generation)


def _not_committed(failure: EtcdMetaError) -> EtcdMetaError:
    """The error for a command that certainly was not committed. An `Unavailable` needs to say so."""
    if type(failure) is not Unavailable:
        return failure
    return Unavailable(
        f"{failure.message}: nothing was changed",
        value=failure.value,
        rule=failure.rule,
        remedy=failure.remedy or "try again later, and look at `etcdmeta agent status`",
    )


def _unknown_outcome(request: pb.ExecuteRequest, command_names: str, problem: BaseException) -> OutcomeUnknown:
    operation_id = request.operations[0].id
    reason = str(problem) or type(problem).__name__
    return OutcomeUnknown(
        f"it is not known whether {command_names!r} was committed: no agent gave a certain answer ({reason})",
        operation_id=operation_id,
        value=operation_id,
        rule="it may have been committed, or may still be",
        remedy=f"ask again with store.outcome({operation_id!r}) or `etcdmeta history --operation {operation_id}`",
    )


# --- Conversion to and from the messages of agents.


def _operation_to_wire(operation: Operation) -> pb.Operation:
    message = pb.Operation(id=operation.id, command=command_to_wire(operation.command))
    if operation.fence is not None:
        fence = operation.fence
        message.fence.CopyFrom(
            pb.Fence(key=fence.key, create_revision=fence.create_revision, what=to_valid_utf8(fence.description))
        )
    return message


def outcome_to_wire(outcome: Outcome) -> pb.Outcome:
    message = pb.Outcome(
        operation_id=outcome.operation_id,
        revision=outcome.revision,
        changed=outcome.changed,
        more=outcome.more,
        result=json.dumps(dict(outcome.result)),  # a `google.protobuf.Struct` would lose integers above 2^53
        summary=to_valid_utf8(outcome.summary),
        notices=[to_valid_utf8(notice) for notice in outcome.notices],
    )
    if outcome.generation is not None:
        message.generation = outcome.generation
    return message


def outcome_from_wire(message: pb.Outcome) -> Outcome:
    """Raises `Defect` if the result is not a JSON object."""
    try:
        result = json.loads(message.result) if message.result else {}
    except ValueError:
        result = None
    if not isinstance(result, dict):
        raise Defect(f"an agent returned an invalid result for operation {message.operation_id}: not a JSON object")
    return Outcome(
        operation_id=message.operation_id,
        generation=message.generation if message.HasField("generation") else None,
        revision=message.revision,
        changed=message.changed,
        result=result,
        summary=message.summary,
        more=message.more,
        notices=tuple(message.notices),
    )
