"""Nodes with a real gate and a real `Copying`, whose rows are sets of numbers, and whose clock a test can set."""

import asyncio
import threading
import time
from collections import Counter
from contextlib import ExitStack

from etcdmeta import MetaStore
from etcdmeta.copies.copying import Copying, ShardTransfer
from etcdmeta.copies.sharing import ShareResult
from etcdmeta.copies.times import CopyTimes
from etcdmeta.model.durations import HOUR
from etcdmeta.model.entities import Liveness
from etcdmeta.records import keys
from etcdmeta.records.codec import encode_record
from etcdmeta.records.transaction import Delete, Put, Transaction
from etcdmeta.replication import Gate
from etcdmeta.store.ledger import encode_generation
from etcdmeta.store.operations import Clock

TIMEOUT = 60.0
SHORT_TIMES = CopyTimes(check=0.02, progress=0.05, finish_verification=0.05)


class SkippingClock(Clock):
    def __init__(self):
        self.skipped = 0

    def now(self):
        return time.time_ns() + self.skipped


class Node(ShardTransfer):
    """``before_share`` is awaited with each job. ``unchecked``: the rows without a checksum."""

    def __init__(self, cluster):
        self.cluster = cluster
        self.id = cluster.store.add_node(f"db-{len(cluster.nodes) + 1}:8088").id
        self.rows, self.unchecked = {}, set()
        self.begun, self.shared = [], []
        self.before_share = None
        self.copies_forever = False
        self.gate = cluster.resources.enter_context(Gate(cluster.store, self.id, cluster.folder / f"gate-{self.id}"))
        self.copying = None

    def start(self, **options):
        store, before = self.cluster.store, self.count_starts()
        options = {"times": SHORT_TIMES} | options
        self.copying = Copying(store, self.id, self, gate=self.gate, clock=self.cluster.clock, **options)
        self.copying.start()
        self.cluster.resources.callback(self.copying.stop)
        store.wait_for(lambda _: self.count_starts() > before)

    def stop(self):
        self.copying.stop()

    def record(self):
        return self.cluster.store.latest().verification(self.id)

    def count_starts(self):
        return self.record().starts if self.record() else 0

    async def share(self, job):
        self.begun.append(job.shard_id)
        self.cluster.notify()
        if self.before_share is not None:
            await self.before_share(job)
        sent, withheld = Counter(), Counter()
        rows = set(self.rows.get(job.shard_id, ()))
        for to in job.compare_with:
            other = self.cluster.nodes[to.ticket.node_id]
            async with other.gate.read(to.ticket):
                lacking = rows - other.rows.get(job.shard_id, set())
            doubtful = set() if job.is_requested else lacking & self.unchecked
            other.rows.setdefault(job.shard_id, set()).update(lacking - doubtful)
            sent[other.id], withheld[other.id] = len(lacking - doubtful), len(doubtful)
        await job.report(len(rows))
        self.shared.append(job.shard_id)
        self.cluster.notify()
        return ShareResult(sent, withheld)

    async def copy(self, job):
        if self.copies_forever:
            await asyncio.Event().wait()
        source = self.cluster.nodes[job.source.node_id]
        self.rows.setdefault(job.shard.id, set()).update(source.rows.get(job.shard.id, ()))

    async def drop(self, shard_id):
        self.rows.pop(shard_id, None)

    async def shards(self):
        return list(self.rows)

    def hold(self, shard_id):
        """Shares of this shard report progress until the returned event is set."""
        released = threading.Event()

        async def wait(job):
            while job.shard_id == shard_id and not released.is_set():
                await job.report(1000)
                await asyncio.sleep(0.005)

        self.before_share = wait
        return released


class Cluster:
    """All nodes use one store. Each shard is on all nodes, and is the only one of its group."""

    def __init__(self, endpoints, name, folder, nodes=2):
        self.resources, self.folder, self.clock = ExitStack(), folder, SkippingClock()
        self.store = self.resources.enter_context(MetaStore.open(endpoints, cluster=name, timeout=TIMEOUT, sync=False))
        self.store.init_cluster()
        self.nodes = {}
        for _ in range(nodes):
            self.add_node()
        self.store.create_database("metrics", replicas=nodes, duration="INF", group_duration="1h")
        self._changed = threading.Condition()

    def add_node(self):
        node = Node(self)
        self.nodes[node.id] = node
        return node

    def create_shard(self, hours_ago=0):
        (shard,) = self.store.create_shard_group("metrics", "", time.time_ns() - hours_ago * HOUR).shards
        return shard.id

    def start(self, **options):
        for node in self.nodes.values():
            node.start(**options)
        return self.nodes.values()

    def force(self, shard_id, winner, loser):
        """The way out that `shard explain` offers if the only complete copy is gone."""
        self.store.fail_owner(shard_id, winner.id, "missed writes")
        self.store.fail_owner(shard_id, loser.id, "is gone", force=True)
        self.store.set_owner_status(shard_id, winner.id, "active", force=True, reason="the best that is left")

    def set_live(self, node, is_live):
        """As if the node had an agent."""
        store, key = self.store, self.store.keyspace.absolute
        record = store.latest().node(node.id).model_copy(update={"reports_liveness": True})
        liveness = encode_record(Liveness(node_id=node.id, instance=1, since=1))
        writes = (
            Put(key(keys.liveness(node.id)), liveness) if is_live else Delete(key(keys.liveness(node.id))),
            Put(key(keys.node(node.id)), encode_record(record)),
            Put(key(keys.GENERATION), encode_generation(1, [])),
        )
        store.strategy.transact(Transaction((), writes), deadline=store.internal.deadline(None))
        store.wait_for(lambda snapshot: snapshot.is_live(node.id) is is_live)

    def history(self, command):
        return [entry.summary for entry in self.store.history(commands=[command])]

    def notify(self):
        with self._changed:
            self._changed.notify_all()

    def wait_until(self, condition):
        """For what the nodes do without a commit."""
        with self._changed:
            assert self._changed.wait_for(condition, TIMEOUT)
