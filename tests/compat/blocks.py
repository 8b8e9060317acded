"""Shards get blocks and journals by themselves, and go back as the manual says. ``scripts/compat`` runs this."""

import re
from dataclasses import replace

import pytest

from etcdmeta import MetaStore
from etcdmeta.demo.nodes import reference_nodes
from etcdmeta.embedded import Cluster
from etcdmeta.node.data.rows import FIRST_KEY
from etcdmeta.reference.parquet import ParquetStorage
from tests.compat.going_back import find_conversion
from tests.compat.mixed_nodes import MixedNodes, make_lines
from tests.compat.versions import SECONDS, V0_4, V0_5, V0_6
from tests.reference.test_parquet import contents, row, write
from tests.reference.test_parquet_journal import tear_an_append
from tests.sizes import soak
from tests.store.worlds import wait_until

BLOCK_PROGRAM = ("-m", "tests.compat.block_node")
OPEN_SHARDS = """if 1:
    import sys
    from etcdmeta.errors import ShardUnavailable
    from etcdmeta.reference.parquet import ParquetStorage
    storage = ParquetStorage(sys.argv[1])
    for shard_id in storage.shards():
        try:
            storage.check_files(shard_id)
        except ShardUnavailable as error:
            print(type(error).__name__, error)"""
READ_AND_WRITE = """if 1:
    import sys
    import pyarrow as pa
    from etcdmeta.node import RowKey
    from etcdmeta.reference.parquet import ParquetStorage
    storage = ParquetStorage(sys.argv[1])
    for shard_id in storage.shards():
        first = storage.scan(shard_id, RowKey(-1, "", ""), 100, 1)
        storage.merge(shard_id, first.set_column(0, first.schema.field("time"), pa.array([50])))
        times = [-1]
        while page := storage.scan(shard_id, RowKey(times[-1], "z", ""), 100, 100):
            times += page["time"].to_pylist()
        print(times[1:])"""


def check_refusals(old, shards, count):
    """A release would heal a damaged shard, and so discard it. It must leave one in a later format alone."""
    before = contents(shards)
    refusals = old.python("-c", OPEN_SHARDS, shards).splitlines()
    assert len(refusals) == count
    for refusal in refusals:
        assert re.match("ShardUnavailable .*'etcdmeta parquet 3'.*run the release that wrote it", refusal)
    assert contents(shards) == before


@pytest.mark.parametrize("release", [soak(V0_4), soak(V0_5), V0_6])
def test_a_release_refuses_journals_until_they_are_converted(release, old, new):
    """Of two shards, one has an intact journal. In the other, a crash has torn the last append."""
    storage, shard_ids = ParquetStorage(new.directory / "shards"), (1, 2)

    def read_times(shard_id):
        return ParquetStorage(storage.folder).scan(shard_id, FIRST_KEY, 100, 100)["time"].to_pylist()

    for shard_id in shard_ids:
        storage.create(shard_id)
        for time in range(3):
            write(storage, [row(time)], shard_id)
    tear_an_append(storage, 2)
    check_refusals(old, storage.folder, count=2)

    assert new.python("-m", find_conversion(release), storage.folder).startswith("Converted shards: 2.")
    assert old.python("-c", READ_AND_WRITE, storage.folder).splitlines() == 2 * ["[0, 1, 2, 50]"]

    upgraded = ParquetStorage(storage.folder)
    for shard_id in shard_ids:
        for time in (60, 70):
            write(upgraded, [row(time)], shard_id)
        assert (upgraded.shard_path(shard_id) / "files.journal").read_bytes()
        assert read_times(shard_id) == [0, 1, 2, 50, 60, 70]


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
        check_refusals(old, node.shards, count=1)
        assert new.python("-m", find_conversion(V0_5), node.folder).startswith("Converted shards: 1.")
        assert not list(node.shards.rglob("*index"))

        start(old)
        cluster.check_reads()
        cluster.delete(node, range(50, 150))
        cluster.write(node, make_lines(range(650, 750), "back"))
        cluster.check_reads()
