"""The disks of the simulated nodes. Shards grow while they are hot, and leftovers stay for their grace period."""

from dataclasses import dataclass, field

from etcdmeta.commands.leftovers import ReportLeftovers
from etcdmeta.model.disks import LOW_WATERMARK
from etcdmeta.model.entities import DiskUsage
from etcdmeta.model.leftover_files_record import Leftovers
from etcdmeta.model.leftover_files_rules import DEFAULT_GRACE, Fate, Origin, find_leftovers, make_batches
from etcdmeta.model.max_size import find_deleted_for_size

CLEARLY_HAS_ROOM = LOW_WATERMARK - 0.1
"""A planner may pass over a node that is closer to the watermark, because it only estimates the sizes of shards."""


@dataclass
class Disk:
    """In bytes. ``files`` and ``delete_at`` are by shard id. ``other_files``: those that are not the database's."""

    size: int
    other_files: int = 0
    files: dict[int, int] = field(default_factory=dict)
    delete_at: dict[int, int] = field(default_factory=dict)
    owned: set[int] = field(default_factory=set)

    @property
    def used(self):
        return self.other_files + sum(self.files.values())

    @property
    def fraction(self):
        return self.used / self.size

    @property
    def used_without_leftovers(self):
        return self.other_files + sum(self.files.get(shard_id, 0) for shard_id in self.owned)

    def measure(self, revision):
        used = self.used
        return DiskUsage(
            used_bytes=used, free_bytes=self.size - used, database_bytes=used - self.other_files, revision=revision
        )


class Disks(dict):
    """By node id. ``count_bytes(group, now)`` says how much all shards of a group hold together, in one copy."""

    def __init__(self, store, count_bytes):
        super().__init__()
        self._store, self._count_bytes = store, count_bytes

    def fraction(self, nodes):
        """Of these disks as a whole."""
        return sum(self[node].used for node in nodes) / sum(self[node].size for node in nodes)

    def update_files(self, up, refusing, now):
        """Brings the files up to date, and checks the placement against the reports that were in force until now."""
        snapshot, owned, added = self._store.latest(), {node: set() for node in self}, []
        for group in snapshot.groups():
            size = self._count_bytes(group, now) // len(group.shards)
            for shard in group.shards:
                for owner in shard.owners:
                    owned[owner.node_id].add(shard.id)
                    if shard.id not in self[owner.node_id].owned:
                        added.append((shard, owner.node_id))
                    # A copy takes all its room from the beginning.
                    if owner.serves or (owner.status == "copying" and owner.node_id in up):
                        self[owner.node_id].files[shard.id] = size
        for node, disk in self.items():
            disk.owned = owned[node]
        for shard, node in added:
            self._check_target(snapshot, shard, node, up - refusing)
        for node in sorted(up):
            self._delete_and_list_leftovers(node, now)
            assert self[node].fraction < 1, f"node {node} has run full, in a cluster at {self.fraction(up):.0%}"

    def _check_target(self, snapshot, shard, node, working):
        if (usage := snapshot.disk_usage(node)) is None or usage.fraction <= LOW_WATERMARK:
            return
        alike = (other for other in working if snapshot.node(other).labels == snapshot.node(node).labels)
        reports = {other: snapshot.disk_usage(other) for other in alike if not shard.owner(other)}
        with_room = [
            other
            for other, report in reports.items()
            if report and max(report.fraction, self[other].fraction) < CLEARLY_HAS_ROOM
        ]
        assert not with_room, f"shard {shard.id} went to node {node} at {usage.fraction:.0%}, and not to {with_room}"

    def _delete_and_list_leftovers(self, node, now):
        disk, snapshot = self[node], self._store.latest()
        record = snapshot.leftovers(node) or Leftovers(node_id=node, epoch=1)
        origins = find_leftovers(snapshot, node, disk.files.keys() - disk.owned)
        # For a deleted group, the grace period begins when its record is removed.
        waiting = [shard_id for shard_id, origin in origins.items() if origin is not Origin.DELETED]
        disk.delete_at = {shard_id: disk.delete_at.get(shard_id, now + DEFAULT_GRACE) for shard_id in waiting}
        expired = [shard_id for shard_id, time in disk.delete_at.items() if time <= now]
        without_grace = find_deleted_for_size(snapshot, origins.keys() - waiting)
        for shard_id in origins.keys() & {*expired, *record.due, *without_grace}:
            del disk.files[shard_id], origins[shard_id]
        batches = make_batches({shard_id: Fate(disk.delete_at.get(shard_id)) for shard_id in origins})
        if batches != record.batches:
            changed = record.model_copy(update={"batches": batches, "grace": DEFAULT_GRACE})
            self._store.execute(ReportLeftovers.of(changed))
