"""`Setbacks`: what older images have taken from the copies. Unlike damage, that excuses almost nothing."""

import math
import time

from tests.simulation.clients import to_line
from tests.simulation.injuries import Injury


class Setback(Injury):
    """The ``rows`` and ``tombstones`` that one image has taken from a copy, until all owners have them again.

    A copy may lack them only while it is in doubt, and a read only while none of the ``keepers`` is up. Those are the
    other owners that had them all. ``ended_at``: when the last such time has ended.
    """

    def __init__(self, group, copy, rows, tombstones):
        super().__init__(group, copy.shard_id)
        self.copy, self.rows, self.tombstones = copy, rows, tombstones
        self.times[copy.node.id] = {row.time for row in rows}
        self.undeleted = {copy.node.id} if tombstones else set()
        self.may_lack_rows = True
        self.keepers = set()
        self.ended_at = -math.inf

    def is_kept_by(self, copy, rows=None):
        return self.tombstones.issubset(copy.tombstones) and not copy.find_missing(self.rows if rows is None else rows)


class Setbacks:
    def __init__(self, cluster, checker):
        self._cluster, self._checker = cluster, checker
        self.all, self.open = [], []
        cluster.shard_observers.append(self._note_new_owners)
        cluster.etcd.observers.append(lambda _changes: self.update())

    def foresee(self, node, rows_of, tombstones_of):
        """Returns what an image with these contents would cause. None if a shard would keep no complete owner."""
        found = []
        for group, shard, _ in self._cluster.snapshot.shards_of(node.id):
            copy = node.copy(shard.id)
            rows = set(copy.list_live_rows()).difference(rows_of(copy))
            setback = Setback(group, copy, rows, set(copy.tombstones).difference(tombstones_of(copy)))
            if setback.rows or setback.tombstones:
                # A write that is still running must reach the other owners before it is acknowledged.
                promised = self._find_promised(setback)
                others = self._list_sound_owners(shard.id) - {copy}
                setback.keepers = {other for other in others if setback.is_kept_by(other, promised)}
                if not setback.keepers or any(each.keepers == {copy} for each in self.open):
                    return None
                found.append(setback)
        return found

    def add(self, setbacks):
        for earlier in self.open:
            earlier.keepers -= {each.copy for each in setbacks}
        self.all += setbacks
        self.open += setbacks
        self.update()

    def find_excused(self, points, copy):
        """Those that this owner may lack now, or may have although they are deleted."""
        setbacks = [each for each in self.open if each.shard_id == copy.shard_id]
        if not setbacks or not self._cluster.is_in_doubt(copy):
            return set()
        return set().union(*(each.find_excused(points) for each in setbacks))

    def list_unrepaired(self, node):
        """Those whose copy on this running node serves, and still lacks a point that it has confirmed."""
        snapshot = self._cluster.snapshot
        return [
            each
            for each in self.open
            if each.copy.node is node
            and each.copy in self._cluster.list_copies(each.shard_id, snapshot.shard(each.shard_id).intact_owners())
            and not self._cluster.has_older_count(node)
            and not each.copy.is_known_damaged
            and each.copy.find_missing(self._find_promised(each))
        ]

    def note_acknowledged(self):
        """A keeper may have been marked for a write that was still running when the image came back."""
        for setback in self.open:
            promised = self._find_promised(setback)
            setback.keepers = {copy for copy in setback.keepers if not copy.find_missing(promised)}
        self.update()

    def update(self):
        snapshot = self._cluster.snapshot
        for setback in list(self.open):
            shard = snapshot.shard(setback.shard_id)
            setback.keepers &= self._list_sound_owners(shard.id)
            is_accepted = any(owner.damage_accepted for owner in shard.owners)
            if not setback.keepers or is_accepted:
                self._turn_into_injury(setback)
            elif not any(snapshot.is_live(copy.node.id) for copy in setback.keepers):
                setback.ended_at = math.inf
            elif setback.ended_at == math.inf:
                setback.ended_at = time.monotonic()

    def end_those_made_good(self):
        """Returns a text for each other one."""
        for setback in list(self.open):
            owners = self._cluster.list_copies(setback.shard_id, self._cluster.snapshot.shard(setback.shard_id).owners)
            kept = [row for row in setback.rows if any(not copy.find_missing([row]) for copy in setback.keepers)]
            if all(setback.is_kept_by(copy, kept) for copy in owners):
                self._end(setback)
        return [f"the owners of shard {each.shard_id} still lack what an image has taken" for each in self.open]

    def _find_promised(self, setback):
        acknowledged = self._checker.list_acknowledged()
        return [row for row in setback.rows if to_line(row) in acknowledged]

    def _list_sound_owners(self, shard_id):
        """Those that have served, and that no damage has hit."""
        injured = {i for each in self._checker.list_open_injuries() if each.shard_id == shard_id for i in each.times}
        owners = self._cluster.snapshot.shard(shard_id).owners
        sound = [each for each in owners if (each.serves or each.has_fallen_behind) and not each.damage]
        return {copy for copy in self._cluster.list_copies(shard_id, sound) if copy.node.id not in injured}

    def _note_new_owners(self, before, after):
        """A move may replace the keeper."""
        have_served = {each.node_id for each in before.owners if each.has_served}
        new = [each for each in after.serving_owners() if each.node_id not in have_served]
        for setback in self.open:
            for copy in self._cluster.list_copies(after.id, new):
                if setback.shard_id == after.id and setback.is_kept_by(copy, self._find_promised(setback)):
                    setback.keepers.add(copy)

    def _turn_into_injury(self, setback):
        """The last complete copy was damaged or removed, or the operator has given it up."""
        injury, node_id = self._checker.open_injury(setback.shard_id), setback.copy.node.id
        injury.times[node_id] |= setback.times[node_id]
        injury.undeleted |= setback.undeleted
        injury.may_lack_rows = True
        self._checker.figures["images without a keeper"] += 1
        self._end(setback)

    def _end(self, setback):
        setback.ended_at = min(setback.ended_at, time.monotonic())
        self.open.remove(setback)
