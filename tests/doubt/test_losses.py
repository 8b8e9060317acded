"""The doubt after a loss, and the leftover files that it needs, on bare gates that cannot push."""

from contextlib import ExitStack
from unittest.mock import Mock, patch

import pytest

from etcdmeta.commands.damage import AcceptDamage
from etcdmeta.commands.holders import EndPull
from etcdmeta.commands.leftovers import DeleteLeftovers, MarkShardDropped
from etcdmeta.commands.replication import MarkMissedWrites
from etcdmeta.commands.shard import AssignOwner, ShardEdit
from etcdmeta.errors import Refused, ShardUnavailable, StaleRoute
from etcdmeta.model.doubts import Doubt, find_report
from etcdmeta.model.holders import find_last_loss
from etcdmeta.replication.tickets import PULL_ANY_TOKEN, PULL_TOKEN
from tests.doubt.cluster import Cluster
from tests.rigs.waiting import wait_until
from tests.store.worlds import etcd_world


@pytest.fixture
def make(etcd_cluster, etcd_prefix, tmp_path):
    with ExitStack() as stack:
        yield lambda nodes: stack.enter_context(Cluster(etcd_world(etcd_cluster, etcd_prefix), tmp_path, nodes))


@pytest.fixture
def moved(make):
    """The shard has moved from node 1 to node 2, which has lost its files."""
    return move_and_lose(make(1))


def move_and_lose(cluster):
    cluster.add_node()
    cluster.store.begin_copy(cluster.shard, 1, 2)
    cluster.wait_status(2, "active")
    cluster.store.remove_owner(cluster.shard, 1)
    lose_files(cluster, 2)
    return cluster


def lose_files(cluster, node_id):
    del cluster.nodes[node_id].points[cluster.shard]
    cluster.nodes[node_id].gate.report_damage(cluster.shard, "its files are missing")
    cluster.store.wait_for(lambda now: now.shard(cluster.shard).owner(node_id).damage)


def accept_loss(cluster, node_id):
    cluster.store.execute(AcceptDamage(shard_id=cluster.shard, node_id=node_id))
    cluster.store.wait_for(lambda now: not now.shard(cluster.shard).owner(node_id).damage)


def end_grace_period(cluster, node_id):
    cluster.nodes[node_id].stop()
    cluster.start_node(node_id, grace=0, look_every=0.01)


def wait_for_problem(cluster, node_id, words):
    def list_problems():
        record = cluster.store.latest().leftovers(node_id)
        return [batch.problem for batch in record.batches] if record else []

    wait_until(lambda: any(words in problem for problem in list_problems()), lambda: f"it lists {list_problems()}")
    assert cluster.nodes[node_id].settled() == {cluster.shard}


def discard(cluster, node_id):
    cluster.store.wait_for(lambda now: now.leftovers(node_id))
    epoch = cluster.store.latest().position.epoch
    cluster.store.execute(DeleteLeftovers(node_id=node_id, epoch=epoch, shard_ids=(cluster.shard,), discard=True))


def test_the_last_intact_copy_stays_until_the_repaired_owner_has_pulled_it(moved):
    end_grace_period(moved, 1)
    wait_for_problem(moved, 1, "no live owner serves an intact copy")
    with pytest.raises(StaleRoute), moved.nodes[1].gate.export(moved.ticket(1, token=PULL_ANY_TOKEN)):
        pass

    moved.nodes[1].error = OSError("the cable is out")
    accept_loss(moved, 2)
    moved.wait_for_failed_pull(2)
    assert (moved.doubt(2), moved.read(2)) == (Doubt(sources=(1,), absent=()), None)
    moved.write("late")

    moved.nodes[1].error = None
    assert moved.first_answer(2) == {"first", "late"}
    moved.nodes[1].wait_for()
    moved.store.wait_for(lambda now: not find_report(now, 2).problem)


def test_files_stay_for_an_owner_that_serves_without_them(moved):
    moved.set_down(1)
    accept_loss(moved, 2)
    assert (moved.doubt(2), moved.read(2)) == (Doubt(sources=(), absent=(1,)), set())
    moved.nodes[1].stop()
    moved.nodes[1].start(grace=0, look_every=0.01)
    wait_for_problem(moved, 1, "have not pulled")


def test_an_owner_that_was_behind_and_the_repaired_one_end_with_the_union(make):
    cluster = make(2)
    cluster.kill(1)
    cluster.store.execute(MarkMissedWrites(node_id=1, marks=((cluster.shard, 0, 2),), reason="silent"))
    lose_files(cluster, 2)
    cluster.write("late")
    cluster.start_node(1)
    accept_loss(cluster, 2)
    assert cluster.first_answer(2) == {"first", "late"}
    cluster.wait_status(1, "active")
    assert cluster.first_answer(1) == {"first", "late"}


def test_a_damaged_holder_heals_first_and_is_then_pulled_from(make):
    cluster = make(2)
    cluster.set_down(1, 2)  # Otherwise one of them would step back before the other has reported.
    cluster.nodes[1].gate.report_damage(cluster.shard, "a bad row")
    lose_files(cluster, 2)
    cluster.store.wait_for(lambda now: not now.shard(cluster.shard).intact_owners())
    cluster.set_live(1, 2)
    accept_loss(cluster, 2)
    cluster.store.wait_for(lambda now: len(now.shard(cluster.shard).intact_owners()) == 2)
    assert cluster.first_answer(2) == cluster.first_answer(1) == {"first"}


def test_a_new_copy_inherits_an_absent_holder(moved):
    moved.kill(1)
    accept_loss(moved, 2)
    moved.add_node()
    moved.store.begin_copy(moved.shard, 2, 3)
    moved.wait_status(3, "active")
    moved.store.remove_owner(moved.shard, 2)
    assert moved.doubt(3) == Doubt(sources=(), absent=(1,))
    moved.start_node(1, grace=0, look_every=0.01)
    assert moved.first_answer(3) == {"first"}
    moved.nodes[1].wait_for()


@pytest.mark.parametrize("way", ["forced", "assigned", "finished by hand"])
def test_each_other_loss_is_followed_by_pulls(make, way):
    cluster = make(1)
    store, shard_id = cluster.store, cluster.shard
    cluster.add_node()
    cluster.nodes[1].hangs = True
    store.begin_copy(shard_id, 1, 2)
    wait_until(lambda: cluster.exports)
    if way == "finished by hand":
        store.set_owner_status(shard_id, 2, "active")
    else:
        store.fail_owner(shard_id, 2, "a test")
        store.fail_owner(shard_id, 1, "a mistake", force=True)
    if way == "forced":
        store.set_owner_status(shard_id, 2, "active", reason="best copy", force=True)
    elif way == "assigned":
        store.cancel_copy(shard_id, 1)
        store.cancel_copy(shard_id, 2)
        store.execute(AssignOwner(shard_id=shard_id, node_id=2))
    assert cluster.read(2) is None
    cluster.nodes[2].stop()  # This ends the pull that hangs.
    cluster.nodes[1].hangs = False
    cluster.start_node(2)
    assert cluster.first_answer(2) == {"first"}


def record_only_the_loss(edit, node_id, cause):
    edit.shard.data_losses.add(time=edit.context.now, node_id=node_id, cause=cause)


@pytest.mark.parametrize(
    ("method", "of_last_release"), [("add_former_owner", Mock()), ("record_data_loss", record_only_the_loss)]
)
def test_a_former_owner_that_a_loss_has_overlooked_offers_its_files(make, method, of_last_release):
    cluster = make(1)
    with patch.object(ShardEdit, method, of_last_release):
        move_and_lose(cluster)
        cluster.nodes[1].stop()
        accept_loss(cluster, 2)
    assert cluster.doubt(2) is None
    cluster.start_node(1, grace=0, look_every=0.01)
    cluster.nodes[1].wait_for()
    assert cluster.read(2) == {"first"}


def test_damaged_leftovers_are_salvaged_for_the_pull_and_then_stay(moved):
    async def salvage(shard_id):
        moved.nodes[1].points[shard_id].remove("garbage")

    moved.nodes[1].points[moved.shard].add("garbage")
    moved.nodes[1].salvage = salvage
    moved.nodes[1].gate.report_damage(moved.shard, "a bad row")
    end_grace_period(moved, 1)
    accept_loss(moved, 2)
    assert moved.first_answer(2) == {"first"}
    wait_for_problem(moved, 1, "they were damaged")
    discard(moved, 1)
    moved.nodes[1].wait_for()

    # That does not concern later files.
    moved.store.wait_for(lambda now: not now.leftovers(1).batches)
    moved.store.begin_copy(moved.shard, 2, 1)
    moved.wait_status(1, "active")
    moved.store.remove_owner(moved.shard, 1)
    moved.nodes[1].wait_for()


def test_no_read_waits_for_leftovers_that_a_salvage_does_not_mend(moved):
    async def meet_the_damage(job):
        async with moved.nodes[1].gate.export(job.ticket):
            moved.nodes[1].gate.report_damage(moved.shard, "a bad row")

    moved.nodes[2].copy = meet_the_damage
    accept_loss(moved, 2)
    moved.wait_for_doubt(2, Doubt(sources=(), absent=(1,)))
    assert moved.read(2) == set()


def test_owners_do_not_differ_if_a_holder_is_given_up_between_their_pulls(moved):
    async def copy_unless_from_the_holder(job):
        if job.source.node_id == 1:
            raise OSError("the cable is out")
        await copy(job)

    moved.kill(1)
    accept_loss(moved, 2)
    third = moved.add_node()
    copy, third.copy = third.copy, copy_unless_from_the_holder
    moved.store.begin_copy(moved.shard, 2, 3)
    moved.wait_status(3, "active")
    moved.start_node(1)
    moved.wait_for_doubt(2, None)
    moved.kill(1)
    moved.store.remove_node(1)
    assert moved.first_answer(3) == moved.read(2) == {"first"}


def test_a_copy_that_awaits_an_absent_holder_ends_no_doubt_after_a_crash(moved):
    moved.kill(1)
    accept_loss(moved, 2)
    assert moved.read(2) == set()
    with (
        pytest.raises(ShardUnavailable, match="in doubt"),
        moved.nodes[2].gate.export(moved.ticket(2, token=PULL_TOKEN)),
    ):
        pass


def test_reads_go_on_after_a_pull_in_a_read_only_cluster(moved):
    moved.kill(1)
    accept_loss(moved, 2)
    moved.store.set_read_only(True)
    moved.start_node(1)
    assert moved.first_answer(2) == {"first"}
    moved.store.set_read_only(False)
    moved.wait_for_doubt(2, None)


def test_a_holder_without_files_needs_no_pull(make):
    cluster = make(1)
    cluster.add_node()
    cluster.store.begin_copy(cluster.shard, 1, 2)
    cluster.wait_status(2, "active")
    cluster.store.remove_owner(cluster.shard, 1)
    end_grace_period(cluster, 1)
    cluster.nodes[1].wait_for()
    cluster.nodes[1].stop()
    cluster.start_node(1, look_every=3600)
    cluster.nodes[1].hangs = True  # A pull can also lack the room to begin.
    lose_files(cluster, 2)
    accept_loss(cluster, 2)
    assert cluster.first_answer(2) == set()


@pytest.mark.parametrize("word", ["discard", "remove the node"])
def test_an_operator_gives_up_a_holder_from_which_no_pull_succeeds(moved, word):
    end_grace_period(moved, 1)
    moved.nodes[1].hangs = True
    accept_loss(moved, 2)
    assert moved.read(2) is None
    if word == "discard":
        discard(moved, 1)
        moved.nodes[1].wait_for()
        moved.store.wait_for(lambda now: not now.leftovers(1).batches)
    else:
        moved.store.remove_node(1)
    assert (moved.doubt(2), moved.read(2)) == (None, set())


def test_a_pull_from_before_another_loss_does_not_count(moved):
    moved.kill(1)
    accept_loss(moved, 2)
    before = moved.store.latest()
    shard = before.shard(moved.shard)
    facts = {"epoch": before.position.epoch, "attempt": shard.owner(2).attempt, "lost_at": find_last_loss(shard)}
    moved.write("late")
    lose_files(moved, 2)
    accept_loss(moved, 2)
    with pytest.raises(Refused, match="another loss"):
        moved.store.execute(EndPull(shard_id=shard.id, node_id=2, holder=1, **facts))
    assert moved.doubt(2) == Doubt(sources=(), absent=(1,))


def test_nobody_pulls_the_points_of_a_dropped_shard(make):
    cluster = make(1)
    cluster.add_node()
    cluster.store.fail_owner(cluster.shard, 1, "dropped", force=True)
    cluster.nodes[1].stop()
    cluster.store.cancel_copy(cluster.shard, 1)
    cluster.store.execute(MarkShardDropped(shard_id=cluster.shard))
    cluster.store.execute(AssignOwner(shard_id=cluster.shard, node_id=2))
    assert cluster.doubt(2) is None
    cluster.start_node(1, grace=0, look_every=0.01)
    cluster.nodes[1].wait_for()
    assert (cluster.read(2), cluster.exports) == (set(), [])
