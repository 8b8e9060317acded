"""Verification from end to end, on `DatabaseNode`s."""

import itertools
import threading
from contextlib import contextmanager

import pytest

from etcdmeta.admin.verification import verify_shards
from etcdmeta.report.verification import Difference
from tests.rigs.nodes import TIMEOUT, NodeRig, make_points

pytestmark = pytest.mark.long


@pytest.fixture
def site(etcd_cluster, etcd_prefix, tmp_path):
    with NodeRig(etcd_cluster.endpoints, etcd_prefix, tmp_path, page_rows=250) as site:
        yield site


def stop(site, node):
    node.stop(TIMEOUT)
    site.store.wait_for(lambda now: now.is_live(node.node_id) is False)


def restart(site, node, **options):
    successor = site.make_successor(node, **options)
    successor.start()
    return successor


@contextmanager
def writing(site, node, shard, first):
    """Writes single points during the block. Yields the list of those that are acknowledged."""
    done, written = threading.Event(), []

    def write():
        for number in itertools.takewhile(lambda _: not done.wait(0.01), range(first, first + 20_000)):
            node.write(shard.database, make_points(1, number), timeout=TIMEOUT)
            written.append(number)

    writer = site.background.submit(write)
    try:
        yield written
    finally:
        done.set()
        writer.result()


def count_points(node, shard):
    return sum(1 for _ in node.read(shard.database))


def test_the_points_of_a_forced_owner_and_of_one_that_returns_come_together(site):
    options = {"verify_every": None}
    store = site.store
    complete, forced = site.start_nodes(2, **options)
    shard = site.create_shard(2, points=100)
    stop(site, forced)
    complete.write(shard.database, make_points(900, first=100), timeout=TIMEOUT)
    stop(site, complete)
    forced = restart(site, forced, **options)
    store.set_owner_status(shard.id, forced.node_id, "active", force=True, reason="the other one is gone")
    forced.store.read_consistent()
    forced.write(shard.database, make_points(10, first=1000), timeout=TIMEOUT)
    assert count_points(forced, shard) == 110

    with writing(site, forced, shard, first=2000) as written:
        complete = restart(site, complete, **options)
        store.wait_for(lambda now: now.is_live(complete.node_id))
        result = verify_shards(store, timeout=TIMEOUT)
        assert (result.problems, result.differences) == ({}, [])  # It has waited for the pull.
    assert count_points(forced, shard) == count_points(complete, shard) == 1010 + len(written)


def test_a_shard_is_not_verified_while_a_former_owner_is_awaited(site):
    store = site.store
    former, forced = site.start_nodes(2, verify_every=None)
    shard = site.create_shard(2, points=100)
    stop(site, former)
    store.fail_owner(shard.id, forced.node_id, "by hand", force=True)
    store.set_owner_status(shard.id, forced.node_id, "active", force=True, reason="the other one is gone")
    store.cancel_copy(shard.id, former.node_id)
    result = verify_shards(store, [shard.id], timeout=TIMEOUT)
    assert (result.verified, f"node {former.node_id} is down" in result.problems.get(shard.id, "")) == ([], True)

    restart(site, former, verify_every=None)
    store.wait_for(lambda now: now.is_live(former.node_id))
    assert verify_shards(store, [shard.id], timeout=TIMEOUT).verified == [shard.id]


def test_rows_that_are_on_their_way_are_no_difference(site):
    one, two = site.start_nodes(2, verify_every=None)
    shard = site.create_shard(2, points=300)
    site.store.wait_for(lambda now: now.verification(one.node_id) and now.verification(two.node_id))
    rows = two.storage.rows[shard.id]
    for key in sorted(rows)[100:120]:
        del rows[key]
    with writing(site, one, shard, first=1000) as written:
        result = verify_shards(site.store, [shard.id], timeout=TIMEOUT)
    assert result.problems == {}
    assert result.differences == [Difference(shard.id, two.node_id, one.node_id, 20, 0)]
    assert len(one.storage.times(shard.id)) == len(two.storage.times(shard.id)) == 300 + len(written)
