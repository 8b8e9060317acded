"""Damage that meets something else: no other intact owner, a catch-up, a hand-over, a second lost file."""

import shutil
import sqlite3
import threading
from contextlib import closing
from dataclasses import replace

import pytest

from etcdmeta import errors
from etcdmeta.copies.verifying import DEFAULT_VERIFY_EVERY_SECONDS
from etcdmeta.reference.parquet import ParquetStorage
from etcdmeta.reference.storage import Storage
from tests.damage import faults, shard_faults
from tests.damage.checked_shards import VALUE_BYTES, CheckedShard, time_of
from tests.damage.reference_node import ReferenceNode, on_both_storages
from tests.damage.shard_faults import put_back_image, take_image
from tests.damage.simulated_disk import SimulatedDisk
from tests.rigs.waiting import TIMEOUT, wait_until
from tests.sizes import soak

pytestmark = pytest.mark.long

POINTS = 100
DAMAGED_POINT = 50


def make_shard(cluster, owners, storage=ParquetStorage, **options):
    """Returns the shard with its points, and then its owners. `DAMAGED_POINT` has a Parquet file to itself."""
    nodes = [ReferenceNode(cluster, storage, **options) for _ in range(owners)]
    shard = CheckedShard(cluster, "metrics")
    shard.write_parts(nodes[0], [0, DAMAGED_POINT, DAMAGED_POINT + 1, POINTS])
    return shard, *nodes


def wait_until_reported(shard, node):
    wait_until(lambda: shard.owners()[node.id].damage, shard.explain)


def test_it_is_not_ok_to_stop_the_only_intact_copy(cluster, monkeypatch):
    shard, victim, intact = make_shard(cluster, 2)
    may_heal, set_aside = threading.Event(), ParquetStorage.set_aside

    def set_aside_later(storage, shard_id):
        may_heal.wait(2 * TIMEOUT)
        set_aside(storage, shard_id)

    monkeypatch.setattr(ParquetStorage, "set_aside", set_aside_later)
    faults.cut_in_half(victim.file(shard))
    try:
        shard.check_reads()
        wait_until_reported(shard, victim)
        refusal = cluster.run(f"node ok-to-stop {intact.id}")
        assert (refusal.code != 0, "NOT ok" in refusal.text, "damaged" in refusal.text) == (True,) * 3, refusal.text
        assert "damaged" in cluster.run("shard status").text
        cluster.do(f"node ok-to-stop {victim.id}")
        shard.write(intact, range(POINTS, POINTS + 10))
    finally:
        may_heal.set()
    shard.wait_until_complete_on(victim, intact)
    cluster.do(f"node ok-to-stop {intact.id}")


# --- No other owner can help


@on_both_storages
def test_the_only_copy_refuses_only_reads_that_touch_the_damage(cluster, storage, rng):
    shard, node = make_shard(cluster, 1, storage)
    shard.change_value(node, DAMAGED_POINT, rng)
    damaged_files = take_image(node.path(shard))

    def check_reads():
        with pytest.raises(errors.ShardUnavailable, match="damaged"):
            shard.read(node)
        assert len(shard.read(node, time_of(0), time_of(DAMAGED_POINT))) == DAMAGED_POINT
        assert len(shard.read(node, time_of(DAMAGED_POINT + 1), time_of(POINTS))) == POINTS - DAMAGED_POINT - 1

    check_reads()
    wait_until_reported(shard, node)
    node.restart()
    check_reads()
    assert cluster.run(f"shard repair {shard.id}").code != 0, "a loss needs consent"
    assert take_image(node.path(shard)) == damaged_files
    for number in range(POINTS, POINTS + 10):  # enough files for a compaction
        shard.write(node, [number])
    assert len(shard.read(node, time_of(POINTS))) == 10


@pytest.mark.parametrize(
    ("file", "fault", "max_lost"),
    [
        ("parquet", "changed byte", 1),
        soak("parquet", "deleted", POINTS - DAMAGED_POINT - 1),
        soak("list", "deleted", 0),
        soak("list", "read errors", 0),
        soak("journal", "deleted", 0),
        soak("journal", "read errors", 0),
        soak("sqlite", "changed byte", 1),
        ("sqlite", "block of zeros", faults.BLOCK_BYTES // VALUE_BYTES),
        soak("sqlite", "cut in half", POINTS * 2 // 3),
    ],
)
def test_a_repair_of_the_only_copy_keeps_all_that_is_readable(cluster, rng, file, fault, max_lost):
    shard, node = make_shard(cluster, 1, Storage if file == "sqlite" else ParquetStorage)
    if fault == "changed byte":
        shard.change_value(node, DAMAGED_POINT, rng)
    elif file in ("list", "journal"):
        shard.write(node, [POINTS])  # The journal begins with a shard's second write.
        shard_faults.inflict(file, fault, node.path(shard), rng, older=None)
    else:
        faults.inflict(fault, node.file(shard), rng)
    with pytest.raises(errors.ShardUnavailable):
        shard.read(node)
    wait_until_reported(shard, node)
    assert f"etcdmeta shard repair {shard.id}" in shard.explain()

    cluster.do(f"shard repair {shard.id} --yes")
    shard.wait_until_served_by(node)
    shard.check_reads(may_be_incomplete=True)
    assert shard.count_lacking(shard.read(node)) <= max_lost
    assert cluster.store.read_consistent().shard(shard.id).data_losses


@on_both_storages
def test_a_damaged_copy_waits_for_the_intact_owner_that_is_down(cluster, storage, rng):
    shard, victim, intact = make_shard(cluster, 2, storage)
    intact.stop()
    shard.change_value(victim, DAMAGED_POINT, rng)
    with pytest.raises(errors.ShardUnavailable):
        shard.read(victim)
    wait_until_reported(shard, victim)
    assert len(shard.read(victim, time_of(0), time_of(DAMAGED_POINT))) == DAMAGED_POINT
    with pytest.raises(errors.NotAcknowledged):  # it would take the intact owner out
        shard.write(victim, [POINTS], timeout=1)
    cluster.run(f"shard repair {shard.id} --yes")
    assert not shard.owners()[victim.id].damage_accepted

    intact.start()
    shard.write(intact, [POINTS])
    shard.wait_until_complete_on(victim, intact)
    assert not cluster.store.read_consistent().shard(shard.id).data_losses


@on_both_storages
def test_a_deleted_file_is_noticed_although_older_files_were_set_aside(cluster, storage, rng, monkeypatch):
    shard, victim, intact = make_shard(cluster, 2, storage, times=replace(cluster.times, file_search=0.1))
    shard.change_value(victim, DAMAGED_POINT, rng)
    SimulatedDisk(monkeypatch, victim, used_part=0.1)
    shard.read(victim)
    shard.wait_until_complete_on(victim, intact)
    assert list(victim.folder.glob(f"shards/{shard.id}.damaged/*"))

    # Nothing reads or writes the shard, and without the intact owner the report stays.
    intact.stop()
    victim.file(shard).unlink()
    wait_until_reported(shard, victim)

    intact.start()
    shard.wait_until_complete_on(victim, intact)


@on_both_storages
def test_damage_that_the_catch_up_of_the_other_owner_finds(cluster, storage, rng):
    """Each owner has points that the other lacks, and a repair brings them together."""
    shard, victim, behind = make_shard(cluster, 2, storage)
    behind.stop()
    shard.write(victim, range(POINTS, POINTS + 10))
    shard.change_value(victim, POINTS - 1, rng)  # a catch-up reads only the rows near those that it lacks
    behind.start()
    wait_until_reported(shard, victim)
    shard.check_disks(damaged=victim)
    for node in (victim, behind):
        with pytest.raises(errors.ShardUnavailable):
            shard.read(node)
        assert len(shard.read(node, time_of(POINTS))) == 10
    assert f"etcdmeta shard repair {shard.id}" in shard.explain()

    cluster.do(f"shard repair {shard.id} --yes")
    shard.check_reads()
    shard.wait_until_complete_on(victim, behind)


def test_a_repair_does_not_call_points_lost_that_an_owner_which_is_down_still_has(cluster, rng):
    shard, victim, behind = make_shard(cluster, 2)
    behind.stop()
    shard.write(victim, [POINTS])
    shard.change_value(victim, DAMAGED_POINT, rng)
    with pytest.raises(errors.ShardUnavailable):
        shard.read(victim)
    wait_until_reported(shard, victim)

    repair = cluster.run(f"shard repair {shard.id} --yes")
    assert repair.code == 8
    assert f"node {behind.id} is down" in repair.text
    assert "reads can lack points" in repair.text
    assert "are lost" not in repair.text

    behind.start()
    shard.wait_until_served_by(victim, behind)
    cluster.do(f"shard verify {shard.id}")
    shard.check_reads()


@pytest.mark.parametrize(
    ("storage", "column"), [soak(ParquetStorage, "value"), soak(Storage, "value"), (Storage, "checksum")]
)
def test_a_former_owner_keeps_its_files_for_a_changed_checksum_or_value(cluster, rng, storage, column):
    shard, victim, former = make_shard(cluster, 2, storage)
    if column == "value":
        shard.change_value(victim, DAMAGED_POINT, rng)
    else:
        with closing(sqlite3.connect(victim.file(shard), TIMEOUT)) as connection, connection:
            connection.execute("UPDATE points SET checksum = checksum + 1 WHERE time = ?", [time_of(DAMAGED_POINT)])
    cluster.store.alter_policy(shard.database, "autogen", replicas=1)
    cluster.store.remove_owner(shard.id, former.id)
    wait_until(lambda: shard.owners()[victim.id].damage or not former.has_files(shard), shard.explain)
    assert former.stored(shard) == shard.acknowledged, "the last valid instance of a point was deleted"

    cluster.do(f"shard repair {shard.id} --yes")
    shard.check_reads()
    shard.wait_until_deleted_on(former)
    shard.wait_until_complete_on(victim)


# --- Faults without a trace in the shard's file


@on_both_storages
def test_a_verification_heals_an_older_version_of_a_file(cluster, storage):
    shard, victim, intact = make_shard(cluster, 2, storage)
    older = take_image(victim.path(shard))
    shard.write(intact, range(POINTS - 10, POINTS + 10))
    put_back_image(victim.path(shard), older)
    assert f"n{victim.id} lacked 20 rows" in cluster.do("shard verify")
    shard.check_reads()
    assert victim.stored(shard) == shard.acknowledged


@pytest.mark.soak
def test_an_image_of_the_disk_from_before_the_last_start_never_answers(cluster, tmp_path):
    shard, victim, intact = make_shard(cluster, 2)
    victim.stop()
    shutil.copytree(victim.folder, tmp_path / "image")
    victim.start()
    shard.write(intact, range(POINTS - 10, POINTS + 10))
    victim.stop()
    shutil.rmtree(victim.folder)
    (tmp_path / "image").rename(victim.folder)
    victim.start()
    shard.check_reads()
    shard.wait_until_complete_on(victim, intact)


@on_both_storages
def test_an_image_of_the_disk_from_after_the_last_start_heals_by_itself(cluster, storage):
    """Nothing on the node shows this fault. The verification of the newest shards after a start finds it."""
    shard, victim, intact = make_shard(cluster, 2, storage, verify_every=DEFAULT_VERIFY_EVERY_SECONDS)
    older = take_image(victim.path(shard))
    shard.write(intact, range(POINTS - 10, POINTS + 10))
    victim.stop()
    put_back_image(victim.path(shard), older)
    victim.start(verify_every=DEFAULT_VERIFY_EVERY_SECONDS)
    shard.wait_until_complete_on(victim, intact)


# --- Both files with the identity


def test_a_node_without_any_identity_does_not_join_as_a_new_one(cluster):
    shard, victim, intact = make_shard(cluster, 2)
    victim.stop()
    backup = victim.identity_file.read_bytes()
    shutil.rmtree(victim.identity_file.parent)
    refusal = victim.fail_to_start()
    assert (refusal.code != 0, "restore the file from a backup" in refusal.text) == (True, True), refusal.text
    assert len(cluster.store.read_consistent().nodes()) == 2

    victim.identity_file.touch(0o600)
    victim.identity_file.write_bytes(backup)
    victim.start()
    shard.wait_until_complete_on(victim, intact)
