"""A node gives the owners of a shard its points before it deletes its files, and lists what it still has."""

import time

import pytest

from etcdmeta.admin.leftovers import prepare_file_deletion
from etcdmeta.admin.shards import prepare_first_owners
from etcdmeta.commands.leftovers import DeleteLeftovers, ReportLeftovers
from etcdmeta.copies.leftover_list import REPORTS_IN_A_ROW
from etcdmeta.copies.sharing import ShareResult
from etcdmeta.copies.times import CopyTimes
from etcdmeta.errors import InvalidInput, TooStale
from tests.leftovers.steps import add_shard, fail, hang, lose, start, wait_listed, wait_problem
from tests.rigs import nodes
from tests.store.worlds import HOUR, TIMEOUT, wait_until


def give_empty_owner(store, shard_id, node_id):
    prepare_first_owners(store, [shard_id], owner=node_id).run()


def refuse_reports(store, monkeypatch):
    """Returns a list that gets each attempt."""
    execute, refused = store.execute_all, []

    def refuse(commands, **options):
        if isinstance(commands[0], ReportLeftovers):
            refused.extend(commands)
            raise InvalidInput("the report is invalid")
        return execute(commands, **options)

    monkeypatch.setattr(store, "execute_all", refuse)
    return refused


def test_the_owners_get_the_points_first_and_one_shard_holds_up_no_other(site):
    disk = start(site, grace=0.0)
    disk.after_share = {1: hang, 2: fail}
    for shard_id in (1, 2, 3):
        site.move(shard_id)
    disk.wait_for(1, 2)
    assert site.nodes[2].points[3] == {"first"}
    wait_problem(site, 2, "no route to the owner")
    (entry,) = [e for e in site.store.history(commands=["report hand-over"]) if e.result["shard_id"] == 3]
    assert entry.summary == "node 1 handed over shard 3: 1 row to node 2"
    assert entry.result["node_id"] == 1
    assert site.store.snapshot().verification(1).repaired_rows == 1

    site.store.drop_database("d")  # ends the hand-over that hangs
    disk.wait_for()


@pytest.mark.long
def test_a_failed_hand_over_is_tried_again_without_news(site):
    disk = start(site, grace=0.0)

    async def withhold():
        return ShareResult(withheld={2: 4})

    disk.after_share[1] = withhold
    site.move(1)
    wait_problem(site, 1, "4 rows on node 2; `etcdmeta shard verify 1`")
    assert 1 in disk.points
    disk.after_share.clear()
    disk.wait_for(2, 3)
    wait_listed(site)


@pytest.mark.long
def test_after_a_loss_the_points_return_at_once_and_the_files_stay(site):
    lost, disk = add_shard(site), start(site, look_every=0.02)
    assert disk.settled() == {1, 2, 3, lost}
    assert not site.store.snapshot().tables.leftovers
    before = time.time_ns()
    site.move(2)
    lose(site, lost)
    record = wait_listed(site, lost, 2)
    assert record.grace == HOUR
    assert all(before + HOUR <= batch.delete_at <= time.time_ns() + HOUR for batch in record.batches)
    give_empty_owner(site.store, lost, 3)
    wait_until(lambda: site.nodes[3].points == {lost: {"first"}}, "the new owner has the points")
    assert disk.settled() == {1, 2, 3, lost}
    assert disk.begun.count(2) == 0
    shared = len(disk.begun)
    assert disk.settled() == {1, 2, 3, lost}
    assert len(disk.begun) == shared
    assert site.store.snapshot().leftovers(1).mod_revision == record.mod_revision


@pytest.mark.long
def test_owners_that_change_after_the_hand_over_get_the_points_too(site, monkeypatch):
    site.move(1)
    execute = site.store.execute_all

    def move_on_when_recorded(commands, **options):
        if commands[0].NAME == "report hand-over":
            monkeypatch.undo()
            site.move(1, 2, 3)
        return execute(commands, **options)

    monkeypatch.setattr(site.store, "execute_all", move_on_when_recorded)
    start(site, grace=0.0).wait_for(2, 3)
    assert site.nodes[3].points == {1: {"first"}}


@pytest.mark.long
def test_nothing_is_deleted_without_a_current_snapshot(site, monkeypatch):
    def refuse(*_, **__):
        raise TooStale("the snapshot is not proven to be current")

    disk = start(site, grace=0.0, look_every=0.02, can_share=False)
    drop = disk.drop

    async def drop_and_lose_etcd(shard_id):
        monkeypatch.setattr(site.store, "read_consistent", refuse)
        await drop(shard_id)

    disk.drop = drop_and_lose_etcd
    site.store.drop_database("d")
    disk.wait_for(2, 3)
    assert disk.settled() == {2, 3}
    disk.drop = drop
    monkeypatch.undo()
    disk.wait_for()


@pytest.mark.long
def test_a_database_that_cannot_share_or_report_deletes_as_before(site, monkeypatch):
    refused = refuse_reports(site.store, monkeypatch)
    disk = start(site, grace=0.0, can_share=False)
    site.move(1)
    disk.wait_for(2, 3)
    site.store.delete_shard_group(2)
    wait_until(lambda: refused, "the node tries to list its files")
    site.store.drop_database("d")
    disk.wait_for()


@pytest.mark.long
def test_files_of_a_deleted_group_wait_for_the_pruning_or_an_operator(site):
    disk = start(site, grace=0.0, look_every=0.02)
    site.store.delete_shard_group(1)
    site.store.delete_shard_group(2)
    wait_listed(site, 1, 2)
    assert disk.settled() == {1, 2, 3}
    assert "after pruning" in site.run("cluster", "files").out
    site.run("cluster", "delete-files", "1", "--shard", "2", "--yes")
    disk.wait_for(1, 3)
    assert wait_listed(site, 1).due == ()
    assert disk.begun == []


@pytest.mark.long
def test_only_discard_deletes_files_that_cannot_be_handed_over(site):
    lost, disk = add_shard(site), start(site, grace=None)
    said = site.run("shard", "remove-owner", str(lost), "1", "--force", "--allow-last", "--reason", "x", "--yes").err
    assert f"take their points; to delete them now: `etcdmeta cluster delete-files 1 --shard {lost} --discard`" in said
    site.run("cluster", "delete-files", "--yes")
    wait_problem(site, lost, "no owner serves the shard")
    assert lost in disk.points
    asked = site.run("cluster", "delete-files", "1", "--discard", code=2)
    assert f"without a hand-over, points that the owners lack of shard {lost} are lost" in asked.err
    site.run("cluster", "delete-files", "1", "--discard", "--yes")
    disk.wait_for(1, 2, 3)
    record = wait_listed(site)
    assert (record.due, record.discarded, record.grace) == ((), (), None)


@pytest.mark.long
def test_a_request_does_not_apply_to_later_files(site, monkeypatch):
    """The node cannot remove the request from its record."""
    disk = start(site, look_every=0.02)
    site.move(1)
    wait_listed(site, 1)
    refuse_reports(site.store, monkeypatch)
    drop = disk.drop
    disk.drop = lambda _: fail()
    epoch = site.store.snapshot().position.epoch
    site.store.execute(DeleteLeftovers(node_id=1, epoch=epoch, shard_ids=(1,), discard=True))
    disk.settled()
    site.nodes[2].points[1] = {"second"}
    # Only an older release begins a copy to a node that has discarded files.
    monkeypatch.setattr("etcdmeta.commands.shard.find_discarded", lambda *_: ())
    site.store.begin_copy(1, 2, 1)
    site.store.wait_for(lambda snapshot: snapshot.shard(1).owner(1).serves, TIMEOUT)
    disk.drop = drop
    site.store.remove_owner(1, 1)
    assert disk.settled() == {1, 2, 3}
    monkeypatch.undo()
    site.store.wait_for(lambda now: now.leftovers(1).shard_ids and not now.leftovers(1).due, TIMEOUT)
    assert disk.settled() == {1, 2, 3}


@pytest.mark.long
def test_a_dropped_shard_does_not_come_back_with_a_new_owner(site):
    shard_id = add_shard(site, 2)
    disk = start(site, 2, look_every=0.02)
    said = site.run("query", f"DROP SHARD {shard_id}", "--yes").err
    assert f"to delete them now: `etcdmeta cluster delete-files --shard {shard_id}`" in said
    give_empty_owner(site.store, shard_id, 3)
    assert disk.settled() == {shard_id}
    site.run("cluster", "delete-files", "2", "--yes")
    disk.wait_for()
    assert site.nodes[3].points == {}


@pytest.mark.long
def test_files_from_before_a_restore_need_a_release_and_no_hand_over(site, monkeypatch):
    monkeypatch.setattr("etcdmeta.admin.leftovers.PATIENCE_SECONDS", 0.0)
    site.move(1)
    site.store.accept_restore()
    disk = start(site, look_every=0.02)
    site.store.wait_for(lambda snapshot: snapshot.file_report(1), TIMEOUT)
    site.run("cluster", "release", "--yes")
    assert "nothing changed" in site.run("cluster", "delete-files", "--discard", "--yes").err
    assert "to delete them now: `etcdmeta cluster delete-files 1" in site.run("cluster", "release-files", "--yes").err
    wait_listed(site, 1)
    assert [line.split()[1] for line in site.run("cluster", "files").lines if "NODE" in line] == ["HOST", "LEFTOVER"]
    site.run("cluster", "delete-files", "1", "--yes")
    disk.wait_for(2, 3)
    assert disk.begun == []


@pytest.mark.long
def test_many_moves_cause_few_reports_and_a_drop_is_still_listed(site):
    site.store.drain_node(2)
    site.store.drain_node(3)
    more = [site.store.create_shard_group("d", "autogen", hour * HOUR).shards[0].id for hour in range(3, 30)]
    site.store.undrain_node(2)
    disk = start(site, can_share=False, times=CopyTimes(rest_per_work=0))
    disk.points |= {shard_id: set() for shard_id in more}
    for shard_id in more:
        looks = disk.looks
        site.move(shard_id)
        wait_until(lambda: disk.looks > looks, "the node looks")  # noqa: B023 - it is called at once
    assert len(site.store.history(commands=["report leftovers"])) <= REPORTS_IN_A_ROW + 1
    site.store.drop_database("d")
    prepare_file_deletion(site.store, 1).run()
    disk.wait_for()


@pytest.mark.long
def test_the_only_intact_node_returns_after_a_repair(etcd_cluster, etcd_prefix, tmp_path):
    """On whole nodes. While it is away, it is replaced by a copy of an owner that has lost points."""
    with nodes.NodeRig(etcd_cluster.endpoints, etcd_prefix, tmp_path) as site:
        site.start_nodes(3, grace=0, verify_every=None)
        shard = site.create_shard(replicas=2, points=25)
        (intact, emptied), (new,) = shard.owners, shard.others
        intact.stop(TIMEOUT)
        rows = emptied.storage.rows[shard.id]
        for key in sorted(rows)[1:]:
            del rows[key]  # without a trace, so nothing local can show it
        shard_id, store = shard.id, site.store
        store.begin_copy(shard_id, emptied.node_id, new.node_id)
        store.wait_for(lambda snapshot: snapshot.shard(shard_id).owner(new.node_id).serves, TIMEOUT)
        store.remove_owner(shard_id, intact.node_id)
        assert len(new.storage.times(shard_id)) == 1

        site.make_successor(intact, grace=0, verify_every=None).start()
        wait_until(lambda: shard_id not in intact.storage.rows, "the former owner deletes its files")
        expected = nodes.times(nodes.make_points(25))
        assert [node.storage.times(shard_id) for node in (emptied, new)] == [expected, expected]
