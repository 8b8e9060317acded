"""The rig of the library's parts: nodes without an agent or a port, made of a store, a `Gate` and a `Copying`.

The points of a shard are a set in memory, so a test can look at them, and can hold or break any step.
"""

import asyncio
import time
from collections import Counter
from contextlib import ExitStack, contextmanager, nullcontext

from etcdmeta.copies.copying import Copying, ShardTransfer
from etcdmeta.copies.sharing import ShareResult
from etcdmeta.copies.times import CopyTimes
from etcdmeta.model.durations import HOUR
from etcdmeta.model.entities import Liveness
from etcdmeta.records import keys
from etcdmeta.records.codec import encode_record
from etcdmeta.records.transaction import Delete, Put
from etcdmeta.replication import Gate
from etcdmeta.store.operations import Clock
from tests.rigs.waiting import TIMEOUT, wait_until

SHORT_TIMES = CopyTimes(check=0.02, progress=0.05, finish_verification=0.05)


class SkippingClock(Clock):
    def __init__(self):
        self.skipped = 0

    def now(self):
        return time.time_ns() + self.skipped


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
        self.after_share = {}
        """By shard id, a coroutine function that runs after the points are sent. It may return the result."""

        # What the node has done
        self.copies, self.looks = 0, 0
        self.begun, self.shared = [], []
        """The ids of the shards that it has begun, and has finished, to share."""

    def open_gate(self, **options):
        if self.gate:
            self.gate.close()
        self.gate = self._rig.resources.enter_context(Gate(self.store, self.id, self.gate_file, **options))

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

    async def drop(self, shard_id):
        self.points.pop(shard_id, None)

    async def shards(self):
        self.looks += 1
        return list(self.points)


class PartsRig:
    """A cluster in a `World`. The end of ``with`` stops its nodes, and closes the world.

    - ``cli``: the fixture that `run` uses.
    - ``gates``: whether each node opens its gate as soon as it is added.
    - ``options``: the defaults for `Node.start`.
    """

    def __init__(self, world, folder, *, cli=None, gates=False, **options):
        self.world, self.folder, self.options = world, folder, options
        self.store = world.open(timeout=TIMEOUT)
        self.store.init_cluster()
        self.clock = SkippingClock()
        self.resources = ExitStack()
        self.nodes = {}
        """By their ids, which count from 1."""
        self.shards = []
        """The ids of the shards that `populate` has created."""
        self.after_export = lambda: None
        """Each copy calls it between reading and storing its points."""
        self._cli, self._has_gates = cli, gates

    def __enter__(self):
        return self

    def __exit__(self, *_):
        self.close()

    def close(self):
        try:
            self.resources.close()
        finally:
            self.world.close()

    def add_node(self):
        return self.attach(self.store.add_node(f"n{len(self.nodes) + 1}:1"))

    def attach(self, record, store=None):
        """Makes the `Node` for a node that is in the metadata already. By default it uses the rig's store."""
        node = self.nodes[record.id] = Node(self, record.id, store or self.store)
        if self._has_gates:
            node.open_gate()
        return node

    def populate(self, *, nodes=3, replicas=1, shards=0):
        """Adds the nodes, and the database "d". The first nodes own its shards, each with the point "first"."""
        owners = [self.add_node() for _ in range(replicas)]
        self.store.create_database("d", replicas=replicas, group_duration="1h")
        for hour in range(shards):
            (shard,) = self.store.create_shard_group("d", "", hour * HOUR).shards
            self.shards.append(shard.id)
            for node in owners:
                node.points[shard.id] = {"first"}
        for _ in range(nodes - replicas):
            self.add_node()
        return self

    def create_shard(self, hours_ago=0):
        """An empty shard of "d". All nodes must be its owners."""
        (shard,) = self.store.create_shard_group("d", "", time.time_ns() - hours_ago * HOUR).shards
        return shard.id

    def start(self, **options):
        for node in self.nodes.values():
            node.start(**options)
        return self.nodes.values()

    def run(self, *arguments, code=0, **options):
        """Runs a command, which must end with this exit code."""
        result = self._cli(*arguments, **options)
        assert result.code == code, result
        return result

    # --- Changes of the metadata, in which the nodes take no part

    def add_owner(self, shard_id, source, target):
        """The target gets none of the points."""
        attempt = self.store.begin_copy(shard_id, source, target).last_attempt
        self.store.finish_copy(shard_id, target, attempt)

    def move(self, shard_id, source=1, target=2):
        """The target gets none of the points, and the source keeps them."""
        self.add_owner(shard_id, source, target)
        self.store.remove_owner(shard_id, source)

    def set_live(self, *node_ids):
        """As if the nodes had agents."""
        for node_id in node_ids:
            liveness = Liveness(
                node_id=node_id, instance=1, since=1, host=f"n{node_id}:1", agent_address=f"a{node_id}:1"
            )
            self._change_liveness(node_id, Put(keys.liveness(node_id), encode_record(liveness)))

    def set_down(self, *node_ids):
        """As if the nodes had agents, and their leases had lapsed."""
        for node_id in node_ids:
            self._change_liveness(node_id, Delete(self.world.keyspace.absolute(keys.liveness(node_id))))

    def _change_liveness(self, node_id, write):
        self.world.commit(write)
        record = self.store.read_consistent().node(node_id)
        if not record.reports_liveness:
            record = record.model_copy(update={"reports_liveness": True})
            self.world.put_record(keys.node(node_id), encode_record(record))
        self.store.wait_for(lambda now: now.is_live(node_id) is isinstance(write, Put), TIMEOUT)

    # --- The owners

    def statuses(self, shard_id=1):
        owners = self.store.read_consistent().shard(shard_id).owners
        return {owner.node_id: "catching up" if owner.is_catching_up else str(owner.status) for owner in owners}

    def wait_status(self, node_id, status, shard_id=1):
        """Returns the owner. The status None waits until the node is not an owner."""

        def has_status(snapshot):
            owner = snapshot.shard(shard_id).owner(node_id)
            return snapshot if (owner and owner.status) == status else None

        return self.store.wait_for(has_status, TIMEOUT).shard(shard_id).owner(node_id)

    def wait_until_all_serve(self):
        self.store.read_consistent()
        self.store.wait_for(lambda now: all(owner.serves for _, _, owner in now.shards_of(None)))


def sharing_rig(world, folder, nodes=2):
    """All nodes have gates, can share, and own each shard that `PartsRig.create_shard` creates."""
    return PartsRig(world, folder, gates=True, can_share=True, times=SHORT_TIMES).populate(nodes=nodes, replicas=nodes)
