"""`Losses`: what the nodes had of a shard at its latest `DataLoss`, and where that must be afterwards."""

import math
import time
from typing import NamedTuple

from etcdmeta.copies import file_deletion
from etcdmeta.copies.copying import DEFAULT_GRACE_SECONDS
from etcdmeta.demo.census import assign_points
from tests.simulation.clients import describe_rows, to_line
from tests.simulation.cluster import list_askable_holders
from tests.simulation.copies import find_covered
from tests.simulation.injuries import Injury
from tests.simulation.probes import observe, require
from tests.simulation.world.scheduler import scheduler


class Replacement(Injury):
    """An operator has put a failed or empty copy in the place of a shard's serving owners. That destroys no point.

    An owner may lack any point while it names a holder, and a read only while a holder cannot be asked. ``ended_at``:
    when the last such time has ended.
    """

    def __init__(self, group, shard_id):
        super().__init__(group, shard_id)
        self.may_lack_rows = True
        self.ended_at = -math.inf

    def find_excused(self, points, _node_id=None):
        return assign_points(points, [self.group])[self.shard_id,]


class _Loss(NamedTuple):
    """``held``: the rows and the tombstones of each `Copy` at that time."""

    at: float
    held: dict


class Losses:
    """It takes from the disks who has points, so it notices a holder that the metadata overlooks."""

    def __init__(self, cluster, checker):
        self._cluster, self._checker = cluster, checker
        self.replacements, self._latest = {}, {}
        cluster.shard_observers.append(self._note_change)
        cluster.etcd.observers.append(lambda _changes: self._update())
        observe(file_deletion, "_may_delete", self._check_deletion)

    def allow_replacement(self, shard_id):
        self.replacements.setdefault(shard_id, Replacement(self._cluster.find_group(shard_id), shard_id))

    def is_unsettled(self, shard_id):
        """Whether another node may have the only copy of a point."""
        shard = self._cluster.snapshot.shard(shard_id)
        return not shard.serving_owners() or any(owner.holders for owner in shard.owners if owner.in_write_set)

    def find_excused(self, points, copy):
        """Those that this owner may lack now, or may have although they are deleted."""
        if (replacement := self.replacements.get(copy.shard_id)) is None:
            return set()
        shard = self._cluster.snapshot.shard(copy.shard_id)
        is_excused = shard.owner(copy.node.id).holders
        return replacement.find_excused(points) if is_excused else set()

    def find_unfinished(self):
        """Yields what must not last after a loss."""
        for shard in map(self._cluster.snapshot.shard, self._latest):
            if self.is_unsettled(shard.id):
                yield f"the owners of shard {shard.id} still await the points of other nodes"
            for copy in self._list_leftovers(shard):
                is_kept = not copy.node.is_ready or copy.is_known_damaged or copy.node.id in shard.salvaged_holders
                if copy.node.grace < DEFAULT_GRACE_SECONDS and not is_kept:
                    yield f"the leftover files of {copy} stay"

    def check(self, shard_id):
        """An intact owner has what another node has kept since the loss, or names that node as a holder."""
        cluster, loss = self._cluster, self._latest.get(shard_id)
        if loss is None or self._may_hide_harm(shard_id):
            return
        for owner in cluster.snapshot.shard(shard_id).intact_owners():
            copy = cluster.nodes[owner.node_id].copy(shard_id)
            for other in loss.held:
                if other is not copy and other.node.id not in owner.holders:
                    lack = self._describe_lack(copy, other, loss)
                    require(not lack, f"{copy} does not await node {other.node.id} after a loss, but lacks {lack}")

    def _note_change(self, before, after):
        if any(loss not in before.data_losses for loss in after.data_losses):
            copies = [copy for copy in self._cluster.list_copies(after.id) if not copy.has_damaged_tombstones]
            held = {copy: (set(copy.list_live_rows()), copy.confirmed_tombstones) for copy in copies}
            self._latest[after.id] = _Loss(scheduler.now, held)
            self._checker.figures["losses"] += 1
            for injury in self._checker.list_open_injuries():
                injury.may_lack_rows |= injury.shard_id == after.id

    def _update(self):
        snapshot = self._cluster.snapshot
        for replacement in self.replacements.values():
            shard = snapshot.shard(replacement.shard_id)
            has_absent = any(
                each.holders != list_askable_holders(snapshot, shard, each) for each in shard.serving_owners()
            )
            if has_absent:
                replacement.ended_at = math.inf
            elif replacement.ended_at == math.inf:
                replacement.ended_at = time.monotonic()

    def _check_deletion(self, node, snapshot, _node_id, shard_id, *_):
        """It judges by the node's last snapshot, because the owners can fail at any later moment."""
        if not (yield):
            return
        copy, acknowledged = node.copy(shard_id), self._checker.list_acknowledged()
        rows = [row for row in copy.list_live_rows() if to_line(row) in acknowledged]
        owners = self._cluster.list_copies(shard_id, snapshot.shard(shard_id).intact_owners())
        if owners and self._may_hide_harm(shard_id):
            return
        for owner in owners:
            rows = owner.find_missing(rows)
        rows = self._leave_out_deleted(rows, shard_id)
        require(not rows, f"{copy} is deleted, but no intact owner has {describe_rows(rows)}")

    def _may_hide_harm(self, shard_id):
        """Whether a fault since the latest loss may have taken points from an owner that passes for intact."""
        since = self._latest[shard_id].at if shard_id in self._latest else 0
        copies = self._cluster.list_copies(shard_id)
        return any(copy.damaged_at >= since or copy.node.has_had_older_image for copy in copies)

    def _leave_out_deleted(self, rows, shard_id):
        tombstones = {each for copy in self._cluster.list_copies(shard_id) for each in copy.received_tombstones}
        return sorted(set(rows).difference(find_covered(rows, tombstones)))

    def _list_leftovers(self, shard):
        copies = self._cluster.list_copies(shard.id)
        return [copy for copy in copies if copy.rows and not shard.owner(copy.node.id) and not copy.node.is_gone]

    def _describe_lack(self, copy, other, loss):
        """What the copy lacks of all that the other one has kept since the loss."""
        rows, tombstones = loss.held.get(other, (set(), set()))
        if missing := self._leave_out_deleted(
            copy.find_missing(rows.intersection(other.list_valid_rows())), copy.shard_id
        ):
            return describe_rows(missing)
        return "" if tombstones.intersection(other.tombstones).issubset(copy.tombstones) else "a tombstone"
