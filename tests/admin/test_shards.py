import pytest

from etcdmeta import admin
from etcdmeta.commands.leftovers import ReportLeftovers
from etcdmeta.errors import InvalidInput, NodeUnavailable, Refused, ShardNotFound
from etcdmeta.model.durations import WEEK
from etcdmeta.model.plans import Move
from tests.services.applying.plans import make_draft, start_plan


def test_a_cancellation_applies_to_the_copy_that_was_reviewed(cluster):
    store = cluster.store
    copy = admin.prepare_copy(store, 1, min(cluster.owners(1)), "db-5:1")
    assert any("no agent runs on n5" in warning for warning in copy.review()[1])
    copy.run()
    cancel = admin.prepare_cancel(store, 1, 5)
    cancel.run()
    assert 5 not in cluster.owners(1)
    copy.run()
    with pytest.raises(Refused):
        cancel.run()
    assert cluster.owners(1)[5] == "copying"


def test_an_owner_that_a_plan_would_add_again_stays(cluster):
    store, source = cluster.store, min(cluster.owners(1))
    start_plan(store, make_draft(Move(1, source, 5)))
    store.begin_copy(1, source, 5)
    for prepare in (admin.prepare_cancel, admin.prepare_owner_removal):
        with pytest.raises(Refused, match="plan 1"):
            prepare(store, 1, 5)


@pytest.mark.long
@pytest.mark.parametrize(("owner", "words"), [(None, "a new, empty owner"), ("db-5:1", "makes node 5 the owner")])
def test_shards_without_owners_get_a_first_one(cluster, owner, words):
    store = cluster.store
    assert not admin.prepare_first_owners(store).commands
    groups = [store.create_shard_group("metrics", "autogen", at=week * WEEK) for week in range(100, 120)]
    shards = [shard for group in groups for shard in group.shards[1:]]  # a group without any owner is deleted
    for shard in shards:
        for each in shard.owners:
            store.remove_owner(shard.id, each.node_id, force=True, reason="fire", allow_last=True)
    with pytest.raises(ShardNotFound):
        admin.prepare_first_owners(store, [999])
    assert len(admin.prepare_first_owners(store, [1, shards[0].id]).commands) == 1
    change = admin.prepare_first_owners(store, owner=owner)
    question, warnings = change.review()
    assert (words in question, bool(warnings), cluster.owners(shards[0].id)) == (True, owner is None, {})
    assert len(change.run()) == len(shards) > 33  # more than one transaction can hold
    owners = [cluster.owners(shard.id) for shard in shards]
    assert all(each == {5: "active"} if owner else [*each.values()] == ["active"] for each in owners)


def test_a_first_owner_that_cannot_help_is_named(cluster):
    store, remove = cluster.store, {"force": True, "reason": "fire", "allow_last": True}
    assert "no effect" in admin.prepare_first_owners(store, owner=5).review()[1][0]
    for node_id in cluster.owners(1):
        store.remove_owner(1, node_id, **remove)
    for shards in (1, "1", ["1"]):
        with pytest.raises(InvalidInput):
            admin.prepare_first_owners(store, shards)
    store.join_node("db-5:1", bytes(32))  # it is down until its agent reports
    assert "node 5 is down" in admin.prepare_first_owners(store, owner=5).review()[1][0]
    for node in store.snapshot().nodes():
        store.drain_node(node.id)
    change = admin.prepare_first_owners(store)
    assert (change.commands, "no live node takes shards" in change.review()[1][0]) == ([], True)


def test_the_review_names_the_first_owner_and_the_nodes_with_files(cluster):
    store = cluster.store
    for node_id in cluster.owners(1):
        store.remove_owner(1, node_id, force=True, reason="fire", allow_last=True)
    chosen = admin.prepare_first_owners(store).commands[0].node_id
    other = 1 if chosen != 1 else 2

    def review_with_files_on(node_id):
        epoch = store.snapshot().position.epoch
        store.execute(ReportLeftovers(node_id=node_id, epoch=epoch, shards=((1,),), delete_at=(WEEK,), problems=("",)))
        return admin.prepare_first_owners(store).review()

    question, (warning,) = review_with_files_on(other)
    assert question == f"this gives 1 shard a new, empty owner (n{chosen})"
    assert warning.endswith(f"unless you name a node with the files as the owner (files are left on n{other})")
    question, (warning,) = review_with_files_on(chosen)
    assert question == f"this gives 1 shard an owner that still has files (n{chosen})"
    assert warning.endswith("what these files lack is lost")


def test_the_refusal_of_a_draining_owner_has_a_remedy(cluster):
    store = cluster.store
    for node_id in cluster.owners(1):
        store.remove_owner(1, node_id, force=True, reason="fire", allow_last=True)
    store.drain_node(5)
    with pytest.raises(NodeUnavailable, match="node undrain 5` first"):
        admin.prepare_first_owners(store, owner=5)


def test_the_last_owner_in_a_group_takes_the_group_with_it(cluster):
    store, remove = cluster.store, {"force": True, "reason": "fire", "allow_last": True}
    for shard_id, node_id in [(shard, node) for shard in (1, 2) for node in cluster.owners(shard)]:
        change = admin.prepare_owner_removal(store, shard_id, node_id, **remove)
        (outcome,) = change.run()
        is_deleted = any("marked as deleted" in notice for notice in outcome.notices)
        assert ("group 1 is deleted" in change.review()[0]) == is_deleted
    assert is_deleted


def test_what_is_given_up_is_named(cluster):
    store, (first, second) = cluster.store, cluster.owners(1)
    with pytest.raises(InvalidInput):
        admin.prepare_owner_status(store, 1, first, "broken")
    failure = admin.prepare_owner_status(store, 1, first, "failed", reason="disk")
    assert "will no longer serve shard 1; 1 other owner will" in failure.review()[0]
    failure.run()
    removal = admin.prepare_owner_removal(store, 1, second, force=True, reason="fire", allow_last=True)
    assert "no owner will serve it" in removal.review()[0]
    assert cluster.owners(1) == {first: "failed", second: "active"}
