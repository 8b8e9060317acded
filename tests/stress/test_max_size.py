"""Retention by size on running nodes: it keeps small disks from filling, and does not believe a wrong report."""

import errno
import os
import re
import time
from collections import Counter
from contextlib import ExitStack, contextmanager
from functools import partial
from hashlib import shake_128

import pytest

from etcdmeta.agent import agent
from etcdmeta.demo.nodes import reference_nodes
from etcdmeta.demo.writer import ask_node
from etcdmeta.errors import EtcdMetaError
from etcdmeta.node import DataPoint
from etcdmeta.services.retention import RetentionService
from etcdmeta.store.agent_status import read_agent_statuses
from tests.rigs.memory_storage import MemoryStorage
from tests.rigs.nodes import HOUR, NodeRig
from tests.rigs.times import quick_size_times
from tests.rigs.waiting import TIMEOUT, wait_until
from tests.stress.full_disks import small_disk
from tests.stress.hurried_node import HURRIED_PROGRAM, LEAST_LENGTH
from tests.stress.mixed_load import report_roomy_disks

pytestmark = pytest.mark.long


class Passes:
    """Follows the passes of some services, as ``agent status`` shows them."""

    def __init__(self, *names):
        self._names = names
        self._leaders = {}
        """The last known address for each service. Asking all agents each time would cost more than the passes."""

    def wait_for_next(self, agents):
        """Waits until each service has ended a pass that began after this call. ``agents``: their addresses."""
        since, waiting = time.time_ns(), set(self._names)

        def have_ended():
            known = {self._leaders.pop(name, None) for name in waiting}
            asked = known if known <= set(agents) else agents
            for address, status in read_agent_statuses(list(asked), timeout=TIMEOUT).items():
                for service in () if isinstance(status, EtcdMetaError) else status.services:
                    if service.leads and service.name in waiting:
                        self._leaders[service.name] = address
                        if since < service.pass_began <= service.pass_ended and not service.failing:
                            waiting.remove(service.name)
            return not waiting

        wait_until(have_ended, lambda: f"no pass of {waiting} has ended")


def read_shard_sizes(snapshot):
    """Returns the smallest reported size of a serving copy, for each live shard. An unknown size counts as 0."""
    return {
        shard.id: min((snapshot.copy_size(shard.id, owner.node_id) or 0 for owner in shard.serving_owners()), default=0)
        for group in snapshot.policy("db").groups()
        for shard in group.shards
    }


# --- Small disks

NODES = 3
REPLICAS = 2
DISK_MEGABYTES = 2
DISK_BYTES = DISK_MEGABYTES * 2**20
INODES = 2000
MAX_SIZE = DISK_BYTES // 3
SERIES = 30
NO_SPACE = os.strerror(errno.ENOSPC)


class Collector:
    """Writes the points of the present, with the same number of bytes in each "hour", which is the least length.

    In production, the nodes report their sizes within an hour, and both services make a pass. A busy machine would not
    manage that here, so an hour lasts until it has happened. The collector never waits for a deletion or for space.
    """

    def __init__(self, store, nodes, disks, bytes_per_hour):
        self.acknowledged = []
        """The time of each hour's points."""
        self.stored_bytes = 0
        """The noise in the acknowledged copies, which no compression can shrink."""
        self.peak_bytes = 0
        """The most that one disk has held after a write."""
        self._store, self._nodes, self._disks = store, nodes, disks
        self._value_bytes = bytes_per_hour // SERIES
        self._passes = Passes("precreation", "retention")

    def make_lines(self, at):
        noise = (shake_128(f"{at}/{series}".encode()).hexdigest(self._value_bytes) for series in range(SERIES))
        return [f'log,host=h{series} text="{text}" {at}' for series, text in enumerate(noise)]

    def write_until(self, stored_bytes):
        while self.stored_bytes < stored_bytes:
            with self.hour():
                # With all copies, a single full owner causes a refusal.
                self.write(self._nodes, REPLICAS)

    @contextmanager
    def hour(self):
        """The block must call `write` once."""
        last = max(self.acknowledged, default=0)
        wait_until(lambda: time.time_ns() // LEAST_LENGTH > last // LEAST_LENGTH)
        before = read_shard_sizes(self._store.read_consistent())
        yield

        def is_reported(snapshot):
            """Only the group of the write counts, because the previous one may shrink by as much."""
            sizes, group = read_shard_sizes(snapshot), snapshot.policy("db").group_at(self.acknowledged[-1])
            growth = sum(sizes[shard.id] - before.get(shard.id, 0) for shard in group.shards) if group else 0
            return growth > SERIES * self._value_bytes // 2  # A compaction may have freed some blocks meanwhile.

        self._store.wait_for(is_reported, TIMEOUT)
        self._passes.wait_for_next([node.agent for node in self._nodes])

    def write(self, nodes, copies):
        """Repeats the write after the refusals that a busy machine or a returning node can cause."""
        at, host, answers = time.time_ns(), nodes[len(self.acknowledged) % len(nodes)].host, []
        body = "\n".join(self.make_lines(at))

        def is_acknowledged():
            answers.append(answer := ask_node(host, f"/write?db=db&min_copies={copies}", body, timeout=TIMEOUT))
            assert NO_SPACE not in answer.text, f"after {len(self.acknowledged)} hours: {answer}"
            assert answer.status in (204, 503), str(answer)
            return answer.is_success

        wait_until(is_acknowledged, lambda: str(answers[-1]))
        self.acknowledged.append(at)
        self.stored_bytes += copies * SERIES * self._value_bytes
        self.peak_bytes = max(self.peak_bytes, *(disk.usage().used for disk in self._disks))

    def find_kept_hours(self):
        """Returns the acknowledged times from the start of the oldest live group on."""
        start = min(group.start for group in self._store.read_consistent().policy("db").groups())
        return [at for at in self.acknowledged if at >= start]

    def check_points(self, node):
        answer = ask_node(node.host, "/read?db=db", timeout=TIMEOUT)
        assert answer.is_success, str(answer)
        kept = self.find_kept_hours()
        # A late report can still cause a deletion after the read.
        found = Counter(line for line in answer.text.splitlines() if int(line.rpartition(" ")[2]) >= kept[0])
        expected = Counter(line for at in kept for line in self.make_lines(at))
        lost, surplus = (expected - found).total(), (found - expected).total()
        assert (lost, surplus) == (0, 0)


@pytest.mark.soak
@pytest.mark.timeout(900)
@pytest.mark.xdist_group("max-size")  # It is slow, so it must start early.
@pytest.mark.parametrize(("capacities", "hours_in_max_size"), [(2, 4), (5, 4), (5, 10)])
def test_small_disks_take_more_than_their_capacity(capacities, hours_in_max_size, etcd_cluster, etcd_prefix, tmp_path):
    """Through a restart of each node, and without any command. The nodes keep their grace period of a day."""
    with ExitStack() as stack:
        cluster = stack.enter_context(NodeRig(etcd_cluster.endpoints, etcd_prefix, tmp_path))
        nodes = stack.enter_context(reference_nodes(NODES, tmp_path))
        disks = {node: stack.enter_context(small_disk(node.folder, DISK_MEGABYTES, INODES)) for node in nodes}
        options = ["--endpoints", ",".join(cluster.endpoints), "--cluster", cluster.name, "--ttl", "60s"]
        for node in nodes:
            disks[node].launch(node, *options, program=HURRIED_PROGRAM)
        for node in nodes:
            node.wait_until_ready()
        cluster.store.create_database("db", replicas=REPLICAS, max_size=f"{MAX_SIZE}B")
        collector = Collector(cluster.store, nodes, disks.values(), MAX_SIZE // hours_in_max_size)

        total = capacities * NODES * DISK_BYTES
        for number, node in enumerate(nodes, start=1):
            collector.write_until(total * number // (NODES + 1))
            with collector.hour():
                node.stop()
                collector.write([other for other in nodes if other is not node], REPLICAS - 1)
                disks[node].launch(node, *options, program=HURRIED_PROGRAM)
                node.wait_until_ready()
        collector.write_until(total)

        share = MAX_SIZE * REPLICAS / NODES
        print(
            f"{len(collector.acknowledged)} hours; the fullest disk had {collector.peak_bytes / DISK_BYTES:.0%}, "
            f"or {collector.peak_bytes / share:.2f} times max size * replicas / nodes"
        )
        for node in nodes:
            assert NO_SPACE not in node.log.read_text()
            collector.check_points(node)
        wait_until(lambda: len(collector.find_kept_hours()) <= hours_in_max_size, lambda: "the policy is too large")
        assert len(collector.find_kept_hours()) >= hours_in_max_size // 2

        reason = r"db\.autogen has \S+ \w+, above its max size of 683 KiB: marked shard groups? \d"
        assert re.search(reason, cluster.do("history --limit 1000"))  # A slow machine precreates many groups meanwhile.
        last_deleted = collector.acknowledged[-hours_in_max_size - 1]
        late = ask_node(nodes[0].host, "/write?db=db", f"log,host=late n=1i {last_deleted}", timeout=TIMEOUT)
        assert late.status == 400, str(late)
        assert "its max size of 683 KiB keeps no points before" in late.text


# --- Wrong sizes

KIB = 1024


class MisreportingStorage(MemoryStorage):
    """Reports a KiB for each row, times ``factor``, and calls that settled."""

    factor = 1

    def shard_bytes(self, shard_id):
        return len(self.rows[shard_id]) * KIB * self.factor

    def is_size_settled(self, _shard_id):
        return True


class WrongSizes:
    """A policy with one replica, so that no other copy contradicts the node. Each of ``times`` has its own group."""

    def __init__(self, cluster, max_size):
        self.cluster = cluster
        folder = cluster.folder / "node-0" / "shards"
        (self.node,) = cluster.start_nodes(1, storage=MisreportingStorage, config={"disk": folder})
        (self._leader,) = cluster.start_nodes(1, config={"services": ("retention",)})
        cluster.store.label_node(self.node.node_id, {"shards": "yes"})
        layout = {"replicas": 1, "group_duration": "1h", "node_selector": "shards=yes"}
        cluster.store.create_database("db", max_size=max_size, **layout)
        self._passes, now = Passes("retention"), time.time_ns()
        self.times = [now - hours * HOUR for hours in range(12, 0, -1)]

    def write(self, times):
        self.node.write("db", [DataPoint(at, "cpu", {}, {"load": "1"}) for at in times], timeout=TIMEOUT)

    def read_times(self):
        self.node.store.read_consistent()
        return [row.time for row in self.node.read("db")]

    def let_retention_see(self, size):
        self.cluster.wait_for(
            lambda snapshot: sum(read_shard_sizes(snapshot).values()) == size,
            lambda: f"the live shards do not have {size} bytes: {read_shard_sizes(self.cluster.store.latest())}",
        )
        self._leader.store.read_consistent()
        self._passes.wait_for_next([self._leader.address])


@pytest.fixture
def cluster(etcd_cluster, etcd_prefix, tmp_path, monkeypatch):
    services = {**agent.SERVICE_CLASSES, "retention": partial(RetentionService, interval=0.05)}
    monkeypatch.setattr(agent, "SERVICE_CLASSES", services)
    with NodeRig(etcd_cluster.endpoints, etcd_prefix, tmp_path, times=quick_size_times()) as rig:
        yield rig


def test_no_group_is_deleted_while_an_engine_reports_a_thousand_times_its_sizes(cluster):
    """The node does not report its disk. Each group has one row, so the max size is that of ten."""
    sizes = WrongSizes(cluster, "10KiB")
    node, times = sizes.node, sizes.times

    sizes.write(times[:9])
    sizes.let_retention_see(9 * KIB)
    assert "max size" not in cluster.do("health")

    node.storage.factor = 1000
    sizes.let_retention_see(9000 * KIB)
    assert sizes.read_times() == times[:9]
    sizes.write(times[9:])  # Now the true size is above the max size, too.
    sizes.let_retention_see(12_000 * KIB)
    assert sizes.read_times() == times
    assert len(node.storage.rows) == len(times)
    assert (
        "db.autogen has 12 MiB, above its max size of 10 KiB: retention deletes nothing above twice the max "
        f"size, because no disk confirms the sizes of n{node.node_id}"
    ) in cluster.run("health").text

    node.storage.factor = 1
    sizes.let_retention_see(10 * KIB)
    assert sizes.read_times() == times[2:]
    wait_until(lambda: len(node.storage.rows) == len(times[2:]), lambda: "the node keeps the deleted shards")
    assert "max size" not in cluster.do("health")


def test_sizes_that_the_disk_refutes_delete_nothing_even_below_twice_the_max_size(cluster, monkeypatch):
    report_roomy_disks(monkeypatch)
    sizes = WrongSizes(cluster, "7000KiB")
    times, warning = sizes.times, f"does not count the sizes of n{sizes.node.node_id}, which cannot be right"

    sizes.write(times[:9])
    sizes.node.storage.factor = 1000
    sizes.let_retention_see(9000 * KIB)
    assert sizes.read_times() == times[:9]
    assert warning in cluster.run("health").text

    sizes.node.stop()
    cluster.wait_for(lambda snapshot: not snapshot.is_live(sizes.node.node_id))
    sizes.let_retention_see(9000 * KIB)
    assert warning in cluster.run("health").text

    sizes.node = cluster.make_successor(sizes.node)
    sizes.node.start()
    sizes.write(times[9:])
    sizes.let_retention_see(12_000 * KIB)
    assert sizes.read_times() == times

    # Only the disk has stood in the way.
    (sizes.node.storage.folder / "rows").write_bytes(os.urandom(12_000 * KIB))
    sizes.let_retention_see(7000 * KIB)
    assert sizes.read_times() == times[5:]
