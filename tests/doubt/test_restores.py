"""The doubt after a restore of etcd, on bare gates. Unless a test says otherwise, only the nodes' disks remember."""

import shutil
from contextlib import ExitStack
from unittest.mock import patch

import pytest

from etcdmeta import admin
from etcdmeta.backup.restore import restore_backup
from etcdmeta.commands.damage import AcceptDamage, ReportDamage
from etcdmeta.commands.doubts import ReportDoubts
from etcdmeta.commands.leftovers import MarkShardDropped
from etcdmeta.commands.replication import MarkMissedWrites, SetGateUse
from etcdmeta.errors import ShardUnavailable
from etcdmeta.model.doubts import list_awaited_nodes
from etcdmeta.model.durations import DAY
from etcdmeta.model.files_after_restore_record import FileReport
from etcdmeta.model.restore_doubts import FILES_GONE, is_merging
from etcdmeta.model.times import MAX_TIME, MIN_TIME
from etcdmeta.records import keys
from etcdmeta.records.codec import encode_record
from etcdmeta.records.transaction import DeleteRange
from etcdmeta.replication.gate import find_gate_doubts
from etcdmeta.replication.reads import ShardFinder
from etcdmeta.replication.router import Router
from etcdmeta.replication.shard_notes import ShardNotes
from tests.doubt.cluster import Cluster
from tests.replication.database import Point
from tests.rigs.waiting import TIMEOUT, wait_until
from tests.store.worlds import etcd_world

BOTH = {"first", "second"}


class RestoredCluster(Cluster):
    def back_up(self):
        self.store.read_consistent()
        return admin.backup(self.store, self.folder / "backup", overwrite=True)

    def stop(self, *node_ids):
        for node_id in node_ids:
            self.store.read_consistent()
            self.nodes[node_id].stop()
            self.nodes[node_id].gate.close()
            self.set_down(node_id)

    def restore(self, backup, *started, **options):
        """All nodes stop before. These start afterwards, with a store that has seen nothing."""
        self.stop(*(node_id for node_id in self.nodes if self.store.read_consistent().is_live(node_id)))
        self.store.close()
        prefix = self.world.keyspace.prefix
        self.world.commit(DeleteRange(prefix, keys.prefix_end(prefix)))
        self.store = self.world.open(timeout=TIMEOUT)
        restore_backup(self.store.strategy, self.world.keyspace, backup, source="b", actor="a", now=1, **options)
        self.store.wait_for(lambda now: now.cluster is not None)
        self.exports.clear()
        for node in self.nodes.values():
            node.store = self.store
        self.start_reporting(*started)

    def start_reporting(self, *node_ids):
        for node_id in node_ids:
            self.start_node(node_id)
            self.store.wait_for(lambda now, i=node_id: now.file_report(i))

    def mark(self, node_id, stored_on):
        """The node stops, and misses the point "second"."""
        self.stop(node_id)
        attempt = self.store.read_consistent().shard(self.shard).owner(node_id).attempt
        self.store.execute(MarkMissedWrites(node_id=node_id, marks=((self.shard, attempt, stored_on),), reason="down"))
        self.write("second")

    def move_shard(self, source, target):
        """The target gets the point "second" afterwards."""
        self.store.begin_copy(self.shard, source, target)
        self.wait_status(target, "active", self.shard)
        self.store.remove_owner(self.shard, source)
        self.write("second")

    def free_files(self, *node_ids):
        for node_id in node_ids:
            self.stop(node_id)
            self.start_node(node_id, grace=0, look_every=0.01)
            wait_until(lambda i=node_id: self.shard not in self.nodes[i].points, lambda: "it has its files")

    def remove_node(self, node_id):
        admin.remove(self.store, node_id)

    def find_shards(self, start=MIN_TIME, end=MAX_TIME, database="d"):
        reads = ShardFinder(None).find(self.store.read_consistent(), database, "", start, end)
        return [read.shard.id for read in reads]

    def wait_for_damage(self, node_id):
        self.store.wait_for(lambda now: now.shard(self.shard).owner(node_id).damage == FILES_GONE)
        with pytest.raises(ShardUnavailable, match="damaged"):
            self.read(node_id)

    def wait_until_merged(self):
        self.store.wait_for(lambda now: not is_merging(now, now.shard(self.shard)))


@pytest.fixture
def make(etcd_cluster, etcd_prefix, tmp_path):
    with ExitStack() as stack:
        yield lambda nodes: stack.enter_context(RestoredCluster(etcd_world(etcd_cluster, etcd_prefix), tmp_path, nodes))


@pytest.fixture
def moved(make):
    """After the backup, the shard has moved from node 1 to node 2."""
    cluster = make(1)
    cluster.add_node()
    cluster.backup = cluster.back_up()
    cluster.move_shard(1, 2)
    return cluster


def test_an_owner_whose_mark_was_lost_answers_only_after_its_pull(make):
    cluster = make(2)
    backup = cluster.back_up()
    cluster.mark(1, stored_on=2)

    cluster.restore(backup, 1)

    assert cluster.read(1) is None
    with pytest.raises(ShardUnavailable, match="until the files of n2 are reported"):
        cluster.find_shards(0, 1)
    cluster.start_reporting(2)
    assert cluster.first_answer(1) == BOTH
    assert cluster.find_shards() == [cluster.shard]


def test_a_mark_is_noted_before_the_write_that_has_caused_it_is_acknowledged(make):
    cluster = make(2)
    backup = cluster.back_up()
    cluster.stop(1)
    cluster.nodes[1].error = ConnectionRefusedError()
    router = Router(cluster.store, lambda to, points: cluster.nodes[to.node_id].receive(to.ticket, {"second"}))

    with patch("etcdmeta.replication.noting.Noting.follow"), router:  # The node is killed before its job runs.
        router.write("d", "", [Point(cluster.store.latest().group_of_shard(cluster.shard).start, "m")])
        cluster.stop(2)
    cluster.restore(backup, 1, 2)

    assert cluster.first_answer(1) == BOTH


def test_an_owner_that_has_freed_its_files_gets_them_back(moved):
    moved.free_files(1)
    moved.restore(moved.backup, 2)
    moved.stop(2)
    moved.start_reporting(1)

    assert moved.read(1) is None
    moved.start_node(2)
    assert moved.first_answer(1) == BOTH
    assert admin.merge(moved.store, timeout=TIMEOUT).done == 1


def test_a_restore_that_has_lost_nothing_puts_nothing_in_doubt(moved):
    moved.store.create_database("dropped", replicas=2, group_duration="1h")
    (dropped,) = moved.store.create_shard_group("dropped", "", 0).shards
    moved.write("first", dropped.id)
    moved.store.drop_database("dropped")
    moved.store.create_database("dropped")

    moved.restore(moved.back_up(), 1, 2)

    assert moved.read(2) == BOTH
    assert moved.find_shards(database="dropped") == []
    assert moved.store.read_consistent().shard(moved.shard).restore_doubt is None
    assert not moved.exports


def test_a_shard_whose_files_were_deleted_for_good_is_damaged(make):
    cluster = make(2)
    backup = cluster.back_up()
    cluster.store.drop_database("d")
    cluster.free_files(1, 2)

    cluster.restore(backup, 1, 2)

    cluster.wait_for_damage(1)
    cluster.wait_for_damage(2)


def test_a_read_of_an_unlisted_shard_fails_until_its_files_are_released(make):
    cluster = make(1)
    backup = cluster.back_up()
    (lost,) = cluster.store.create_shard_group("d", "", 0).shards
    cluster.write("second", lost.id)
    cluster.store.drop_database("d")

    cluster.restore(backup, 1)

    assert cluster.find_shards(1000 * DAY, MAX_TIME) == [cluster.shard]
    with pytest.raises(ShardUnavailable, match=f"node 1 has files of shard {lost.id}"):
        cluster.find_shards(0, 1)
    admin.prepare_file_release(cluster.store).run()
    assert cluster.find_shards() == [cluster.shard]


@pytest.mark.long
def test_a_database_that_was_created_again_under_its_name_lacks_the_unlisted_points(make):
    cluster = make(1)
    backup = cluster.back_up()
    cluster.store.create_database("new")
    cluster.write("second", cluster.store.create_shard_group("new", "", 0).shards[0].id)

    cluster.restore(backup, 1)
    cluster.store.create_database("new")

    assert cluster.find_shards() == [cluster.shard]
    with pytest.raises(ShardUnavailable, match="the restored metadata lacks"):
        cluster.find_shards(database="new")


@pytest.mark.long
def test_a_node_that_has_joined_after_the_backup_is_awaited(make):
    cluster = make(1)
    backup = cluster.back_up()
    cluster.add_node()
    cluster.move_shard(1, 2)

    cluster.restore(backup, 1)

    assert list_awaited_nodes(cluster.store.read_consistent()) == [2]
    assert cluster.read(1) is None
    cluster.start_reporting(2)
    assert cluster.first_answer(1) == BOTH


@pytest.mark.long
def test_the_removal_of_the_complete_node_is_recorded_as_a_loss(moved):
    moved.restore(moved.backup, 1)

    moved.remove_node(2)

    assert moved.first_answer(1) == {"first"}
    assert "without the files of n2" in moved.store.latest().shard(moved.shard).data_losses[0].cause


@pytest.mark.long
def test_a_shard_is_not_empty_and_ok_after_the_removal_of_the_node_with_its_files(moved):
    moved.free_files(1)
    moved.restore(moved.backup, 1)

    moved.remove_node(2)

    moved.wait_for_damage(1)
    moved.store.execute(AcceptDamage(shard_id=moved.shard, node_id=1))
    moved.store.wait_for(lambda now: not now.shard(moved.shard).owner(1).damage)
    wait_until(lambda: not moved.nodes[1].gate.damaged_shards(), lambda: "it is damaged")
    assert moved.first_answer(1) == set()


@pytest.mark.long
def test_an_older_copy_does_not_stand_in_for_one_that_was_deleted(make):
    cluster = make(2)
    backup = cluster.back_up()
    cluster.mark(1, stored_on=2)
    cluster.store.drop_database("d")
    cluster.free_files(2)

    cluster.restore(backup, 1, 2)

    cluster.wait_for_damage(1)


@pytest.mark.long
def test_a_node_knows_of_deleted_files_after_it_has_forgotten_their_note(make):
    cluster = make(1)
    cluster.write("other", cluster.store.create_shard_group("d", "", 0).shards[0].id)
    backup = cluster.back_up()
    cluster.store.drop_database("d")
    cluster.free_files(1)
    cluster.nodes[1].wait_for()
    cluster.stop(1)
    notes_file = cluster.folder / "disk-1" / "gate.shards"
    with patch.multiple("etcdmeta.replication.shard_notes", MAX_PAST_NOTES=1, _SPARE_LINES=0):
        notes = ShardNotes(notes_file)
        notes.set_members([])
        notes.save()
    assert ShardNotes(notes_file).find(cluster.shard) is None

    cluster.restore(backup, 1)

    cluster.wait_for_damage(1)


@pytest.mark.long
def test_the_same_backup_can_be_restored_again_before_the_pulls(moved):
    moved.free_files(1)
    moved.restore(moved.backup, 2)
    moved.stop(2)
    moved.start_reporting(1)

    moved.restore(moved.backup, 1)

    assert moved.read(1) is None
    moved.start_reporting(2)
    assert moved.first_answer(1) == BOTH


@pytest.mark.long
@pytest.mark.parametrize("has_merged", [False, True])
def test_a_restore_is_taken_back_with_the_points_that_were_written_since(moved, has_merged):
    newest = moved.back_up()
    moved.restore(moved.backup, 1, *[2] * has_merged)
    if has_merged:
        moved.wait_until_merged()
    moved.write("third")

    moved.restore(newest, 1, 2)

    assert moved.first_answer(2) == BOTH | {"third"}


@pytest.mark.long
def test_a_node_that_has_missed_the_end_of_the_pulls_begins_no_further_ones(moved):
    moved.restore(moved.backup, 2)
    with patch("etcdmeta.replication.noting.Noting.follow"):
        moved.start_reporting(1)
        moved.wait_until_merged()
        moved.stop(1, 2)

    moved.restore(moved.back_up(), 1, 2)

    assert moved.read(1) == BOTH
    assert not moved.exports


@pytest.mark.long
def test_a_read_only_backup_can_be_read_after_the_pulls(make):
    cluster = make(2)
    cluster.store.set_read_only(True)
    backup = cluster.back_up()
    cluster.store.set_read_only(False)
    cluster.mark(1, stored_on=2)

    cluster.restore(backup, 1, 2)

    assert cluster.first_answer(1) == BOTH


@pytest.mark.long
def test_files_without_a_note_are_pulled(moved):
    moved.stop(1, 2)
    for node_id in (1, 2):
        (moved.folder / f"disk-{node_id}" / "gate.shards").unlink()

    moved.restore(moved.backup, 1, 2)

    assert moved.first_answer(1) == BOTH


@pytest.mark.long
@pytest.mark.parametrize("is_merged", [False, True])
def test_an_upgrade_doubts_only_the_kept_files_that_the_previous_release_has_not_merged(moved, is_merged):
    moved.restore(moved.backup)
    moved.store.release_cluster()
    shards = (moved.shard,)
    merged = {"merged_shards": shards, "merged_sources": (2,)} if is_merged else {}
    for node_id, fields in ((1, merged), (2, {"kept": shards})):
        (moved.folder / f"disk-{node_id}" / "gate.shards").unlink()
        report = FileReport(node_id=node_id, epoch=moved.store.latest().position.epoch, shards=shards, is_final=True)
        moved.world.put_record(keys.file_report(node_id), encode_record(report.model_copy(update=fields)))
    moved.store.read_consistent()

    moved.start_node(2)

    moved.store.wait_for(lambda now: now.file_report(2).is_checked)
    assert (moved.store.latest().shard(moved.shard).restore_doubt is None) == is_merged


@pytest.mark.long
def test_a_note_is_settled_when_the_last_holder_is_removed(moved):
    def is_unsettled():
        return ShardNotes(moved.folder / "disk-2" / "gate.shards").find(moved.shard).is_unsettled

    backup = moved.back_up()
    moved.stop(1, 2)
    (moved.folder / "disk-1" / "gate.shards").unlink()
    moved.restore(backup, 1)
    moved.stop(1)
    moved.start_reporting(2)
    wait_until(is_unsettled)

    moved.remove_node(1)

    wait_until(lambda: not is_unsettled())


@pytest.mark.long
def test_a_move_awaits_no_node(moved):
    moved.restore(moved.back_up(), 2, is_move=True)

    assert moved.read(2) == BOTH
    assert moved.find_shards() == [moved.shard]


@pytest.mark.long
def test_a_node_that_returns_with_an_empty_disk_makes_no_owner_complete(moved):
    moved.restore(moved.backup, 1)
    shutil.rmtree(moved.folder / "disk-2")
    (moved.folder / "disk-2").mkdir()
    moved.nodes[2].points = {}

    moved.start_reporting(2)

    moved.wait_for_damage(1)


@pytest.mark.long
def test_a_shard_that_has_moved_while_it_was_empty_is_not_damaged(make):
    cluster = make(1)
    cluster.shard = cluster.store.create_shard_group("d", "", 0).shards[0].id
    cluster.add_node()
    backup = cluster.back_up()
    cluster.stop(1, 2)
    cluster.move(cluster.shard)
    for node_id in (1, 2):
        cluster.start_node(node_id)
    cluster.restore(backup, 2)
    cluster.start_reporting(1)
    cluster.write("new")

    assert cluster.first_answer(1) == {"new"}


@pytest.mark.long
def test_the_pulls_after_a_loss_that_the_restore_has_lost_are_made(moved):
    backup = moved.back_up()
    moved.stop(1)
    moved.nodes[2].gate.report_damage(moved.shard, "a row is missing")
    moved.nodes[2].points[moved.shard] = {"second"}
    moved.store.wait_for(lambda now: now.shard(moved.shard).owner(2).damage)
    moved.store.execute(AcceptDamage(shard_id=moved.shard, node_id=2))
    moved.store.wait_for(lambda now: not now.shard(moved.shard).owner(2).damage)

    moved.restore(backup, 1, 2)

    assert moved.first_answer(2) == BOTH


@pytest.mark.long
def test_a_record_that_cannot_be_decoded_stops_neither_notes_nor_reports(make):
    cluster = make(2)
    cluster.world.put_record(keys.user(77), b"\xff\xff\xff")
    backup = cluster.back_up()
    cluster.mark(1, stored_on=2)

    cluster.restore(backup, 1, 2)

    assert cluster.first_answer(1) == BOTH


@pytest.mark.long
def test_a_newer_node_is_awaited_although_the_backup_has_another_at_its_address(make):
    cluster = make(1)
    cluster.add_node()
    backup = cluster.back_up()
    cluster.stop(2)
    cluster.remove_node(2)
    joined = cluster.store.join_node("n2:1", bytes(32))
    cluster.store.execute_all([SetGateUse(node_id=joined.id, uses_gate=True), ReportDoubts(node_id=joined.id)])
    cluster.restore(backup, 1)

    cluster.remove_node(2)

    assert list_awaited_nodes(cluster.store.read_consistent()) == [joined.id]
    assert cluster.store.join_node("n2:1", bytes(32)).id == joined.id


@pytest.mark.long
def test_damage_that_has_healed_since_the_backup_keeps_no_point_away(make):
    cluster = make(2)
    cluster.stop(2)
    cluster.store.execute(ReportDamage(shard_id=cluster.shard, node_id=2, reason="a row was changed"))
    backup = cluster.back_up()
    cluster.start_node(2)
    cluster.wait_status(2, "active", cluster.shard)
    cluster.mark(1, stored_on=2)

    cluster.restore(backup, 1, 2)

    assert cluster.first_answer(1) == BOTH


@pytest.mark.long
def test_a_drop_of_the_shard_does_not_hide_an_earlier_mark(make):
    cluster = make(2)
    backup = cluster.back_up()
    cluster.mark(1, stored_on=2)
    cluster.stop(2)
    cluster.store.fail_owner(cluster.shard, 2, "dropped", force=True)
    for node_id in (1, 2):
        cluster.store.cancel_copy(cluster.shard, node_id)
    cluster.store.execute(MarkShardDropped(shard_id=cluster.shard))
    cluster.start_node(2)
    cluster.free_files(2)

    cluster.restore(backup, 1, 2)

    cluster.wait_for_damage(1)


@pytest.mark.long
def test_released_files_stop_no_read_after_the_next_recovery(make):
    cluster = make(1)
    backup = cluster.back_up()
    cluster.write("second", cluster.store.create_shard_group("d", "", 0).shards[0].id)
    cluster.restore(backup, 1)
    wait_until(lambda: not find_gate_doubts(cluster.nodes[1].gate).noting.has_open_work, lambda: "it notes nothing")
    admin.prepare_file_release(cluster.store).run()
    cluster.stop(1)

    cluster.restore(cluster.back_up(), 1)

    assert cluster.find_shards() == [cluster.shard]


@pytest.mark.long
@pytest.mark.parametrize("has_run_since", [False, True])
def test_a_damaged_note_puts_the_files_in_doubt_until_the_node_has_noted_them_again(make, has_run_since):
    cluster = make(2)
    backup = cluster.back_up()
    cluster.mark(1, stored_on=2)
    cluster.stop(2)
    notes_file = cluster.folder / "disk-2" / "gate.shards"
    notes_file.write_bytes(notes_file.read_bytes().replace(b"failed", b"fXiled"))
    if has_run_since:
        cluster.start_node(2)
        cluster.stop(2)
        backup = cluster.back_up()

    cluster.restore(backup, 1, 2)

    assert (cluster.store.read_consistent().shard(cluster.shard).restore_doubt is None) == has_run_since
    cluster.wait_status(1, "active", cluster.shard)
    assert cluster.first_answer(1) == BOTH
