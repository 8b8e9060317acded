"""Commands for database nodes: add, update, label, weight, drain and remove them.

A node with an agent joins with `etcdmeta.commands.join`. A command that changes which nodes take shards also has the
compares and writes of `AdjustReplicas`, and a notice if policies get fewer replicas.
"""

from __future__ import annotations

import hashlib
from collections.abc import Mapping
from itertools import starmap
from typing import Annotated, Any, ClassVar

from pydantic import BeforeValidator, Field

from etcdmeta.commands.auto_replicas import follow_node_states
from etcdmeta.commands.base import (
    Command,
    CommandContext,
    PreparedTransaction,
    TransactionBuilder,
    check_reason,
    require_readable_groups,
    require_readable_range,
    unchanged,
)
from etcdmeta.commands.cluster import init_cluster
from etcdmeta.commands.node_selector_notices import describe_new_labels
from etcdmeta.errors import InvalidInput, NodeExists, NodeNotFound, NodeOwnsShards, PlanConflict, TransitionRefused
from etcdmeta.model.durations import HOUR
from etcdmeta.model.entities import Node
from etcdmeta.model.health import NodeCondition, condition_of
from etcdmeta.model.labels import check_labels, format_label_change, show_label
from etcdmeta.model.names import canonical_address, check_node_address, is_same_address, list_some
from etcdmeta.model.plans import PlanState, name_kind
from etcdmeta.model.shares import MAX_WEIGHT, MIN_WEIGHT
from etcdmeta.model.snapshot import Snapshot
from etcdmeta.model.states import NodeState
from etcdmeta.quoting import quote_arguments
from etcdmeta.records import keys
from etcdmeta.records.codec import encode_name_ref

MAX_SHARDS_LISTED = 10
MAX_LABELS_LISTED = 8


def check_weight(weight: object) -> float:
    """Returns the weight of a node as a float. Raises `InvalidInput`."""
    remedy = "give the node's size in relation to the others, such as 0.5 or 2"
    if isinstance(weight, (int, float)) and not isinstance(weight, bool):
        if MIN_WEIGHT <= weight <= MAX_WEIGHT:
            return float(weight)
        if weight == 0:
            remedy = "to place no shards on a node, drain it; see `etcdmeta node drain --help`"
    shown = repr(weight)[:60]
    raise InvalidInput(
        f"invalid weight: {shown}",
        value=shown,
        rule=f"a weight is a number from {MIN_WEIGHT:g} to {MAX_WEIGHT:g}",
        remedy=remedy,
    )


Weight = Annotated[float, BeforeValidator(check_weight)]
"""A field of a command. The check comes first, because pydantic would turn True and text into a number."""


class AddNode(Command):
    """Adds a database node under its address. No two nodes have the same address.

    If a node with this address exists, nothing changes, and the result has its id. So a node can run this command each
    time it starts. The command fails if the existing node has other labels, unless ``labels`` is empty, or another
    weight, unless ``weight`` is None. It also fails if both have an identity and these differ, because then another
    machine uses the address now. Without ``weight``, a new node has the weight 1.

    Compares: ``create(name/host/E)=0``, ``create(node/N)=0``; with an identity, that no other node has it; if there is
    no cluster, the compares of `InitCluster`.
    Writes: ``name/host/E``, ``node/N``; with an identity ``name/identity/H``; if there is no cluster ``cluster``.
    Result: ``node_id``, ``cluster_id``.
    Errors: `InvalidAddress`, `InvalidInput` (labels, weight), `NodeExists`, `PrefixNotEmpty`.
    """

    NAME: ClassVar[str] = "add node"
    INITIALISES_CLUSTER: ClassVar[bool] = True
    SECRET_FIELDS: ClassVar[frozenset[str]] = frozenset({"identity_hash"})

    host: str
    labels: Mapping[str, str] = Field(default_factory=dict)
    identity_hash: bytes = Field(default=b"", repr=False)
    cluster_id: int
    epoch: int
    weight: Weight | None = None

    def prepare(self, context: CommandContext) -> PreparedTransaction:
        check_node_address(self.host)
        check_labels(self.labels)
        snapshot = context.snapshot
        existing = snapshot.node_by_host(self.host)
        if existing is not None:
            return self._check_existing(existing, snapshot)
        other = find_node_by_identity(snapshot, self.identity_hash) if self.identity_hash else None
        if other is not None:
            raise NodeExists(
                f"this data directory belongs to node {other.id} at {other.host}",
                value=self.host,
                rule="no two nodes have the same identity",
                remedy="if the node moved, start its agent, which registers the new address",
            )
        node = Node(
            id=0, host=self.host, labels=self.labels, identity_hash=self.identity_hash, weight=self.weight or 1.0
        )
        return add_node(context, node, self.cluster_id, self.epoch)

    def _check_existing(self, node: Node, snapshot: Snapshot) -> PreparedTransaction:
        """Raises `NodeExists` if the existing node has another identity, other labels or another weight."""
        if self.identity_hash and node.identity_hash and self.identity_hash != node.identity_hash:
            raise NodeExists(
                f"{self.host} is already registered as node {node.id}, with another data directory",
                value=self.host,
                rule="no two nodes have the same address",
                remedy="join under another address, or start with the data directory of the registered node",
            )
        if self.labels and dict(self.labels) != dict(node.labels):
            changes = list(starmap(show_label, self.labels.items()))
            changes += [format_label_change(key, None) for key in node.labels if key not in self.labels]
            raise NodeExists(
                f"{self.host} is already registered as node {node.id}, with other labels",
                value=dict(node.labels),
                rule="joining again changes nothing, so the labels must match the existing ones",
                remedy="join without labels, or change them: "
                f"`etcdmeta node label {node.id} {quote_arguments(*changes)}`",
            )
        if self.weight is not None and self.weight != node.weight:
            raise NodeExists(
                f"{self.host} is already registered as node {node.id}, with weight {format_weight(node.weight)}",
                value=node.weight,
                rule="joining again changes nothing, so the weight must match the existing one",
                remedy="join without a weight, or change it: "
                f"`etcdmeta node weight {node.id} {format_weight(self.weight)}`",
            )
        cluster_id = 0 if snapshot.cluster is None else snapshot.cluster.cluster_id
        return unchanged(
            f"{self.host} is already registered as node {node.id}",
            {"node_id": node.id, "cluster_id": cluster_id},
            state_notices(node),
        )


class UpdateNode(Command):
    """Changes a node's address, all of its labels, or its state. Fields that are None stay as they are.

    ``state`` is joined or draining. Setting it to joined also cancels a removal that has begun.

    Compares: ``mod(node/N)``; for another address ``mod(name/host/E1)`` and ``create(name/host/E2)=0``.
    Writes: ``node/N``; for another address it deletes ``name/host/E1`` and writes ``name/host/E2``.
    Result: ``node_id``.
    Errors: `NodeNotFound` (also for a removed node), `NodeExists`, `InvalidAddress`, `InvalidInput`.
    """

    NAME: ClassVar[str] = "update node"

    node_id: int
    host: str | None = None
    labels: Mapping[str, str] | None = None
    state: NodeState | None = None

    def prepare(self, context: CommandContext) -> PreparedTransaction:
        snapshot = context.snapshot
        node = get_unremoved_node(snapshot, self.node_id)
        builder = TransactionBuilder()
        update: dict[str, Any] = {}
        if self.host is not None and self.host != node.host:
            check_node_address(self.host)
            other = snapshot.node_by_host(self.host)
            if other is not None and other.id != node.id:
                raise NodeExists(
                    f"{self.host} is already registered as node {other.id}",
                    value=self.host,
                    rule="no two nodes have the same address",
                )
            change_host(builder, snapshot, node, self.host)
            update["host"] = self.host
        if self.labels is not None and dict(self.labels) != dict(node.labels):
            check_labels(self.labels)
            update["labels"] = dict(self.labels)
        if self.state is not None and self.state != node.state:
            if self.state not in {NodeState.JOINED, NodeState.DRAINING}:
                raise InvalidInput(
                    f"cannot set node {node.id} to {self.state}",
                    value=str(self.state),
                    rule="the new state is joined or draining",
                    remedy=f"`etcdmeta node remove {node.id}` removes it",
                )
            update["state"] = self.state
        result = {"node_id": node.id}
        if not update:
            return unchanged(f"node {node.id} already has these settings", result)
        builder.update(keys.node(node.id), node, **update)
        notices = describe_new_labels(snapshot, node, update.get("labels", node.labels), context.now)
        if "state" in update:
            notices += follow_node_states(builder, snapshot, {node.id: update["state"]})
        return builder.build(f"changed {', '.join(sorted(update))} of node {node.id}", result, notices=notices)


# --- Downtime

AVOIDED_FOR = HOUR
"""How long new shards avoid a node whose copies kept failing. Only another try shows whether it has recovered."""


class RecordDowntime(Command):
    """Stores the current time in a node that has gone down, or resets it in one that is live again.

    It also resets `Node.copies_failed_at` after an hour. The safety of no step depends on these times, so the node's
    liveness is not compared (invariant I3).

    Compares: ``mod(node/N)``.
    Writes: ``node/N``.
    Result: ``node_id``.
    Errors: `NodeNotFound`.
    """

    NAME: ClassVar[str] = "record downtime"

    node_id: int

    def prepare(self, context: CommandContext) -> PreparedTransaction:
        node = context.snapshot.node(self.node_id)
        result = {"node_id": node.id}
        if not is_downtime_outdated(context.snapshot, node, context.now):
            return unchanged(f"the downtime of node {node.id} is up to date", result)
        if _is_avoidance_over(node, context.now):
            builder = TransactionBuilder().update(keys.node(node.id), node, copies_failed_at=0)
            return builder.build(f"new shards no longer avoid node {node.id} ({node.host})", result)
        since = 0 if node.down_since else context.now
        builder = TransactionBuilder().update(keys.node(node.id), node, down_since=since)
        return builder.build(f"node {node.id} ({node.host}) is {'down' if since else 'live again'}", result)


def is_downtime_outdated(snapshot: Snapshot, node: Node, now: int) -> bool:
    """Whether `RecordDowntime` would change the node at the time ``now`` (nanoseconds)."""
    if _is_avoidance_over(node, now):
        return True
    live = snapshot.is_live(node.id)
    return bool(live) if node.down_since else condition_of(node, live, now) is NodeCondition.DOWN


def _is_avoidance_over(node: Node, now: int) -> bool:
    return bool(node.copies_failed_at) and abs(now - node.copies_failed_at) >= AVOIDED_FOR


def record_failed_copies(builder: TransactionBuilder, context: CommandContext, node_id: int) -> None:
    """Lets new shards avoid a node from which this transaction takes a copy that kept failing."""
    node = context.snapshot.find_node(node_id)
    if node is not None and node.takes_shards and not node.copies_failed_at:
        builder.update(keys.node(node_id), node, copies_failed_at=context.now)


# --- Labels


class LabelNode(Command):
    """Sets and removes single labels of a node. Its other labels do not change.

    ``labels``: names and values to set. ``without``: names to remove; they need not exist. Later plans use labels, such
    as ``zone``, to spread the owners of a shard. Changing a label does not move any shard by itself.

    Compares: ``mod(node/N)``.
    Writes: ``node/N``.
    Result: ``node_id``. A notice names the policies whose node selector the node starts or stops matching.
    Errors: `NodeNotFound` (also for a removed node), `InvalidInput` (an invalid label, too many labels, or one that is
    both set and removed).
    """

    NAME: ClassVar[str] = "label node"

    node_id: int
    labels: Mapping[str, str] = Field(default_factory=dict)
    without: tuple[str, ...] = ()

    def prepare(self, context: CommandContext) -> PreparedTransaction:
        node = get_unremoved_node(context.snapshot, self.node_id)
        check_labels(self.labels)
        both = sorted(set(self.labels) & set(self.without))
        if both:
            raise InvalidInput(
                f"label {both[0]!r} cannot be set and removed at once", value=both[0], rule="either set it or remove it"
            )
        before = dict(node.labels)
        after = {key: value for key, value in {**before, **self.labels}.items() if key not in self.without}
        result = {"node_id": node.id}
        if after == before:
            return unchanged(f"node {node.id} already has these labels", result)
        check_labels(after)  # together with the existing ones there may be too many
        builder = TransactionBuilder().update(keys.node(node.id), node, labels=after)
        changes = [show_label(key, value) for key, value in self.labels.items() if before.get(key) != value]
        changes += [format_label_change(key, None) for key in dict.fromkeys(self.without) if key in before]
        listed = " ".join(changes[:MAX_LABELS_LISTED])
        more = f" and {len(changes) - MAX_LABELS_LISTED} more" if len(changes) > MAX_LABELS_LISTED else ""
        notices = describe_new_labels(context.snapshot, node, after, context.now)
        return builder.build(f"labelled node {node.id} ({node.host}): {listed}{more}", result, notices=notices)


# --- Weights


class SetNodeWeight(Command):
    """Sets the weight of a node. Its share of the shards is in proportion to that.

    New shard groups and later plans follow the weight. Changing it does not move any shard by itself.

    Compares: ``mod(node/N)``.
    Writes: ``node/N``.
    Result: ``node_id``.
    Errors: `NodeNotFound` (also for a removed node), `InvalidInput`.
    """

    NAME: ClassVar[str] = "set node weight"

    node_id: int
    weight: Weight

    def prepare(self, context: CommandContext) -> PreparedTransaction:
        node = get_unremoved_node(context.snapshot, self.node_id)
        result = {"node_id": node.id}
        before, after = format_weight(node.weight), format_weight(self.weight)
        if self.weight == node.weight:
            return unchanged(f"node {node.id} already has weight {after}", result)
        builder = TransactionBuilder().update(keys.node(node.id), node, weight=self.weight)
        return builder.build(f"node {node.id} ({node.host}) has weight {after} instead of {before}", result)


class SetNodeKind(Command):
    """Sets `Node.runs_no_queries` and `Node.has_rows`, to be known while the node is down. An agent does this itself.

    Compares: ``mod(node/N)``.
    Writes: ``node/N``.
    Result: ``node_id``.
    Errors: `NodeNotFound`.
    """

    NAME: ClassVar[str] = "set node kind"

    node_id: int
    runs_no_queries: bool = False
    has_rows: bool = False

    def prepare(self, context: CommandContext) -> PreparedTransaction:
        node = get_unremoved_node(context.snapshot, self.node_id)
        queries = "runs no" if self.runs_no_queries else "may run"
        summary = f"node {node.id} has {'rows' if self.has_rows else 'no rows'}, and {queries} continuous queries"
        if self.is_recorded(node):
            return unchanged(summary, {"node_id": node.id})
        builder = TransactionBuilder().update(keys.node(node.id), node, **self.model_dump(exclude={"node_id"}))
        return builder.build(summary, {"node_id": node.id})

    def is_recorded(self, node: Node) -> bool:
        """Whether the node's record already says this."""
        return (node.runs_no_queries, node.has_rows) == (self.runs_no_queries, self.has_rows)


def all_nodes_have_rows(snapshot: Snapshot) -> bool:
    """Whether there are nodes, and each has `Node.has_rows`. Only then may anything advise a truncation."""
    return bool(snapshot.nodes()) and all(node.has_rows for node in snapshot.nodes())


def format_weight(weight: float) -> str:
    """Returns ``2`` or ``0.5``, with all digits, so that the text means the same weight in a command."""
    return repr(weight).removesuffix(".0")


# --- Drain: a draining node gets no new shards. A plan moves the shards that it has (`etcdmeta.commands.plan`).


class DrainNode(Command):
    """Places no new shards on a node. It keeps its shards until a plan moves them.

    Compares: ``mod(node/N)``.
    Writes: ``node/N``, from joined to draining.
    Result: ``node_id``.
    Errors: `NodeNotFound` (also for a removed node), `TransitionRefused` (the node is being removed), `InvalidInput`.
    """

    NAME: ClassVar[str] = "drain node"

    node_id: int
    reason: str = ""

    def prepare(self, context: CommandContext) -> PreparedTransaction:
        check_reason(self.reason)
        node = get_unremoved_node(context.snapshot, self.node_id)
        result = {"node_id": node.id}
        if node.state == NodeState.DRAINING:
            return unchanged(f"node {node.id} ({node.host}) is already draining", result)
        if node.state != NodeState.JOINED:
            raise TransitionRefused(
                f"cannot drain node {node.id}: its state is {node.state}",
                value=str(node.state),
                rule="only a joined node can be drained",
                remedy=f"`etcdmeta node undrain {node.id}` cancels a removal",
            )
        builder = TransactionBuilder()
        set_node_state(builder, node, NodeState.DRAINING)
        summary = f"node {node.id} ({node.host}) is draining and gets no new shards{_format_reason(self.reason)}"
        notices = follow_node_states(builder, context.snapshot, {node.id: NodeState.DRAINING})
        return builder.build(summary, result, notices=notices)


class UndrainNode(Command):
    """Allows new shards on a node again. This also cancels a removal that has begun.

    The command is refused while an active plan moves everything away from the node. That plan must be aborted first.
    Shards that have already been moved do not come back.

    Compares: ``mod(node/N)``, and that no plan changed.
    Writes: ``node/N``, from draining or removing to joined.
    Result: ``node_id``.
    Errors: `NodeNotFound` (also for a removed node), `PlanConflict`, `RecordUnreadable` (a plan), `TransitionRefused`
    (a newer version of etcdmeta wrote an unknown state), `InvalidInput`.
    """

    NAME: ClassVar[str] = "undrain node"

    node_id: int
    reason: str = ""

    def prepare(self, context: CommandContext) -> PreparedTransaction:
        check_reason(self.reason)
        snapshot = context.snapshot
        node = get_unremoved_node(snapshot, self.node_id)
        result = {"node_id": node.id}
        if node.state == NodeState.JOINED:
            return unchanged(f"node {node.id} ({node.host}) is already joined", result)
        if node.state not in {NodeState.DRAINING, NodeState.REMOVING}:
            raise TransitionRefused(
                f"node {node.id} has the unknown state {node.state!r}, written by a newer version of etcdmeta",
                value=str(node.state),
                rule="only a node that is draining or being removed can be undrained",
                remedy="use that version",
            )
        require_readable_range(snapshot, *keys.PLANS_RANGE, f"cannot check whether a plan drains node {node.id}")
        for plan in snapshot.plans():
            if plan.state in {PlanState.RUNNING, PlanState.PAUSED} and node.id in plan.subjects:
                raise PlanConflict(
                    f"plan {plan.id} ({name_kind(plan.kind)}) is {plan.state} "
                    f"and moves everything away from node {node.id}",
                    value=plan.id,
                    rule="a node can be undrained when no active plan drains it",
                    remedy=f"`etcdmeta node undrain {node.id} --abort` aborts the plan first",
                )
        builder = TransactionBuilder().require_unchanged_range(*keys.PLANS_RANGE, snapshot.revision)
        set_node_state(builder, node, NodeState.JOINED)
        follow_node_states(builder, snapshot, {node.id: NodeState.JOINED})
        before = "draining" if node.state == NodeState.DRAINING else "being removed"
        summary = f"node {node.id} ({node.host}) gets new shards again; it was {before}{_format_reason(self.reason)}"
        return builder.build(summary, result)


def _format_reason(reason: str) -> str:
    return f": {reason}" if reason else ""


# --- Remove
#
# Removing a node takes three steps, each with its own transactions:
#
# 1. `BeginNodeRemoval` sets the state to removing. From then on the node gets no new owners: a command that places an
#    owner compares ``mod(node/N)``, so a transaction that was prepared before this step fails.
# 2. Its owners are moved to other nodes, or removed.
# 3. `FinishNodeRemoval` checks that the node owns nothing, and sets the state to removed.
#
# The last step relies on the first one being committed before its snapshot. Otherwise another client could have created
# a shard group on the node since the snapshot, and no compare would notice it. So both steps cannot be in one batch.


class BeginNodeRemoval(Command):
    """Starts to remove a node. If that has already begun, nothing changes.

    Compares: ``mod(node/N)``.
    Writes: ``node/N``, with state removing.
    Result: ``node_id``.
    Errors: `NodeNotFound`.
    """

    NAME: ClassVar[str] = "begin node removal"

    node_id: int

    def prepare(self, context: CommandContext) -> PreparedTransaction:
        node = context.snapshot.node(self.node_id)
        result = {"node_id": node.id}
        if node.state in {NodeState.REMOVING, NodeState.REMOVED}:
            return unchanged(f"node {node.id} is already {node.state}", result)
        builder = TransactionBuilder()
        set_node_state(builder, node, NodeState.REMOVING)
        notices = follow_node_states(builder, context.snapshot, {node.id: NodeState.REMOVING})
        return builder.build(f"node {node.id} ({node.host}) is being removed", result, notices=notices)


class FinishNodeRemoval(Command):
    """Removes a node that owns no shards in live groups. `BeginNodeRemoval` must be committed before.

    The record of the node stays as a tombstone, so its id is not used again. Its address becomes free.

    Compares: ``mod(node/N)``, and that no import changed, because an import can publish shards of this node.
    Writes: ``node/N``, with state removed; deletes ``name/host/E``, ``live/N``, ``leftovers/N``, ``starts/N`` and
    ``verification/N``.
    Result: ``node_id``.
    Errors: `NodeNotFound`, `TransitionRefused` (the removal has not begun, or begins in the same batch),
    `NodeOwnsShards`, `RecordUnreadable` (a quarantined group may belong to the node).
    """

    NAME: ClassVar[str] = "finish node removal"
    KEPT_IN_LEDGER: ClassVar[bool] = True

    node_id: int

    def prepare(self, context: CommandContext) -> PreparedTransaction:
        snapshot = context.snapshot
        node = snapshot.node(self.node_id)
        result = {"node_id": node.id}
        if node.state == NodeState.REMOVED:
            return unchanged(f"node {node.id} is already removed", result)
        builder = TransactionBuilder()
        finish_node_removal(builder, snapshot, node)
        delete_node_reports(builder, snapshot, node.id)
        return builder.build(f"removed node {node.id} ({node.host})", result)


def finish_node_removal(builder: TransactionBuilder, snapshot: Snapshot, node: Node) -> None:
    """Removes a node as part of a transaction. Raises the errors of `FinishNodeRemoval`."""
    if node.state != NodeState.REMOVING:
        raise TransitionRefused(
            f"cannot finish the removal of node {node.id}: its state is {node.state}",
            value=str(node.state),
            rule="a removal must begin before it can finish",
            remedy=f"`etcdmeta node remove {node.id}` does both",
        )
    if node.mod_revision > snapshot.revision:
        raise TransitionRefused(
            f"cannot finish the removal of node {node.id} in the batch that changes the node",
            value=node.id,
            rule="the beginning of a removal must be committed before the removal can finish (invariant I6)",
            remedy="execute the commands one after the other",
        )
    _check_owns_no_shards(snapshot, node)
    builder.require_unchanged_range(*keys.IMPORTS_RANGE, snapshot.revision)
    set_node_state(builder, node, NodeState.REMOVED)
    builder.delete(keys.host_name(node.host)).delete(keys.liveness(node.id))


def delete_node_reports(builder: TransactionBuilder, snapshot: Snapshot, node_id: int) -> None:
    """Deletes what a removed node has reported about its files. Nothing reads that, but every cache would keep it."""
    if node_id in snapshot.tables.leftovers:
        builder.delete(keys.leftovers(node_id))
    if node_id in snapshot.tables.verifications:
        builder.delete(keys.verification(node_id))
    if node_id in snapshot.tables.starts:
        builder.delete(keys.starts(node_id))
    if node_id in snapshot.tables.seen_drops:
        builder.delete(keys.seen_drops(node_id))
    if node_id in snapshot.tables.size_pages:
        builder.delete_range(*keys.sizes_range(node_id))


def owned_shards(snapshot: Snapshot, node_id: int) -> list[int]:
    """Returns the ids of the shards in live groups that a node owns, in ascending order."""
    if not snapshot.owner_counts().get(node_id):
        return []  # the common case, without a scan of all groups
    return sorted(shard.id for _, shard, _ in snapshot.shards_of(node_id))


def _check_owns_no_shards(snapshot: Snapshot, node: Node) -> None:
    """Raises `NodeOwnsShards`, `RecordUnreadable`."""
    require_readable_groups(snapshot, f"cannot check whether node {node.id} owns shards")
    owned = owned_shards(snapshot, node.id)
    if not owned:
        return
    raise NodeOwnsShards(
        f"node {node.id} still owns {len(owned)} shard{'s' * (len(owned) != 1)}: {list_some(owned, MAX_SHARDS_LISTED)}",
        value=tuple(owned[:MAX_SHARDS_LISTED]),
        rule="a node can be removed when it owns no shards in live groups",
        remedy=f"`etcdmeta node drain {node.id}` moves them; or remove its owners by force, with a reason",
    )


# --- Helpers for all commands that change nodes


def add_node(context: CommandContext, node: Node, cluster_id: int, epoch: int, **result: Any) -> PreparedTransaction:
    """Adds a node, which gets a new id, and the cluster if there is none. Host and identity must be free.

    ``cluster_id``, ``epoch``: candidates, see `InitCluster`. ``result``: more values for the caller.
    """
    snapshot, builder = context.snapshot, TransactionBuilder()
    if snapshot.cluster is None:
        init_cluster(builder, snapshot, cluster_id, epoch)
    else:
        cluster_id = snapshot.cluster.cluster_id
    node = node.model_copy(update={"id": context.ids.take(node=1)["node"][0]})
    builder.create(node)
    follow_node_states(builder, snapshot, {node.id: node.state})
    exclude_other_spellings(builder, snapshot, node.id, node.host)
    if node.identity_hash:
        claim_identity(builder, node.identity_hash, node.id)
    weight = "" if node.weight == 1 else f", with weight {format_weight(node.weight)}"
    return builder.build(
        f"node {node.id} joined as {node.host}{weight}", {"node_id": node.id, "cluster_id": cluster_id, **result}
    )


def get_unremoved_node(snapshot: Snapshot, node_id: int) -> Node:
    """Returns the node. Raises `NodeNotFound` if it does not exist or was removed."""
    node = snapshot.node(node_id)
    if node.state == NodeState.REMOVED:
        raise NodeNotFound(
            f"node {node_id} was removed",
            value=node_id,
            rule="the id of a removed node is not used again",
            remedy="add a new node; `etcdmeta node join --help` shows how",
        )
    return node


def set_node_state(builder: TransactionBuilder, node: Node, state: NodeState | str) -> None:
    """Writes the node with another state. Compares ``mod(node/N)``."""
    builder.update(keys.node(node.id), node, state=state)


def change_host(builder: TransactionBuilder, snapshot: Snapshot, node: Node, host: str) -> None:
    """Replaces the key of a node's address. ``host`` must be free. The caller writes the node's record."""
    builder.require_mod_revision(keys.host_name(node.host), snapshot.host_name_revision(node.host))
    builder.require_absent(keys.host_name(host))
    if not is_same_address(node.host, host):
        exclude_other_spellings(builder, snapshot, node.id, host)
    builder.delete(keys.host_name(node.host)).put(keys.host_name(host), encode_name_ref(node.id))


SPELLINGS = "spellings"


def exclude_other_spellings(builder: TransactionBuilder, snapshot: Snapshot, node_id: int, host: str) -> None:
    """Makes sure that no other node gets this free address in another spelling at the same time.

    The key of an address has the spelling that was given, as in stored records and in 0.7.0. So a command with
    another spelling than the canonical one also writes a key that each new address compares. It is kept among the
    identities, which every release caches and none deletes. Only its revision matters.
    """
    canonical = canonical_address(host)
    key, row = keys.identity_name(SPELLINGS), snapshot.tables.identity_names.get(SPELLINGS)
    builder.require_mod_revision(key, 0 if row is None else row[1])
    if host != canonical:
        builder.require_absent(keys.host_name(canonical)).put(key, encode_name_ref(node_id))


def state_notices(node: Node) -> list[str]:
    """Returns a notice if the node accepts no new shards, for a node that joins again."""
    return [] if node.takes_shards else [f"node {node.id} is {node.state} and gets no new shards"]


# --- Identities
#
# The identity of a node is a random secret in its data directory. The node's record contains a hash of it. A command
# that gives a node an identity must make sure that no other node has the same one. It could compare all nodes as one
# range. But then every join would conflict with every other one, and with any change of a node: 50 nodes that join at
# once would need 50 rounds. So each identity also has a key of its own, ``name/identity/<digest>``, which must be
# absent. Two joins conflict only if they bring the same identity. The key stays when the node is removed, so that a
# removed node is recognised if it comes back.
#
# The key contains a digest of the hash, not the hash itself: the ledger lists the keys that a transaction wrote, and
# must not show secret fields.


def identity_key(identity_hash: bytes) -> bytes:
    return keys.identity_name(hashlib.sha256(identity_hash).hexdigest())


def find_node_by_identity(snapshot: Snapshot, identity_hash: bytes) -> Node | None:
    """Returns the node with this identity, even if it was removed.

    Raises `RecordUnreadable` if any node is quarantined, because that may be the one.
    """
    require_readable_range(snapshot, *keys.NODES_RANGE, "cannot check whether a node has this identity")
    nodes = snapshot.nodes(include_removed=True)
    return next((node for node in nodes if node.identity_hash == identity_hash), None)


def claim_identity(builder: TransactionBuilder, identity_hash: bytes, node_id: int) -> None:
    """Writes the key of an identity, which must be free. The caller writes the node's record."""
    key = identity_key(identity_hash)
    builder.require_absent(key).put(key, encode_name_ref(node_id))
