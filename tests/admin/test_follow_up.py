"""Shards that a node gets between the draft of its drain and the start."""

import pytest

from etcdmeta import admin
from etcdmeta.errors import PlanConflict
from etcdmeta.placement import plan_decommission, plan_replacement
from etcdmeta.services.applier import PlanApplier
from tests.cli.commands.test_plan_follow_up import create_more_shards
from tests.cli.small_cluster import simulated_copies
from tests.services.applying.plans import running_applier
from tests.sizes import soak


def start_late(cluster, draft):
    plan = cluster.store.propose(draft)
    create_more_shards(cluster)
    assert cluster.owned(draft.subjects[0]) - {move.shard_id for move in draft.moves}
    cluster.store.start_plan(plan.id)


@pytest.mark.parametrize(
    ("make_draft", "state"),
    [
        soak(lambda snapshot: plan_decommission(snapshot, [1]), "draining"),
        (lambda snapshot: plan_decommission(snapshot, [1], remove=True), "removed"),
        soak(lambda snapshot: plan_replacement(snapshot, 1, 5), "removed"),
    ],
)
def test_a_plan_is_done_only_when_its_node_is_empty(cluster, make_draft, state):
    start_late(cluster, make_draft(cluster.store.snapshot()))
    with simulated_copies(cluster):
        PlanApplier(cluster.store).run(until_settled=1)
    assert not cluster.owned(1)
    first, second = cluster.plans()
    assert (first.state, second.state, cluster.state(1)) == ("done", "done", state)
    assert first.mod_revision > second.mod_revision
    cluster.check_owners()


@pytest.mark.long
def test_an_aborted_follow_up_is_not_begun_again(cluster):
    store = cluster.store
    start_late(cluster, plan_decommission(store.snapshot(), [5]))
    with running_applier(PlanApplier(store)):
        store.wait_for(lambda snapshot: "waits for plan 2" in snapshot.plan(1).note, 60)
        store.abort_plan(2)
        store.wait_for(lambda snapshot: snapshot.plan(1).has_ended, 60)
    assert len(cluster.plans()) == 2


@pytest.mark.long
def test_a_paused_follow_up_ends_the_wait_and_is_continued(cluster):
    store = cluster.store
    start_late(cluster, plan_decommission(store.snapshot(), [5]))
    with pytest.raises(PlanConflict, match=r"plan 2 .* is paused"):
        admin.run_plan(store, 1, on_progress=lambda _: store.pause_plan(2))
    with simulated_copies(cluster):
        assert [plan.state for plan in admin.run_plan(store, 1)] == ["done", "done"]
    assert not cluster.owned(5)


@pytest.mark.long
@pytest.mark.parametrize("node", [1, 5], ids=["with shards", "empty"])
def test_shards_that_are_created_during_the_question(cluster, node):
    change, before = admin.prepare_drain(cluster.store, node), cluster.owned(node)
    create_more_shards(cluster)
    assert cluster.owned(node) - before
    with simulated_copies(cluster):
        change.run()
    assert not cluster.owned(node)
    cluster.check_owners()
