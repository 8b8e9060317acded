"""A reference node on a file system that the kernel has made read-only."""

from contextlib import ExitStack

import pytest

from tests.rigs.nodes import NOW, NodeRig
from tests.rigs.waiting import TIMEOUT
from tests.stress.full_disks import small_disk
from tests.stress.test_full_disk import ask_node, reference_nodes

pytestmark = pytest.mark.long


def test_an_idle_node_notices_it_serves_reads_and_recovers(etcd_cluster, etcd_prefix, tmp_path):
    with ExitStack() as stack:
        cluster = stack.enter_context(NodeRig(etcd_cluster.endpoints, etcd_prefix, tmp_path))
        disk = stack.enter_context(small_disk(tmp_path / "db-1"))
        broken, other = stack.enter_context(reference_nodes(2, tmp_path))
        options = ["--endpoints", ",".join(cluster.endpoints), "--cluster", cluster.name]
        disk.launch(broken, *options)
        broken.wait_until_ready()
        cluster.store.create_database("empty", replicas=1)
        cluster.store.create_shard_group("empty", "", NOW)
        other.start(*options)
        cluster.store.create_database("m", replicas=2)

        def write(number):
            assert ask_node(other.host, "/write?db=m", f"cpu load={number} {NOW + number}", timeout=TIMEOUT).is_success

        def read(node):
            return ask_node(node.host, "/read?db=m", timeout=TIMEOUT)

        write(1)
        with disk.read_only():
            cluster.wait_for(lambda now: now.impaired_nodes() == [broken.id], broken.last_output)
            assert "disk unwritable" in cluster.run("health").text
            assert "read-only file system" in cluster.do(f"node show {broken.id}")
            assert read(broken).is_success
            assert ask_node(broken.host, "/read?db=empty", timeout=TIMEOUT).is_success
            write(2)
            assert f"n{broken.id}: disk unwritable" in cluster.run("shard status").text
        cluster.do("shard wait 2 --for ok")
        points = read(other)
        other.stop()
        assert read(broken) == points
