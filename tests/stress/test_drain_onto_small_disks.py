"""Three real disks of 40 MB are 72 % full, with two replicas. So two of them cannot take the shards of the third."""

import base64
import itertools
import random
import re
from contextlib import ExitStack

import pytest

from etcdmeta.demo.nodes import reference_nodes
from etcdmeta.demo.writer import Writer, ask_node
from etcdmeta.model.durations import DAY
from etcdmeta.model.plans import PlanState
from tests.rigs.nodes import NOW, TIMEOUT, NodeRig
from tests.stress.full_disks import small_disk

# In CI, tests/copies/test_room.py has copies that do not fit, and test_unequal_disks.py has moves on real disks.
pytestmark = [pytest.mark.long, pytest.mark.soak]

GROUPS = 6
WITH_A_FAULT = """
import runpy
from etcdmeta.node.repair.transfer import RowTransfer
from etcdmeta.reference.parquet.storage import ParquetStorage

async def as_at_the_start(self):
    return dict.fromkeys(await self.shards(), 1000)

{fault}
runpy.run_module("etcdmeta.reference", run_name="__main__")
"""
FAULTS = {
    "outdated": "RowTransfer.measure_shards = as_at_the_start",
    "unknown": "del ParquetStorage.shard_bytes",
    "wrong on both sides": "ParquetStorage.shard_bytes = lambda self, shard_id: 1000",
}


class SmallCluster:
    def __init__(self, rig, stack, program):
        self.rig = rig
        self.disks = [stack.enter_context(small_disk(rig.folder / f"db-{n}", 40, 5000)) for n in (1, 2, 3)]
        self.nodes = stack.enter_context(reference_nodes(3, rig.folder))
        for disk, node in zip(self.disks, self.nodes, strict=True):
            disk.launch(node, "--endpoints", ",".join(rig.endpoints), "--cluster", rig.name, program=program)
        for node in self.nodes:
            node.wait_until_ready()
        rig.store.create_database("old", replicas=2)
        rig.store.create_database("new", replicas=2)
        self._fill()
        self.writer = Writer([node.host for node in self.nodes], "new", rig.folder / "cpu.points", timeout=TIMEOUT)

    def _fill(self):
        noise, numbers = random.Random(1), itertools.count()
        while max(disk.fraction() for disk in self.disks) < 0.72:
            lines = []
            for number in itertools.islice(numbers, 300):
                text = base64.b64encode(noise.randbytes(4500)).decode()
                lines.append(f'log,host=h{number // GROUPS} text="{text}" {NOW - number % GROUPS * 7 * DAY}')
            answer = ask_node(self.nodes[0].host, "/write?db=old", "\n".join(lines), timeout=TIMEOUT)
            assert answer.is_success, answer

    def check_that_the_drain_waits(self, fullest=0.95):
        rig = self.rig

        def is_waiting(snapshot):
            copying = list(snapshot.shards_of(None, "copying"))
            reports = [snapshot.progress(shard.id, owner.node_id) for _, shard, owner in copying]
            has_stopped = all(report and report.missing_bytes for report in reports)
            return has_stopped and "plan abort 1" in rig.run("plan show 1").text

        rig.wait_for(is_waiting, lambda: rig.run("plan show 1").text)
        self.writer.wait_for_more(50, TIMEOUT)
        assert self.writer.unacknowledged == 0, self.writer.last_error
        snapshot = rig.store.read_consistent()
        assert snapshot.plan(1).state == PlanState.RUNNING
        assert not any(owner.failed_copies for *_, owner in snapshot.shards_of(None))
        assert max(disk.fraction() for disk in self.disks) < fullest
        screen = rig.run("shard status").text
        assert "plan abort 1" in screen
        assert "shard repair" not in screen

    def check_that_more_space_ends_the_wait(self):
        for disk in self.disks:
            disk.resize(80)
        self.rig.wait_for(lambda now: now.plan(1).state == PlanState.DONE, lambda: self.rig.run("plan show 1").text)
        assert self.writer.unacknowledged == 0, self.writer.last_error


@pytest.fixture
def rig(etcd_cluster, etcd_prefix, tmp_path):
    with NodeRig(etcd_cluster.endpoints, etcd_prefix, tmp_path) as rig:
        yield rig


def test_the_drain_is_refused_and_waits_if_it_is_forced(rig):
    with ExitStack() as stack:
        cluster = SmallCluster(rig, stack, ["-m", "etcdmeta.reference"])
        rig.wait_for(lambda now: all(sum(now.copy_sizes(node).values()) > 24 << 20 for node in (1, 2, 3)))
        rig.wait_for(lambda now: all(now.disk_usage(node).fraction > 0.68 for node in (1, 2, 3)))
        for line in ("node drain 2 --dry-run", "node drain 2 --yes"):
            refusal = rig.run(line)
            assert refusal.code == 4, refusal.text
            assert re.search(r"n1 lacks [\d.]+ MiB", refusal.text), refusal.text
        assert not rig.store.read_consistent().plans()

        rig.do("node drain 2 --yes --detach --force --reason test")
        with cluster.writer:
            cluster.check_that_the_drain_waits()
            rig.wait_for(lambda _: "plan undo 1" in rig.run("shard status").text)
            cluster.check_that_more_space_ends_the_wait()


@pytest.mark.parametrize(
    ("sizes", "fullest"),
    # If the target cannot measure what it stores, the last page of rows passes the limit.
    [("outdated", 0.95), ("unknown", 0.95), ("wrong on both sides", 0.98)],
)
def test_the_drain_waits_if_the_sizes_are_wrong_or_unknown(rig, sizes, fullest):
    with ExitStack() as stack:
        cluster = SmallCluster(rig, stack, ["-c", WITH_A_FAULT.format(fault=FAULTS[sizes])])
        rig.do("node drain 2 --yes --detach --force --reason test")
        with cluster.writer:
            cluster.check_that_the_drain_waits(fullest)
            cluster.check_that_more_space_ends_the_wait()
