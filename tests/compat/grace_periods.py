"""A release takes a shard back without touching the saved grace periods. ``scripts/compat`` runs this."""

from dataclasses import replace

from etcdmeta import MetaStore
from etcdmeta.copies.grace_file import read_periods, write_periods
from etcdmeta.demo.nodes import reference_nodes
from etcdmeta.embedded import Cluster
from tests.compat.going_back import convert_for
from tests.compat.mixed_nodes import MixedNodes, make_lines
from tests.compat.versions import SECONDS, V0_6
from tests.store.worlds import wait_until

GRACE = 3600


def test_the_period_begins_again_if_a_release_has_owned_the_shard(new, check_out):
    old = replace(new, path=check_out(V0_6))
    with (
        Cluster(1, unsafe_no_fsync=True) as etcd,
        reference_nodes(2, new.directory) as (node, other),
        MetaStore.open(etcd.endpoints, timeout=SECONDS) as store,
    ):

        def start(version, which):
            version.start_node(which, "--endpoints", etcd.endpoints[0], "--grace", str(GRACE), "--ttl", "2")
            which.wait_until_ready()

        def move(source, target):
            store.begin_copy(shard.id, source.id, target.id)
            store.wait_for(lambda now: now.shard(shard.id).owner(target.id).serves)
            store.remove_owner(shard.id, source.id)

        def run_until_listed():
            """Returns the saved period."""
            earlier = store.read_consistent().leftovers(node.id)
            start(new, node)
            wait_until(lambda: store.latest().leftovers(node.id) != earlier, "the files are listed", SECONDS)
            node.stop()
            (period,) = read_periods(path).periods
            return period

        cluster, path = MixedNodes(store, "mixed", [node, other]), node.shards / "gate.grace"
        start(new, node)
        store.create_database("mixed", replicas=1)
        cluster.write(node, make_lines(range(100), "old"))
        (shard,) = cluster.shards()
        start(new, other)
        move(node, other)
        node.stop()
        period = run_until_listed()
        write_periods(path, read_periods(path)._replace(periods=[period._replace(seconds=GRACE)]))

        convert_for(V0_6, node)
        start(old, node)
        move(other, node)
        cluster.write(node, make_lines(range(100, 200), "back"))
        move(node, other)
        node.stop()
        assert read_periods(path).periods[0].seconds == GRACE

        assert run_until_listed().seconds < GRACE / 2
        assert (node.shards / str(shard.id)).exists()
