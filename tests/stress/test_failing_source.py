"""A copy that fails is recorded as the fault of the node that has caused it."""

import pytest

from etcdmeta.model.entities import StorageProblemKind
from etcdmeta.model.moves import allowed_sources
from etcdmeta.model.plans import Move
from tests.rigs.nodes import PAGE_ROWS, shared_rig
from tests.stress.full_disks import no_space


@pytest.fixture(scope="module")
def site(etcd_cluster, tmp_path_factory):
    with shared_rig(etcd_cluster, tmp_path_factory) as site:
        site.start_nodes(2)
        yield site


@pytest.fixture
def shard(site):
    yield site.create_shard(1, points=3 * PAGE_ROWS)
    for node in site.nodes:
        node.storage.before.clear()


def fail_copy(site, shard):
    """Returns the record of the target."""
    (source,), (target,) = shard.owners, shard.others
    site.store.begin_copy(shard.id, source.node_id, target.node_id)
    site.store.wait_for(lambda now: now.shard(shard.id).owner(target.node_id).status != "copying")
    return shard.record().owner(target.node_id)


@pytest.mark.long
@pytest.mark.parametrize("pages_sent", [0, 1])
def test_source_that_cannot_read_is_named(site, shard, pages_sent):
    (source,) = shard.owners
    source.storage.fail("scan", no_space(), after_calls=pages_sent, only_shard=shard.id)
    target = fail_copy(site, shard)
    assert target.blamed_source == source.node_id
    assert target.reason.startswith(f"its source, node {source.node_id}, failed: ")


def test_target_that_cannot_write_is_at_fault_itself(site, shard):
    shard.others[0].storage.fail("merge", no_space())
    target = fail_copy(site, shard)
    assert (target.status, target.blamed_source) == ("failed", None)


def test_plan_does_not_copy_from_an_old_owner_that_hangs(site):
    shard = site.create_shard(2)
    old, other = shard.owners
    move = Move(shard.id, old.node_id, 99)

    def find_sources():
        return [owner.node_id for owner in allowed_sources(site.store.read_consistent(), move)]

    assert find_sources() == [old.node_id]
    old.report_storage_problem(StorageProblemKind.HANGS)
    try:
        site.store.wait_for(lambda now: now.storage_hangs(old.node_id))
        assert find_sources() == [other.node_id]
    finally:
        old.clear_storage_problem(StorageProblemKind.HANGS)
