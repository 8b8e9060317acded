"""`LostMarks`: the limit of the rules for restores. No owner has noted a mark, and all that saw it have ended."""

from collections import defaultdict
from functools import partial
from typing import NamedTuple

from etcdmeta.replication.shard_notes import ShardNotes
from tests.simulation.copies import Copy
from tests.simulation.probes import observe
from tests.simulation.world.scheduler import scheduler

_SECONDS_TO_NOTE = 3.0


class _Mark(NamedTuple):
    copy: Copy
    epoch: int
    generation: int


class LostMarks:
    """``may_be_late``: other faults can keep a running owner from noting a mark."""

    def __init__(self, cluster):
        self._cluster, self.may_be_late = cluster, False
        self._marks, self._witnesses = [], {}
        """Those that etcd has, and for each lost one the nodes and processes that have seen it."""
        self._noted = defaultdict(int)
        """The latest generation in any saved note, by the id of the shard and the epoch."""
        cluster.shard_observers.append(self._note_change)
        observe(ShardNotes, "_write", self._note_saving)

    def note_loss(self):
        for mark in self._marks:
            running = [node for node in self._cluster.nodes.values() if node.is_ready]
            self._witnesses[mark] = [(node, node.program) for node in running if _has_seen(node.snapshot, mark)]
        self._marks = []

    def list_unknown(self):
        """Returns the copies whose marks nobody can know any more."""
        return [
            mark.copy
            for mark, witnesses in self._witnesses.items()
            if self._noted[mark.copy.shard_id, mark.epoch] < mark.generation
            and not any(node.program is program for node, program in witnesses)
        ]

    def _note_change(self, before, after):
        cluster, snapshot = self._cluster, self._cluster.snapshot
        serving = cluster.list_copies(after.id, after.serving_owners())
        programs = [(copy.node, copy.node.program) for copy in serving if copy.node.is_ready]
        for copy in cluster.list_copies(after.id, before.serving_owners()):
            if copy not in serving and snapshot.cluster:
                self._marks.append(_Mark(copy, snapshot.cluster.epoch, snapshot.generation))
                scheduler.call_later(_SECONDS_TO_NOTE, partial(self._end_excuse, self._marks[-1], programs))

    def _end_excuse(self, mark, programs):
        if mark in self._marks and not self.may_be_late and any(node.program is each for node, each in programs):
            self._marks.remove(mark)

    def _note_saving(self, _node, notes):
        seen = {shard_id: note.seen for shard_id, note in notes._notes.items()}
        if not (yield):
            for shard_id, (epoch, generation) in seen.items():
                self._noted[shard_id, epoch] = max(self._noted[shard_id, epoch], generation)


def _has_seen(snapshot, mark):
    return snapshot.cluster and snapshot.cluster.epoch == mark.epoch and snapshot.generation >= mark.generation
