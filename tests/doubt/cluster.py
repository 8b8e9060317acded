"""`Cluster`: nodes of a bare gate and `Copying`, which can crash, and return with an image of their disk."""

import shutil
import time
from copy import deepcopy
from dataclasses import replace
from unittest.mock import patch

from etcdmeta.copies.doubt_reports import DoubtReporting
from etcdmeta.copies.node_jobs import NodeJobs
from etcdmeta.copies.pulling import Pulling
from etcdmeta.copies.start_count import StartCount
from etcdmeta.errors import ShardUnavailable
from etcdmeta.model.doubts import find_doubt, find_report
from etcdmeta.model.durations import DAY
from etcdmeta.replication.gate import find_gate_doubts
from etcdmeta.replication.tickets import make_destination
from tests.rigs.parts import SHORT_TIMES, PartsRig
from tests.rigs.waiting import TIMEOUT, wait_until

TIMES = replace(SHORT_TIMES, first_retry=0.02, longest_commit_pause=0.1, longest_retry=0.1, answer_wait=10 * TIMEOUT)


class Cluster(PartsRig):
    """All nodes are live, and own ``shard``, which has the point "first"."""

    def __init__(self, world, folder, nodes):
        super().__init__(world, folder, times=TIMES)
        self.exports = []
        """The shard, the target and the source of each copy that has begun."""
        for _ in range(nodes):
            self.add_node()
        self.store.create_database("d", replicas=nodes, group_duration="1h")
        self.shard = self.create_shard()
        self.write("first")

    def add_node(self):
        node = super().add_node()
        copy = node.copy

        async def note_and_copy(job):
            self.exports.append((job.shard.id, node.id, job.source.node_id))
            await copy(job)

        node.copy = note_and_copy
        node.gate_file = self.folder / f"disk-{node.id}" / "gate"
        node.gate_file.parent.mkdir()
        self.start_node(node.id)
        return node

    def start_node(self, node_id, **options):
        """Returns when the node has recorded its start."""
        node = self.nodes[node_id]
        node.open_gate(timeout=TIMEOUT)
        self.set_live(node_id)
        node.start(**options)
        first_jobs = [
            job for job in node._copying._jobs._jobs if isinstance(job, Pulling | DoubtReporting | StartCount)
        ]
        wait_until(lambda: all(job.has_stepped.is_set() for job in first_jobs), lambda: "it has not started")

    def kill(self, *node_ids):
        for node_id in node_ids:
            with patch.object(NodeJobs, "prove_stop"):
                self.nodes[node_id].crash()
            self.nodes[node_id].gate.close()
            self.set_down(node_id)

    def take_image(self, node_id):
        """Returns a function that puts it back."""
        node = self.nodes[node_id]
        disk, points = node.gate_file.parent, deepcopy(node.points)
        image = disk.with_name(f"image-{node_id}-{time.monotonic_ns()}")
        shutil.copytree(disk, image, ignore=shutil.ignore_patterns("*.new"))

        def put_back():
            shutil.rmtree(disk)
            shutil.copytree(image, disk)
            node.points = deepcopy(points)

        return put_back

    def lose(self, node_id, point):
        """All owners store the point. Then this one crashes, and gets an image from before."""
        put_back = self.take_image(node_id)
        self.write(point)
        self.kill(node_id)
        put_back()

    def age_notes(self):
        """As if all writes so far were a day old. The nodes stop and start in order for that."""
        for node in self.nodes.values():
            node.stop()
            node.gate.close()
            for note in (node.gate_file.parent / "gate.written").iterdir():
                note.write_text(str(int(note.read_text()) - DAY))
            self.start_node(node.id)

    def ticket(self, node_id, shard_id=None, **changes):
        snapshot, shard_id = self.store.read_consistent(), shard_id or self.shard
        group, shard = snapshot.group_of_shard(shard_id), snapshot.shard(shard_id)
        return make_destination(snapshot, group, shard, node_id, snapshot.revision).ticket._replace(**changes)

    def write(self, point, shard_id=None):
        for owner in self.store.read_consistent().shard(shard_id or self.shard).owners:
            if owner.in_write_set:
                self.nodes[owner.node_id].receive(self.ticket(owner.node_id, shard_id), {point})

    def read(self, node_id, shard_id=None):
        """The node's points. None if it refuses because of a doubt."""
        node = self.nodes[node_id]
        try:
            with (
                patch("etcdmeta.replication.gate._DOUBT_WAIT_SECONDS", 0),
                node.gate.read(self.ticket(node_id, shard_id)) as shard_id,
            ):
                return set(node.points.get(shard_id, ()))
        except ShardUnavailable as error:
            if "is in doubt" not in error.message:
                raise
            return None

    def first_answer(self, node_id, shard_id=None):
        """Reads until the node answers."""
        answers = []
        wait_until(
            lambda: answers.append(self.read(node_id, shard_id)) or answers[-1] is not None, lambda: "it refuses"
        )
        return answers[-1]

    def doubt(self, node_id):
        """What the metadata says about the node's copy."""
        snapshot = self.store.read_consistent()
        return find_doubt(snapshot, snapshot.shard(self.shard), snapshot.shard(self.shard).owner(node_id))

    def wait_for_doubt(self, node_id, wanted):
        wait_until(lambda: self.doubt(node_id) == wanted, lambda: f"its doubt is {self.doubt(node_id)}")

    def wait_until_sure(self, *node_ids):
        for node_id in node_ids:
            wait_until(lambda i=node_id: not find_gate_doubts(self.nodes[i].gate).doubts, lambda: "it stays in doubt")
            self.store.wait_for(lambda now, i=node_id: not find_report(now, i).has_doubts)

    def wait_for_failed_pull(self, node_id):
        self.store.wait_for(lambda now: find_report(now, node_id).problem)
