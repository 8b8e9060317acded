"""The campaign's checker for a simulated cluster. It sees etcd and all disks at the same moment."""

import math
import time
from collections import defaultdict
from functools import partial

from etcdmeta.demo.census import assign_points
from tests.points_campaign.clients import DATABASE
from tests.points_campaign.questions import parse_point
from tests.simulation.checks.versions import VersionChecks
from tests.simulation.client_checker import ClientChecker
from tests.simulation.clients import to_line
from tests.simulation.copies import find_covered
from tests.simulation.injuries import Injury
from tests.simulation.losses import Losses
from tests.simulation.probes import require
from tests.simulation.setbacks import Setbacks


class Checker(ClientChecker):
    """It looks for a point on the disks when that is acknowledged, and again whenever its shard's owners change."""

    def __init__(self, cluster, trace, min_copies):
        super().__init__(trace, min_copies)
        self._cluster, self._etcd, self._nodes = cluster, cluster.etcd, cluster.nodes
        self.given_up = set()
        """The points that damage has destroyed on all nodes, or whose tombstones it has."""
        self._points_of_shard = defaultdict(set)
        self.setbacks = Setbacks(cluster, self)
        self.losses = Losses(cluster, self)
        self._versions = VersionChecks(cluster, self)
        cluster.shard_observers.append(self._check_changed_shard)

    def _check_round(self, points, known, min_copies):
        for shard_ids, assigned in assign_points(points, list(self._etcd.snapshot.groups())).items():
            for point in assigned:
                has_stored = partial(_has_received, parse_point(point).key)
                is_stored = any(self._cluster.has_full_round(i, known, min_copies, has_stored) for i in shard_ids)
                owners = f"a whole write set of shard {shard_ids[-1]} with min_copies={min_copies}"
                require(is_stored, f"an acknowledged point has not reached {owners}: {point}")

    def _check_versions(self, points, began):
        self._versions.check_order(points, began)

    def expect(self, points):
        self.note_replaceable(points)
        self._locate(points)

    def note_replaceable(self, points):
        """They are acknowledged, but a concurrent change may have replaced them on the disks."""
        super().expect(points)
        self.setbacks.note_acknowledged()

    # --- Damage

    def list_open_injuries(self):
        return super().list_injuries_since(math.inf)

    def list_injuries_since(self, moment):
        """An image counts only while no complete owner is up, and a replacement only while a holder is absent."""
        others = [*self.setbacks.all, *self.losses.replacements.values()]
        return super().list_injuries_since(moment) + [each for each in others if each.ended_at >= moment]

    def open_injury(self, shard_id):
        """Returns the shard's present `Injury`, or a new one."""
        for injury in self.list_open_injuries():
            if injury.shard_id == shard_id:
                return injury
        self.injuries.append(Injury(self._cluster.find_group(shard_id), shard_id))
        return self.injuries[-1]

    def end_injury(self, injury, given_up):
        injury.ended_at = time.monotonic()
        self.given_up |= given_up
        self.check_shard(injury.shard_id)

    def _find_excused(self, points, began):
        return super()._find_excused(points, began) | self.given_up.intersection(points)

    def _leave_out_excused(self, points, copy):
        points = set(points) - self.given_up
        for injury in self.list_open_injuries():
            if points and injury.shard_id == copy.shard_id:
                points -= injury.find_excused(points, copy.node.id)
        return points and points - self.setbacks.find_excused(points, copy) - self.losses.find_excused(points, copy)

    # --- The disks

    def check_disks(self):
        self.setbacks.end_those_made_good()
        for shard_id in list(self._points_of_shard):
            self.check_shard(shard_id)
        for shard in self._cluster.list_shards():
            for copy in self._cluster.list_copies(shard.id):
                self._check_sent(set(map(to_line, copy.list_valid_rows())) - self._sent, copy)

    def list_required(self, shard_id):
        """Returns the points that each serving owner must have."""
        self._points_of_shard[shard_id] -= self.fates.list_released()
        return self._points_of_shard[shard_id]

    def find_lacking(self, shard_id, node_id, points):
        copy = self._nodes[node_id].copy(shard_id)
        rows = copy.rows
        lacking = {point for point in points if not (row := rows.get(parse_point(point).key)) or to_line(row) != point}
        return lacking and lacking.difference(map(to_line, copy.list_rescued_rows()))

    def find_remains(self):
        """Names each owner that still has a deleted value. Owners erase in the background."""
        deleted = self.fates.list_deleted(before=time.monotonic()) - self.given_up
        return [
            f"shard {shard.id} on node {node.id} has {len(remains)} deleted points, such as: {min(remains)}"
            for node in self._nodes.values()
            for _, shard, _ in self._etcd.snapshot.shards_of(node.id)
            if (remains := deleted.intersection(map(to_line, node.stored.rows.get(shard.id, {}).values())))
        ]

    def _check_changed_shard(self, _before, shard):
        if any(owner.damage_accepted for owner in shard.owners):
            self.open_injury(shard.id).may_lack_rows = True
        self.setbacks.update()
        self.check_shard(shard.id)

    def check_shard(self, shard_id):
        self.losses.check(shard_id)
        if holes := self._find_holes(shard_id, self.list_required(shard_id)):
            self._points_of_shard[shard_id] -= holes.keys()
            self._locate(holes)
        if deleted := self.fates.list_deleted(before=time.monotonic()):
            for copy in self._cluster.list_copies(shard_id, self._etcd.snapshot.shard(shard_id).serving_owners()):
                self._check_hidden(copy, deleted)

    def _check_hidden(self, copy, deleted):
        """Until a deleted point is erased, a tombstone on the same disk must cover it."""
        unerased = {row for row in copy.rows.values() if to_line(row) in deleted}
        visible = unerased.difference(find_covered(unerased, copy.tombstones))
        for point in self._leave_out_excused(map(to_line, visible), copy):
            self.findings.append(f"{copy} lacks the deletion of {point}")

    def _locate(self, points):
        """After a truncation, a point may be in either group. All serving owners of one shard must have it."""
        groups = list(self._etcd.snapshot.policy(DATABASE).groups())
        for shard_ids, assigned in assign_points(points, groups).items():
            holes = {shard_id: self._find_holes(shard_id, assigned) for shard_id in shard_ids}
            for point in assigned:
                homes = [shard_id for shard_id in shard_ids if point not in holes[shard_id]]
                if not homes:
                    where = holes[self._find_likeliest(shard_ids, point)][point]
                    self.findings.append(f"an acknowledged point is missing {where}: {point}")
                    return
                # A shard whose copies are all excused has no holes, although it may never have got the point.
                self._points_of_shard[self._find_likeliest(homes, point)].add(point)

    def _find_likeliest(self, shard_ids, point):
        """Returns the shard in which most nodes have the point."""

        def count_copies(shard_id):
            return sum(not self.find_lacking(shard_id, node_id, [point]) for node_id in self._nodes)

        return max(shard_ids, key=count_copies)

    def _find_holes(self, shard_id, points):
        """Returns where each point is missing."""
        owners = self._etcd.snapshot.shard(shard_id).serving_owners()
        if not owners and shard_id not in self.losses.replacements:
            return dict.fromkeys(points, f"in shard {shard_id}, which nobody serves")
        return {
            point: f"in {copy}"
            for copy in self._cluster.list_copies(shard_id, owners)
            for point in self._leave_out_excused(self.find_lacking(shard_id, copy.node.id, points), copy)
        }


def _has_received(key, copy):
    return key in copy.received_keys
