"""The rig of parts with routers, which remembers the points that they have acknowledged."""

import asyncio
import itertools
import threading
from typing import NamedTuple

import pytest

from etcdmeta import AsyncMetaStore, MetaStore
from etcdmeta.replication import AsyncRouter, Router
from etcdmeta.services.applier import PlanApplier
from tests.rigs.parts import PartsRig
from tests.rigs.waiting import TIMEOUT
from tests.sizes import soak

NOW = 1_795_392_000 * 10**9
WEEK = 7 * 86400 * 10**9

WAYS = ("threads", "asyncio through an agent")
both_ways = pytest.mark.parametrize("db", WAYS, indirect=True)
one_way = pytest.mark.parametrize("db", ["threads", soak("asyncio through an agent")], indirect=True)
"""For a decision of `Write`, which both routers share. Only ``--soak`` repeats it with the other router."""


class Point(NamedTuple):
    time: int
    measurement: str

    @property
    def tags(self):
        return {}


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


class Database(PartsRig):
    """Each node has a gate, and a store of its own, so that their caches can differ."""

    def __init__(self, world, folder, *, is_async=False):
        super().__init__(world, folder, gates=True)
        self.is_async = is_async
        self.hosts = {}
        self.acknowledged = []
        self.numbers = itertools.count()
        self.router = self.make_router()

    def open(self, endpoints=None, **options):
        """Another store. ``endpoints``: another way to the same etcd, such as a proxy."""
        if endpoints is None:
            return self.world.open(timeout=TIMEOUT, **options)
        store = MetaStore.open(endpoints, cluster=self.world.cluster, timeout=TIMEOUT, sync=False, **options)
        return self.resources.enter_context(store)

    def attach(self, record, store=None):
        node = self.hosts[record.host] = super().attach(record, store or self.open())
        return node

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

    def ticket(self, node_id):
        shard = self.router.shards_between("metrics", "", NOW, NOW + 1)[0]
        return shard.owners[0].ticket._replace(node_id=node_id)

    def check(self):
        """The guarantee."""
        assert self.acknowledged
        for route, points in self.store.read_consistent().route_all("metrics", "", self.acknowledged):
            assert route.shard.serving_owners()
            for owner in route.shard.serving_owners():
                stored = self.nodes[owner.node_id].points.get(route.shard.id, set())
                assert set(points) <= stored, (route.shard.id, owner)
