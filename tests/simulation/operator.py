"""`Operator`: moves single shards, verifies, asks whether a node may stop, and repairs as the manual says."""

import threading
import time

from etcdmeta.admin import ok_to_stop, verify_shards
from etcdmeta.commands.damage import AcceptDamage
from etcdmeta.model.moves import MoveState, find_active_moves
from etcdmeta.model.plans import Move, PlanKind, PlanState
from etcdmeta.model.states import NodeState
from etcdmeta.placement.layout import PlanDraft
from etcdmeta.placement.planners import plan_decommission, plan_repair
from tests.points_campaign.clients import DATABASE
from tests.points_campaign.moves import as_operator
from tests.simulation.clients import Client, to_line
from tests.simulation.copies import find_covered
from tests.simulation.injuries import find_deletable
from tests.simulation.probes import require
from tests.simulation.world.scheduler import scheduler
from tests.simulation.world.threads import spawn

_PATIENCE_SECONDS = 5.0


class Operator:
    def __init__(self, stage, cluster, pushes):
        self._pushes = pushes
        self._stage, self._cluster, self._checker = stage, cluster, stage.checker
        self.shards_to_repair = set()
        self._verifying = threading.Lock()
        """A new request would replace the running one."""

    def move(self, copy, dice):
        """Moves the shard off that node, or back to it."""
        store, shard = self._stage.store, self._cluster.snapshot.shard(copy.shard_id)
        owners = [owner.node_id for owner in shard.owners]
        others = [node.id for node in self._cluster.snapshot.nodes() if node.takes_shards and node.id not in owners]
        if not (owners and others) or shard.id in self._cluster.find_moving_shards():
            return
        old, new = (copy.node.id if copy.node.id in ids else dice.choice(ids) for ids in (owners, others))
        self._stage.count("move", f"shard {shard.id} from n{old} to n{new}")
        with as_operator(self._stage):
            store.start_plan(store.propose(PlanDraft(PlanKind.REBALANCE, (Move(shard.id, old, new),))).id)

    def drain_without_plan(self, node):
        if all(each.takes_shards for each in self._cluster.snapshot.nodes()):
            with as_operator(self._stage):
                self._stage.store.drain_node(node.id)

    def _abort_blocked_moves(self):
        """The lane ``drain`` may have taken their target."""
        snapshot = self._cluster.snapshot
        for plan in snapshot.plans():
            if plan.kind == PlanKind.REBALANCE and plan.state == PlanState.RUNNING:
                targets = [snapshot.node(move.to_node) for move in snapshot.plan_moves(plan.id) if move.to_node]
                if not all(node.takes_shards for node in targets):
                    self._stage.store.abort_plan(plan.id)

    def _repeat_incomplete_drain(self):
        """A drain leaves out the shards that still need its node. If it has lowered the replicas, they are surplus."""
        snapshot, store = self._cluster.snapshot, self._stage.store
        draining = [node.id for node in snapshot.nodes() if node.state == NodeState.DRAINING]
        has_surplus = any(len(each.owners) > snapshot.policy(DATABASE).replicas for each in self._cluster.list_shards())
        if draining and has_surplus and not any(plan.is_active for plan in snapshot.plans()):
            draft = plan_decommission(snapshot, draining)
            if draft.moves:
                self._stage.note("the operator repeats the drain")
                store.start_plan(store.propose(draft).id)

    def verify(self, shard_ids):
        with self._verifying, as_operator(self._stage):
            began, snapshot = scheduler.now, self._cluster.snapshot
            self._stage.count("verification", ", ".join(f"shard {shard_id}" for shard_id in shard_ids))
            for shard_id in verify_shards(self._stage.store, shard_ids, patience=_PATIENCE_SECONDS).verified:
                is_pushed = any(
                    all(copy.pushed_at >= began for copy in self._cluster.list_copies(shard_id, shard.serving_owners()))
                    for shard in self._cluster.list_versions(shard_id, snapshot)
                )
                require(is_pushed, f"shard {shard_id} is called verified, but not every serving owner has pushed it")

    def ask_to_stop_partner(self, copy, dice):
        """A yes must not rest on a copy that was lost before the question."""
        cluster, shard_id = self._cluster, copy.shard_id
        snapshot, owners = cluster.snapshot, cluster.snapshot.shard(shard_id).owners
        stopped = [owner.node_id for owner in owners if owner.node_id != copy.node.id]
        if not stopped:
            return
        began, was_lost = scheduler.now, copy.is_lost
        with as_operator(self._stage):
            answer = ok_to_stop(self._stage.store, dice.choice(stopped), min_copies=len(stopped), timeout=5)
            self._stage.note(f"the operator hears: {answer}")
            attempts = {shard.last_attempt for shard in cluster.list_versions(shard_id, snapshot)}
            is_needed = len(owners) > len(stopped) and len(attempts) == 1 and copy.removed_at < began
            is_unchanged = len(cluster.snapshot.shard(shard_id).owners) == len(owners)
            if was_lost and copy.is_lost and answer.ok and not answer.unchecked_nodes and is_unchanged:
                require(not is_needed, f"a yes to stopping a node rests on {copy}, which is lost")

    # --- Damage

    def keep_repairing(self, dice):
        """Only a verification finds damage that no request touches, and only an operator can give up a last copy."""
        while True:
            time.sleep(dice.uniform(0.5, 2))
            with as_operator(self._stage):
                self._abort_blocked_moves()
                self._repeat_incomplete_drain()
                if not all(shard.intact_owners() for shard in self._cluster.list_shards()):
                    self._stage.accept_damage_of_last_copies()
                self._replace_failed_owners()
                self._remove_abandoned_copies()
                self._accept_too_early()
            unsound = [each.shard_id for each in self._checker.list_open_injuries() if self._needs_verification(each)]
            is_due = self._stage.stopping.is_set() or dice.random() < 0.3
            if unsound and is_due and not self._verifying.locked():
                can_verify = all(node.can_push for node in self._cluster.nodes.values())
                spawn("verification", self.verify if can_verify else self._read_unsound_copies, unsound)

    def _read_unsound_copies(self, shard_ids):
        """A node prefers its own copy."""
        for copy in (copy for shard_id in shard_ids for copy in self._cluster.list_copies(shard_id)):
            if not copy.is_sound:
                self._checker.check_read(Client(copy.node))

    def _replace_failed_owners(self):
        """Owners that an operator has failed or removed do not return by themselves."""
        snapshot, store = self._cluster.snapshot, self._stage.store
        shard_ids = [each for each in self.shards_to_repair if snapshot.shard(each).intact_owners()]
        for planned in (each for shard_id in shard_ids for each in find_active_moves(snapshot, shard_id)):
            owners = snapshot.shard(planned.move.shard_id).owners
            has_all = sum(each.serves or each.is_catching_up for each in owners) > snapshot.policy(DATABASE).replicas
            if planned.state is MoveState.COPIED and planned.blocked and not has_all:
                store.abort_plan(planned.plan.id)  # Too few copies would remain.
        if shard_ids and not any(plan.is_active for plan in snapshot.plans()):
            draft = plan_repair(snapshot, shards=shard_ids)
            if draft.moves:
                self._stage.note(f"the operator repairs the shards {sorted({move.shard_id for move in draft.moves})}")
                store.start_plan(store.propose(draft).id)

    def _remove_abandoned_copies(self):
        """A plan that is aborted while its shard has no intact copy leaves its failed target to the operator."""
        moving = self._cluster.find_moving_shards()
        for shard in self._cluster.list_shards():
            if shard.data_losses and shard.intact_owners() and shard.id not in moving:
                for owner in shard.owners:
                    if owner.status == "failed" and not owner.is_catching_up:
                        self._stage.store.cancel_copy(shard.id, owner.node_id, attempt=owner.attempt)

    def _accept_too_early(self):
        """An intact owner is only down, so the command must refuse."""
        for shard in self._cluster.list_shards():
            for owner in shard.serving_owners():
                if owner.damage and shard.intact_owners():
                    self._stage.store.execute(AcceptDamage(shard_id=shard.id, node_id=owner.node_id))

    def _needs_verification(self, injury):
        """Ends the injury if the shard has healed."""
        shard = self._cluster.snapshot.shard(injury.shard_id)
        owners = self._cluster.list_copies(shard.id, shard.owners)
        if len(shard.intact_owners()) < len(owners) or not all(
            self._cluster.has_current_disk(copy.node) for copy in owners
        ):
            return False
        if self._checker.losses.is_unsettled(shard.id):
            return False
        if not self._has_healed(injury, owners):
            return shard.id not in self._pushes.find_overdue()  # A request would hide that a node omits those.
        self._checker.end_injury(injury, given_up=self._find_lost(injury, owners))
        self._stage.count("healed", f"shard {shard.id}")
        return False

    def _has_healed(self, injury, owners):
        """Each row that was hit must be back if any node can still give it, also one that is no owner any more."""
        times = set().union(*injury.times.values())
        givers = [copy for copy in self._cluster.list_copies(injury.shard_id) if not copy.has_damaged_tombstones]
        rows = [row for copy in givers for row in copy.list_live_rows() if row.time in times]
        tombstones = {each for copy in givers for each in copy.tombstones} if injury.undeleted else set()
        return all(
            copy.is_sound
            and not copy.is_known_damaged
            and not copy.find_missing(rows)
            and tombstones.issubset(copy.tombstones)
            and not find_covered(copy.rows.values(), tombstones)
            for copy in owners
        )

    def _find_lost(self, injury, owners):
        """After the loss of a tombstone, nobody can say which of the deletable points should be there."""
        hit = injury.find_excused(self._checker.list_sent())
        lost = hit.difference(map(to_line, owners[0].rows.values()))
        return lost | find_deletable(hit) if injury.undeleted else lost
