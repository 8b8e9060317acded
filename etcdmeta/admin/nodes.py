"""Drains, replaces and removes nodes. The same call again continues what an earlier one began."""

from __future__ import annotations

import time
from collections.abc import Collection, Sequence
from dataclasses import dataclass, field
from functools import partial

from etcdmeta.admin.hints import names_cluster
from etcdmeta.admin.operator import OnProgress, Operator
from etcdmeta.admin.plans import PlanRun, require_drained
from etcdmeta.admin.prepared import PreparedChange
from etcdmeta.commands.drops import warn_of_unconfirmed_drops
from etcdmeta.commands.hold import require_not_held
from etcdmeta.commands.node import DrainNode, UndrainNode
from etcdmeta.commands.plan import AbortPlan
from etcdmeta.commands.shard import require_no_last_copies
from etcdmeta.errors import InvalidInput, NodeOwnsShards, NodeUnavailable
from etcdmeta.model.auto_replicas import require_reviewed_replicas, warn_of_fewer_replicas
from etcdmeta.model.doubted_shards import warn_of_ended_doubts
from etcdmeta.model.entities import ZONE_LABEL, Node
from etcdmeta.model.files_after_restore_rules import was_restored
from etcdmeta.model.moves import find_active_moves
from etcdmeta.model.names import name_nodes, pluralize
from etcdmeta.model.plans import MovePlan, PlanKind, PlanLimits, PlanState
from etcdmeta.model.restore_doubts import may_keep_files
from etcdmeta.model.snapshot import Snapshot
from etcdmeta.model.states import NodeState
from etcdmeta.placement import plan_decommission, plan_replacement
from etcdmeta.placement.automatic_plans import find_automatic_moves
from etcdmeta.placement.layout import NO_TARGET, PlanDraft
from etcdmeta.placement.plan_space import require_space
from etcdmeta.report.advice import MAKE_ROOM
from etcdmeta.report.hold_notices import describe_removed_files
from etcdmeta.report.leftover_notices import describe_files_of_removed_node
from etcdmeta.report.node_advice import part_to_start
from etcdmeta.report.plan_review import (
    abort_question,
    describe_left_out,
    describe_shard_data,
    describe_short_downtimes,
    review_plan,
)
from etcdmeta.services.follow_up import aborting_if_refused
from etcdmeta.store import MetaStore
from etcdmeta.store.preparation import before_commit
from etcdmeta.store.reading import require_cluster

_CONTINUABLE_STATES = frozenset({PlanState.RUNNING, PlanState.PAUSED})


@dataclass(frozen=True, slots=True)
class NodeChange:
    """A drain, replacement or removal that was checked but not begun. Show `review`, then `run` it.

    It has a ``draft`` with the moves, or the ``plan`` that already makes them, or neither if no shard is to move.
    ``question``: what it does besides moving shards. ``snapshot``: what it was prepared on.
    """

    store: MetaStore = field(repr=False)
    snapshot: Snapshot
    node_ids: tuple[int, ...]
    reason: str = ""
    zone_label: str = ZONE_LABEL
    removes: bool = False
    draft: PlanDraft | None = field(default=None, repr=False)
    plan: MovePlan | None = None
    question: str = ""
    force: bool = False
    allow_last: bool = False

    @property
    def is_removed(self) -> bool:
        """Whether the node is gone already, so that nothing is left to do."""
        return self.snapshot.node(self.node_ids[0]).state == NodeState.REMOVED

    @property
    def needs_new_plan(self) -> bool:
        # A plan drains all nodes in one transaction. One after the other, the first ones would lower the replicas.
        is_atomic = bool(warn_of_fewer_replicas(self.snapshot, self.node_ids[:-1]))
        must_wait = bool(find_automatic_moves(self.snapshot, self.node_ids))  # Its follow-up moves those shards.
        return self.draft is not None and (self.removes or bool(self.draft.moves) or is_atomic or must_wait)

    def review(self) -> tuple[str, list[str]]:
        """Return a sentence about what will happen, and warnings, such as which data is lost."""
        plan = self.draft or self.plan
        of_drops = warn_of_unconfirmed_drops(self.snapshot, self.node_ids[0]) if self.removes else []
        if plan is None:
            warnings = of_drops + _describe_forced_removal(self.snapshot, self.node_ids[0], self.allow_last)
            warnings += warn_of_fewer_replicas(self.snapshot, self.node_ids)
            return self.question, warnings + describe_removed_files(self.snapshot, self.node_ids)
        text, warnings = review_plan(self.snapshot, plan, self.question)
        if self.draft is not None and self.draft.left_out:
            warnings.append(describe_left_out(self.draft.left_out))
        return text, of_drops + warnings

    @names_cluster
    def run(
        self,
        *,
        limits: PlanLimits | None = None,
        wait: bool = True,
        timeout: float | None = None,
        on_progress: OnProgress | None = None,
        wait_for_space: bool = False,
    ) -> list[MovePlan]:
        """Make the change, and return its plans. With ``wait=False`` they are only started, for an agent to execute.

        Warnings go to the log. For the other arguments and the errors, see `run_plan`.
        """
        store, operator, plan = self.store, Operator(self.store, timeout, on_progress), self.plan
        if self.is_removed:
            return []
        for warning in self.review()[1]:
            operator.warn(warning)
        require_reviewed_replicas(self.snapshot, store.latest(), self.node_ids)
        if self.draft is not None and self.needs_new_plan:
            require_not_held(store.latest(), "run a plan")
            if not wait_for_space:
                require_space(store.latest(), self.draft)
            plan = store.propose(self.draft, reason=self.reason, limits=limits, timeout=operator.seconds_left())
            with aborting_if_refused(store, plan.id, operator.seconds_left()):
                store.start_plan(plan.id, timeout=operator.seconds_left(), wait_for_space=True)
        if plan is None and self.removes:
            remove_without_moves(operator, self)
            operator.note(describe_files_of_removed_node(self.snapshot, self.node_ids[0]))
            return []
        if plan is None:
            for node_id in self.node_ids:
                store.drain_node(node_id, self.reason, timeout=operator.seconds_left())
            if rest := prepare_rest(self, operator.seconds_left()):
                return rest.run(
                    limits=limits,
                    wait=wait,
                    timeout=operator.seconds_left(),
                    on_progress=on_progress,
                    wait_for_space=wait_for_space,
                )
            require_drained(store.latest(), self.node_ids)
            return []
        run = PlanRun(operator, plan.id)
        run.start(self.zone_label)
        if wait:
            run.wait()
            run.note_left_files()
            run.require_done()
            require_drained(store.latest(), self.node_ids)
        else:
            run.detach()
            run.note_left_files()
        return run.plans


def drain(
    store: MetaStore,
    *nodes: int | str,
    reason: str = "",
    timeout: float | None = None,
    on_progress: OnProgress | None = None,
    wait_for_space: bool = False,
) -> list[MovePlan]:
    """Move all shards off some nodes, given by id or host. If this returns, they own none, and take no new ones.

    See `prepare_drain`, and `run_plan` for the errors.
    """
    left = Operator(store, timeout).seconds_left
    with before_commit():
        change = prepare_drain(store, *nodes, reason=reason, timeout=timeout)
    return change.run(timeout=left(), on_progress=on_progress, wait_for_space=wait_for_space)


def replace(
    store: MetaStore,
    old: int | str,
    new: int | str,
    *,
    reason: str = "",
    timeout: float | None = None,
    on_progress: OnProgress | None = None,
    wait_for_space: bool = False,
) -> list[MovePlan]:
    """Move the shards of ``old`` to ``new``, and remove ``old`` for good. See `prepare_replace` and `run_plan`."""
    left = Operator(store, timeout).seconds_left
    with before_commit():
        change = prepare_replace(store, old, new, reason=reason, timeout=timeout)
    return change.run(timeout=left(), on_progress=on_progress, wait_for_space=wait_for_space)


def remove(
    store: MetaStore,
    node: int | str,
    *,
    reason: str = "",
    timeout: float | None = None,
    on_progress: OnProgress | None = None,
    wait_for_space: bool = False,
) -> list[MovePlan]:
    """Move the shards of a node to others, and remove it for good. See `prepare_remove` and `run_plan`."""
    left = Operator(store, timeout).seconds_left
    with before_commit():
        change = prepare_remove(store, node, reason=reason, timeout=timeout)
    return change.run(timeout=left(), on_progress=on_progress, wait_for_space=wait_for_space)


def prepare_drain(
    store: MetaStore, *nodes: int | str, reason: str = "", zone_label: str = ZONE_LABEL, timeout: float | None = None
) -> NodeChange:
    """Work out a drain, and change nothing. Raises `NodeNotFound`, and `Refused` for a node that cannot be drained."""
    _check_nodes(nodes, "drain")
    snapshot = require_cluster(store, store.read_consistent(timeout))
    node_ids = tuple(dict.fromkeys(snapshot.node(node).id for node in nodes))
    for node_id in node_ids:
        store.plan(DrainNode(node_id=node_id, reason=reason), timeout=timeout)
    change = partial(NodeChange, store, snapshot, node_ids, reason, zone_label)
    if plan := _find_plan(snapshot, PlanKind.DECOMMISSION, node_ids, remove=False):
        return change(plan=plan)
    draft = plan_decommission(snapshot, node_ids, zone_label=zone_label, now=time.time_ns())
    of_replicas = [] if draft.moves else warn_of_fewer_replicas(snapshot, node_ids)  # A plan is confirmed in any case.
    return change(draft=draft, question=_last_nodes_question(snapshot, node_ids) or "".join(of_replicas))


def prepare_rest(change: NodeChange, timeout: float | None) -> NodeChange | None:
    """After a drain without moves: another one, if the nodes got shards before they stopped taking them."""
    if not any(any(change.store.latest().shards_of(node_id)) for node_id in change.node_ids):
        return None
    rest = prepare_drain(
        change.store, *change.node_ids, reason=change.reason, zone_label=change.zone_label, timeout=timeout
    )
    return rest if rest.needs_new_plan or rest.plan else None


def prepare_undrain(
    store: MetaStore, *nodes: int | str, abort: bool = False, reason: str = "", timeout: float | None = None
) -> PreparedChange:
    """Prepare to let drained nodes take shards again. ``abort``: first abort the plans that drain them.

    After ``run``, such a plan is still aborting until an agent has ended its moves.
    Raises `InvalidInput`, `NodeNotFound`, and `PlanConflict` for a node that a plan drains, unless ``abort``.
    """
    _check_nodes(nodes, "undrain")
    snapshot = require_cluster(store, store.read_consistent(timeout))
    node_ids = dict.fromkeys(snapshot.node(node).id for node in nodes)
    plans = [p for p in snapshot.plans() if abort and p.state in _CONTINUABLE_STATES and node_ids.keys() & p.subjects]
    undrains = [UndrainNode(node_id=node_id, reason=reason) for node_id in node_ids]
    for command in undrains:
        if not any(command.node_id in plan.subjects for plan in plans):  # those are refused until the abort
            store.plan(command, timeout=timeout)
    aborts = [AbortPlan(plan_id=plan.id, reason=reason) for plan in plans]
    return PreparedChange(store, [*aborts, *undrains], "; ".join(abort_question(snapshot, plan) for plan in plans))


def prepare_replace(
    store: MetaStore,
    old: int | str,
    new: int | str,
    *,
    reason: str = "",
    zone_label: str = ZONE_LABEL,
    timeout: float | None = None,
) -> NodeChange:
    """Work out a replacement, and change nothing. ``old`` may be dead.

    Raises `NodeNotFound`, `NodeUnavailable` if ``new`` cannot take shards, and `NodeOwnsShards` if none can be moved.
    """
    snapshot = require_cluster(store, store.read_consistent(timeout))
    old_node, new_node = snapshot.node(old), snapshot.node(new)
    change = partial(NodeChange, store, snapshot, (old_node.id,), reason, zone_label, removes=True)
    if old_node.state == NodeState.REMOVED:
        return change()
    if plan := _find_plan(snapshot, PlanKind.REPLACE, [old_node.id], remove=True, replacement=new_node.id):
        return change(plan=plan)
    _check_new_node(snapshot, new_node)
    draft = plan_replacement(snapshot, old_node.id, new_node.id, zone_label=zone_label, now=time.time_ns())
    _check_replaceable(snapshot, old_node, draft)
    return change(draft=draft, question=_replace_question(snapshot, old_node, new_node, draft))


def prepare_remove(
    store: MetaStore,
    node: int | str,
    *,
    reason: str = "",
    force: bool = False,
    allow_last: bool = False,
    zone_label: str = ZONE_LABEL,
    timeout: float | None = None,
) -> NodeChange:
    """Work out a removal, and change nothing.

    With ``force`` and a ``reason``, the shards are not moved, but lose the node as an owner; with ``allow_last`` also
    those whose data is then lost. Raises `NodeNotFound`, `ServiceWouldEnd`, and `NodeOwnsShards` if some shards
    cannot be moved.
    """
    check_force(force, reason)
    snapshot = require_cluster(store, store.read_consistent(timeout))
    record = snapshot.node(node)
    change = partial(NodeChange, store, snapshot, (record.id,), reason, zone_label, removes=True)
    if record.state == NodeState.REMOVED:
        return change()
    if not force and (plan := _find_plan(snapshot, PlanKind.DECOMMISSION, [record.id], remove=True)):
        return change(plan=plan)
    if force and not allow_last:
        require_no_last_copies(snapshot, record.id)
    owned = sum(1 for _ in snapshot.shards_of(record.id))
    if force or not owned:
        owner_of = f", which is an owner of {pluralize(owned, 'shard')}" if owned else ""
        question = f"this removes node {record.id} ({record.host}){owner_of}"
        return change(question=question, force=force, allow_last=allow_last)
    draft = plan_decommission(snapshot, (record.id,), remove=True, zone_label=zone_label, now=time.time_ns())
    if {shard_id for shard_id, _ in draft.left_out} - find_automatic_moves(snapshot, [record.id]).keys():
        steps = [MAKE_ROOM] if any(why.startswith(NO_TARGET) for _, why in draft.left_out) else []
        if draft.moves:
            steps.append(f"`etcdmeta node drain {record.id}` moves the other shards")
        steps.append("adding --force --reason TEXT removes the node without moving anything")
        raise NodeOwnsShards(
            f"node {record.id} ({record.host}) cannot be removed: {describe_left_out(draft.left_out)}",
            value=record.id,
            rule="a node can be removed when it owns no shards in live groups",
            remedy=_wait_for_plans(snapshot, draft) or "; ".join(steps),
        )
    question = f"this removes node {record.id} ({record.host}) for good"
    if moved := sum(bool(move.to_node) for move in draft.moves):
        question += f", after {pluralize(moved, 'shard')} {'is' if moved == 1 else 'are'} moved to other nodes"
    return change(draft=draft, question=question)


def check_force(force: bool, reason: str) -> None:
    if force and not reason:
        raise InvalidInput(
            "--force needs a reason", rule="the history keeps why a rule was broken", remedy="add --reason TEXT"
        )


def remove_without_moves(operator: Operator, change: NodeChange) -> None:
    """Remove the node, and name the shards that get an empty owner in its place."""
    (node_id,) = change.node_ids
    with operator.working(f"removing node {node_id}"):
        change.store.remove_node(
            node_id,
            force=change.force,
            reason=change.reason,
            allow_last=change.allow_last,
            timeout=operator.seconds_left(),
        )
    after = change.store.latest()
    emptied = [
        shard.id
        for _, shard, _ in change.snapshot.shards_of(node_id)
        if (after.find_shard(shard.id) or shard).data_losses != shard.data_losses
    ]
    keepers = _find_keepers(change.snapshot, node_id, emptied)
    if emptied := [shard_id for shard_id in emptied if shard_id not in keepers]:
        operator.warn(f"{describe_shard_data(after, emptied)} got an empty owner: earlier points are missing")


def _check_nodes(nodes: Sequence[object], verb: str) -> None:
    if not nodes or not all(isinstance(node, int | str) for node in nodes):
        rule = "one or more ids or hosts, each as an argument of its own"
        raise InvalidInput(f"invalid nodes to {verb}", value=repr(nodes), rule=rule)


def _describe_forced_removal(snapshot: Snapshot, node_id: int, allow_last: bool) -> list[str]:
    """Which data is lost, and whether the node may be back soon."""
    owned = list(snapshot.shards_of(node_id))
    warnings = describe_short_downtimes(snapshot, {node_id}, time.time_ns()) if owned else []
    lost = [
        shard.id
        for _, shard, owner in owned
        if (allow_last or not owner.serves)
        and all(other.node_id == node_id for other in shard.intact_owners() or shard.serving_owners())
    ]
    keepers = _find_keepers(snapshot, node_id, lost)
    if keepers:
        names = name_nodes(other for node_ids in keepers.values() for other in node_ids)
        warnings.append(
            f"{describe_shard_data(snapshot, keepers)} will get a new owner, which pulls what is kept from before the "
            f"restore ({names}); what only node {node_id} has is lost"
        )
    if lost := [shard_id for shard_id in lost if shard_id not in keepers]:
        data = describe_shard_data(snapshot, lost)
        warnings.append(f"no other node has the data of {data}: it is lost with node {node_id}")
    return warnings + warn_of_ended_doubts(snapshot, node_id, [shard.id for _, shard, _ in owned])


def _find_keepers(snapshot: Snapshot, node_id: int, shard_ids: Collection[int]) -> dict[int, list[int]]:
    """By shard id, the other nodes that may keep files of it from before a restore."""
    others = [node.id for node in snapshot.nodes() if node.id != node_id] if was_restored(snapshot) else []
    keepers = {i: [other for other in others if may_keep_files(snapshot, other, i)] for i in shard_ids}
    return {shard_id: node_ids for shard_id, node_ids in keepers.items() if node_ids}


def _last_nodes_question(snapshot: Snapshot, node_ids: Sequence[int]) -> str:
    """Return a sentence for `confirm` if no other node takes shards; otherwise ""."""
    taking_shards = {node.id for node in snapshot.nodes() if node.takes_shards}
    if not taking_shards or taking_shards - set(node_ids):
        return ""
    return "no other node takes shards: until one does, no shard group can be created"


def _check_new_node(snapshot: Snapshot, new_node: Node) -> None:
    """Raise `NodeUnavailable` if the new node cannot take shards. The planner checks the rest."""
    if not new_node.takes_shards:
        raise NodeUnavailable(
            f"node {new_node.id} ({new_node.host}) cannot replace another one: it is {new_node.state}",
            value=str(new_node.state),
            rule="only a joined node takes shards",
            remedy=None if new_node.state == NodeState.REMOVED else f"etcdmeta node undrain {new_node.id}",
        )
    if snapshot.is_live(new_node.id) is False:
        raise NodeUnavailable(
            f"node {new_node.id} ({new_node.host}) cannot replace another one: it is down",
            value=new_node.id,
            rule="a node that is down cannot copy shards",
            remedy=f"start its {part_to_start(snapshot, new_node.id)}; see `etcdmeta node show {new_node.id}`",
        )


def _check_replaceable(snapshot: Snapshot, old_node: Node, draft: PlanDraft) -> None:
    """Raise `NodeOwnsShards` if none of the node's shards can be moved."""
    if draft.left_out and not draft.moves:
        first = draft.left_out[0].shard_id
        raise NodeOwnsShards(
            f"node {old_node.id} ({old_node.host}) cannot be replaced: {describe_left_out(draft.left_out)}",
            value=old_node.id,
            rule="a shard is copied from an owner that serves it, and moved by one plan at a time",
            remedy=_wait_for_plans(snapshot, draft)
            or "start a node that has the data, or give the data up: "
            f"`etcdmeta shard remove-owner {first} {old_node.id} --force --allow-last --reason 'data lost'`",
        )


def _replace_question(snapshot: Snapshot, old_node: Node, new_node: Node, draft: PlanDraft) -> str:
    """Return a sentence for `confirm`."""
    down = ", down" if snapshot.is_live(old_node.id) is False else ""
    text = f"this removes node {old_node.id} ({old_node.host}{down}) for good"
    to_new_node = sum(move.to_node == new_node.id for move in draft.moves)
    if draft.moves:
        verb = "is" if to_new_node == 1 else "are"
        text += f", after {pluralize(to_new_node, 'shard')} {verb} moved to node {new_node.id} ({new_node.host})"
    if elsewhere := len(draft.moves) - to_new_node:
        text += f", and {elsewhere} to other nodes, because of zones or because node {new_node.id} has a copy already"
    if draft.left_out:
        text += f"; {describe_left_out(draft.left_out)}; node {old_node.id} is removed when it owns no shards any more"
    return text


def _find_plan(
    snapshot: Snapshot, kind: PlanKind, node_ids: Collection[int], *, remove: bool, replacement: int = 0
) -> MovePlan | None:
    """Find a running or paused plan that already does the same for all of these nodes."""
    for plan in snapshot.plans():
        same = (plan.kind, plan.remove_subjects, plan.replacement) == (kind, remove, replacement)
        if same and plan.state in _CONTINUABLE_STATES and set(node_ids) <= set(plan.subjects):
            return plan
    return None


def _wait_for_plans(snapshot: Snapshot, draft: PlanDraft) -> str:
    """Return the remedy if other plans move the shards that the draft leaves out; otherwise ""."""
    moves = [move for left_out in draft.left_out for move in find_active_moves(snapshot, left_out.shard_id)]
    plan_ids = sorted({move.plan.id for move in moves if not move.is_settled})
    if not plan_ids:
        return ""
    return f"wait until plan {plan_ids[0]} is done (`etcdmeta plan apply {plan_ids[0]}` follows it), or abort it"
