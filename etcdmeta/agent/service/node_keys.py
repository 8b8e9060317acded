"""Leases and ephemeral keys for processes that do not reach etcd: liveness of nodes, and progress of copies.

An agent does not trust its callers, because a certificate for one node must not be enough to act as another:

- A caller proves which node it is with the secret in the node's data directory. A caller without the secret acts for
  the agent's own node: it is a database process on the same machine. If clients have certificates, it must use the
  agent's own.
- A node can renew and revoke the leases that this agent has granted to it, and the lease of its liveness record. That
  one may be from another agent, or from before a restart of this one. All other leases do not exist for the node.
- A node can write its liveness record under such a lease and, while it is live, the progress of its copies.
"""

from __future__ import annotations

import time
from collections.abc import Sequence

from etcdmeta.agent.authorization import find_certificate
from etcdmeta.agent.heartbeat import MAX_TTL_SECONDS, check_not_removed, lease_seconds
from etcdmeta.agent.join import check_secret
from etcdmeta.agent.service.dispatcher import Call
from etcdmeta.agent.service.watchcache import header_to_wire, record_to_wire
from etcdmeta.agent.status import AgentInfo
from etcdmeta.agent.tls import ServerCertificates
from etcdmeta.consensus.base import DelegatingStrategy
from etcdmeta.copies.copy_requests import find_requested_copy
from etcdmeta.errors import Fenced, InvalidInput, NodeIdentityRefused, NodeNotFound, PermissionDenied, TooManyRequests
from etcdmeta.model.entities import Liveness
from etcdmeta.model.names import check_node_address
from etcdmeta.records import keys
from etcdmeta.records.codec import RECORD_TYPES, check_value, decode_record
from etcdmeta.records.keys import RecordKind
from etcdmeta.records.transaction import Compare, CompareTarget, Put, Read, Transaction
from etcdmeta.rpc.pb import agent_pb2 as pb
from etcdmeta.store import MetaStore
from etcdmeta.store.listeners import seconds_until

MAX_LEASE_SECONDS = lease_seconds(MAX_TTL_SECONDS)
MAX_LEASES = 10
"""Leases of one node at a time. It needs one, and gets others if answers are lost."""
MAX_VALUE_BYTES = 4096
"""Size of an ephemeral record. Every cache of the cluster receives it. 500 bytes are usual."""


def is_own_process(call: Call, certificates: ServerCertificates | None) -> bool:
    """Whether the caller may act for the agent's node: it has the agent's certificate, or clients have none."""
    certificate = find_certificate(call.context)
    return certificate is None or (certificates is not None and certificates.is_own(certificate.der))


class NodeKeys:
    """Implements the methods Lease and Advise for one agent."""

    def __init__(self, store: MetaStore, info: AgentInfo, certificates: ServerCertificates | None) -> None:
        """``certificates``: those of the agent. None without TLS."""
        self._store = store
        self._strategy = store.strategy
        self._info = info
        self._certificates = certificates
        self._leases: dict[int, tuple[int, float]] = {}
        """Lease id → id of the node, and the monotonic time at which the lease expires."""

    async def lease(self, call: Call, request: pb.LeaseRequest) -> pb.LeaseResponse:
        """Grants, renews or revokes a lease."""
        self._check_caller(call, request.node)
        return await call.run_in_thread(self._lease, request, call.deadline_within())

    async def advise(self, call: Call, request: pb.AdviseRequest) -> pb.AdviseResponse:
        """Writes an ephemeral record. Raises `Ambiguous` if etcd does not confirm it."""
        self._check_caller(call, request.node)
        return await call.run_in_thread(self._advise, request, call.deadline_within())

    # --- who calls

    def _check_caller(self, call: Call, node: pb.NodeIdentity) -> None:
        """Checks a caller that sends no secret. Raises `PermissionDenied`."""
        if node.secret or is_own_process(call, self._certificates):
            return
        raise PermissionDenied(
            f"{call.client} is not allowed to act for the node of this agent",
            value=call.client,
            rule="a process beside an agent reports the progress of copies with the agent's certificate",
            remedy="connect to the agent of your own node, with the files of its --tls-cert and --tls-key",
        )

    def _identify(self, node: pb.NodeIdentity, deadline: float) -> int:
        """Returns the id of the caller's node. Raises `NodeNotFound` and `NodeIdentityRefused`."""
        node_id = node.node_id if node.secret else self._info.node_id
        if not node_id:
            raise NodeIdentityRefused(
                "the caller and this agent have no node",
                rule="leases and ephemeral keys belong to a node that has joined",
                remedy="connect to the agent of your own node",
            )
        snapshot = self._store.latest()
        if snapshot.find_node(node_id) is None:  # it may have joined through another agent
            snapshot = self._store.read_consistent(seconds_until(deadline))
        record = snapshot.find_node(node_id)
        if record is None:
            raise NodeNotFound(f"there is no node {node_id}", value=node_id)
        if node.secret:
            check_secret(record, node.secret)
        check_not_removed(snapshot, node_id)
        return node_id

    # --- leases

    def _lease(self, request: pb.LeaseRequest, deadline: float) -> pb.LeaseResponse:
        strategy = self._strategy
        if isinstance(strategy, DelegatingStrategy):
            response: pb.LeaseResponse = strategy.call("Lease", request, deadline=deadline)
            return response
        node_id = self._identify(request.node, deadline)
        match request.WhichOneof("what"):
            case "grant":
                lease_id, ttl = self._grant(node_id, request.grant, deadline), request.grant
            case "keep_alive":
                lease_id, ttl = request.keep_alive, 0
                if self._is_granted(lease_id, node_id, deadline):
                    ttl = strategy.keep_alive(lease_id, deadline=deadline)
                    self._leases[lease_id] = node_id, time.monotonic() + ttl
            case "revoke":
                lease_id, ttl = request.revoke, 0
                if self._is_granted(lease_id, node_id, deadline):
                    strategy.revoke_lease(lease_id, deadline=deadline)
                    self._leases.pop(lease_id, None)
            case _:
                raise InvalidInput(
                    "empty Lease request", rule="a Lease request has one of grant, keep_alive and revoke"
                )
        return pb.LeaseResponse(id=lease_id, ttl=ttl)

    def _grant(self, node_id: int, seconds: int, deadline: float) -> int:
        if not 0 < seconds <= MAX_LEASE_SECONDS:
            raise InvalidInput(
                f"invalid duration of a lease: {seconds} s",
                value=seconds,
                rule=f"a lease lasts 1 to {MAX_LEASE_SECONDS} s",
            )
        now = time.monotonic()
        leases = self._leases.copy()  # other threads change it
        for lease_id, (_, expires_at) in leases.items():
            if expires_at <= now:
                self._leases.pop(lease_id, None)
        if sum(owner == node_id and expires_at > now for owner, expires_at in leases.values()) >= MAX_LEASES:
            raise TooManyRequests(
                f"node {node_id} already has {MAX_LEASES} leases",
                value=MAX_LEASES,
                rule="a node needs one lease",
                remedy="wait until the others have expired",
            )
        lease_id = self._strategy.grant_lease(seconds, deadline=deadline)
        self._leases[lease_id] = node_id, now + seconds
        return lease_id

    def _is_granted(self, lease_id: int, node_id: int, deadline: float) -> bool:
        """Whether a lease belongs to a node: this agent remembers it, or the node's liveness record has it."""
        entry = self._leases.get(lease_id)
        if entry is not None:
            return entry[0] == node_id
        stored = self._strategy.read(self._store.keyspace.absolute(keys.liveness(node_id)), deadline=deadline).kvs
        return lease_id != 0 and any(kv.lease == lease_id for kv in stored)

    # --- ephemeral keys

    def _advise(self, request: pb.AdviseRequest, deadline: float) -> pb.AdviseResponse:
        strategy = self._strategy
        if isinstance(strategy, DelegatingStrategy):
            response: pb.AdviseResponse = strategy.call("Advise", request, deadline=deadline, repeatable=False)
            return response
        node_id = self._identify(request.node, deadline)
        if len(request.writes) != 1 or request.writes[0].type != pb.Event.PUT:
            raise InvalidInput("an Advise request without a record", rule="an Advise request puts one ephemeral record")
        record = request.writes[0].kv
        compares = (*map(self._parse_compare, request.compares), *self._check_record(record, node_id, deadline))
        txn = Transaction(compares, (Put(record.key, record.value, record.lease),), (Read(record.key),))
        result = strategy.transact(txn, deadline=deadline)
        reads = [pb.AdviseResponse.Found(kvs=map(record_to_wire, kvs)) for kvs in result.reads]
        return pb.AdviseResponse(succeeded=result.succeeded, header=header_to_wire(result.header), reads=reads)

    def _check_record(self, record: pb.Record, node_id: int, deadline: float) -> Sequence[Compare]:
        """Checks that a node may write a record now. Returns what must still be true when it is written.

        Raises `PermissionDenied`, `InvalidInput`, `InvalidAddress`, and `Fenced` if the node is not live.
        """
        keyspace, snapshot = self._store.keyspace, self._store.latest()
        key = keyspace.relative(record.key)
        kind, ids = keys.parse_key(key)
        if record.key != keyspace.absolute(key) or not keys.is_ephemeral(key) or ids[-1:] != (node_id,):
            raise PermissionDenied(
                f"node {node_id} is not allowed to write {record.key!r}",
                value=record.key,
                rule="through an agent, a node writes its own keys below state/live/ and state/progress/",
                remedy="send a command with Execute",
            )
        _check_value(kind, ids, record.value)
        if kind is RecordKind.LIVENESS:
            if self._is_granted(record.lease, node_id, deadline):
                return ()
            raise Fenced(f"node {node_id} does not have the lease {record.lease:x}", remedy="request another lease")
        row = snapshot.tables.liveness.get(node_id)
        if row is None:
            raise Fenced(f"node {node_id} is not live, so it cannot report progress", remedy="start the node's agent")
        if record.lease:
            raise InvalidInput("a progress record with a lease", rule="progress is stored until the copy ends")
        copy = find_requested_copy(snapshot, node_id, int(ids[2]))
        if copy is None or (copy.group.database_id, copy.group.policy_id) != ids[:2]:
            # No key has this revision. The failed compare tells the node to check whether the copy was cancelled.
            return (Compare.create_revision(record.key, -1),)
        return (Compare.create_revision(keyspace.absolute(keys.liveness(node_id)), row[2]),)

    def _parse_compare(self, compare: pb.Compare) -> Compare:
        if not compare.key.startswith(self._store.keyspace.state_range[0]):
            raise PermissionDenied(
                f"Advise does not allow comparing {compare.key!r}",
                value=compare.key,
                rule="Advise compares keys of the cluster below state/",
            )
        try:
            target = CompareTarget[pb.Compare.Counter.Name(compare.counter)]
        except ValueError:
            raise InvalidInput(
                f"unknown counter {compare.counter} in a compare",
                value=compare.counter,
                rule="the counters are CREATE, MOD and VERSION",
            ) from None
        return Compare(compare.key, target, compare.number)


def _check_value(kind: RecordKind, ids: Sequence[int | str], value: bytes) -> None:
    """Raises `InvalidInput` if a value is not a valid record of its kind, and `InvalidAddress`."""
    try:
        check_value(kind, value)
        record = decode_record(RECORD_TYPES[kind], (value, 0, 0), ids)
    except ValueError as error:
        raise InvalidInput(
            f"invalid {kind} record: {error}", rule="an ephemeral record has the form in records.proto"
        ) from None
    if len(value) > MAX_VALUE_BYTES:
        raise InvalidInput(
            f"the {kind} record is too large: {len(value)} bytes",
            value=len(value),
            rule=f"an ephemeral record has at most {MAX_VALUE_BYTES} bytes",
        )
    if isinstance(record, Liveness):
        for address in filter(None, (record.host, record.agent_address)):
            check_node_address(address)  # other agents connect to it
