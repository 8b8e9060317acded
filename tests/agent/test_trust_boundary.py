"""Attacks on an agent by clients with a certificate that gives them few rights, or none."""

from __future__ import annotations

import math
import secrets
import time
from collections.abc import Iterator
from contextlib import ExitStack
from typing import TYPE_CHECKING, Any

import grpc
import pytest
from grpc_health.v1 import health_pb2, health_pb2_grpc
from grpc_reflection.v1alpha import reflection_pb2, reflection_pb2_grpc

from etcdmeta.agent import Limits
from etcdmeta.agent.authorization import CertificateAuthorizer, Rules
from etcdmeta.agent.datadir import SECRET_BYTES
from etcdmeta.agent.service.node_keys import MAX_LEASE_SECONDS, MAX_LEASES
from etcdmeta.agent.tls import ServerCertificates
from etcdmeta.copies.copy_progress import ProgressReporter
from etcdmeta.copies.copy_requests import find_requested_copy
from etcdmeta.errors import (
    Fenced,
    InvalidAddress,
    InvalidInput,
    NodeIdentityRefused,
    NodeNotFound,
    NodeRemoved,
    PermissionDenied,
    TooManyRequests,
    TooManyStreams,
)
from etcdmeta.model.entities import Liveness
from etcdmeta.records import keys
from etcdmeta.records.codec import encode_record
from etcdmeta.records.transaction import Put, Transaction
from etcdmeta.rpc.errors import AMBIGUOUS_REASON
from etcdmeta.rpc.pb import agent_pb2 as pb
from etcdmeta.rpc.pb import agent_pb2_grpc
from etcdmeta.store import MetaStore, SystemClock, new_operation_id
from tests.agent.certs import Authority, client_credentials, write
from tests.agent.client import SECONDS, expect_error, info_of, wait_until
from tests.sizes import soak

if TYPE_CHECKING:
    from pathlib import Path

    from tests.agent.conftest import Agents


class SecureAgent:
    """An agent with mutual TLS. Every certificate may read; those of nodes and of the agent may join."""

    def __init__(self, agents: Agents, authority: Authority, directory: Path, stack: ExitStack) -> None:
        tls = self.tls = write(directory, authority.server(), authority.pem)
        authorizer = CertificateAuthorizer(Rules.parse(join=["*.db.example", "localhost"]), tls)
        agents.add(authorise=authorizer, certificates=ServerCertificates(tls))
        self.serving = agents.served[-1]
        self._authority = authority
        self._stack = stack

    def connect(self, name: str) -> grpc.Channel:
        """A new connection with a new certificate for this name."""
        credentials = client_credentials(self._authority.pem, self._authority.client(name))
        options = (("grpc.use_local_subchannel_pool", 1),)
        return self._stack.enter_context(grpc.secure_channel(self.serving.address, credentials, options))


@pytest.fixture
def agent(agents: Agents, tmp_path: Path) -> Iterator[SecureAgent]:
    with ExitStack() as stack:
        yield SecureAgent(agents, Authority(), tmp_path, stack)


# --- leases and ephemeral keys


class Node:
    """A node that uses the agent to hold its lease."""

    def __init__(self, agent: SecureAgent, name: str) -> None:
        self.stub = agent_pb2_grpc.MetadataStub(agent.connect(name))
        self.keyspace = agent.serving.store.keyspace
        self.identity = pb.NodeIdentity(secret=secrets.token_bytes(SECRET_BYTES))
        request = pb.JoinRequest(host=f"{name}:8088", secret=self.identity.secret, operation_id=new_operation_id())
        self.id = self.identity.node_id = self.stub.Join(request, timeout=SECONDS).node_id

    def lease(self, **what: Any) -> pb.LeaseResponse:
        return self.stub.Lease(pb.LeaseRequest(**{"node": self.identity, **what}), timeout=SECONDS)

    def put(self, key: bytes, value: bytes, lease: int = 0, *compares: pb.Compare, **more: Any) -> pb.AdviseResponse:
        record = pb.Record(key=self.keyspace.absolute(key), value=value, lease=lease)
        request = pb.AdviseRequest(writes=[pb.Event(kv=record)], compares=compares, **{"node": self.identity, **more})
        return self.stub.Advise(request, timeout=SECONDS)

    def become_live(self) -> int:
        """Returns the id of the lease."""
        lease: int = self.lease(grant=60).id
        assert self.put(keys.liveness(self.id), liveness(self.id), lease).succeeded
        return lease


def liveness(node_id: int, **fields: Any) -> bytes:
    return encode_record(Liveness(node_id=node_id, instance=1, since=1, **fields))


@pytest.fixture
def nodes(agent: SecureAgent) -> tuple[Node, Node]:
    return Node(agent, "node-1.db.example"), Node(agent, "node-2.db.example")


NO_IDENTITY = {"node": None}


@pytest.mark.parametrize("identity", [soak({}), NO_IDENTITY], ids=["as a node", "without identity"])
def test_a_client_cannot_use_leases_of_others(
    agent: SecureAgent, agents: Agents, nodes: tuple[Node, Node], identity: dict[str, Any]
) -> None:
    attacker, victim = nodes
    of_victim = victim.become_live()
    of_application = agents.links[0].grant_lease(60, deadline=math.inf)
    agents.links[0].transact(Transaction((), (Put(b"/other/key", b"", of_application),)), deadline=math.inf)
    for lease in (of_victim, of_application):
        for what in ("revoke", "keep_alive"):
            if identity == NO_IDENTITY:
                error, _ = expect_error(lambda: attacker.lease(**{what: lease}, **identity))  # noqa: B023
                assert isinstance(error, PermissionDenied)
            else:
                assert attacker.lease(**{what: lease}).ttl == 0
        with pytest.raises(grpc.RpcError):
            attacker.put(keys.liveness(attacker.id), liveness(attacker.id), lease, **identity)
    assert agents.links[0].read(b"/other/key", deadline=math.inf).kvs
    assert agents.stores[0].wait_for(lambda snapshot: snapshot.is_live(victim.id))
    assert victim.lease(keep_alive=of_victim).ttl == 60


@pytest.mark.long
@pytest.mark.parametrize("identity", [{}, soak(NO_IDENTITY)], ids=["as a node", "without identity"])
def test_a_client_cannot_declare_other_nodes_live(
    agents: Agents, nodes: tuple[Node, Node], identity: dict[str, Any]
) -> None:
    attacker, victim = nodes
    lease = attacker.become_live()
    store = agents.stores[0]
    before = store.counters()
    for key, value, error_type in (
        (keys.liveness(victim.id), liveness(victim.id), PermissionDenied),
        (keys.progress(1, 1, 1, victim.id), b"", PermissionDenied),
        (b"state/live/everybody", b"", PermissionDenied),
        (b"state/live/%016x/more" % attacker.id, b"", PermissionDenied),
        (b"state/node/%016x" % attacker.id, b"", PermissionDenied),
        (keys.GENERATION, b"", PermissionDenied),
        (keys.liveness(attacker.id), b"\xff", InvalidInput),
        (keys.liveness(attacker.id), liveness(attacker.id, version="x" * 5000), InvalidInput),
        (keys.liveness(attacker.id), liveness(attacker.id, agent_address="nowhere"), InvalidAddress),
    ):
        for with_lease in (lease, 0):
            error, _ = expect_error(lambda: attacker.put(key, value, with_lease, **identity))  # noqa: B023
            assert isinstance(error, PermissionDenied if identity else error_type)
    error, _ = expect_error(lambda: attacker.put(keys.liveness(attacker.id), liveness(attacker.id), **identity))
    assert isinstance(error, PermissionDenied if identity else Fenced)
    if not identity:
        assert not attacker.put(keys.progress(1, 1, 1, attacker.id), b"").succeeded, "no such copy was requested"
    store.create_database("metrics")  # the store has seen everything before
    assert [*store.snapshot().tables.liveness, *store.snapshot().tables.progress] == [attacker.id]
    assert store.counters() == before, "the attacks have not disturbed the followers"


def test_a_join_with_a_weight_needs_the_right_to_join(agent: SecureAgent) -> None:
    def join(name: str) -> pb.JoinResponse:
        secret = secrets.token_bytes(SECRET_BYTES)
        request = pb.JoinRequest(host=f"{name}:8088", secret=secret, operation_id=new_operation_id(), weight=2.5)
        return agent_pb2_grpc.MetadataStub(agent.connect(name)).JoinWithWeight(request, timeout=SECONDS)

    error, _ = expect_error(lambda: join("dashboard.example"))
    assert isinstance(error, PermissionDenied)
    join("node-1.db.example")
    nodes = agent.serving.store.read_consistent().nodes()
    assert [(node.host, node.weight) for node in nodes] == [("node-1.db.example:8088", 2.5)]


def test_a_node_proves_its_identity_with_its_secret(agents: Agents, nodes: tuple[Node, Node]) -> None:
    attacker, victim = nodes
    stolen = pb.NodeIdentity(node_id=victim.id, secret=attacker.identity.secret)
    error, _ = expect_error(lambda: attacker.lease(grant=60, node=stolen))
    assert isinstance(error, NodeIdentityRefused)
    unknown = pb.NodeIdentity(node_id=99, secret=attacker.identity.secret)
    error, _ = expect_error(lambda: attacker.lease(grant=60, node=unknown))
    assert isinstance(error, NodeNotFound)
    agents.stores[0].remove_node(victim.id)
    error, _ = expect_error(lambda: victim.lease(grant=60))
    assert isinstance(error, NodeRemoved)


@pytest.mark.long
@pytest.mark.parametrize("kind", ["mutual TLS", "agent of a node", "agent without a node"])
def test_a_caller_without_a_secret_cannot_make_another_node_live(
    agent: SecureAgent, agents: Agents, nodes: tuple[Node, Node], kind: str
) -> None:
    node, other = nodes
    if kind != "mutual TLS":
        node.stub = agents.add().stub
        agents.served[-1].info.node_id = other.id if kind == "agent of a node" else 0
    error, _ = expect_error(lambda: node.put(keys.liveness(node.id), liveness(node.id), **NO_IDENTITY))
    assert isinstance(error, PermissionDenied | NodeIdentityRefused)


def test_leases_are_limited(nodes: tuple[Node, Node]) -> None:
    for seconds in (0, -5, MAX_LEASE_SECONDS + 1):
        error, _ = expect_error(lambda: nodes[0].lease(grant=seconds))  # noqa: B023
        assert isinstance(error, InvalidInput)
    granted = [nodes[0].lease(grant=60).id for _ in range(MAX_LEASES)]
    error, _ = expect_error(lambda: nodes[0].lease(grant=60))
    assert isinstance(error, TooManyRequests)
    assert nodes[1].lease(grant=60).id
    nodes[0].lease(revoke=granted[0])
    assert nodes[0].lease(grant=60).id


def test_a_lease_survives_a_restart_of_the_agent(agent: SecureAgent, nodes: tuple[Node, Node]) -> None:
    node = nodes[0]
    unused, used = node.lease(grant=60).id, node.become_live()
    agent.serving.stop()
    agent.serving.start()
    node.stub = agent_pb2_grpc.MetadataStub(agent.connect("node-1.db.example"))
    assert node.lease(keep_alive=used).ttl == 60
    assert node.lease(keep_alive=unused).ttl == 0, "the node requests another one"
    error, _ = expect_error(lambda: node.put(keys.liveness(node.id), liveness(node.id), unused))
    assert isinstance(error, Fenced)
    node.lease(revoke=used)
    assert node.lease(keep_alive=used).ttl == 0


def test_an_unknown_outcome_is_reported(agents: Agents, nodes: tuple[Node, Node]) -> None:
    lease = nodes[0].lease(grant=60).id
    agents.links[0].lose_answer()
    with pytest.raises(grpc.RpcError) as caught:
        nodes[0].put(keys.liveness(nodes[0].id), liveness(nodes[0].id), lease)
    assert info_of(caught.value).reason == AMBIGUOUS_REASON


@pytest.mark.long
def test_a_database_reports_progress_with_the_certificate_of_its_agent(agent: SecureAgent, agents: Agents) -> None:
    store = agents.stores[0]
    source = store.add_node("db-9:8088")
    store.create_database("metrics")
    shard = store.create_shard_group("metrics", "autogen", at=0).shards[0]
    node = Node(agent, "node-1.db.example")
    node.become_live()
    agent.serving.info.node_id = node.id
    store.begin_copy(shard.id, source.id, node.id)
    tls = agent.tls
    files = {"cacert": str(tls.client_ca), "cert": str(tls.cert), "key": str(tls.key)}
    with MetaStore.open(f"agents://{agent.serving.address}", timeout=SECONDS, **files) as database:
        copy = find_requested_copy(database.read_consistent(), node.id, shard.id)
        assert copy is not None
        ProgressReporter(database, copy, node.id, SystemClock(), time.monotonic).write(47, 100)
        database.wait_for(lambda snapshot: (row := snapshot.progress(shard.id, node.id)) and row.bytes_done == 47)


# --- limits


def watch_health(channel: grpc.Channel) -> Any:
    call = health_pb2_grpc.HealthStub(channel).Watch(health_pb2.HealthCheckRequest(), timeout=SECONDS)
    next(call)
    return call


def reflect(channel: grpc.Channel) -> Any:
    requests = iter([reflection_pb2.ServerReflectionRequest(list_services="")])
    call = reflection_pb2_grpc.ServerReflectionStub(channel).ServerReflectionInfo(requests, timeout=SECONDS)
    next(call)
    return call


def watch(channel: grpc.Channel) -> Any:
    call = agent_pb2_grpc.MetadataStub(channel).Watch(pb.WatchRequest(), timeout=SECONDS)
    next(call)
    return call


def check_health(channel: grpc.Channel) -> None:
    health_pb2_grpc.HealthStub(channel).Check(health_pb2.HealthCheckRequest(), timeout=SECONDS)


@pytest.mark.long
@pytest.mark.parametrize("limit", [8, soak(Limits().max_streams_per_client)])
def test_one_client_cannot_lock_others_out_with_health_watches(
    agents: Agents, request: pytest.FixtureRequest, limit: int
) -> None:
    """The limit of a client counts the calls of all its connections and certificates, and of all methods."""
    agents.set_limits(max_streams_per_client=limit)
    agent: SecureAgent = request.getfixturevalue("agent")
    connections = [agent.connect("guest.example") for _ in range(2)]
    calls = [watch_health(connections[number % 2]) for number in range(limit)]
    for method in (watch_health, check_health, reflect, watch):
        error, _ = expect_error(lambda: method(connections[0]))  # noqa: B023
        assert isinstance(error, TooManyStreams)
        assert "guest.example" in error.message
        method(agent.connect("node-1.db.example"))
    calls.pop().cancel()
    wait_until(lambda: agent.serving.info.calls["guest.example"] < limit, "a call has ended")
    check_health(connections[0])
