"""A release writes rows without removing the digests that today's node has saved. ``scripts/compat`` runs this."""

import json
from dataclasses import replace

import pytest

from etcdmeta import MetaStore, admin
from etcdmeta.demo.nodes import reference_nodes
from etcdmeta.embedded import Cluster
from tests.compat.going_back import convert_for
from tests.compat.mixed_nodes import MixedNodes, make_lines
from tests.compat.versions import SECONDS, V0_5
from tests.rigs.digests import wait_for_digests

HOUR = 3600 * 10**9
HOURS = 5
DIGEST_PROGRAM = ("-m", "tests.compat.digest_node")


class Trial:
    """Nothing is verified, so no point comes back by luck."""

    def __init__(self, etcd, store, nodes):
        self._options = "--endpoints", etcd.endpoints[0], "--verify-every", "never", "--ttl", "2"
        self._store, self._nodes = store, nodes
        self.cluster = MixedNodes(store, "mixed", nodes)

    def start(self, version, *nodes, **program):
        for node in nodes:
            version.start_node(node, *self._options, **program)
        for node in nodes:
            node.wait_until_ready()

    def write(self, node, offset):
        self.cluster.write(node, make_lines([hour * HOUR + offset for hour in range(HOURS)], "old"))

    def write_to_one_window(self, node, hour, offset):
        self.cluster.write(node, make_lines([hour * HOUR + offset], "late"))

    def wait_for_digests(self, *nodes):
        (shard,) = self.cluster.shards()
        wait_for_digests([node.shards for node in nodes], shard.id, HOURS)


@pytest.fixture
def own_etcd():
    with Cluster(1, unsafe_no_fsync=True) as cluster:
        yield cluster


@pytest.mark.parametrize("has_etcd", [True, False], ids=["with etcd", "without etcd"])
def test_going_back_and_upgrading_again_loses_no_point(has_etcd, own_etcd, new, check_out):
    old = replace(new, path=check_out(V0_5))
    with reference_nodes(2, new.directory) as nodes, MetaStore.open(own_etcd.endpoints, timeout=SECONDS) as store:
        trial, (source, target) = Trial(own_etcd, store, nodes), nodes
        trial.start(new, *nodes, program=DIGEST_PROGRAM)
        store.create_database("mixed", replicas=2)
        trial.write(source, offset=0)
        trial.wait_for_digests(*nodes)
        target.stop()
        trial.write_to_one_window(source, hour=4, offset=1)  # It marks the target, so later writes need no etcd.
        source.stop()
        convert_for(V0_5, source)

        if not has_etcd:
            own_etcd.kill(0)
        trial.start(old, source)
        trial.write_to_one_window(source, hour=2, offset=2)
        source.stop()
        if not has_etcd:
            assert "note" in json.loads((source.shards / "gate").read_text().splitlines()[0])
        trial.start(new, source, program=DIGEST_PROGRAM)
        if not has_etcd:
            own_etcd.restart(0)
        trial.start(new, target, program=DIGEST_PROGRAM)
        trial.cluster.check_files()

        if has_etcd:  # Today's node, with digests, also catches up from the release.
            trial.wait_for_digests(target)
            target.stop()
            source.stop()
            convert_for(V0_5, source)
            trial.start(old, source)
            trial.write_to_one_window(source, hour=1, offset=3)
            trial.start(new, target, program=DIGEST_PROGRAM)
            trial.cluster.check_files()
            verified = admin.verify_shards(store, timeout=SECONDS)  # The release checks no files, so rows are compared.
            assert (verified.is_complete, verified.differences) == (True, [])
