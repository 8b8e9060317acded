"""The command with which a node's agent joins the cluster, or returns to it.

A node is recognised by its identity, a secret in its data directory, and not by its address. The first row that matches
decides:

=========================  ===================================  =======================================================
identity belongs to        address belongs to                   result
=========================  ===================================  =======================================================
a removed node             any node, or none                    refused: `NodeRemoved`
a node                     the same node                        the node returns, with its old id
a node                     no node; the node is live elsewhere  refused: `NodeAlreadyRunning`. If the other process is
                                                                dead, its lease ends soon, and a retry works.
a node                     no node                              the node returns, with its new address
a node                     another node, which is down          the node returns, with that address. The other one has
                                                                a placeholder until it returns, too.
a node                     any other node                       refused: `NodeExists`
no node                    no node                              a new node; refused if its data directory contains a
                                                                node id: `NodeIdentityRefused`. But a node whose
                                                                record a restore has lost returns with its old id.
no node                    a node without an identity, added    that node gets this identity
                           with ``etcdmeta node join``
no node                    a node with an identity              refused: `NodeExists`. A new machine that uses an old
                                                                address does not inherit the id.
=========================  ===================================  =======================================================
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, ClassVar

from pydantic import Field

from etcdmeta.commands.base import Command, CommandContext, PreparedTransaction, TransactionBuilder, unchanged
from etcdmeta.commands.node import (
    Weight,
    add_node,
    change_host,
    claim_identity,
    exclude_other_spellings,
    find_node_by_identity,
    format_weight,
    state_notices,
)
from etcdmeta.errors import InvalidInput, NodeAlreadyRunning, NodeExists, NodeIdentityRefused, NodeRemoved, WrongCluster
from etcdmeta.model.entities import Node
from etcdmeta.model.labels import check_labels
from etcdmeta.model.names import check_node_address, is_same_address
from etcdmeta.model.snapshot import Snapshot
from etcdmeta.model.states import NodeState
from etcdmeta.records import keys
from etcdmeta.records.codec import encode_name_ref

IDENTITY_HASH_BYTES = 32
"""The length of a SHA-256."""


def placeholder_host(node_id: int) -> str:
    """The address of a node whose own was taken by another node. Names below ``.invalid`` never resolve."""
    return f"address-of-node-{node_id}.invalid:1"


class JoinNode(Command):
    """Lets a node join with its identity. The table above says what happens.

    From then on the node reports its liveness, and counts as down when it stops.

    - ``host``: the node's address.
    - ``labels``: those of the agent's settings. Only what has changed in them since the last join is applied, so what
      an operator has set or removed stays. If empty, the labels do not change.
    - ``identity_hash``: SHA-256 of the secret in the node's data directory.
    - ``node_id``, ``expected_cluster_id``: what the data directory says; 0 if the node has never joined.
    - ``cluster_id``, ``epoch``: candidates, in case the node is the first one of the cluster (see `InitCluster`).
    - ``weight``: that of the agent's settings. It is applied only if it has changed since the last join, so a weight
      that an operator has set stays. If None, the node keeps its weight, and a new one has 1.

    Compares:

    - for a new node: ``create(name/host/E)=0``, ``create(node/N)=0``, ``create(name/identity/H)=0``, and those of
      `InitCluster` if there is no cluster;
    - for a node that returns: ``mod(node/N)``; with a new address also ``mod(name/host/E1)``,
      ``create(name/host/E2)=0`` and ``create(live/N)``; for that of node M ``mod(name/host/E2)`` instead,
      ``mod(node/M)`` and ``create(live/M)=0``;
    - for a node that a restore has lost: those for a new node, and ``create(live/N)``;
    - for a node that gets an identity: ``mod(node/N)``, ``create(name/identity/H)=0``.

    Writes: ``node/N``; if they are new also ``name/host/E``, ``name/identity/H`` and ``cluster``; ``node/M``.
    Result: ``node_id``, ``cluster_id``, and ``known``: False for a new node.
    Errors: `WrongCluster`, `NodeIdentityRefused`, `NodeRemoved`, `NodeAlreadyRunning`, `NodeExists`, `RecordUnreadable`
    (a node), `InvalidAddress`, `InvalidInput` (labels, hash, weight), `PrefixNotEmpty`.
    """

    NAME: ClassVar[str] = "join node"
    HARMLESS_IF_REPEATED: ClassVar[bool] = True
    INITIALISES_CLUSTER: ClassVar[bool] = True
    SECRET_FIELDS: ClassVar[frozenset[str]] = frozenset({"identity_hash"})

    host: str
    labels: Mapping[str, str] = Field(default_factory=dict)
    identity_hash: bytes = Field(repr=False)
    node_id: int = 0
    expected_cluster_id: int = 0
    cluster_id: int
    epoch: int
    weight: Weight | None = None

    def prepare(self, context: CommandContext) -> PreparedTransaction:
        snapshot = context.snapshot
        self._check_fields()
        self._check_cluster(snapshot)
        known = find_node_by_identity(snapshot, self.identity_hash)
        self._check_identity(snapshot, known)
        if snapshot.cluster is None:
            return self._add_node(context)
        if known is not None:
            return self._rejoin(known, context)
        if self._was_lost_by_restore(snapshot):
            return self._readmit(context)
        registered = snapshot.node_by_host(self.host)
        return self._add_node(context) if registered is None else self._adopt(registered, context)

    def _check_fields(self) -> None:
        check_node_address(self.host)
        check_labels(self.labels)
        if len(self.identity_hash) != IDENTITY_HASH_BYTES:
            raise InvalidInput(
                f"invalid identity hash of {len(self.identity_hash)} bytes",
                value=len(self.identity_hash),
                rule=f"the SHA-256 of the node's secret has {IDENTITY_HASH_BYTES} bytes",
            )

    def _check_cluster(self, snapshot: Snapshot) -> None:
        """Raises `WrongCluster` if the node belongs to another cluster."""
        expected, cluster = self.expected_cluster_id, snapshot.cluster
        if not expected or (cluster is not None and cluster.cluster_id == expected):
            return
        found = "there is no cluster here" if cluster is None else f"this is cluster {cluster.cluster_id}"
        raise WrongCluster(
            f"the node belongs to cluster {expected}, but {found}",
            value=0 if cluster is None else cluster.cluster_id,
            rule="a node's identity is only valid in the cluster that the node joined first",
            remedy="give the addresses and the --cluster of the node's own cluster; to join this one as a new node, "
            "start with an empty data directory",
        )

    def _check_identity(self, snapshot: Snapshot, known: Node | None) -> None:
        """Checks that the node id in the data directory belongs to the identity.

        ``known``: the node with this identity, if there is one.
        Raises `NodeIdentityRefused`, `NodeRemoved`.
        """
        if known is not None and known.state == NodeState.REMOVED:
            raise _node_removed_error(known)
        if not self.node_id:
            return
        if known is not None:
            if known.id != self.node_id:
                raise self._identity_refused(f"its secret belongs to node {known.id}, not to node {self.node_id}")
            return
        claimed = snapshot.find_node(self.node_id)
        if claimed is None:
            if self._was_lost_by_restore(snapshot):
                return
            raise self._identity_refused(f"there is no node {self.node_id}")
        if claimed.identity_hash:
            raise self._identity_refused(f"its secret does not belong to node {claimed.id}")
        if claimed.state == NodeState.REMOVED:
            raise _node_removed_error(claimed)
        if not is_same_address(claimed.host, self.host):
            raise self._identity_refused(f"node {claimed.id} has no identity yet, and its address is {claimed.host}")

    def _was_lost_by_restore(self, snapshot: Snapshot) -> bool:
        """Whether the node has no record, and an id that a restore has skipped. No other node can get such an id."""
        highest = snapshot.cluster.ids_before_restore.get("node", 0) if snapshot.cluster else 0
        return bool(self.expected_cluster_id) and 0 < self.node_id <= highest and not snapshot.find_node(self.node_id)

    def _identity_refused(self, why: str) -> NodeIdentityRefused:
        return NodeIdentityRefused(
            f"the identity of the node at {self.host} is refused: {why}",
            value=self.node_id,
            rule="a node is recognised by the secret in its data directory, and keeps its id",
            remedy="start with the data directory of that node, or with an empty one to join as a new node",
        )

    def _rejoin(self, node: Node, context: CommandContext) -> PreparedTransaction:
        """The identity belongs to an existing node. Raises `NodeExists`, `NodeAlreadyRunning`."""
        snapshot = context.snapshot
        builder = TransactionBuilder()
        update: dict[str, Any] = {}
        other = None
        if not is_same_address(node.host, self.host):
            other = snapshot.node_by_host(self.host)
            if other is not None and _has_left_address(snapshot, other):
                _take_address(builder, snapshot, node, other)
            else:
                self._check_host_is_free(snapshot, node.id)
                change_host(builder, snapshot, node, self.host)
            self._require_not_live_elsewhere(builder, node, snapshot)
            update["host"] = self.host if other is None else other.host  # as its key spells it
        update |= self._changed_fields(node, context)
        result = self._result(node.id, snapshot)
        if not update:
            return unchanged(f"node {node.id} at {self.host} is back", result, state_notices(node))
        builder.update(keys.node(node.id), node, **update)
        changed = [f"new {what}" for field, what in (("host", "address"), ("labels", "labels")) if field in update]
        if "weight" in update:
            changed.append(f"weight {format_weight(update['weight'])}")
        summary = f"node {node.id} at {self.host} is back" + (f", with {' and '.join(changed)}" if changed else "")
        summary += "" if other is None else f"; node {other.id}, which is down, had this address"
        return builder.build(summary, result, notices=state_notices(node))

    def _readmit(self, context: CommandContext) -> PreparedTransaction:
        """Creates the record that a restore has lost. Raises `NodeExists`, `NodeAlreadyRunning`."""
        snapshot, builder, node = context.snapshot, TransactionBuilder(), self._make_node(context)
        self._check_host_is_free(snapshot, node.id)
        self._require_not_live_elsewhere(builder, node, snapshot)
        exclude_other_spellings(builder, snapshot, node.id, node.host)
        claim_identity(builder.create(node), self.identity_hash, node.id)
        summary = f"node {node.id} at {self.host} is back, after a restore had lost its record"
        return builder.build(summary, self._result(node.id, snapshot))

    def _check_host_is_free(self, snapshot: Snapshot, node_id: int) -> None:
        other = snapshot.node_by_host(self.host)
        if other is not None:
            raise NodeExists(
                f"node {node_id} cannot use the address {self.host}: it belongs to node {other.id}",
                value=self.host,
                rule="no two nodes have the same address",
                remedy=f"start it with another address, or give node {other.id} another one first",
            )

    def _require_not_live_elsewhere(self, builder: TransactionBuilder, node: Node, snapshot: Snapshot) -> None:
        """Makes sure that a copy of a data directory does not take the address from the node that still runs.

        Raises `NodeAlreadyRunning`, whose ``value`` is the number of seconds until the lease of a dead process ends; 0
        if unknown. The liveness record may be outdated, since ephemeral keys are. If it is missing, or shows this
        address, the transaction compares that (invariant I3, schemas/README.md). If it shows another address, a wrong
        refusal does no harm: the node tries again.
        """
        key, row, liveness = keys.liveness(node.id), snapshot.tables.liveness.get(node.id), snapshot.liveness(node.id)
        if row is None or liveness is None:  # if it exists but cannot be decoded, the compare fails
            builder.require_absent(key)
            return
        if is_same_address(liveness.host, self.host):
            _, _, create_revision = row
            builder.require_create_revision(key, create_revision)
            return
        other_host = liveness.host or "an unknown address"
        raise NodeAlreadyRunning(
            f"node {node.id} is already running at {other_host}; this process is at {self.host}",
            value=liveness.lease_seconds,
            rule="only one process can be a node, and a running node keeps its address",
            remedy=f"if this data directory is a copy, empty it and join as a new node; if node {node.id} moves to "
            f"{self.host}, stop the process at {other_host} first; if that is dead already, wait until its lease ends",
        )

    def _adopt(self, node: Node, context: CommandContext) -> PreparedTransaction:
        """Gives this identity to a node that was added without one. Raises `NodeExists` if it has one."""
        if node.identity_hash:
            raise NodeExists(
                f"{self.host} is already registered as node {node.id}, with another data directory",
                value=self.host,
                rule="a new machine that uses an old address does not inherit the node id",
                remedy=f"start with the data directory of node {node.id}; if that is lost, "
                f"`etcdmeta node show {node.id}` leads through the repair",
            )
        builder = TransactionBuilder()
        claim_identity(builder, self.identity_hash, node.id)
        update = {"identity_hash": self.identity_hash, **self._changed_fields(node, context)}
        builder.update(keys.node(node.id), node, **update)
        return builder.build(
            f"node {node.id} at {self.host} joined with its data directory",
            self._result(node.id, context.snapshot),
            notices=state_notices(node),
        )

    def _add_node(self, context: CommandContext) -> PreparedTransaction:
        return add_node(context, self._make_node(context), self.cluster_id, self.epoch, known=False)

    def _make_node(self, context: CommandContext) -> Node:
        return Node(
            id=self.node_id,
            host=self.host,
            labels=self.labels,
            agent_labels=self.labels,
            identity_hash=self.identity_hash,
            reports_liveness=True,
            joined_at=context.now,
            weight=self.weight or 1.0,
            agent_weight=self.weight,
        )

    def _changed_fields(self, node: Node, context: CommandContext) -> dict[str, Any]:
        """Returns the fields of the node's record that differ from this request, except the address."""
        update: dict[str, Any] = {}
        if self.labels and dict(self.labels) != dict(node.agent_labels):
            update["agent_labels"] = dict(self.labels)
            removed = node.agent_labels.items() - self.labels.items()
            added = self.labels.items() - node.agent_labels.items()
            labels = dict(node.labels.items() - removed) | dict(added)
            check_labels(labels)
            if labels != dict(node.labels):
                update["labels"] = labels
        if self.weight != node.agent_weight:
            update["agent_weight"] = self.weight
            if self.weight is not None and self.weight != node.weight:
                update["weight"] = self.weight
        if not node.reports_liveness:
            update |= {"reports_liveness": True, "joined_at": context.now}
        return update

    def _result(self, node_id: int, snapshot: Snapshot) -> dict[str, Any]:
        cluster_id = self.cluster_id if snapshot.cluster is None else snapshot.cluster.cluster_id
        return {"node_id": node_id, "cluster_id": cluster_id, "known": True}


def _has_left_address(snapshot: Snapshot, node: Node) -> bool:
    """Whether the node's agent is down, and can prove its identity at another address."""
    is_down = node.reports_liveness and node.id not in snapshot.tables.liveness
    return is_down and bool(node.identity_hash) and snapshot.node_by_host(placeholder_host(node.id)) is None


def _take_address(builder: TransactionBuilder, snapshot: Snapshot, node: Node, other: Node) -> None:
    """Gives the address of ``other`` to ``node``, whose record the caller writes."""
    builder.require_absent(keys.liveness(other.id))
    change_host(builder, snapshot, other, placeholder_host(other.id))
    builder.update(keys.node(other.id), other, host=placeholder_host(other.id))
    builder.require_mod_revision(keys.host_name(node.host), snapshot.host_name_revision(node.host))
    builder.delete(keys.host_name(node.host)).put(keys.host_name(other.host), encode_name_ref(node.id))


def _node_removed_error(node: Node) -> NodeRemoved:
    return NodeRemoved(
        f"this data directory belongs to node {node.id} ({node.host}), which was removed from the cluster",
        value=node.id,
        rule="the id of a removed node is not used again",
        remedy="to join as a new node, empty the data directory; save its shards first, which may be a last copy",
    )
