"""Makes the node of an agent a member of the cluster: at the start, and if a restore has lost its record."""

from __future__ import annotations

import hmac
import logging
import time
from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path

from etcdmeta.agent.config import AgentConfig
from etcdmeta.agent.datadir import DataDirectory, NodeIdentity, save_identity
from etcdmeta.agent.found_cache import FoundCache
from etcdmeta.agent.heartbeat import LEASE_EXPIRY_GRACE_SECONDS, MAX_TTL_SECONDS, lease_seconds
from etcdmeta.agent.join import join_node
from etcdmeta.agent.logs import log_fields
from etcdmeta.agent.sources import connect_agents, select_tokens
from etcdmeta.commands.join import placeholder_host
from etcdmeta.consensus.base import Strategy
from etcdmeta.errors import (
    AccessRefused,
    ClusterDestroyed,
    ClusterRestored,
    ConflictPersists,
    EtcdMetaError,
    LimitReached,
    NodeAlreadyRunning,
    NodeExists,
    NodeIdentityRefused,
    NodeRemoved,
    OutcomeUnknown,
    ReadOnly,
    Unavailable,
    WaitTimedOut,
    WrongCluster,
)
from etcdmeta.model.entities import Node
from etcdmeta.model.labels import find_label_warnings
from etcdmeta.model.names import is_same_address
from etcdmeta.model.snapshot import Snapshot
from etcdmeta.model.states import NodeState
from etcdmeta.records import keys
from etcdmeta.rpc.pb import agent_pb2 as pb
from etcdmeta.store import MetaStore, new_operation_id

log = logging.getLogger("etcdmeta.agent")

_RETRYABLE_ERRORS = (
    Unavailable,
    LimitReached,
    NodeAlreadyRunning,
    OutcomeUnknown,
    ConflictPersists,
    WaitTimedOut,
    # An operator must end these. Until then the agent serves the data it has.
    ReadOnly,
    ClusterRestored,
    ClusterDestroyed,
)


def is_retryable(error: EtcdMetaError) -> bool:
    """Whether the same attempt can succeed later, possibly after an operator has acted."""
    return isinstance(error, _RETRYABLE_ERRORS)


class NodeMembership:
    """Joins the cluster with the identity in a data directory, and saves the result there.

    All attempts of a join use the same operation id, so that the node joins only once even if an answer was lost. The
    methods block, and only one may run at a time.
    """

    def __init__(self, config: AgentConfig, directory: DataDirectory, gate_file: Path | None = None) -> None:
        """Raises `ConfigurationInvalid`, and `WrongCluster` if the directory belongs to another cluster.

        ``gate_file``: see `DataDirectory.load_or_create_identity`.
        """
        self._config = config
        self._directory = directory
        self._operation_id = new_operation_id()
        # Monotonic seconds since which all attempts have failed because the node is live at another host.
        self._live_elsewhere_since: float | None = None
        self._raft_term: int | None = None
        self.identity = directory.load_or_create_identity(gate_file)
        if self.identity.cluster not in {"", config.cluster}:
            raise WrongCluster(
                f"the data directory {directory.path} belongs to cluster {self.identity.cluster!r}, "
                f"not {config.cluster!r}, according to {directory.identity_file.name}",
                value=self.identity.cluster,
                rule="a node belongs to one cluster",
                remedy="use that cluster's name with --cluster, or another --data-dir for this agent",
            )
        if config.is_local and self.identity.node_id:
            raise WrongCluster(
                f"the data directory {directory.path} belongs to node {self.identity.node_id} of an earlier cluster",
                value=str(directory.path),
                rule="local:// is a new cluster at each start",
                remedy="use an empty directory; to restart a node, let it join another agent that has local://",
            )
        directory.keep_token_file(self.identity)  # first, because the configuration may name it
        self.tokens = select_tokens(config, self.identity.token)
        self._found_cache = None if self.identity.node_id else FoundCache.read(directory.cache_file, config.cluster)

    def is_up_to_date(self, snapshot: Snapshot) -> bool:
        """Whether a current snapshot already shows this node as configured, so that it need not join again."""
        identity, cluster = self.identity, snapshot.cluster
        node = snapshot.find_node(identity.node_id) if identity.node_id else None
        return (
            node is not None
            and cluster is not None
            and cluster.cluster_id == identity.cluster_id
            and node.state != NodeState.REMOVED
            and is_same_address(node.host, self._config.host)
            and node.reports_liveness
            and self._has_labels(node, is_read_only=cluster.read_only)
            and not self._must_record_weight(node, snapshot)
            and hmac.compare_digest(node.identity_hash, identity.secret_hash)
        )

    def _has_labels(self, node: Node, *, is_read_only: bool) -> bool:
        """A record of an older release lacks the agent's labels. That must not keep a node down while none can join."""
        labels = dict(self._config.labels)
        return labels in ({}, dict(node.agent_labels)) or (is_read_only and labels.items() <= node.labels.items())

    def _must_record_weight(self, node: Node, snapshot: Snapshot) -> bool:
        """Whether the setting has changed, and can be stored now. A weight alone must not keep a node down."""
        is_read_only = snapshot.cluster is None or snapshot.cluster.read_only or snapshot.has_unaccepted_restore
        return self._config.weight != node.agent_weight and not is_read_only

    def must_join_again(self, snapshot: Snapshot) -> bool:
        """Whether the node's record lacks something that `join_again` adds."""
        return self.is_forgotten(snapshot) or self.has_lost_address(snapshot) or self._is_weight_pending(snapshot)

    def _is_weight_pending(self, snapshot: Snapshot) -> bool:
        """That happens after a restore, or a start in a read-only cluster."""
        node = snapshot.find_node(self.identity.node_id)
        if self._config.weight is None or node is None or node.state == NodeState.REMOVED:
            return False
        return self._must_record_weight(node, snapshot)

    def has_lost_address(self, snapshot: Snapshot) -> bool:
        """Whether another node has taken this one's address while it was cut off."""
        node = snapshot.find_node(self.identity.node_id)
        return node is not None and node.state != NodeState.REMOVED and node.host == placeholder_host(node.id)

    def is_forgotten(self, snapshot: Snapshot) -> bool:
        """Whether the snapshot is of this node's cluster, restored to a time before the node joined."""
        cluster, node_id = snapshot.cluster, self.identity.node_id
        if cluster is None or cluster.cluster_id != self.identity.cluster_id or not cluster.epochs:
            return False
        node = snapshot.find_node(node_id)
        return not snapshot.has_unaccepted_restore and (node is None or not node.identity_hash)

    def join_again(self, store: MetaStore, timeout: float) -> None:
        """Like `join`, as a new operation."""
        self._operation_id = new_operation_id()
        self.join(store, timeout)

    def join(self, store: MetaStore | None, timeout: float) -> pb.JoinResponse:
        """Joins with the agent's store or, before there is one, through the agents in the configuration.

        Raises the errors of `join_node`, and `Unavailable` if no agent answers.
        """
        config, found = self._config, self._found_cache
        for warning in find_label_warnings(config.labels):
            log.warning("%s", warning)
        if found is not None and store is not None:
            found.require_in(store.read_consistent(timeout))
        request = pb.JoinRequest(
            cluster=config.cluster,
            host=config.host,
            labels=config.labels,
            secret=self.identity.secret,
            node_id=self.identity.node_id,
            cluster_id=self.identity.cluster_id if found is None else found.cluster_id,
            operation_id=self._operation_id,
            delegate=config.delegate or store is not None,  # with a store, the answer need not contain etcd's addresses
            weight=config.weight,
        )
        try:
            response = self._send(request, store, timeout)
        except NodeAlreadyRunning:
            raise  # the identity was accepted
        except (NodeIdentityRefused, WrongCluster) as refusal:
            is_other_name = refusal.value == config.cluster
            if found is not None and isinstance(refusal, WrongCluster) and not is_other_name:
                raise found.make_refusal() from refusal
            raise self._name_identity_file(refusal) from None
        self._live_elsewhere_since = self._found_cache = None
        identity = NodeIdentity(self.identity.secret, response.node_id, response.cluster_id, config.cluster)
        if identity != self.identity:
            save_identity(self._directory.identity_file, identity)
            self.identity = identity
        log.info(
            "node %d %s the cluster as %s",
            identity.node_id,
            "rejoined" if response.known else "joined",
            config.host,
            extra=log_fields(node=identity.node_id, cluster=identity.cluster, cluster_id=identity.cluster_id),
        )
        return response

    def _send(self, request: pb.JoinRequest, store: MetaStore | None, timeout: float) -> pb.JoinResponse:
        if store is not None:
            with self._noticing_elections(store.strategy, timeout):
                return join_node(store, request, timeout=timeout)
        agents = connect_agents(self._config, self._config.join, tokens=self.tokens)
        try:
            with closing(agents), self._noticing_elections(agents, timeout):
                response: pb.JoinResponse = agents.call("Join", request, deadline=time.monotonic() + timeout)
                return response
        except AccessRefused as error:  # Its "this agent" is not the one that starts.
            message = f"the agent of --join ({', '.join(self._config.join)}) answers: {error.message}"
            raise type(error)(message, value=error.value, rule=error.rule, remedy=error.remedy) from error

    # --- failed attempts

    @contextmanager
    def _noticing_elections(self, strategy: Strategy, timeout: float) -> Iterator[None]:
        """A new leader of etcd restarts all leases, so the wait for that of another process starts again, too."""
        try:
            yield
        except (NodeAlreadyRunning, NodeExists):
            key = keys.Keyspace(self._config.cluster).absolute(keys.CLUSTER)
            raft_term = strategy.read(key, deadline=time.monotonic() + timeout).raft_term
            if raft_term != self._raft_term:
                self._raft_term = raft_term
                self._live_elsewhere_since = None
            raise

    def _name_identity_file(self, refusal: EtcdMetaError) -> EtcdMetaError:
        """The cluster knows no paths. Without its copy, a changed digit in the file looks like another node."""
        remedy = refusal.remedy
        if not isinstance(refusal, NodeRemoved):
            remedy = f"if that file is damaged, restore it from a backup; otherwise {remedy}"
        message = f"{refusal.message} ({self._directory.identity_file})"
        return type(refusal)(message, value=refusal.value, rule=refusal.rule, remedy=remedy)

    def is_retryable(self, error: EtcdMetaError) -> bool:
        """Whether to try again after this error.

        If the node is live at another host, the process there may have died. The attempts continue until its lease must
        have expired. Any other error in between restarts that time, because no lease expires while etcd is unavailable.
        The same holds for another node that has the address with which this one returns.
        """
        if not (isinstance(error, NodeAlreadyRunning) or (isinstance(error, NodeExists) and self.identity.node_id)):
            self._live_elsewhere_since = None
            return is_retryable(error)
        now = time.monotonic()
        if self._live_elsewhere_since is None:
            self._live_elsewhere_since = now
        return now - self._live_elsewhere_since < self._max_lease_seconds(error) + LEASE_EXPIRY_GRACE_SECONDS

    @property
    def is_live_elsewhere(self) -> bool:
        """Whether the last attempt failed because the node is live at another host, or another node at this one."""
        return self._live_elsewhere_since is not None

    def _max_lease_seconds(self, error: EtcdMetaError) -> float:
        """Duration of the other process's lease, from the error. If it is unknown, the longest that we would use."""
        reported = error.value if isinstance(error.value, int) else 0
        return min(reported, lease_seconds(MAX_TTL_SECONDS)) if reported > 0 else 2 * self._config.ttl
