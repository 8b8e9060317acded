"""Rules 2, 4 and 5 of "Live writes", and step 4 of "Checked copies": how an owner is marked, and how it returns."""

import math
from collections import defaultdict

from etcdmeta.copies.catching_up import CatchingUp
from etcdmeta.errors import PointsRefused
from etcdmeta.model.routing import Route
from etcdmeta.node.repair.transfer import RowTransfer
from etcdmeta.replication.write import Write
from tests.simulation.clients import describe_rows
from tests.simulation.cluster import list_moves, list_write_set
from tests.simulation.copies import find_covered
from tests.simulation.probes import observe, require
from tests.simulation.world.scheduler import scheduler


class OwnerChecks:
    """Its sets and dicts have pairs of a `Copy` and an attempt."""

    def __init__(self, cluster):
        self._cluster = cluster
        self._stored_on, self._complete_copies = defaultdict(set), set()
        self._tombstones_at_last_page = {}
        self._failed_at = {}
        self._first_tries = {}
        self._last_tries = defaultdict(lambda: -math.inf)
        cluster.shard_observers.append(self._check_change)
        observe(Write, "begin_round", self._check_round)
        observe(Write, "end_round", self._check_marks)
        observe(CatchingUp, "find_next", self._check_catch_up)
        observe(RowTransfer, "copy", self._check_copy)
        observe(RowTransfer, "_copy_rows", self._note_last_page)

    # --- What etcd stores

    def _check_change(self, before, after):
        for copy in self._cluster.list_copies(after.id, before.serving_owners()):
            copy.served_until = scheduler.now
        for copy in self._cluster.list_copies(after.id, after.owners):
            self._check_owner(copy, before, after)

    def _check_owner(self, copy, before, after):
        old, new = before.owner(copy.node.id), after.owner(copy.node.id)
        took_writes, takes_writes = old in list_write_set(before), new in list_write_set(after)
        if takes_writes and not took_writes:
            require(new.attempt > before.last_attempt, f"{copy} enters the write set without a new token")
        if took_writes and not takes_writes:
            self._failed_at[copy, new.attempt] = scheduler.now
        is_loss = after.data_losses != before.data_losses
        if new.serves and old not in before.serving_owners() and not is_loss:
            require((copy, new.attempt) in self._complete_copies, f"{copy} serves without a complete and intact copy")
            require(took_writes, f"{copy} serves although it was marked")
        if took_writes and not takes_writes and new.reason.startswith("missed writes"):
            stored_on = self._stored_on[copy, old.attempt]
            require(stored_on, f"{copy} is marked for a write of another attempt")
            is_served = any(owner.node_id in stored_on for owner in before.serving_owners())
            require(is_served, f"{copy} is marked for a write that no serving owner has")
            require(after.intact_owners() or not old.has_intact_copy, f"the intact {copy} gives way to a damaged one")
        if new.damage_accepted and not old.damage_accepted:
            require(not before.intact_owners(), f"the damage of {copy} is accepted beside an intact owner")
            require(is_loss, f"the damage of {copy} is accepted without a record")

    # --- What the nodes do

    def _count_needed(self, write, shard_id):
        snapshot = self._cluster.find_snapshot(write._snapshot.revision)
        return self._cluster.count_needed(snapshot, shard_id, write._min_copies)

    def _check_round(self, _node, write):
        yield
        for part in write._open_parts():
            if isinstance(part.route, Route) and not part.sends:
                shard = part.route.shard
                serving, needed = len(shard.serving_owners()), self._count_needed(write, shard.id)
                require(serving < needed, f"a router refuses shard {shard.id}, although {needed} of its owners suffice")
            for node_id, send in part.sends.items():
                shard, ticket = part.route.shard, send.to.ticket
                counts = f"a router counts a send to {self._cluster.nodes[node_id].copy(shard.id)}"
                require(ticket.token == shard.last_attempt, f"{counts} that has an older token")
                served = self._cluster.find_snapshot(ticket.revision).shard(shard.id).owner(node_id).serves
                require(served or not shard.owner(node_id).serves, f"{counts} from before the end of its copy")

    def _check_marks(self, _node, write):
        yield
        for (node_id, _reason), marks in write._marks.items():
            for mark, part in marks.items():
                copy, send = self._cluster.nodes[node_id].copy(mark.shard_id), part.sends.get(node_id)
                self._stored_on[copy, mark.attempt].add(mark.stored_on)
                stored = sum(map(part.is_stored_on, part.route.shard.serving_owners()))
                needed = self._count_needed(write, mark.shard_id)
                copies = f"min_copies={needed}, but only {stored} of the serving owners have it"
                require(stored >= needed, f"a router is about to mark {copy} for a write with {copies}")
                require(not (send and isinstance(send.error, PointsRefused)), f"{copy} is marked for refusing a write")

    def _check_catch_up(self, node, job):
        before, began = node.snapshot, scheduler.now
        command = yield
        if command is None:
            return
        copy = node.copy(command.shard_id)
        has_problem = before.storage_problem(node.id) and node.snapshot.storage_problem(node.id)
        require(not has_problem, f"{copy} begins to catch up although its node reports a storage problem")
        snapshot = node.snapshot
        owner = snapshot.shard(copy.shard_id).owner(node.id)
        if snapshot is before and scheduler.now < self._last_tries[job, copy] + node.times.longest_retry:
            pause = scheduler.now - self._failed_at[copy, owner.attempt]
            require(pause >= node.times.first_retry, f"{copy} tries to catch up again without a pause")
        if snapshot is before and not owner.has_served:
            is_planned = any((move.shard_id, move.to_node) == (copy.shard_id, node.id) for move in list_moves(snapshot))
            require(not is_planned, f"{copy} repeats a copy that belongs to a plan")
        self._last_tries[job, copy] = began

    def _note_last_page(self, node, _transfer, job, *_, **__):
        yield
        source = self._cluster.nodes[job.source.node_id].copy(job.shard.id)
        self._tombstones_at_last_page[node.copy(job.shard.id), job.attempt] = source.confirmed_tombstones

    def _check_copy(self, node, transfer, job):
        copy, source = node.copy(job.shard.id), self._cluster.nodes[job.source.node_id].copy(job.shard.id)
        # A later try of the same attempt skips what this process has compared already.
        now = scheduler.now, source.list_live_rows()
        is_pull = not job.attempt
        began, rows = now if is_pull else self._first_tries.setdefault((transfer, job.shard.id, job.attempt), now)
        copy.is_fetching = True
        yield
        copy.is_fetching = False
        if copy.is_known_damaged:
            return
        if not is_pull:
            self._complete_copies.add((copy, job.attempt))
        require(source.export_token >= job.attempt, f"{copy} was copied outside of an export")
        if self._cluster.was_disturbed(copy.shard_id, began):
            return
        require(not copy.is_lost, f"a copy ends although {copy} is lost")
        tombstones = self._tombstones_at_last_page[copy, job.attempt]
        require(tombstones.issubset(copy.tombstones), f"a copy ends although {copy} lacks a tombstone of its source")
        owner = job.shard.owner(node.id)
        is_returning = is_pull or (owner.is_catching_up and owner.has_served)
        trusts_digests = job._is_pull if is_pull else is_returning and not owner.damage
        is_injured = any(copy.shard_id in each.node.injured_shards for each in (copy, source))
        is_doubtful = any(copy.shard_id in each.node.doubtful_digests for each in (copy, source))
        if not (trusts_digests and (is_injured or is_doubtful)):
            missing = copy.find_missing(rows)
            require(not missing, f"a copy ends although {copy} lacks {describe_rows(missing)}")
        # An owner that returns does not check the rows that it has, so it may overlook damage since its last salvage.
        if not is_returning or copy.damaged_at < copy.removal_began_at:
            require(not copy.find_damaged_times(), f"a copy ends although {copy} has a damaged row")
        if not is_injured:
            unerased = find_covered(copy.rows.values(), tombstones)
            require(not unerased, f"a copy ends although {copy} has not erased {describe_rows(unerased)}")
