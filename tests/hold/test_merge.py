"""`cluster merge` waits for the pulls after a restore. tests/doubt/test_restores.py tests the pulls themselves."""

import pytest

from etcdmeta import admin
from etcdmeta.commands.hold import ReportFiles
from etcdmeta.commands.replication import MarkMissedWrites, SetGateUse
from etcdmeta.copies.merging import merge_copies
from etcdmeta.errors import NodeUnavailable, StaleRoute, WaitTimedOut
from etcdmeta.replication.tickets import MERGE_TOKEN
from tests.doubt.test_restores import BOTH
from tests.hold.restores import backup, create_group, restore, wait_kept
from tests.rigs.waiting import TIMEOUT


def give_up_soon(cluster):
    return merge_copies(cluster.store, patience=0.001, timeout=TIMEOUT).problems


def test_the_merge_names_a_node_that_is_down_and_changes_nothing(moved):
    moved.restore(moved.backup, 1)

    assert "n2: start it, or see `etcdmeta node show 2`" in moved.run("cluster", "merge", code=8).messages
    assert "n2 is down" in moved.run("cluster", "merge", "--dry-run").messages
    moved.store.release_cluster()
    moved.start_node(2)

    assert moved.run("cluster", "merge").out == "merged 1 of 1 copy\n"
    assert moved.read(1) == BOTH
    assert not moved.store.read_consistent().is_held


@pytest.mark.long
def test_a_node_without_copying_is_awaited_only_for_the_patience(moved):
    moved.restore(moved.backup, 1)
    moved.set_live(2)

    with pytest.raises(WaitTimedOut):
        admin.merge(moved.store, timeout=0)
    assert give_up_soon(moved) == {2: "did not answer"}


@pytest.mark.long
def test_a_node_that_does_not_compare_its_files_must_be_upgraded(make):
    cluster = make(2)
    cluster.restore(cluster.back_up(), 1)
    cluster.store.execute(ReportFiles(node_id=2, epoch=cluster.store.latest().cluster.epoch))

    with pytest.raises(NodeUnavailable, match="n2 must be upgraded"):
        admin.merge(cluster.store)


@pytest.mark.long
def test_a_failing_pull_is_awaited_for_the_patience(moved):
    moved.restore(moved.backup, 2)
    moved.nodes[2].error = OSError("disk\nerror")
    moved.start_reporting(1)
    moved.wait_for_failed_pull(1)

    assert give_up_soon(moved) == {1: "could not merge shard 1 from n2: OSError: disk error"}

    def mend(_status):
        moved.nodes[2].error = None

    assert admin.merge(moved.store, on_progress=mend, timeout=TIMEOUT).done == 1


@pytest.mark.long
def test_a_pull_that_hangs_is_not_awaited_for_ever(moved):
    moved.nodes[2].hangs = True
    moved.restore(moved.backup, 1, 2)

    assert give_up_soon(moved) == {1: "has finished no pull in time"}


@pytest.mark.long
def test_a_read_only_cluster_cannot_record_its_pulls(moved):
    moved.restore(moved.backup, 1)
    moved.store.set_read_only(True)
    moved.start_reporting(2)

    assert "`etcdmeta cluster read-only off`" in moved.run("cluster", "merge", code=8).messages
    assert "etcdmeta cluster read-only off" in moved.run("shard", "explain", "1").out
    moved.store.set_read_only(False)
    moved.run("cluster", "merge")


@pytest.mark.long
def test_the_merge_is_incomplete_while_a_loss_has_replaced_the_doubt(moved):
    moved.add_node()
    moved.move_shard(2, 3)
    moved.restore(moved.backup, 1, 2)
    moved.stop(2)

    moved.remove_node(3)
    moved.store.wait_for(lambda now: now.shard(moved.shard).data_losses)

    assert moved.run("cluster", "merge", "-o", "json", code=8).json["summary"]["problems"] == {"2": "is down"}


@pytest.mark.long
def test_a_move_has_nothing_to_wait_for(moved):
    moved.restore(moved.back_up(), is_move=True)

    assert admin.merge(moved.store).total == 0
    assert "merged" not in moved.run("cluster", "release", "--yes").messages


@pytest.mark.long
def test_files_of_a_lost_shard_are_not_merged_into_a_new_one_with_its_id(site):
    backup(site)
    restore(site)
    reused = create_group(site, 2)[1]
    site.nodes[2].points = {reused: {"of a lost shard"}, reused + 50: set()}
    for node in site.nodes.values():
        node.store = site.store
        node.open_gate()
    site.start(look_every=60.0)
    wait_kept(site, 2, reused, reused + 50)

    admin.merge(site.store, timeout=TIMEOUT)

    assert site.nodes[1].points[reused] == {"first"}


@pytest.mark.long
def test_catching_up_works_while_held(make):
    cluster = make(2)
    cluster.restore(cluster.back_up(), 1, 2)
    cluster.nodes[1].points[cluster.shard].add("second")
    attempt = cluster.store.latest().shard(cluster.shard).owner(2).attempt

    cluster.store.execute(MarkMissedWrites(node_id=2, marks=((cluster.shard, attempt, 1),), reason="silent"))

    cluster.wait_status(2, "active", cluster.shard)
    assert cluster.read(2) == BOTH


@pytest.mark.long
def test_only_a_merge_exports_from_a_node_that_does_not_serve(moved):
    backup = moved.back_up()
    moved.move_shard(2, 1)
    moved.restore(backup, 1, 2)
    gate, ticket = moved.nodes[1].gate, moved.ticket(1)
    for_merge = ticket._replace(token=MERGE_TOKEN)

    for request in (gate.export(ticket), gate.read(for_merge), gate.admit(for_merge)):
        with pytest.raises(StaleRoute), request:
            pass
    moved.store.release_cluster()
    with pytest.raises(StaleRoute), gate.export(for_merge):
        pass


@pytest.mark.long
def test_refusals(site):
    assert "was not restored" in site.run("cluster", "merge", code=4).messages
    backup(site)
    restore(site)
    assert "no node uses the gate" in site.run("cluster", "merge", code=4).messages


@pytest.mark.long
def test_a_gate_that_is_newer_than_the_backup(make):
    cluster = make(2)
    cluster.store.execute(SetGateUse(node_id=2, uses_gate=False))
    cluster.store.accept_restore()
    cluster.store.wait_for(lambda now: now.file_report(2))

    admin.merge(cluster.store, timeout=TIMEOUT)
