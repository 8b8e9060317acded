"""The owners of an old shard, of which one misses points and catches up."""

import sys
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager

from etcdmeta import MetaStore, admin
from etcdmeta.demo.nodes import ReferenceNode, reference_nodes
from etcdmeta.embedded import Cluster
from etcdmeta.embedded.ports import PortLease
from etcdmeta.node.data.windows import Windows
from tests.benchmarks.ingest.client import DATABASE, WRITE, ask
from tests.benchmarks.ingest.tsbs import INTERVAL, START
from tests.benchmarks.old_shards.building import PROGRAMS, OldShard, make_intervals, place_files
from tests.benchmarks.old_shards.idling import wait_until_at_rest
from tests.benchmarks.processes import pid_of, read_cpu_seconds
from tests.docs.pages import ROOT

LATE_POINTS = 20
TIMEOUT = 7200


@contextmanager
def start_owners(shard: OldShard, count: int = 2, spares: int = 0) -> Iterator["Owners"]:
    """Yields them when they have become idle. ``spares``: further nodes."""
    with launch_owners(shard, count=count, spares=spares) as owners:
        owners.settle()
        yield owners


@contextmanager
def launch_owners(shard: OldShard, count: int = 2, spares: int = 0) -> Iterator["Owners"]:
    """Yields them as soon as they run."""
    with (
        Cluster(1, unsafe_no_fsync=True) as etcd,
        reference_nodes(count + spares) as nodes,
        _reserve_ports(count + spares) as ports,
        MetaStore.open(etcd.endpoints, timeout=TIMEOUT) as store,
    ):
        options = "--endpoints", etcd.endpoints[0], "--verify-every", "never"
        owners = Owners(store, nodes, shard, options)
        owners.probes = {node: f"127.0.0.1:{port}" for node, port in zip(nodes, ports, strict=True)}
        owners.prepare(nodes[:count])
        yield owners


@contextmanager
def _reserve_ports(count: int) -> Iterator[Sequence[int]]:
    lease = PortLease("127.0.0.1", count)
    try:
        yield lease.ports
    finally:
        lease.release()


class Owners:
    """The methods that measure return the CPU seconds of all nodes, including the start of the one that was away."""

    def __init__(self, store: MetaStore, nodes: list[ReferenceNode], shard: OldShard, options: Sequence[str]) -> None:
        self.nodes = nodes
        self.probes: dict[ReferenceNode, str] = {}
        """The address of each node's HTTP port."""
        self.next_time = shard.end
        self._intervals = make_intervals(shard.end, shard.lateness)
        self.store = store
        self.shard_id = 0
        self.shard = shard
        self._options = options

    def prepare(self, owners: Sequence[ReferenceNode]) -> None:
        self.launch(*owners)
        self.store.create_database(DATABASE, replicas=len(owners))
        group = self.store.create_shard_group(DATABASE, "", START)
        (shard,) = group.shards
        self.shard_id = shard.id
        for node in owners:
            node.stop()
        place_files(self.shard, [node.shards for node in owners])
        kept = self.shard.folder
        assert [path.stem for path in kept.iterdir()] == [str(shard.id)], f"delete {kept}"
        self.launch(*self.nodes)

    def settle(self) -> None:
        group = self.store.read_consistent().policy(DATABASE, "").group_at(START)
        self._fill_half_a_window(Windows.of_group(group.start, group.end))
        wait_until_at_rest(*map(pid_of, self.nodes))

    def take_interval(self) -> bytes:
        self.next_time += INTERVAL
        return next(self._intervals)

    def write_interval(self) -> None:
        ask(self.nodes[0].host, WRITE, self.take_interval())

    def _fill_half_a_window(self, windows: Windows) -> None:
        """The newest window is always compared. So shards of all ages get the amount that it has on average."""
        while not 0 <= (self.next_time - windows.start) % windows.width - windows.width // 2 < INTERVAL:
            self.write_interval()

    def launch(self, *nodes: ReferenceNode, program: Sequence[str] | None = None) -> None:
        """``program``: Python's arguments, in place of those for the shard's storage."""
        command = sys.executable, *(program or PROGRAMS[self.shard.storage]), *self._options
        for node in nodes:
            places = "--data-dir", node.folder.name, "--host", node.host, "--listen", node.agent
            node.launch(
                [*command, *places, "--metrics", self.probes[node]],
                node.folder.parent,
                PYTHONPATH=str(ROOT),
            )
            node.wait_until_ready()
        self.store.wait_for(lambda snapshot: all(snapshot.is_live(node.id) for node in nodes))

    def miss_ten_seconds(self, end: Callable[[ReferenceNode], None]) -> float:
        """``end`` stops or kills the node, directly after a write."""
        self.write_interval()
        return self._restart(end, [self.take_interval()])

    def miss_intervals(self, count: int) -> float:
        return self._restart(ReferenceNode.stop, [self.take_interval() for _ in range(count)])

    def miss_late_points(self) -> float:
        step = (self.shard.end - START) // LATE_POINTS
        times = range(START + step // 2, self.shard.end, step)
        return self._restart(ReferenceNode.stop, [b"".join(b"late,host=a value=1 %d\n" % time for time in times)])

    def miss_nothing(self) -> float:
        return self._restart(ReferenceNode.stop, [])

    def verify(self) -> float:
        """Each owner compares all its rows, as it does after a start. That also shows whether the copies are equal."""
        cpu_before = read_cpu_seconds(*map(pid_of, self.nodes))
        result = admin.verify_shards(self.store, [self.shard_id], timeout=TIMEOUT)
        assert result.is_complete, result
        assert not result.differences, result
        return read_cpu_seconds(*map(pid_of, self.nodes)) - cpu_before

    def _restart(self, end: Callable[[ReferenceNode], None], missed: Sequence[bytes]) -> float:
        *others, away = self.nodes

        def is_serving(snapshot) -> bool:
            return snapshot.shard(self.shard_id).owner(away.id).serves

        end(away)
        for body in missed:
            ask(others[0].host, WRITE, body)
            assert not is_serving(self.store.read_consistent())
        cpu_before = read_cpu_seconds(*map(pid_of, others))
        self.launch(away)
        self.store.wait_for(is_serving)
        return read_cpu_seconds(*map(pid_of, self.nodes)) - cpu_before
