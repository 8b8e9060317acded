"""`Moments`: when a fault or a request is most likely to do harm."""

import time
from typing import NamedTuple

from etcdmeta.node.repair.sharing import RowSharing
from etcdmeta.node.storage.checked import CheckedShard
from etcdmeta.node.storage.tombstone_file import TombstoneFile
from etcdmeta.replication import Gate
from tests.simulation.copies import Copy
from tests.simulation.probes import observe
from tests.simulation.world.threads import Waiters

_LONGEST_WAIT_SECONDS = 2.0


class Moment(NamedTuple):
    kind: str
    copy: Copy


class Moments:
    """The work on a few rows is over so soon that an event at a random time would hardly ever meet it.

    The gate's checks add the beginning of each export, salvage and drop.
    """

    def __init__(self, cluster, kinds):
        self._cluster, self._kinds = cluster, kinds
        self._moments = []
        self._waiters = Waiters()
        cluster.shard_observers.append(self._note_change)
        observe(Gate, "report_damage", lambda node, _gate, shard_id, *_, **__: self.note("damage", node.copy(shard_id)))
        observe(RowSharing, "run", lambda node, push: self.note("push", node.copy(push._job.shard_id)))
        observe(TombstoneFile, "add", lambda node, file, _: self.note("tombstone", node.copy(file._shard_id)))
        observe(CheckedShard, "erase", lambda node, shard, *_: self.note("erasure", node.copy(shard.id)))
        observe(CheckedShard, "begin_anew", lambda node, shard: self.note("emptied", node.copy(shard.id)))

    def note(self, kind, copy):
        self._moments.append(Moment(kind, copy))
        self._waiters.wake_all()

    def aim(self, dice):
        """Returns the `Copy` that an event should hit now. Mostly it first waits for a moment of the seed's kinds."""
        copy = self._wait_for(dice.choices(self._kinds, k=2)) if dice.random() < 0.6 else None
        if copy is None:
            shards = self._cluster.list_shards()
            return dice.choice([each for shard in shards for each in self._list_targets(shard.id)])
        time.sleep(dice.choice((0, 0, 0.03, 0.2)) * dice.random())
        return copy if dice.random() < 0.65 else dice.choice([copy, *self._list_targets(copy.shard_id)])

    def _list_targets(self, shard_id):
        shard, copies = self._cluster.snapshot.shard(shard_id), self._cluster.list_copies(shard_id)
        return [copy for copy in copies if copy.rows or (copy.received_keys and shard.owner(copy.node.id))]

    def _wait_for(self, kinds):
        seen = len(self._moments)

        def find():
            return next((moment.copy for moment in self._moments[seen:] if moment.kind in kinds), None)

        return self._waiters.wait_for(find, _LONGEST_WAIT_SECONDS)

    def _note_change(self, before, after):
        """No node knows of it yet."""
        changed = [owner for owner in after.owners if owner not in before.owners]
        for copy in self._cluster.list_copies(after.id, changed):
            self.note("owners", copy)
