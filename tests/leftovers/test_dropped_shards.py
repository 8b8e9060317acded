"""The points of a dropped shard stay dropped, whoever still has its files."""

import pytest

from etcdmeta.admin.shards import prepare_first_owners
from etcdmeta.commands.shard import AssignOwner, BeginCopy
from etcdmeta.errors import NodeUnavailable
from etcdmeta.model.leftover_files_rules import find_discarded
from etcdmeta.model.moves import assess_move
from etcdmeta.model.plans import Move, MovePlan, PlanState
from etcdmeta.placement import plan_repair
from tests.hold.restores import backup, restore, wait_kept
from tests.leftovers.steps import add_shard, report, start, wait_listed
from tests.store.worlds import TIMEOUT, wait_until


def drop(site, shard_id):
    site.store.query(f"DROP SHARD {shard_id}")


def test_repair_chooses_a_node_without_the_dropped_points(site):
    shard_id = add_shard(site, 2)
    start(site, 2)
    drop(site, shard_id)
    assert "lost" not in " ".join(prepare_first_owners(site.store).warnings)
    site.run("shard", "repair", str(shard_id), "--yes")
    (owner,) = site.store.read_consistent().shard(shard_id).owners
    assert shard_id not in site.nodes[owner.node_id].points


@pytest.mark.long
def test_a_node_gets_the_shard_again_only_after_it_has_deleted_the_files(site):
    shard_id = add_shard(site, 2)
    start(site, 2)
    drop(site, shard_id)
    advice = f"etcdmeta cluster delete-files 2 --shard {shard_id}"
    with pytest.raises(NodeUnavailable, match=advice):
        site.store.execute(AssignOwner(shard_id=shard_id, node_id=2))
    site.store.execute(AssignOwner(shard_id=shard_id, node_id=3))
    with pytest.raises(NodeUnavailable, match=advice):
        site.store.execute(BeginCopy(shard_id=shard_id, source=3, target=2))
    plan = MovePlan.model_construct(id=1, state=PlanState.RUNNING)
    assert advice in assess_move(site.store.snapshot(), plan, Move(shard_id, 3, 2)).blocked_reason

    site.run(*advice.split()[1:], "--yes")
    wait_listed(site, node_id=2)
    site.store.begin_copy(shard_id, 3, 2)
    site.wait_status(2, "active", shard_id)
    assert site.nodes[2].points[shard_id] == set()


@pytest.mark.long
def test_an_earlier_owner_that_was_down_and_has_listed_nothing_discards_its_files(site):
    shard_id = add_shard(site, 2)
    start(site, 2).stop()
    site.set_down(2)
    site.move(shard_id, 2, 3)
    drop(site, shard_id)
    site.store.execute(AssignOwner(shard_id=shard_id, node_id=1))
    site.set_live(2)
    with pytest.raises(NodeUnavailable):
        site.store.begin_copy(shard_id, 1, 2)
    start(site, 2, grace=0.0).wait_for()
    assert shard_id not in site.nodes[1].points


@pytest.mark.long
def test_a_node_that_was_down_and_has_no_files_is_free_when_it_is_back(site):
    shard_id = add_shard(site, 2)
    start(site, 3).stop()
    site.set_down(3)
    drop(site, shard_id)
    site.set_live(3)
    start(site, 3)
    site.store.wait_for(lambda now: not now.leftovers(3).discarded, TIMEOUT)
    site.store.execute(AssignOwner(shard_id=shard_id, node_id=3))


def test_repair_says_how_to_free_a_node_if_all_have_the_files(site):
    shard_id = add_shard(site, 2)
    report(site, 1, shard_id, can_share=False)
    report(site, 2)
    report(site, 3, shard_id)
    drop(site, shard_id)
    change = prepare_first_owners(site.store, [shard_id])
    assert not change.commands
    assert f"`etcdmeta cluster delete-files --shard {shard_id}`" in change.warnings[0]


def test_further_copies_avoid_the_nodes_with_the_files(site):
    shard_id = add_shard(site, 2)
    report(site, 2)
    drop(site, shard_id)
    site.store.execute(AssignOwner(shard_id=shard_id, node_id=3))
    site.store.query("ALTER RETENTION POLICY autogen ON d REPLICATION 3")
    draft = plan_repair(site.store.snapshot(), shards=[shard_id])
    assert [move.to_node for move in draft.moves] == [1]
    assert f"`etcdmeta cluster delete-files 2 --shard {shard_id}`" in str(draft.left_out)


# --- Files of which DROP SHARD does not know


def wait_discarded(site, node_id, shard_id):
    site.store.wait_for(lambda now: shard_id in find_discarded(now, node_id), TIMEOUT)


def assert_stays_empty(site, shard_id, holder):
    """The holder cannot get the shard, and deletes its files without giving them to the next owner."""
    wait_discarded(site, holder, shard_id)
    with pytest.raises(NodeUnavailable):
        site.store.execute(AssignOwner(shard_id=shard_id, node_id=holder))
    site.store.execute(AssignOwner(shard_id=shard_id, node_id=1))
    site.run("cluster", "delete-files", str(holder), "--shard", str(shard_id), "--yes")
    site.nodes[holder].wait_for()
    assert shard_id not in site.nodes[1].points


@pytest.mark.long
@pytest.mark.parametrize("has_gate", [True, False])
def test_a_node_that_cannot_share_and_has_no_list(site, has_gate):
    shard_id = add_shard(site, 2)
    if has_gate:
        site.nodes[2].open_gate()
    site.nodes[2].start(can_share=False)
    drop(site, shard_id)
    assert_stays_empty(site, shard_id, holder=2)


@pytest.mark.long
def test_a_former_owner_that_has_not_listed_the_shard_yet(site):
    shard_id = add_shard(site, 2)
    site.move(shard_id, 2, 3)
    drop(site, shard_id)
    start(site, 2)
    assert_stays_empty(site, shard_id, holder=2)


@pytest.mark.long
def test_a_shard_that_had_no_owners_before(site):
    shard_id = add_shard(site, 2)
    start(site, 2)
    site.store.remove_owner(shard_id, 2, force=True, allow_last=True, reason="test")
    wait_listed(site, shard_id, node_id=2)
    drop(site, shard_id)
    assert not site.store.query(f"DROP SHARD {shard_id}")[0].changed
    assert_stays_empty(site, shard_id, holder=2)


def test_the_files_of_a_removed_node_under_a_new_id(site):
    shard_id = add_shard(site, 2)
    drop(site, shard_id)
    site.store.remove_node(2, force=True, allow_last=True, reason="dead")
    site.store.execute(AssignOwner(shard_id=shard_id, node_id=3))
    successor = site.add_node()
    successor.points = site.nodes[2].points
    start(site, successor.id, grace=0.0).wait_for()
    assert shard_id not in site.nodes[3].points


@pytest.mark.long
def test_points_from_after_the_drop_are_handed_over_even_after_a_restart(site):
    shard_id = add_shard(site, 2)
    drop(site, shard_id)
    node = start(site, 3)
    site.store.execute(AssignOwner(shard_id=shard_id, node_id=3))
    node.points[shard_id] = {"later"}
    wait_until((site.folder / "gate-3.drops" / str(shard_id)).exists, "the node has noted that it is an owner")
    node.stop()
    site.move(shard_id, 3, 1)
    start(site, 3, grace=0.0).wait_for()
    assert site.nodes[1].points[shard_id] == {"later"}


@pytest.mark.long
def test_a_second_drop_also_drops_the_points_from_after_the_first(site):
    shard_id = add_shard(site, 2)
    drop(site, shard_id)
    site.store.execute(AssignOwner(shard_id=shard_id, node_id=3))
    site.nodes[3].points[shard_id] = {"later"}
    start(site, 3, look_every=0.02).settled()
    site.nodes[3].stop()
    site.move(shard_id, 3, 1)
    drop(site, shard_id)
    start(site, 3)
    assert_stays_empty(site, shard_id, holder=3)


# --- Restores


def restore_and_start(site, *node_ids):
    restore(site)
    for node_id in node_ids:
        site.nodes[node_id].store = site.store
        start(site, node_id)


@pytest.mark.long
def test_a_merge_brings_the_points_from_after_the_drop_and_no_others(site):
    shard_id = add_shard(site, 2)
    drop(site, shard_id)
    site.store.execute(AssignOwner(shard_id=shard_id, node_id=1))
    backup(site)
    site.move(shard_id, 1, 3)
    site.nodes[3].points[shard_id] = {"later"}
    start(site, 3, look_every=0.02).settled()
    site.nodes[3].stop()
    restore_and_start(site, 1, 2, 3)
    site.run("cluster", "merge")
    assert site.nodes[1].points[shard_id] == {"later"}
    wait_discarded(site, 2, shard_id)


@pytest.mark.long
def test_a_drop_after_a_restore_releases_the_kept_files(site):
    shard_id = add_shard(site, 2)
    backup(site)
    site.nodes[3].points[shard_id] = {"first"}
    restore_and_start(site, 3)
    wait_kept(site, 3, shard_id)
    drop(site, shard_id)
    wait_kept(site, 3)
    assert_stays_empty(site, shard_id, holder=3)


@pytest.mark.long
def test_an_export_has_a_key_that_older_releases_lack_only_for_a_dropped_shard(site):
    shard_id = add_shard(site, 2)
    drop(site, shard_id)
    site.run("export", str(site.folder / "cluster.json"))
    assert (site.folder / "cluster.json").read_text().count("dropAttempt") == 1
