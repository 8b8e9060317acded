"""The unary methods of the agent's service: commands and reads for processes that do not reach etcd themselves."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress

from etcdmeta.agent.join import join_node, leave_node
from etcdmeta.agent.service.dispatcher import Call
from etcdmeta.agent.service.watchcache import FreshnessCheck, WatchCache, header_to_wire, record_to_wire
from etcdmeta.agent.status import AgentInfo
from etcdmeta.commands.base import Command
from etcdmeta.errors import (
    ClusterRestored,
    CommandTooLarge,
    EtcdMetaError,
    InvalidInput,
    PermissionDenied,
    UnreadableRequest,
)
from etcdmeta.model.tables import GenerationRecord
from etcdmeta.records import keys
from etcdmeta.report.etcd_alarms import read_alarms
from etcdmeta.rpc.commands import command_from_wire
from etcdmeta.rpc.pb import agent_pb2 as pb
from etcdmeta.rpc.position import decode_position, encode_position
from etcdmeta.store import Fence, MetaStore
from etcdmeta.store.agent_committer import outcome_to_wire
from etcdmeta.store.leases import DEFAULT_LEASE_SECONDS, release_lease
from etcdmeta.store.operations import Operation, operation_time

MAX_OPERATIONS = 100
"""Operations in one Execute. etcd allows 100 operations in a transaction, and each of ours writes a ledger entry
(invariant I5, schemas/README.md)."""
_MAX_ACTOR_LENGTH = 200
MAX_READ_KEYS = 10_000
MAX_READ_BYTES = 3 * 2**20
"""Size of one response, because gRPC clients accept 4 MiB by default. A single record may be larger."""
_ALARM_SECONDS = 2.0
_SECRET_RANGE = (b"secret/", b"secret0")


class UnaryMethods:
    """Implements the unary methods for one agent.

    Callers may repeat any Execute: the store looks up the operation id in the ledger before it does anything.
    """

    def __init__(
        self, store: MetaStore, watch_cache: WatchCache, freshness_check: FreshnessCheck, info: AgentInfo
    ) -> None:
        self._store = store
        self._strategy = store.strategy
        self._keyspace = store.keyspace
        self._watch_cache = watch_cache
        self._freshness_check = freshness_check
        self._info = info

    # --- commands and the ledger

    async def execute(self, call: Call, request: pb.ExecuteRequest) -> pb.ExecuteResponse:
        """Commits the commands in one transaction. Raises `AgentBehind` and the errors of `StoreInternals.submit`."""
        claimed = request.actor
        if len(claimed) > _MAX_ACTOR_LENGTH or not claimed.isprintable():
            raise InvalidInput(
                "invalid actor",
                value=claimed[:_MAX_ACTOR_LENGTH],
                rule=f"an actor has at most {_MAX_ACTOR_LENGTH} characters, all of them printable",
                remedy="use a shorter name without control characters",
            )
        actor, now = (claimed or "unknown") + call.actor_suffix, self._store.internal.clock.now()
        _check_operations(request.operations)
        operations = [
            Operation(
                operation.id,
                command_from_wire(operation.command),
                actor,
                now,
                external=True,
                is_first_submission=request.once,
                fence=_parse_fence(operation),
            )
            for operation in request.operations
        ]
        await self._wait_until_covered(call, request.position, [operation.command for operation in operations])
        outcomes = await call.run_in_thread(self._store.internal.submit, operations, timeout=call.remaining_seconds())
        snapshot = self._watch_cache.log.snapshot  # has the outcomes: the store publishes it before submit returns
        assert snapshot is not None
        return pb.ExecuteResponse(
            outcomes=[outcome_to_wire(outcome) for outcome in outcomes],
            position=encode_position(snapshot.position),
            generation=snapshot.generation,
        )

    async def conclude(self, call: Call, request: pb.ConcludeRequest) -> pb.ConcludeResponse:
        """Returns the outcome of an operation. Raises `OutcomeUnknown`."""
        outcome = await call.run_in_thread(self._store.outcome, request.operation_id, timeout=call.remaining_seconds())
        return pb.ConcludeResponse(outcome=None if outcome is None else outcome_to_wire(outcome))

    async def verify_password(self, call: Call, request: pb.VerifyPasswordRequest) -> pb.VerifyPasswordResponse:
        correct = await call.run_in_thread(
            self._store.verify_password, request.user, request.password, timeout=call.remaining_seconds()
        )
        return pb.VerifyPasswordResponse(correct=correct)

    async def prune_ledger(self, call: Call, _: pb.PruneLedgerRequest) -> pb.PruneLedgerResponse:
        pruned = await call.run_in_thread(self._store.prune_ledger, timeout=call.remaining_seconds())
        return pb.PruneLedgerResponse(
            forgotten=pruned.forgotten, unreadable=pruned.unreadable, unreadable_count=pruned.unreadable_count
        )

    async def _wait_until_covered(self, call: Call, position: bytes, commands: list[Command]) -> None:
        """Waits until the agent's snapshot contains everything the caller has seen.

        If the caller has seen another history of etcd, only commands that repair this are allowed.
        """
        caller_position = decode_position(position)
        coverage = await self._freshness_check.wait_until_covered(caller_position, call.deadline_within())
        if caller_position is None or coverage.caller_revision is not None or not caller_position.epoch:
            return
        if all(command.ALLOWED_WHEN_READ_ONLY for command in commands):
            return
        raise ClusterRestored(
            "the caller has seen data that this agent's etcd does not have: etcd was restored",
            value=caller_position.revision,
            rule="after a restore of etcd, a process that has seen the lost data must not write",
            remedy="read the metadata again; if the restore is not accepted yet, see `etcdmeta help recovery`",
        )

    # --- named leases

    async def acquire_lease(self, call: Call, request: pb.AcquireLeaseRequest) -> pb.AcquireLeaseResponse:
        ttl = request.ttl or DEFAULT_LEASE_SECONDS
        lease = await call.run_in_thread(
            self._store.acquire_lease, request.name, request.holder, ttl=ttl, timeout=call.remaining_seconds()
        )
        fence = pb.Fence(key=lease.fence.key, create_revision=lease.token, what=lease.fence.description)
        return pb.AcquireLeaseResponse(ttl=lease.ttl, token=lease.token, fence=fence)

    async def release_lease(self, call: Call, request: pb.ReleaseLeaseRequest) -> pb.ReleaseLeaseResponse:
        await call.run_in_thread(
            release_lease, self._strategy, self._keyspace, request.name, request.token, call.deadline_within()
        )
        return pb.ReleaseLeaseResponse()

    # --- nodes

    async def join(self, call: Call, request: pb.JoinRequest) -> pb.JoinResponse:
        """Adds a node to the cluster, or recognizes one that was a member before. See `join_node`."""
        response = await call.run_in_thread(
            join_node, self._store, request, via=call.actor_suffix, timeout=call.remaining_seconds()
        )
        response.agents[:] = dict.fromkeys(filter(None, (self._info.address, *response.agents)))
        return response

    async def leave(self, call: Call, request: pb.LeaveRequest) -> pb.LeaveResponse:
        """Removes a node that owns no shards. See `leave_node`."""
        return await call.run_in_thread(
            leave_node, self._store, request, via=call.actor_suffix, timeout=call.remaining_seconds()
        )

    # --- reading

    async def status(self, call: Call, request: pb.StatusRequest) -> pb.StatusResponse:
        status, snapshot = self._info.status(), self._watch_cache.log.snapshot
        if snapshot is not None:
            status.position = encode_position(snapshot.position)
            status.quarantined = len(snapshot.unreadable)
        if request.ask_etcd and status.freshness.live:
            # The rest of the status must reach the caller even if etcd has stopped answering just now.
            with suppress(EtcdMetaError):
                seconds = min(_ALARM_SECONDS, call.remaining_seconds() / 2)
                status.etcd_alarms.extend(await call.run_in_thread(read_alarms, self._store, seconds))
        return status

    async def read(self, call: Call, request: pb.ReadRequest) -> pb.ReadResponse:
        """Reads all keys of the cluster except the hashes of passwords.

        Raises `Compacted`, `FutureRevision`, `PermissionDenied`, and the errors of `Strategy`.
        """
        key, range_end = request.key, request.range_end
        prefix, end = self._keyspace.prefix, range_end or key + b"\0"
        secrets_start, secrets_end = map(self._keyspace.absolute, _SECRET_RANGE)
        is_inside = key.startswith(prefix) and key < end <= keys.prefix_end(prefix)
        if not is_inside or (key < secrets_end and end > secrets_start):
            raise PermissionDenied(
                f"agents do not allow reading {_printable(key)}"
                + (f" to {_printable(range_end)}" if range_end else ""),
                value=key,
                rule=f"Read is limited to keys below {prefix.decode()}, except secret/",
            )
        if request.revision < 0 or request.limit < 0:
            raise InvalidInput(
                "negative revision or limit", rule="revision 0 reads the current data, limit 0 reads as much as fits"
            )
        if key == self._keyspace.absolute(keys.GENERATION) and not range_end:
            if not request.revision:
                # A consistent read notices if etcd was restored. Otherwise a client could take the generation of the
                # restored etcd for one that this agent's older data contains.
                snapshot = await call.run_in_thread(self._store.read_consistent, call.remaining_seconds())
                return self._generation_to_wire(snapshot.generation_record, snapshot.revision)
            response = self._read_generation_from_log(request.revision)
            if response is not None:
                return response
        result = await call.run_in_thread(
            self._strategy.read,
            key,
            deadline=call.deadline_within(),
            range_end=range_end or None,
            revision=request.revision,
            limit=min(request.limit or MAX_READ_KEYS, MAX_READ_KEYS),
            keys_only=request.keys_only,
        )
        response = pb.ReadResponse(header=header_to_wire(result.header), more=result.more, range_size=result.range_size)
        response.header.raft_term = result.raft_term
        size = 0
        for kv in result.kvs:
            size += len(kv.key) + len(kv.value)
            if size > MAX_READ_BYTES and response.kvs:
                response.more = True
                break
            response.kvs.append(record_to_wire(kv))
        return response

    def _read_generation_from_log(self, revision: int) -> pb.ReadResponse | None:
        """Answers a read of the generation record at a recent revision from memory.

        Clients need this record to verify, when they reconnect, that their data belongs to the same history. This way
        it works even while the agent cannot reach etcd.
        """
        log = self._watch_cache.log
        offset = log.offset_at(revision)
        if log.snapshot is None or revision > log.snapshot.revision or offset is None:
            return None
        return self._generation_to_wire(log.entry(offset).generation_record, log.snapshot.revision)

    def _generation_to_wire(self, generation: GenerationRecord | None, revision: int) -> pb.ReadResponse:
        response = pb.ReadResponse(header=pb.Header(cluster_id=1, member_id=1, revision=revision, raft_term=1))
        if generation is not None:
            response.kvs.add(
                key=self._keyspace.absolute(keys.GENERATION),
                value=generation.value,
                create_revision=generation.create_revision,
                mod_revision=generation.mod_revision,
                version=generation.version,
            )
        return response


def _parse_fence(operation: pb.Operation) -> Fence | None:
    """The caller may name any key, because a fence reveals nothing but whether the key still exists unchanged."""
    if not operation.HasField("fence"):
        return None
    fence = operation.fence
    return Fence(fence.key, fence.create_revision, fence.what[:_MAX_ACTOR_LENGTH])


def _check_operations(operations: Sequence[pb.Operation]) -> None:
    if not operations:
        raise UnreadableRequest("Execute without operations", rule="an Execute has at least one operation")
    if len(operations) > MAX_OPERATIONS:
        raise CommandTooLarge(
            f"too many operations in one Execute: {len(operations)}",
            value=len(operations),
            rule=f"one transaction has at most {MAX_OPERATIONS}",
            remedy="send fewer at once",
        )
    for operation in operations:
        operation_time(operation.id)  # raises for an invalid id
    if len({operation.id for operation in operations}) < len(operations):
        raise InvalidInput("two operations have the same id", rule="each operation has an id of its own")


def _printable(key: bytes) -> str:
    return repr(key.decode("ascii", "backslashreplace"))
