"""A duration, a shard size, a max size and moves by age together lose no point, and count none twice or stale.

The test sets the clock of its process forward hour by hour, so the groups have their real lengths. An hour lasts until
the nodes have reported their sizes and the services have made a pass, however busy the machine is.
"""

import itertools
import threading
import time
from functools import partial
from queue import Empty, SimpleQueue

import pytest

from etcdmeta import errors
from etcdmeta.agent import agent, sources
from etcdmeta.model import clocks
from etcdmeta.model.durations import DAY, HOUR, MINUTE, WEEK
from etcdmeta.model.tiering import find_due_shards
from etcdmeta.services.precreation import PrecreationService
from etcdmeta.services.retention import RetentionService
from etcdmeta.services.tiering import TieringService
from tests.rigs.waiting import TIMEOUT
from tests.sizes import soak
from tests.stress.sums import EntrySums, RowSums
from tests.stress.test_reads_without_etcd import let_lease_lapse

pytestmark = [pytest.mark.long, pytest.mark.timeout(900)]

DURATION = 9 * HOUR
MAX_POINTS = 80
POLICY = {
    "group_duration": "6h",
    "duration": f"{DURATION // HOUR}h",
    "max_size": f"{MAX_POINTS}KiB",
    "node_selector": "disk=ssd",
    "move_after": "1h",
    "move_to": "disk=hdd",
}
GROUP_POINTS = 48
"""The shard size times the shards of a group."""
QUIET, BUSY = 3, 18
"""The points of an hour. With the first, the duration deletes groups, and with the second the max size does."""
FIRST, CORRECTED = 5, 3


class Clock:
    """Moves the time since the boot, too. So the nodes see no jump, as if their machines had been suspended."""

    def __init__(self, monkeypatch):
        self._offset = 0
        time_ns, clock_gettime_ns = time.time_ns, time.clock_gettime_ns
        monkeypatch.setattr(time, "time_ns", lambda: time_ns() + self._offset)
        monkeypatch.setattr(time, "clock_gettime_ns", lambda clock: clock_gettime_ns(clock) + self._offset)
        # The nodes report their clocks only every five real minutes, and the services would wait for that.
        monkeypatch.setattr(clocks, "MAX_AHEAD_OF_PEERS", 4 * WEEK)
        self.hour = (time_ns() // DAY + 1) * DAY - HOUR
        self.advance()

    def advance(self):
        """Goes to a minute at which the service creates the group of the next hour."""
        self.hour += HOUR
        self._offset += self.hour + 35 * MINUTE - time.time_ns()


class Services:
    """Lets the nodes run the services of the four rules whenever the test asks for a pass."""

    NAMES = ("precreation", "retention", "tiering", "plans")

    def __init__(self, monkeypatch):
        hurried = [(PrecreationService, {}), (RetentionService, {}), (TieringService, {"delay": 0})]
        self._requests = {service.name: SimpleQueue() for service, _ in hurried}
        classes = {
            service.name: partial(self._on_request(service), interval=0.001, **more) for service, more in hurried
        }
        monkeypatch.setattr(agent, "SERVICE_CLASSES", {**agent.SERVICE_CLASSES, **classes})

    def _on_request(self, service_class):
        requests = self._requests[service_class.name]

        class Service(service_class):
            done = None
            """The event of a request. It stays until a pass has succeeded."""

            def run(self, context):
                try:
                    self.done = self.done or requests.get(timeout=0.2)
                except Empty:
                    return ""
                context.store.read_consistent()
                result = super().run(context)
                self.done.set()
                self.done = None
                return result

        return Service

    def make_passes(self):
        for name, requests in self._requests.items():
            requests.put(done := threading.Event())
            assert done.wait(TIMEOUT), f"no pass of {name} has succeeded"


class Story:
    """``disks``: the label of each node. The first is ``remote``, and reaches etcd through ``link``."""

    def __init__(self, rig, clock, services, link, disks):
        self.rig, self.clock, self.services, self.link = rig, clock, services, link
        self.remote = rig.start_node(config={"endpoints": (link.address,)})
        self.connected = [rig.start_node(config={"services": Services.NAMES}), *(rig.start_node() for _ in disks[2:])]
        for node, disk in zip(rig.nodes, disks, strict=True):
            rig.store.label_node(node.node_id, {"disk": disk})
        self.cheap_ids = {node.node_id for node, disk in zip(rig.nodes, disks, strict=True) if disk == "hdd"}
        count = len(self.cheap_ids)
        layout = {"replicas": count, "shards_per_group": count, "shard_size": f"{GROUP_POINTS // count}KiB"}
        self.database = rig.store.create_database("db", **POLICY, **layout).name
        self.acknowledged = {}
        self.moved, self.began_fast = set(), set()
        """Ids of shards."""
        self.is_cut_off = False
        self._turns = itertools.count()
        for node in rig.nodes:
            node.store.read_consistent()

    def policy(self):
        return self.rig.store.read_consistent().policy(self.database)

    def next_node(self):
        nodes = self.connected if self.is_cut_off else self.rig.nodes
        return nodes[next(self._turns) % len(nodes)]

    def write(self, node, numbers, **options):
        self.rig.write(node, self.database, numbers, **options)
        self.acknowledged |= numbers

    # --- The hours

    def pass_hours(self, count, load):
        for _ in range(count):
            self.write_present(self.next_node(), load)
            self.end_hour()

    def write_present(self, node, load, **options):
        self.write(node, {self.clock.hour + number: FIRST for number in range(load)}, **options)

    def end_hour(self):
        """Writes ahead. Corrects what was written ahead for this hour, and a point whose shard may be moving."""
        hour = self.clock.hour
        self.write(self.next_node(), {hour + 2 * HOUR + 50 * MINUTE: FIRST})
        earlier = (hour + 50 * MINUTE, hour - 3 * HOUR + 1)
        self.write(self.next_node(), {at: CORRECTED for at in earlier if at in self.acknowledged})
        self.let_the_rules_act()
        self.check(self.next_node())
        self.clock.advance()

    def let_the_rules_act(self):
        def are_sizes_reported(snapshot):
            return all(
                (snapshot.copy_size(shard.id, node.node_id) or 0) == (node.storage.shard_bytes(shard.id) or 0)
                for group in snapshot.policy(self.database).groups()
                for shard in group.shards
                for node in self.connected
                if node.node_id in {owner.node_id for owner in shard.serving_owners()}
            )

        def have_shards_moved(snapshot):
            return not find_due_shards(snapshot.policy(self.database), time.time_ns())

        self.note_owners()
        self.rig.wait_for(are_sizes_reported, lambda: self.rig.run("shard status").text)
        self.services.make_passes()
        if not self.is_cut_off and not self.moved:  # Later moves run beside the writes and reads.
            self.rig.wait_for(have_shards_moved, lambda: self.rig.run("health").text)
        self.note_owners()

    def count_points(self, group):
        return sum(group.start <= at < group.end for at in self.acknowledged)

    def note_owners(self):
        for group in self.policy().groups():
            for shard in group.shards:
                if not {owner.node_id for owner in shard.owners} <= self.cheap_ids:
                    self.began_fast.add(shard.id)
                elif shard.id in self.began_fast:
                    self.moved.add(shard.id)

    # --- The outage

    def lose_etcd(self, etcd_cluster, load):
        """The remote node takes the present for as long as it has groups. Other nodes correct some of its points."""
        self.remote.store.read_consistent()
        self.link.cut()
        self.is_cut_off = True
        let_lease_lapse(self.rig, etcd_cluster, self.remote, *self.connected)
        known, hours = self.remote.store.latest().policy(self.database), 0
        while known.group_at(self.clock.hour) is not None:
            self.write_present(self.remote, load)
            self.write(self.next_node(), {self.clock.hour: CORRECTED})
            self.end_hour()
            hours += 1
        assert hours >= 2

        assert self.policy().group_at(self.clock.hour) is not None
        with pytest.raises(errors.NotAcknowledged):
            self.write(self.remote, {self.clock.hour + 30 * MINUTE: FIRST}, timeout=0.2)
        self.pass_hours(1, load)

    def find_etcd_again(self):
        def has_caught_up(snapshot):
            shards = (shard for group in snapshot.policy(self.database).groups() for shard in group.shards)
            is_live = snapshot.is_live(self.remote.node_id)
            return is_live and all(owner.serves for shard in shards for owner in shard.owners)

        self.link.heal()
        self.rig.wait_for(has_caught_up, lambda: self.rig.run("health").text)
        self.remote.store.read_consistent()
        self.is_cut_off = False

    # --- The checks

    def check(self, node):
        """The kept range begins where the last deleted group ends."""
        results = self.rig.read_when_available(node, self.database)
        start = max((group.effective_end for group in self.policy().deleted_groups()), default=0)
        for sums in results:
            assert select_from(start, sums) == select_from(start, self.acknowledged)

    def check_groups(self):
        """Each rule has acted, and no group was deleted early or cut."""
        groups = sorted(self.policy().groups(include_deleted=True), key=lambda group: group.start)
        assert [group.id for group in groups if group.truncated_at is not None] == []
        assert all(earlier.end <= later.start for earlier, later in itertools.pairwise(groups))
        assert len({group.end - group.start for group in groups}) >= 3
        assert self.moved

        by_size = [group for group in groups if group.exceeded_max_size]
        by_age = [group for group in groups if group.is_deleted and not group.exceeded_max_size]
        assert by_size
        assert by_age
        assert all(group.end + DURATION < group.deleted_at for group in by_age)
        for deleted in by_size:
            counted = (group for group in groups if deleted.start <= group.start <= deleted.deleted_at)
            assert sum(map(self.count_points, counted)) > MAX_POINTS
        print(
            f"{len(self.acknowledged)} points; groups of {[(group.end - group.start) // HOUR for group in groups]} "
            f"hours; {len(by_age)} deleted by age, {len(by_size)} by size; {len(self.moved)} shards moved"
        )


def select_from(start, numbers):
    return {at: number for at, number in numbers.items() if at >= start}


@pytest.mark.parametrize(
    ("rounds", "disks"), [(1, "none ssd hdd"), soak(2, "ssd ssd ssd hdd hdd")], ids=["short", "long"]
)
@pytest.mark.parametrize("kind", [RowSums, EntrySums])
def test_no_point_is_lost_or_counted_twice_or_stale(
    kind, rounds, disks, etcd_cluster, etcd_prefix, proxy_factory, tmp_path, monkeypatch
):
    """In each round, the load jumps just as a node loses etcd. Only with five nodes does that one own shards."""
    clock, services = Clock(monkeypatch), Services(monkeypatch)
    monkeypatch.setattr(sources, "MAX_PEERS_ASKED", 0)  # Otherwise the node would learn the groups from another one.
    link = proxy_factory(etcd_cluster.endpoints[0])
    with kind(etcd_cluster.endpoints, etcd_prefix, tmp_path) as rig:
        story = Story(rig, clock, services, link, disks.split())
        for number in range(rounds):
            story.pass_hours(9 + 3 * number, QUIET)
            story.lose_etcd(etcd_cluster, BUSY)
            story.find_etcd_again()
            story.pass_hours(1, BUSY)
        for node in rig.nodes:
            story.check(node)
        story.check_groups()
