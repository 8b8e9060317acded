"""The sums of sizes equal those that are added up copy by copy."""

from hypothesis import Phase, given, settings
from hypothesis import strategies as st

from etcdmeta.model.size_totals import DataSize, SizeTotal
from tests.model.test_shard_statuses import random_cluster
from tests.sizes import examples


def add_up(sizes):
    return SizeTotal(sum(size or 0 for size in sizes), unknown=sum(size is None for size in sizes))


def size_of(snapshot, policies):
    shards = [shard for policy in policies for group in policy.groups() for shard in group.shards]
    return DataSize(
        one_copy=add_up([snapshot.shard_size(shard.id) for shard in shards]),
        all_copies=add_up([snapshot.copy_size(shard.id, owner.node_id) for shard in shards for owner in shard.owners]),
    )


@settings(max_examples=examples(100), phases=[Phase.generate], deadline=None)
@given(st.randoms(use_true_random=True))
def test_sums_leave_out_leftovers_and_deleted_groups(random):
    snapshot = random_cluster(random)
    for database in snapshot.databases():
        assert snapshot.database_size(database.name) == size_of(snapshot, database.policies())
        for policy in database.policies():
            assert snapshot.policy_size(database.name, policy.name) == size_of(snapshot, [policy])
    for node in snapshot.nodes():
        owned = [snapshot.copy_size(shard.id, node.id) for _, shard, _ in snapshot.shards_of(node.id)]
        assert snapshot.node_size(node.id) == add_up(owned)
