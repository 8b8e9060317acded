"""A shard of release 0.5.0 gets blocks by itself, and goes back as the manual says. ``scripts/compat`` runs this."""

import re
from dataclasses import replace

from etcdmeta import MetaStore
from etcdmeta.demo.nodes import reference_nodes
from etcdmeta.embedded import Cluster
from tests.compat.mixed_nodes import MixedNodes, make_lines
from tests.compat.versions import ROOT, SECONDS, V0_5
from tests.store.worlds import wait_until

BLOCK_PROGRAM = ("-m", "tests.compat.block_node")
OPEN_SHARD = """if 1:
    import sys
    from etcdmeta.errors import ShardUnavailable
    from etcdmeta.reference.parquet import ParquetStorage
    storage = ParquetStorage(sys.argv[1])
    try:
        storage.check_files(*storage.shards())
    except ShardUnavailable as error:
        print(error)"""


def find_conversion():
    _, section = (ROOT / "etcdmeta/docs/changes.md").read_text().split("### Go back to 0.5.0")
    return re.search(r"`python -m (\S+) DATA_DIR`", section)[1]


def test_an_upgraded_shard_gets_blocks_and_can_go_back(new, check_out):
    old = replace(new, path=check_out(V0_5))
    with (
        Cluster(1, unsafe_no_fsync=True) as etcd,
        reference_nodes(1, new.directory) as (node,),
        MetaStore.open(etcd.endpoints, timeout=SECONDS) as store,
    ):

        def start(version, **program):
            version.start_node(
                node, "--endpoints", etcd.endpoints[0], "--verify-every", "never", "--ttl", "2", **program
            )
            node.wait_until_ready()

        def has_merged_files():
            (listing,) = node.shards.glob("*/files.list")
            return re.search(r"^block \S+index \d+ \d+", listing.read_text(), re.MULTILINE)

        cluster = MixedNodes(store, "mixed", [node])
        start(old)
        store.create_database("mixed", replicas=1)
        for first in range(0, 700, 100):
            cluster.write(node, make_lines(range(first, first + 100), "old"))

        start(new, program=BLOCK_PROGRAM)
        wait_until(has_merged_files, "the shard has a block", SECONDS)
        cluster.check_selections(node)
        cluster.check_lists(node)

        node.stop()
        assert "run the release that wrote it" in old.python("-c", OPEN_SHARD, node.shards)
        assert new.python("-m", find_conversion(), node.folder).startswith("Converted shards: 1.")
        assert not list(node.shards.rglob("*index"))

        start(old)
        cluster.check_reads()
        cluster.delete(node, range(50, 150))
        cluster.write(node, make_lines(range(650, 750), "back"))
        cluster.check_reads()
