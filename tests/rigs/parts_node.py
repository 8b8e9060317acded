"""A node of `PartsRig`. The points of a shard are a set in memory, and a test can hold or break any step."""

import asyncio
from collections import Counter
from contextlib import contextmanager, nullcontext

from etcdmeta.copies.copying import Copying, ShardTransfer
from etcdmeta.copies.sharing import ShareResult
from tests.rigs.gates import open_gate_when_free
from tests.rigs.waiting import TIMEOUT, wait_until


class Node(ShardTransfer):
    """One node, which is its own transfer."""

    can_share = False

    def __init__(self, rig, node_id, store):
        self.id, self.store = node_id, store
        self.points = {}
        """A set for each shard, by its id."""
        self.unchecked = set()
        """The points without a checksum."""
        self.gate, self.gate_file = None, rig.folder / f"gate-{node_id}"
        self._rig, self._copying = rig, None

        # What a test can break
        self.error = None
        """It raises this instead of storing or exporting, until its next start."""
        self.hangs = False
        """Copies from this node never end."""
        self.before_share = None
        """Awaited with each job."""
        self.on_check = None
        """Awaited with the shards of each file check. Without it, only the gate looks."""
        self.after_share = {}
        """By shard id, a coroutine function that runs after the points are sent. It may return the result."""

        # What the node has done
        self.copies, self.looks = 0, 0
        self.begun, self.shared = [], []
        """The ids of the shards that it has begun, and has finished, to share."""

    def open_gate(self, **options):
        if self.gate:
            self.gate.close()
        gate = open_gate_when_free(self.store, self.id, self.gate_file, shard_exists=self.exists, **options)
        self.gate = self._rig.resources.enter_context(gate)

    def start(self, transfer=None, **options):
        """Starts `Copying`, with the gate if it is open. ``options``: its own, and ``can_share``."""
        options = {"gate": self.gate, "clock": self._rig.clock} | self._rig.options | options
        self.error, self.can_share = None, options.pop("can_share", False)
        earlier_starts = self._count_starts()
        self._copying = Copying(self.store, self.id, transfer or self, **options)
        self._rig.resources.callback(self._copying.stop)
        self._copying.start()
        if self.can_share:
            self.store.wait_for(lambda _: self._count_starts() > earlier_starts, TIMEOUT)

    def stop(self):
        if self._copying:
            self._copying.stop()

    def crash(self):
        self.error = ConnectionRefusedError()
        self.stop()

    @contextmanager
    def running(self, transfer=None, **options):
        self.start(transfer, **options)
        try:
            yield self
        finally:
            self.stop()

    def record(self):
        """What it has reported about its verification."""
        return self.store.latest().verification(self.id)

    def _count_starts(self):
        return self.record().starts if self.record() else 0

    def settled(self):
        """The shards that are left after the node has had the chance to delete files."""
        enough = self.looks + 3
        wait_until(lambda: self.looks >= enough, lambda: "the node does not look at its files")
        return set(self.points)

    def wait_for(self, *shard_ids):
        """Waits until it has files of exactly these shards."""
        wait_until(lambda: set(self.points) == set(shard_ids), lambda: f"it has the shards {list(self.points)}")

    # --- What routers and `Copying` call

    def exists(self, shard_id):
        return shard_id in self.points

    def receive(self, ticket, points):
        if self.error:
            raise self.error
        with self.gate.admit(str(ticket)) as shard_id:
            self.points.setdefault(shard_id, set()).update(points)

    async def copy(self, job):
        """With a gate, a copy adds to the shard. Without one, it replaces the shard."""
        self.copies += 1
        source = self._rig.nodes[job.source.node_id]
        if source.error:
            raise source.error
        if source.hangs:
            await asyncio.Event().wait()
        async with source.gate.export(str(job.ticket)) if source.gate else nullcontext(job.shard.id) as shard_id:
            exported = set(source.points.get(shard_id, ()))
            await job.report(1, 1)
        await asyncio.to_thread(self._rig.after_export)
        if self.gate:
            self.points.setdefault(shard_id, set()).update(exported)
        else:
            self.points[shard_id] = exported

    async def share(self, job):
        self.begun.append(job.shard_id)
        if self.before_share:
            await self.before_share(job)
        own, sent, withheld = set(self.points.get(job.shard_id, ())), Counter(), Counter()
        for to in job.compare_with:
            other = self._rig.nodes[to.node_id]
            async with other.gate.read(to.ticket) if other.gate else nullcontext():
                lacking = own - other.points.get(job.shard_id, set())
            doubtful = set() if job.is_requested else lacking & self.unchecked
            other.points.setdefault(job.shard_id, set()).update(lacking - doubtful)
            sent[other.id], withheld[other.id] = len(lacking - doubtful), len(doubtful)
        await job.report(len(own))
        after_share = self.after_share.get(job.shard_id)
        result = await after_share() if after_share else None
        self.shared.append(job.shard_id)
        return result or ShareResult(sent, withheld)

    @property
    def can_check_files(self):
        return self.on_check is not None

    async def check_files(self, shard_ids):
        await self.on_check(shard_ids)

    async def drop(self, shard_id):
        self.points.pop(shard_id, None)

    async def shards(self):
        self.looks += 1
        return list(self.points)
