"""A database whose nodes run in this process and keep their points in memory, so that a test can hold any step."""

import asyncio
import itertools
import threading
from collections import defaultdict
from contextlib import ExitStack
from typing import NamedTuple

from etcdmeta import AsyncMetaStore, MetaStore
from etcdmeta.copies.copying import Copying, ShardTransfer
from etcdmeta.replication import AsyncRouter, Gate, Router
from etcdmeta.services.applier import PlanApplier

TIMEOUT = 60.0
NOW = 1_795_392_000 * 10**9
WEEK = 7 * 86400 * 10**9


class Point(NamedTuple):
    time: int
    measurement: str

    @property
    def tags(self):
        return {}


class Node(ShardTransfer):
    """``error``: what it raises instead of storing or exporting."""

    def __init__(self, database, node_id):
        self.database, self.id = database, node_id
        self.store = database.open()
        self.points = defaultdict(set)
        self.error = None
        self.copying = None
        self.gate = None
        self.path = database.folder / f"gate-{node_id}"
        self.open_gate()

    def open_gate(self, **options):
        if self.gate:
            self.gate.close()
        self.gate = self.database.resources.enter_context(Gate(self.store, self.id, self.path, **options))

    def start(self, **options):
        self.error = None
        self.copying = Copying(self.store, self.id, self, gate=self.gate, **options)
        self.copying.start()
        self.database.resources.callback(self.copying.stop)

    def crash(self):
        self.error = ConnectionRefusedError()
        if self.copying:
            self.copying.stop()

    def receive(self, ticket, points):
        if self.error:
            raise self.error
        with self.gate.admit(str(ticket)) as shard_id:
            self.points[shard_id].update(points)

    async def copy(self, job):
        source = self.database.nodes[job.source.node_id]
        async with source.gate.export(job.ticket) as shard_id:
            exported = set(source.points[shard_id])
        await asyncio.to_thread(self.database.after_export)
        self.points[shard_id].update(exported)

    async def drop(self, shard_id):
        del self.points[shard_id]

    async def shards(self):
        return list(self.points)


class BlockingAsyncRouter:
    """An `AsyncRouter` that tests call like a `Router`."""

    def __init__(self, store, send, resources, **options):
        async def send_async(to, points):
            return await asyncio.to_thread(send, to, points)

        self.loop = asyncio.new_event_loop()
        thread = threading.Thread(target=self.loop.run_forever)
        thread.start()
        resources.callback(self.loop.close)
        resources.callback(thread.join)
        resources.callback(self.loop.call_soon_threadsafe, self.loop.stop)
        async_store = AsyncMetaStore(store)
        async_store.snapshot = lambda: store.snapshot()  # noqa: PLW0108 - `lagging_router` replaces the method
        self.router = AsyncRouter(async_store, send_async, **options)

    def __getattr__(self, name):
        method = getattr(self.router, name)
        return lambda *args, **more: asyncio.run_coroutine_threadsafe(method(*args, **more), self.loop).result()


class Database:
    def __init__(self, endpoints, cluster, folder, *, is_async=False):
        self.endpoints, self.cluster, self.folder, self.is_async = endpoints, cluster, folder, is_async
        self.resources = ExitStack()
        self.store = self.open()
        self.nodes, self.hosts = {}, {}
        self.acknowledged = []
        self.after_export = lambda: None
        self.numbers = itertools.count()
        self.router = self.make_router()

    def open(self, endpoints=None, **options):
        store = MetaStore.open(
            endpoints or self.endpoints, cluster=self.cluster, timeout=TIMEOUT, sync=False, **options
        )
        return self.resources.enter_context(store)

    def make_router(self, store=None, send=None, **options):
        arguments, options = (store or self.store, send or self.send), {"send_timeout": TIMEOUT, **options}
        if self.is_async:
            return BlockingAsyncRouter(*arguments, self.resources, **options)
        return self.resources.enter_context(Router(*arguments, **options))

    def lagging_router(self, **options):
        """Its cache stays as it is now, until the router asks etcd."""
        store = self.open()
        frozen = store.read_consistent()

        def read_consistent(timeout=None):
            del store.snapshot, store.read_consistent
            return store.read_consistent(timeout)

        store.snapshot, store.read_consistent = lambda: frozen, read_consistent
        return self.make_router(store, **options)

    def create(self, nodes, replicas):
        for _ in range(nodes):
            self.add_node()
        self.store.create_database("metrics", replicas=replicas)
        self.write()
        return self.nodes.values()

    def add_node(self):
        record = self.store.add_node(f"db-{len(self.nodes) + 1}:8088")
        self.nodes[record.id] = self.hosts[record.host] = Node(self, record.id)
        return self.nodes[record.id]

    def send(self, to, points):
        self.hosts[to.host].receive(to.ticket, points)

    def new_points(self, at=NOW):
        return [Point(at + next(self.numbers), f"m{n}") for n in range(12)]

    def write(self, router=None, at=NOW, **options):
        points = self.new_points(at)
        (router or self.router).write("metrics", "", points, **{"timeout": TIMEOUT, **options})
        self.acknowledged += points

    def apply(self, planner, *arguments):
        plan = self.store.propose(planner(self.store.read_consistent(), *arguments))
        assert plan.moves
        self.store.start_plan(plan.id)
        PlanApplier(self.store).run(until_settled=plan.id)
        assert self.store.read_consistent().plan(plan.id).state == "done"

    def statuses(self, shard_id=1):
        owners = self.store.read_consistent().shard(shard_id).owners
        return {o.node_id: "catching up" if o.is_catching_up else str(o.status) for o in owners}

    def wait_until_all_serve(self):
        self.store.read_consistent()
        self.store.wait_for(lambda now: all(owner.serves for _, _, owner in now.shards_of(None)))

    def ticket(self, node_id):
        shard = self.router.shards_between("metrics", "", NOW, NOW + 1)[0]
        return shard.owners[0].ticket._replace(node_id=node_id)

    def check(self):
        """The guarantee."""
        assert self.acknowledged
        for route, points in self.store.read_consistent().route_all("metrics", "", self.acknowledged):
            assert route.shard.serving_owners()
            for owner in route.shard.serving_owners():
                assert set(points) <= self.nodes[owner.node_id].points[route.shard.id], (route.shard.id, owner)
