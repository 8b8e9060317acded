"""Absence from the metadata is not an order to delete."""

from contextlib import ExitStack

import pytest

from etcdmeta.commands.hold import ReleaseCluster, ReleaseFiles, ReportFiles
from etcdmeta.consensus.agent import AgentStrategy
from etcdmeta.errors import NotFound, RecordTooLarge, Refused
from etcdmeta.model.entities import Liveness
from etcdmeta.model.epochs import ID_MARGIN
from etcdmeta.model.files_after_restore_rules import kept_files
from etcdmeta.records import keys
from etcdmeta.records.codec import encode_record
from etcdmeta.records.transaction import Put
from etcdmeta.store import Fence
from etcdmeta.testing.stores import serve_agent
from tests.hold.restores import (
    backup,
    create_group,
    keep_only,
    move,
    replicate,
    restorable_rig,
    restore,
    running,
    wait_kept,
)
from tests.sizes import soak
from tests.store.worlds import TIMEOUT, etcd_world


def lose_changes(site):
    """After the backup, node 2 gets a new shard, whose id is returned, and the only copy of shard 1."""
    backup(site)
    created = create_group(site, 2)[2]
    move(site, 1, 1, 2)
    restore(site)
    return created


@pytest.mark.parametrize("kind", ["restore", soak("through an agent"), "accept", "older restore", soak("older accept")])
def test_files_stay_until_they_are_released(site, kind):
    created = lose_changes(site)
    if "accept" in kind:
        keep_only(site)  # as in a snapshot of etcd
        site.store.accept_restore()
    if "older" in kind:
        keep_only(site, *["generation_base"] * (kind == "older restore"))
    with ExitStack() as stack:
        store = site.store
        if kind == "through an agent":
            store = site.world.open(AgentStrategy([stack.enter_context(serve_agent(store)).address]))
        with running(site, 2, store) as disk:
            assert disk.settled() == {1, created}
        assert kept_files(site.store.read_consistent()) == {1: None, 2: (1, created), 3: None}
        site.store.release_cluster()
        with running(site, 2, store):
            assert disk.settled() == {1, created}
            site.store.release_files(2, [created])
            assert disk.settled() == {1}


@pytest.mark.long
def test_a_snapshot_of_etcd_is_restored_under_a_running_node(etcd_cluster_factory, tmp_path):
    etcd = etcd_cluster_factory(1)
    with restorable_rig(etcd_world(etcd, "c"), tmp_path) as site:
        etcd.snapshot(tmp_path / "etcd.db")
        move(site, 1, 1, 2)
        with running(site, 2) as disk:
            etcd.restore(tmp_path / "etcd.db")
            site.store.wait_for(lambda snapshot: snapshot.has_unaccepted_restore, TIMEOUT)
            assert disk.settled() == {1}
            site.store.accept_restore()
            wait_kept(site, 2, 1)
            assert disk.settled() == {1}


@pytest.mark.long
@pytest.mark.parametrize("is_report_refused", [False, True])
def test_space_is_freed_as_usual(site, is_report_refused, monkeypatch):
    backup(site)
    lost = create_group(site, 2)[1]
    restore(site)
    if is_report_refused:

        def refuse(*_):
            raise RecordTooLarge("the report is too large")

        monkeypatch.setattr(ReportFiles, "prepare", refuse)
    with running(site, 1) as disk:
        site.store.create_database("new", replicas=1)
        new = create_group(site, 0, "new")[1]
        assert disk.settled() == {1, 2, lost, new}
        site.store.drop_database("new")
        assert disk.settled() == {1, 2, lost}, "a shard that was created since, even while the cluster is held"
        site.store.release_cluster()
        disk.settled()
        site.store.drop_database("d")
        assert disk.settled() == {lost}, "shards that the restored metadata explained"


@pytest.mark.long
@pytest.mark.parametrize("is_running", [True, soak(False)])
def test_what_is_removed_during_the_hold_is_kept(site, is_running):
    """The services of an older agent do not know the hold."""
    backup(site)
    restore(site)
    with ExitStack() as stack:
        disk = stack.enter_context(running(site, 1))
        wait_kept(site, 1)
        if not is_running:
            stack.close()
        replicate(site, 1, 1, 2)
        site.store.remove_owner(1, 1)
        if is_running:
            wait_kept(site, 1, 1)
        site.store.release_cluster()
    with running(site, 1):
        assert disk.settled() == {1, 2}


@pytest.mark.long
def test_files_stay_kept_while_their_disk_is_away(site):
    created = lose_changes(site)
    site.nodes[2].points[10**9] = set()  # beyond the margin of ids
    with running(site, 2) as disk:
        wait_kept(site, 2, 1, created, 10**9)
        points, disk.points = disk.points, {}
        site.store.release_cluster()
        disk.settled()
        disk.points = points
        assert disk.settled() == {1, created, 10**9}


@pytest.mark.long
@pytest.mark.parametrize("through_agent", [soak(False), True])
def test_the_ids_of_files_are_skipped_after_a_second_restore_of_one_backup(site, through_agent):
    backup(site)
    restore(site, "--id-margin", "7")
    lost = create_group(site, 2)
    restore(site, "--id-margin", "7")
    site.nodes[3].points[2**63] = set()
    with ExitStack() as stack:
        store = site.store
        if through_agent:
            store = site.world.open(AgentStrategy([stack.enter_context(serve_agent(store)).address]))
        stack.enter_context(running(site, 3, store))
        wait_kept(site, 3, lost[3], 2**63)
    assert min(create_group(site, 3).values()) == lost[3] + ID_MARGIN + 1


@pytest.mark.long
def test_a_late_node_keeps_files_whose_ids_were_used_again(site):
    backup(site)
    restore(site, "--id-margin", "7")
    lost = create_group(site, 2)[2]
    restore(site, "--id-margin", "7")
    site.store.create_database("new", replicas=1, group_duration="1h")
    assert lost in create_group(site, 0, "new").values()
    site.store.drop_database("new")
    with running(site, 2) as disk:
        assert lost in disk.settled()


@pytest.mark.long
def test_a_release_applies_to_one_restore(site):
    created = lose_changes(site)
    with running(site, 2, grace=None):
        wait_kept(site, 2, 1, created)
    with pytest.raises(NotFound):
        site.store.release_files(2, [1, 2])
    site.store.release_files(2, [1])
    epoch = site.store.snapshot().cluster.epoch
    site.store.accept_restore()
    with running(site, 2) as disk:
        assert disk.settled() == {1, created}
    for command in (ReleaseCluster(epoch=epoch), ReleaseFiles(node_id=2, epoch=epoch, shard_ids=(1,))):
        with pytest.raises(Refused, match="restored in the meantime"):
            site.store.execute(command)


@pytest.mark.long
def test_a_restored_copy_does_not_replace_kept_files(site):
    site.store.begin_copy(1, 1, 2)
    created = lose_changes(site)
    with running(site, 2) as disk:
        site.store.wait_for(lambda snapshot: snapshot.shard(1).owner(2).status != "copying", TIMEOUT)
        assert disk.points[1] == {"first"}
        assert "would replace files" in site.store.snapshot().shard(1).owner(2).reason
        site.run("shard", "set-status", "1", "1", "failed", "--force", "--reason", "has no files", "--yes")
        site.run("shard", "set-status", "1", "2", "active", "--force", "--reason", "has the files", "--yes")
        wait_kept(site, 2, created)


@pytest.mark.long
@pytest.mark.parametrize("case", ["another cluster", "removed"])
def test_only_a_member_deletes(site, case):
    site.nodes[2].points[1] = set()
    store = site.store
    if case == "removed":
        site.run("node", "remove", "2", "--yes")
    else:
        site.world.rename(site.world.cluster + "-other")
        store = site.world.open()
        store.add_node("other:1")
    with running(site, 2, store) as disk:
        assert disk.settled() == {1}


def test_deleting_needs_the_fence(site):
    site.nodes[2].points[1] = set()
    key, fences = keys.liveness(2), [None]
    revision = site.world.commit(Put(key, encode_record(Liveness(node_id=2, instance=1, since=1)))).header.revision
    with running(site, 2, fence=lambda: fences[-1]) as disk:
        assert disk.settled() == {1}
        fences.append(Fence(key, revision - 1, "an earlier instance"))
        assert disk.settled() == {1}
        fences.append(Fence(key, revision, "this instance"))
        assert disk.settled() == set()
    assert kept_files(site.store.snapshot()) == {}
