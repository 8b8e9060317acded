"""Step 5 of "Checked copies", "Verification" and rule 7 of "Deletions": a push counts only if it has done its work."""

from collections import defaultdict
from typing import NamedTuple

from etcdmeta.copies.sharing import Sharing
from etcdmeta.copies.verification_schedule import VerificationSchedule
from etcdmeta.model.entities import Shard
from etcdmeta.model.snapshot import Snapshot
from etcdmeta.node.data.batches import to_rows
from etcdmeta.node.repair.sharing import RowSharing
from tests.simulation.clients import describe_rows
from tests.simulation.cluster import list_write_set
from tests.simulation.copies import find_covered
from tests.simulation.probes import observe, require
from tests.simulation.world.scheduler import scheduler


class _Comparison(NamedTuple):
    ended_at: float
    shard: Shard
    snapshot_at_end: Snapshot


class PushChecks:
    def __init__(self, cluster):
        self._cluster = cluster
        self._tombstones_at_start = {}
        self._comparisons = defaultdict(list)
        self._due = {}
        """For each `Copy` that must push by itself, since when and why."""
        cluster.shard_observers.append(self._note_duties)
        observe(Sharing, "share", self._check_outcome)
        observe(Sharing, "_make_job", _check_receivers)
        observe(RowSharing, "run", self._note_push)
        observe(RowSharing, "_send", self._check_sent_rows)
        observe(VerificationSchedule, "note_success", _check_verified)

    def find_overdue(self):
        """Returns a text by the id of the shard. Nobody asks for these pushes, and a damaged copy can only try."""
        return {
            copy.shard_id: f"{copy} has not pushed its rows after {cause}"
            for copy, (since, cause) in self._due.items()
            if copy.rows and copy.tried_push_at < since and self._has_other_owners(copy)
        }

    def _has_other_owners(self, copy):
        return any(owner.node_id != copy.node.id for owner in self._cluster.snapshot.shard(copy.shard_id).owners)

    def _note_duties(self, before, after):
        for copy in self._cluster.list_copies(after.id):
            if not copy.node.can_push:
                continue
            old, new = before.owner(copy.node.id), after.owner(copy.node.id)
            if after.data_losses != before.data_losses and new and copy.rows:
                self._due[copy] = scheduler.now, "a loss"
            elif old and new and old.damage and not new.damage:
                self._due[copy] = scheduler.now, "its healing"
            elif old and not new:
                self._due.pop(copy, None)

    def _check_outcome(self, node, _sharing, shard_id, **_):
        cluster, copy = self._cluster, node.copy(shard_id)
        began, snapshot = scheduler.now, cluster.snapshot
        rows, tombstones, was_damaged = copy.list_live_rows(), copy.confirmed_tombstones, copy.is_known_damaged
        copy.tried_push_at = began
        outcome = yield
        if outcome.problem:
            return
        copy.pushed_at, copy.push_ended_at = max(copy.pushed_at, began), scheduler.now
        self._check_same_owners(copy, began)
        if cluster.was_disturbed(shard_id, began):
            return
        require(not (was_damaged and copy.is_known_damaged), f"the push of the damaged {copy} counts as complete")
        rows = set(rows).intersection(copy.list_live_rows())
        gaps = [self._find_gap(shard, rows, tombstones) for shard in cluster.list_versions(shard_id, snapshot)]
        require("" in gaps, f"the push of {copy} counts as complete, but {gaps[-1]}")

    def _find_gap(self, shard, rows, tombstones):
        """Nobody lacks a row that any node has deleted."""
        deletions = {each for copy in self._cluster.list_copies(shard.id) for each in copy.received_tombstones}
        for other in self._cluster.list_copies(shard.id, shard.serving_owners()):
            if missing := other.find_missing(rows.difference(find_covered(rows, deletions))):
                return f"node {other.node.id} lacks {describe_rows(missing)}"
            if not tombstones.issubset(other.tombstones):
                return f"node {other.node.id} lacks a tombstone"
        return ""

    def _note_push(self, node, push):
        job = push._job
        self._tombstones_at_start[push] = node.copy(job.shard_id).confirmed_tombstones
        yield
        if job.send_to:
            compared = self._cluster.find_snapshot(job.send_to[0].ticket.revision).shard(job.shard_id)
            self._comparisons[node.copy(job.shard_id)].append(
                _Comparison(scheduler.now, compared, self._cluster.snapshot)
            )

    def _check_same_owners(self, copy, began):
        """A verification and a hand-over of the same copy may overlap, so one fitting comparison is enough."""
        are_same = [
            _list_serving(shard) == _list_serving(comparison.shard)
            for comparison in self._comparisons[copy]
            if comparison.ended_at >= began
            for shard in self._cluster.list_versions(copy.shard_id, comparison.snapshot_at_end)
        ]
        require(any(are_same) or not are_same, f"the push of {copy} counts although the serving owners have changed")

    def _check_sent_rows(self, node, push, _owner, rows):
        copy = node.copy(push._job.shard_id)
        deleted = find_covered(to_rows(rows), self._tombstones_at_start[push].intersection(copy.tombstones))
        require(not deleted, f"{copy} pushes {describe_rows(deleted)}, which it has deleted")
        require(not push._intact._tombstone_damage, f"{copy} pushes rows although its tombstones are damaged")


def _list_serving(shard):
    return {(owner.node_id, owner.attempt) for owner in shard.serving_owners()}


def _check_receivers(node, _sharing, snapshot, shard_id, *_):
    job = yield
    shard = snapshot.shard(shard_id)
    for reached, owners in (job.compare_with, shard.serving_owners()), (job.send_to, list_write_set(shard)):
        left_out = {owner.node_id for owner in owners} - {to.node_id for to in reached} - {node.id}
        require(not left_out, f"the push of {node.copy(shard_id)} leaves out the nodes {sorted(left_out)}")


def _check_verified(node, _schedule, own, _began_at):
    before = own.verified_at
    yield
    if own.verified_at != before:
        copy = node.copy(own.shard.id)
        require(copy.push_ended_at >= copy.tried_push_at > 0, f"{copy} counts as verified without a complete push")
        is_copied = any(each.is_copying for each in own.shard.copies)
        require(not is_copied, f"{copy} counts as verified while an owner is copying")
