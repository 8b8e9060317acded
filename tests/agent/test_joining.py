"""Nodes join and leave, through agents and with their own store."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from etcdmeta.agent.config import AgentConfig
from etcdmeta.agent.datadir import DataDirectory, NodeIdentity, load_identity
from etcdmeta.agent.join import join_node, leave_node
from etcdmeta.agent.membership import NodeMembership
from etcdmeta.consensus.local import LocalCluster, LocalStrategy
from etcdmeta.errors import (
    EtcdMetaError,
    InvalidInput,
    NodeAlreadyRunning,
    NodeExists,
    NodeIdentityRefused,
    NodeNotFound,
    NodeOwnsShards,
    NodeRemoved,
    PermissionDenied,
    Unavailable,
    WrongCluster,
)
from etcdmeta.model.entities import Liveness
from etcdmeta.model.states import NodeState
from etcdmeta.records import keys
from etcdmeta.records.codec import encode_record
from etcdmeta.records.transaction import Put, Transaction
from etcdmeta.rpc.pb import agent_pb2 as pb
from etcdmeta.rpc.position import decode_position
from etcdmeta.store import MetaStore, new_operation_id
from etcdmeta.testing.stores import local_store, serve_agent

SECONDS = 20.0
OWN_ADDRESS = "10.0.0.1:8188"
MEMBERS = ("http://etcd-1:2379", "http://etcd-2:2379")


def in_time() -> float:
    return time.monotonic() + SECONDS


class ReachableStrategy(LocalStrategy):
    """Reports addresses of etcd's members, as a real etcd does."""

    urls: tuple[str, ...] = MEMBERS
    error: EtcdMetaError | None = None

    def peers(self, *, deadline: float) -> tuple[str, ...]:
        if self.error is not None:
            raise self.error
        return self.urls


class JoiningAgent:
    """An agent's store, with which nodes join and leave."""

    def __init__(self, store: MetaStore, strategy: ReachableStrategy) -> None:
        self.store, self.strategy = store, strategy

    def join(self, identity: NodeIdentity, host: str, via: str = "", **fields: Any) -> pb.JoinResponse:
        request = pb.JoinRequest(
            host=host,
            secret=identity.secret,
            node_id=identity.node_id,
            cluster_id=identity.cluster_id,
            operation_id=fields.pop("operation_id", new_operation_id()),
            **fields,
        )
        return join_node(self.store, request, via=via, timeout=SECONDS)

    def leave(self, node_id: int, identity: NodeIdentity, **fields: Any) -> pb.LeaveResponse:
        request = pb.LeaveRequest(node_id=node_id, secret=identity.secret, **fields)
        return leave_node(self.store, request, via=" via n1", timeout=SECONDS)

    def create_liveness(self, node_id: int, address: str, **fields: Any) -> int:
        """Creates a node's liveness key. Returns the id of its lease."""
        record = Liveness(node_id=node_id, instance=1, since=1, agent_address=address, **fields)
        lease = self.strategy.grant_lease(60, deadline=in_time())
        put = Put(self.store.keyspace.absolute(keys.liveness(node_id)), encode_record(record), lease)
        revision = self.strategy.transact(Transaction((), (put,)), deadline=in_time()).header.revision
        self.store.wait_for(lambda snapshot: snapshot.revision >= revision, SECONDS)
        return lease

    def delete_liveness(self, node_id: int, lease: int) -> None:
        self.strategy.revoke_lease(lease, deadline=in_time())
        self.store.wait_for(lambda snapshot: not snapshot.is_live(node_id), SECONDS)


@pytest.fixture
def agents() -> Iterator[Callable[[], JoiningAgent]]:
    """Returns a function that creates agents of one cluster. The cluster does not exist yet."""
    shared = LocalCluster()
    with ExitStack() as open_stores:

        def make() -> JoiningAgent:
            strategy = ReachableStrategy(shared)
            return JoiningAgent(open_stores.enter_context(local_store(strategy, init=False)), strategy)

        yield make


@pytest.fixture
def agent(agents: Callable[[], JoiningAgent]) -> JoiningAgent:
    return agents()


# --- Join, at the agent.


def test_new_nodes_get_ids_and_the_cluster_id(agent: JoiningAgent) -> None:
    first = agent.join(NodeIdentity(), "h1:1", labels={"zone": "a"})
    second = agent.join(NodeIdentity(), "h2:1")
    assert (first.node_id, first.known, second.node_id, second.known) == (1, False, 2, False)
    assert first.cluster_id == second.cluster_id == agent.store.snapshot().cluster.cluster_id != 0
    assert first.cluster == "default"
    assert dict(agent.store.snapshot().node(1).labels) == {"zone": "a"}
    snapshot = agent.store.snapshot()
    assert (decode_position(second.position), second.generation) == (snapshot.position, snapshot.generation)


def test_a_node_keeps_its_id_when_its_host_changes(agent: JoiningAgent) -> None:
    identity = NodeIdentity()
    first = agent.join(identity, "h1:1", labels={"zone": "a"})
    saved_identity = replace(identity, node_id=first.node_id, cluster_id=first.cluster_id)
    second = agent.join(saved_identity, "h2:1")
    assert (second.node_id, second.cluster_id, second.known) == (first.node_id, first.cluster_id, True)
    node = agent.store.snapshot().node("h2:1")
    assert (node.id, dict(node.labels)) == (first.node_id, {"zone": "a"})


def test_a_repeated_request_gets_the_same_answer_at_any_agent(agents: Callable[[], JoiningAgent]) -> None:
    """The answer stays the same even if the node has joined again with another host in between."""
    first_agent, other_agent = agents(), agents()
    identity, operation_id = NodeIdentity(), new_operation_id()
    first = first_agent.join(identity, "h1:1", operation_id=operation_id)
    first_agent.join(identity, "h2:1")
    second = other_agent.join(identity, "h1:1", operation_id=operation_id)
    assert (second.node_id, second.cluster_id, second.known) == (first.node_id, first.cluster_id, False)
    assert other_agent.store.read_consistent().node(first.node_id).host == "h2:1", (
        "the repeated request changes nothing"
    )


def test_the_operation_id_of_another_node_is_refused(agent: JoiningAgent) -> None:
    operation_id = new_operation_id()
    agent.join(NodeIdentity(), "h1:1", operation_id=operation_id)
    with pytest.raises(NodeIdentityRefused):
        agent.join(NodeIdentity(), "h1:1", operation_id=operation_id)


def test_a_node_connects_to_etcd_if_the_members_have_addresses(agent: JoiningAgent) -> None:
    response = agent.join(NodeIdentity(), "h1:1")
    assert (response.participates, tuple(response.etcd_endpoints)) == (True, MEMBERS)
    agent.strategy.urls = MEMBERS[1:]
    assert tuple(agent.join(NodeIdentity(), "h2:1").etcd_endpoints) == MEMBERS[1:], (
        "the list of members is always the current one"
    )


def test_a_node_delegates_on_request_or_without_addresses_of_etcd(agent: JoiningAgent) -> None:
    response = agent.join(NodeIdentity(), "h1:1", delegate=True)
    assert (response.participates, tuple(response.etcd_endpoints)) == (False, ())
    agent.strategy.urls = ()
    assert not agent.join(NodeIdentity(), "h2:1").participates
    agent.strategy.error = PermissionDenied("this user may not list members")
    assert not agent.join(NodeIdentity(), "h3:1").participates


def test_a_join_can_be_repeated_after_an_error_of_etcd(agent: JoiningAgent) -> None:
    identity, operation_id = NodeIdentity(), new_operation_id()
    agent.strategy.error = Unavailable("no quorum")
    with pytest.raises(Unavailable):
        agent.join(identity, "h1:1", operation_id=operation_id)
    agent.strategy.error = None
    response = agent.join(identity, "h1:1", operation_id=operation_id)
    assert (response.node_id, response.known, response.participates) == (1, False, True)


def test_the_response_lists_live_agents(agent: JoiningAgent) -> None:
    for number in range(1, 6):
        agent.join(NodeIdentity(), f"h{number}:1")
    agent.create_liveness(3, "10.0.0.3:8188")
    agent.create_liveness(1, OWN_ADDRESS)
    agent.create_liveness(2, "10.0.0.2:8188")
    agent.create_liveness(4, "")
    response = agent.join(NodeIdentity(), "h9:1")
    assert tuple(response.agents) == (OWN_ADDRESS, "10.0.0.2:8188", "10.0.0.3:8188")


def test_the_history_has_the_actor_and_no_secret(agent: JoiningAgent) -> None:
    identity = NodeIdentity()
    agent.join(identity, "h1:1", " via n1, db-1.example")
    (entry,) = agent.store.history(timeout=SECONDS)
    assert (entry.command, entry.actor) == ("join node", "h1:1 via n1, db-1.example")
    for secret in (identity.secret, identity.secret_hash):
        assert secret.hex() not in repr(entry)
        assert repr(secret)[2:-1] not in repr(entry)


# --- Refusals.


@pytest.mark.parametrize(
    ("fields", "error"),
    [
        ({"secret": b""}, InvalidInput),
        ({"secret": b"\0" * 33}, InvalidInput),
        ({"cluster_id": 5}, WrongCluster),
        ({"node_id": 7}, NodeIdentityRefused),
        ({"host": "h1:1"}, NodeExists),
        ({"operation_id": "mine"}, InvalidInput),
    ],
)
def test_invalid_requests_are_refused(agent: JoiningAgent, fields: dict[str, Any], error: type[EtcdMetaError]) -> None:
    agent.join(NodeIdentity(), "h1:1")
    identity = NodeIdentity()
    fields = {"host": "h2:1", "secret": identity.secret, "operation_id": new_operation_id(), **fields}
    with pytest.raises(error) as refusal:
        join_node(agent.store, pb.JoinRequest(**fields), timeout=SECONDS)
    assert identity.secret.hex() not in repr(refusal.value) + repr(refusal.value.value)
    assert [node.host for node in agent.store.snapshot().nodes()] == ["h1:1"]


# --- Leave.


def test_a_node_leaves_with_its_secret_and_may_repeat_the_request(agent: JoiningAgent) -> None:
    identity, operation_id = NodeIdentity(), new_operation_id()
    agent.join(identity, "h1:1")
    response = agent.leave(1, identity, operation_id=operation_id)
    snapshot = agent.store.snapshot()
    assert snapshot.node(1).state == NodeState.REMOVED
    assert (decode_position(response.position), response.generation) == (snapshot.position, snapshot.generation)
    agent.leave(1, identity, operation_id=operation_id)
    agent.leave(1, identity)
    assert agent.store.snapshot().generation == snapshot.generation
    with pytest.raises(NodeRemoved):
        agent.join(identity, "h1:1")
    actors = {entry.actor for entry in agent.store.history(timeout=SECONDS) if "removal" in entry.command}
    assert actors == {"h1:1 via n1"}


def test_a_node_cannot_remove_another_one(agent: JoiningAgent) -> None:
    agent.join(NodeIdentity(), "h1:1")
    agent.store.add_node("h2:1")
    for node_id in (1, 2):
        with pytest.raises(NodeIdentityRefused, match="the secret does not belong to node"):
            agent.leave(node_id, NodeIdentity())
    with pytest.raises(NodeNotFound):
        agent.leave(3, NodeIdentity())
    assert {node.state for node in agent.store.snapshot().nodes()} == {NodeState.JOINED}


def test_a_node_with_shards_cannot_leave(agent: JoiningAgent) -> None:
    identity = NodeIdentity()
    agent.join(identity, "h1:1")
    agent.store.create_database("metrics")
    agent.store.create_shard_group("metrics", "autogen", at=0)
    with pytest.raises(NodeOwnsShards):
        agent.leave(1, identity)
    assert agent.store.snapshot().node(1).state == NodeState.JOINED


# --- Joining, from the node's side.


@pytest.fixture
def membership(tmp_path: Path) -> Iterator[NodeMembership]:
    """A node that has not joined yet."""
    config = AgentConfig(data_dir=tmp_path, host="h2:1", listen="127.0.0.1:0", endpoints=("h:1",), ttl=10.0)
    with DataDirectory(tmp_path) as directory:
        yield NodeMembership(config, directory)


def test_joining_with_a_store(agent: JoiningAgent, membership: NodeMembership, tmp_path: Path) -> None:
    assert not membership.is_up_to_date(agent.store.snapshot())
    secret = membership.identity.secret
    assert not membership.join(agent.store, SECONDS).known
    snapshot = agent.store.snapshot()
    assert membership.identity == NodeIdentity(secret, 1, snapshot.cluster.cluster_id, "default")
    assert load_identity(tmp_path / "node.json") == membership.identity
    assert membership.is_up_to_date(snapshot)
    assert [entry.actor for entry in agent.store.history(timeout=SECONDS)] == ["h2:1"]


def test_joining_through_agents_after_a_lost_answer(agents: Callable[[], JoiningAgent], tmp_path: Path) -> None:
    """The second agent does not reach etcd itself. The answer is that of the first, except for its own address."""
    first = agents()
    with ExitStack() as running:
        near = running.enter_context(serve_agent(first.store))
        delegating = running.enter_context(MetaStore.open(f"agent://{near.address}", timeout=SECONDS, wait=False))
        far = running.enter_context(serve_agent(delegating))
        directory = running.enter_context(DataDirectory(tmp_path))
        config = AgentConfig(data_dir=tmp_path, host="h1:1", join=(far.address,), labels={"zone": "a"})
        membership = NodeMembership(config, directory)
        identity = membership.identity
        membership.join(None, SECONDS)
        membership.identity = identity  # as if the answer had not arrived
        response = membership.join(None, SECONDS)
        assert (response.node_id, response.known) == (1, False), "it joins only once"
        assert (response.participates, tuple(response.etcd_endpoints)) == (True, MEMBERS)
        assert tuple(response.agents) == (far.address, near.address)
        assert dict(first.store.snapshot().node(1).labels) == {"zone": "a"}


def test_a_node_can_change_its_host_after_its_old_lease_has_expired(
    agent: JoiningAgent, membership: NodeMembership
) -> None:
    """The error contains the duration of the old lease, also when it was sent over gRPC."""
    agent.join(membership.identity, "h1:1")
    lease = agent.create_liveness(1, "", host="h1:1", lease_seconds=14)
    with serve_agent(agent.store) as serving, MetaStore.open(f"agent://{serving.address}", timeout=SECONDS) as store:
        for _ in range(2):
            with pytest.raises(NodeAlreadyRunning, match=r"at h1:1; this process is at h2:1") as error:
                membership.join(store, SECONDS)
            assert error.value.value == 14
        assert agent.store.read_consistent().node(1).host == "h1:1"
        agent.delete_liveness(1, lease)
        assert membership.join(store, SECONDS).known
    assert agent.store.read_consistent().node(1).host == "h2:1"


# --- How long a starting agent retries while its node is live at another host.


class Clock:
    now = 100.0

    def monotonic(self) -> float:
        return self.now


@pytest.fixture
def clock(monkeypatch: pytest.MonkeyPatch) -> Clock:
    found = Clock()
    monkeypatch.setattr("etcdmeta.agent.membership.time", found)
    return found


@pytest.mark.parametrize(("lease_seconds", "seconds"), [(14, 17), (0, 23), (None, 23), ("14", 23), (10**9, 4803)])
def test_joining_is_retried_until_the_other_lease_must_have_expired(
    membership: NodeMembership, clock: Clock, lease_seconds: object, seconds: int
) -> None:
    running = NodeAlreadyRunning("elsewhere", value=lease_seconds)
    assert not membership.is_live_elsewhere
    assert membership.is_retryable(running)
    assert membership.is_live_elsewhere
    clock.now += seconds - 0.01
    assert membership.is_retryable(running)
    clock.now += 0.02
    assert not membership.is_retryable(running)


def test_the_time_starts_again_after_etcd_was_unavailable(membership: NodeMembership, clock: Clock) -> None:
    running = NodeAlreadyRunning("elsewhere", value=14)
    assert membership.is_retryable(running)
    clock.now += 16
    assert membership.is_retryable(Unavailable("etcd is away"))
    assert not membership.is_live_elsewhere
    clock.now += 16
    assert membership.is_retryable(running), "the time starts again"
    clock.now += 16
    assert membership.is_retryable(running)
    clock.now += 2
    assert not membership.is_retryable(running)
    assert not membership.is_retryable(NodeRemoved("removed")), "a removal is final"
