"""A new cluster of reference nodes, with one database and its only shard."""

import re
import sys
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path

import pyarrow.parquet as pq

from etcdmeta import MetaStore, admin
from etcdmeta.demo.nodes import ReferenceNode, reference_nodes
from etcdmeta.embedded import Cluster
from etcdmeta.model.entities import Shard
from tests.benchmarks.ingest.client import DATABASE, TIMEOUT, Cost, ask, wait_until_idle, write_all
from tests.benchmarks.ingest.tsbs import START, Load
from tests.benchmarks.measure import Scale, seconds
from tests.benchmarks.old_shards.idling import wait_until_at_rest
from tests.benchmarks.processes import pid_of, read_cpu_seconds, read_peak_megabytes
from tests.docs.pages import ROOT

REFERENCE_PROGRAM = ("-m", "etcdmeta.reference")

GROUP_DURATION = 7 * 24 * 3600 * 10**9
"""The default of a policy that keeps its points forever."""
_VALUES_OF_LARGE_FILE = 50_000
"""With fewer, a node has no work in the background that is worth the long wait."""


def count_many_groups(scale: Scale) -> int:
    """For the benchmarks that add shard groups. Only runs that are smaller than ``--quick`` have fewer than 200."""
    return max(2, min(200, scale.groups // 50))


@contextmanager
def start_nodes(
    count: int = 1, program: Sequence[str] = REFERENCE_PROGRAM, *, allows_marks: bool = False
) -> Iterator["Nodes"]:
    """Several nodes keep two replicas. ``program``: Python's arguments."""
    with (
        Cluster(1, unsafe_no_fsync=True) as etcd,
        reference_nodes(count + 1) as unstarted,
        MetaStore.open(etcd.endpoints, timeout=TIMEOUT) as store,
    ):
        command = [sys.executable, *program, "--endpoints", etcd.endpoints[0], "--verify-every", "never"]
        nodes = Nodes(store, unstarted, command)
        nodes.prepare(count)
        yield nodes
        marks = list_marks(store)
        assert allows_marks or not marks, f"an owner was marked, and so did less work: {marks}"


def list_marks(store: MetaStore) -> list[str]:
    return [entry.summary for entry in store.history(commands=["mark missed writes"], limit=None)]


class Nodes:
    def __init__(self, store: MetaStore, unstarted: list[ReferenceNode], command: list[str]) -> None:
        self.running: list[ReferenceNode] = []
        self.store = store
        self._unstarted = unstarted
        self._command = command
        self._shard_id = 0

    @property
    def address(self) -> str:
        return self.running[0].host

    @property
    def addresses(self) -> list[str]:
        return [node.host for node in self.running]

    @property
    def pids(self) -> list[int]:
        return list(map(pid_of, self.running))

    @property
    def peak_megabytes(self) -> float:
        return max(map(read_peak_megabytes, self.running))

    def prepare(self, count: int) -> None:
        for _ in range(count):
            self.add_node()
        for database in (DATABASE, "warmup"):
            self.store.create_database(database, replicas=min(count, 2))
        (shard,) = self.store.create_shard_group(DATABASE, "", START).shards
        self._shard_id = shard.id
        # The first write imports modules. That would slow down a short run, and so hide the growth to a long one.
        for node in self.running:
            ask(node.host, "/write?db=warmup", b"cpu usage=1")

    def add_node(self) -> ReferenceNode:
        node = self._unstarted.pop(0)
        self._launch(node)
        self.running.append(node)
        return node

    def restart_owners(self) -> None:
        """Returns as soon as the last one is live. Their files stay in the page cache."""
        owners = self.find_owners()
        for node in owners:
            node.stop()
        self._launch(*owners)

    def _launch(self, *nodes: ReferenceNode) -> None:
        for node in nodes:
            places = "--data-dir", node.folder.name, "--host", node.host, "--listen", node.agent
            node.launch([*self._command, *places], node.folder.parent, PYTHONPATH=str(ROOT))
        for node in nodes:
            node.wait_until_ready()
        self.store.wait_for(lambda snapshot: all(snapshot.is_live(node.id) for node in nodes))

    def measure(self, values: int, bodies: Sequence[bytes]) -> Cost:
        cpu_before = read_cpu_seconds(*self.pids)
        elapsed = write_all(self.addresses, bodies)
        wait = wait_until_at_rest if values >= _VALUES_OF_LARGE_FILE else wait_until_idle
        cpu_seconds = wait(*self.pids) - cpu_before
        return Cost(values, elapsed, cpu_seconds, self.peak_megabytes, sum(self.count_disk_bytes()))

    def time_copy(self) -> float:
        """Returns the seconds from the command until the second node serves the shard."""
        source, target = self.running

        def has_ended(snapshot) -> bool:
            owner = snapshot.shard(self._shard_id).owner(target.id)
            assert owner.serves or owner.status == "copying", owner
            return owner.serves

        def copy() -> None:
            self.store.begin_copy(self._shard_id, source.id, target.id)
            self.store.wait_for(has_ended)

        return seconds(copy)

    def time_verification(self) -> float:
        def verify() -> None:
            result = admin.verify_shards(self.store, [self._shard_id], timeout=TIMEOUT)
            assert result.is_complete, result
            assert not result.differences, result

        return seconds(verify)

    def check_values(self, load: Load, bodies: Sequence[bytes]) -> None:
        """Each owner has a row for each value, and a read has the lines of the request in the middle."""
        self.check_stored(load.values)
        sent = bodies[len(bodies) // 2].splitlines()
        times = [int(line.rpartition(b" ")[-1]) for line in sent]
        found = ask(self.address, f"/read?db={DATABASE}&start={min(times)}&end={max(times) + 1}").splitlines()
        missing = set(map(_split_line, sent)).difference(map(_split_line, found))
        assert not missing, f"a read lacks {len(missing):,} of {len(sent):,} points"

    def check_stored(self, values: int) -> None:
        for stored in self.count_stored():
            assert stored == values, f"an owner has {stored:,} of {values:,} values"

    def count_stored(self) -> list[int]:
        """The values in the files of each owner."""
        return [sum(pq.read_metadata(file).num_rows for file in copy.glob("*.parquet")) for copy in self.find_copies()]

    def count_disk_bytes(self) -> list[int]:
        """The bytes of all files in the shard's folder, at each owner."""
        return [sum(file.stat().st_size for file in copy.rglob("*")) for copy in self.find_copies()]

    def find_shard(self, database: str = DATABASE, at: int = START) -> Shard:
        (shard,) = self.store.read_consistent().policy(database, "").group_at(at).shards
        return shard

    def find_owners(self) -> list[ReferenceNode]:
        shard = self.find_shard()
        return [node for node in self.running if shard.owner(node.id)]

    def find_non_owner(self, database: str = DATABASE, at: int = START) -> ReferenceNode:
        shard = self.find_shard(database, at)
        return next(node for node in self.running if not shard.owner(node.id))

    def find_copies(self) -> list[Path]:
        return [node.shards / str(self._shard_id) for node in self.find_owners()]


def _split_line(line: bytes) -> frozenset[bytes]:
    """A read returns tags and fields in another order."""
    return frozenset(re.split(b"[ ,]", line))
