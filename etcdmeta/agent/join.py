"""How nodes join and leave the cluster.

A node proves its identity with the secret in its data directory. It sends the secret to the agent, which computes the
hash and compares it with the one in etcd. The hash alone proves nothing, so it need not be kept secret.

The answer to a join contains the node's id, the cluster's id, and how the node should connect: directly to etcd, or
through other agents. An agent that has a store joins its own node in the same way, without another agent.
"""

from __future__ import annotations

import hmac
import logging
import time
from pathlib import Path

from etcdmeta.agent.datadir import DataDirectory, NodeIdentity, find_agent_directory, find_identity, hash_secret
from etcdmeta.agent.status import live_agent_addresses
from etcdmeta.commands.base import Command
from etcdmeta.commands.node import BeginNodeRemoval, FinishNodeRemoval
from etcdmeta.consensus.base import DelegatingStrategy
from etcdmeta.errors import AccessRefused, ConfigurationInvalid, NodeIdentityRefused, NodeNotFound
from etcdmeta.model.entities import Node
from etcdmeta.model.states import NodeState
from etcdmeta.rpc.pb import agent_pb2 as pb
from etcdmeta.rpc.position import encode_position
from etcdmeta.store import MetaStore, Outcome, new_operation_id
from etcdmeta.store.command_methods import check_owns_no_shards, join_command
from etcdmeta.store.listeners import seconds_until
from etcdmeta.store.operations import Operation
from etcdmeta.store.preparation import before_commit

log = logging.getLogger("etcdmeta.agent")


def join_node(store: MetaStore, request: pb.JoinRequest, *, via: str = "", timeout: float) -> pb.JoinResponse:
    """Adds a node to the cluster, or recognises one that was a member before.

    Returns when the store's snapshot shows the result. Repeating the request with the same operation id returns the
    same response. ``via``: see `_submit`. Raises the errors of `etcdmeta.commands.join.JoinNode`.
    """
    identity_hash = hash_secret(request.secret)
    strategy, deadline = store.strategy, time.monotonic() + timeout
    if isinstance(strategy, DelegatingStrategy):  # this process does not reach etcd, so an agent must do it
        joined: pb.JoinResponse = strategy.call("Join", request, deadline=deadline)
        return joined
    command = join_command(
        request.host,
        identity_hash,
        request.labels,
        node_id=request.node_id,
        cluster_id=request.cluster_id,
        weight=request.weight if request.HasField("weight") else None,
    )
    outcome = _submit(store, command, request.host + via, request.operation_id, deadline)
    snapshot = store.latest()
    node = check_secret(snapshot.node(int(outcome.result["node_id"])), request.secret)
    etcd_endpoints: tuple[str, ...] = ()
    if not request.delegate:
        try:
            etcd_endpoints = strategy.peers(deadline=deadline)
        except AccessRefused as refusal:
            log.warning("cannot send etcd's addresses to a joining node, so it will delegate: %s", refusal.message)
    return pb.JoinResponse(
        node_id=node.id,
        cluster_id=int(outcome.result["cluster_id"]),
        participates=bool(etcd_endpoints),
        etcd_endpoints=etcd_endpoints,
        agents=live_agent_addresses(snapshot),
        known=bool(outcome.result["known"]),
        position=encode_position(snapshot.position),
        generation=snapshot.generation,
        cluster=store.cluster_name,
    )


def leave_node(store: MetaStore, request: pb.LeaveRequest, *, via: str = "", timeout: float) -> pb.LeaveResponse:
    """Removes a node from the cluster at its own request.

    The removal has two steps, like `MetaStore.remove_node`; repeating an interrupted call completes it. Succeeds if the
    node is already removed. ``via``: see `_submit`. Raises `NodeNotFound`, `NodeIdentityRefused`, `NodeOwnsShards`.
    """
    strategy, deadline = store.strategy, time.monotonic() + timeout
    if isinstance(strategy, DelegatingStrategy):
        left: pb.LeaveResponse = strategy.call("Leave", request, deadline=deadline)
        return left
    with before_commit():
        snapshot = store.read_consistent(timeout)
    node = snapshot.find_node(request.node_id)
    if node is None:
        raise NodeNotFound(
            f"there is no node {request.node_id}",
            value=request.node_id,
            remedy="`etcdmeta node list --all` shows the nodes",
        )
    check_secret(node, request.secret)
    if node.state != NodeState.REMOVED:
        check_owns_no_shards(snapshot, node.id)
        _submit(store, BeginNodeRemoval(node_id=node.id), node.host + via, "", deadline)
        _submit(store, FinishNodeRemoval(node_id=node.id), node.host + via, request.operation_id, deadline)
    snapshot = store.latest()
    return pb.LeaveResponse(position=encode_position(snapshot.position), generation=snapshot.generation)


def _submit(store: MetaStore, command: Command, actor: str, operation_id: str, deadline: float) -> Outcome:
    """Commits a command for a node. ``actor``: the node's host and, if it has asked an agent, that agent."""
    operation = Operation(
        operation_id or new_operation_id(), command, actor, time.time_ns(), external=bool(operation_id)
    )
    return store.internal.submit((operation,), timeout=seconds_until(deadline))[0]


def check_secret(node: Node, secret: bytes) -> Node:
    """Returns the node. Raises `NodeIdentityRefused` if this is not its secret."""
    if not hmac.compare_digest(node.identity_hash, hash_secret(secret)):
        raise NodeIdentityRefused(
            f"the secret does not belong to node {node.id}",
            value=node.id,
            rule="a node proves its identity with the secret in its data directory",
            remedy=f"use that node's own data directory; an operator removes it with `etcdmeta node remove {node.id}`",
        )
    return node


# --- Leaving, from the node's side.


def load_member_identity(data_dir: Path) -> NodeIdentity:
    """Loads the identity of the node in a data directory.

    Raises `ConfigurationInvalid` if the directory has no node, or the node has never joined.
    """
    identity = find_identity(find_agent_directory(data_dir))
    if identity is None or not identity.node_id:
        raise ConfigurationInvalid(
            f"{data_dir} does not contain a node that has joined a cluster",
            value=str(data_dir),
            rule="a node proves its identity with the secret in its data directory",
            remedy="use the --data-dir of the node's agent; without it, see `etcdmeta node remove --help`",
        )
    return identity


def leave_cluster(store: MetaStore, data_dir: Path, *, timeout: float) -> None:
    """Removes the node of a data directory from the cluster, with a store on etcd or on agents.

    Returns when the store's snapshot shows the removal. Succeeds if the node is already removed.

    The node's agent must be stopped before. Raises `NodeAlreadyRunning` if it is not, `NodeOwnsShards`,
    `NodeIdentityRefused`, `WrongCluster`, and the errors of a commit.
    """
    identity = load_member_identity(data_dir)
    with DataDirectory(find_agent_directory(data_dir)):
        request = pb.LeaveRequest(
            cluster=store.cluster_name,
            node_id=identity.node_id,
            secret=identity.secret,
            operation_id=new_operation_id(),
        )
        leave_node(store, request, timeout=timeout)
        store.wait_for(lambda snapshot: snapshot.node(identity.node_id).state == NodeState.REMOVED, timeout)
