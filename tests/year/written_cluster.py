"""A simulated cluster that takes points. Its nodes report their sizes, and its services keep an agent's intervals."""

from collections import Counter
from operator import attrgetter
from typing import NamedTuple

from etcdmeta.commands.sizes import ReportSizes
from etcdmeta.copies.times import DEFAULT_TIMES
from etcdmeta.model.durations import SECOND
from etcdmeta.model.routing import MissingGroup
from etcdmeta.model.size_record import page_of
from etcdmeta.replication.groups import check_group_is_allowed, create_groups
from tests.year.cluster import MINUTE, TIMEOUT, SimulatedCluster

DATABASE = "metrics"
SERIES = 2
REPORT_SECONDS = int(DEFAULT_TIMES.size_period)


class Point(NamedTuple):
    time: int
    series: int
    bytes: int


class WrittenCluster(SimulatedCluster):
    """Has one database with two replicas, and a shard for each series.

    ``bytes``: by shard id. ``peak``: the most bytes that a shard has had while it took the points of the present.
    """

    def __init__(self, machines, start_seconds=0, **settings):
        super().__init__(machines)
        self.seconds = start_seconds
        self.report()
        self._work()
        self.store.create_database(DATABASE, replicas=2, shards_per_group=SERIES, **settings)
        self.bytes, self.peak = Counter(), 0
        self._copy_sizes = {node: {} for node in self.up}
        self._changed_pages = {node: set() for node in self.up}

    @property
    def policy(self):
        return self.store.latest().policy(DATABASE)

    def run_with_load(self, seconds, load, ahead=0):
        """``load(seconds)``: the bytes a second of each series. ``ahead``: the seconds by which one host's clock is.

        The services run just before each report, so they always see the oldest sizes that a small cluster can have.
        """
        for _ in range(seconds // REPORT_SECONDS):
            minutes = range(self.seconds, self.seconds + REPORT_SECONDS, MINUTE)
            sizes = {self.now() + (at - self.seconds) * SECOND: round(load(at) * MINUTE) for at in minutes}
            points = [Point(time, series, size) for time, size in sizes.items() if size for series in range(SERIES)]
            self.peak = max([self.peak, *(self.bytes[shard_id] for shard_id in self.write(points))])
            if ahead:
                self.write([Point(self.now() + ahead * SECOND, 0, 1)])
            self.seconds += REPORT_SECONDS
            self._run_services()
            self._report_liveness()
            self._report_sizes()

    def write(self, points):
        """Routes the points as a node does, and stores their bytes. Returns the ids of their shards."""
        shard_ids = set()
        while points:
            snapshot = self.store.latest()
            routed = snapshot.route_all(DATABASE, "", points, series=attrgetter("series"))
            missing = {route: part for route, part in routed if isinstance(route, MissingGroup)}
            for route, part in routed:
                if isinstance(route, MissingGroup):
                    check_group_is_allowed(snapshot, route, self.now())
                else:
                    self._store_bytes(route.shard, sum(point.bytes for point in part))
                    shard_ids.add(route.shard.id)
            create_groups(self.store, list(missing), lambda: TIMEOUT)
            points = [point for part in missing.values() for point in part]
        return shard_ids

    def _store_bytes(self, shard, count):
        self.bytes[shard.id] += count
        for owner in shard.serving_owners():
            self._copy_sizes[owner.node_id][shard.id] = self.bytes[shard.id]
            self._changed_pages[owner.node_id].add(page_of(shard.id))

    def _report_sizes(self):
        """A node lists the shards of the present even while they are empty."""
        if group := self.policy.group_at(self.now()):
            for shard in group.shards:
                if shard.id not in self.bytes:
                    self._store_bytes(shard, 0)
        epoch, commands = self.store.latest().position.epoch, []
        for node in sorted(self.up):
            commands += ReportSizes.split(node, epoch, self._changed_pages[node], self._copy_sizes[node])
            self._changed_pages[node] = set()
        self.store.execute_all(commands)
