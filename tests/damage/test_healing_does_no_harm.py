"""Healing spreads no foreign row, discards nothing that is still needed, and fills no disk."""

import asyncio
import shutil
import sqlite3
import threading
import time
from contextlib import closing, suppress

import pytest

from etcdmeta import admin, errors, new_operation_id
from etcdmeta.admin.shards import merge_after_damage
from etcdmeta.commands.damage import AcceptDamage, ReportDamage
from etcdmeta.copies.catching_up import CatchingUp
from etcdmeta.node import DataPoint, ShardStorage
from etcdmeta.node.repair.sharing import RowSharing
from etcdmeta.node.repair.transfer import RowTransfer
from etcdmeta.records import keys
from etcdmeta.records.transaction import Put, Transaction
from etcdmeta.reference.parquet import ParquetStorage
from etcdmeta.reference.storage import Storage
from etcdmeta.replication.tickets import PULL_ANY_TOKEN
from etcdmeta.store.ledger import encode_void
from etcdmeta.store.operations import Operation
from tests.damage import faults
from tests.damage.checked_shards import VALUE_BYTES, CheckedShard, time_of
from tests.damage.reference_node import ReferenceNode, on_both_storages
from tests.damage.shard_faults import delete_shard, put_back_image, take_image
from tests.damage.simulated_disk import SimulatedDisk
from tests.rigs.waiting import TIMEOUT, wait_until
from tests.sizes import soak

pytestmark = pytest.mark.long

POINTS = 300
PARTS = 4
"""A Parquet shard has so many files."""
MANY_POINTS = {Storage: 4000, ParquetStorage: 2000}
"""With fewer, the journal or the file of one write would be a large part of a simulated disk."""
LEAF = 0x0A
"""The first byte of a block of SQLite that has only rows."""


def make_shard(cluster, owners, storage=ParquetStorage, points=POINTS):
    """Returns the shard with its points, and then its owners."""
    nodes = [ReferenceNode(cluster, storage) for _ in range(owners)]
    shard = CheckedShard(cluster, "metrics")
    shard.write_parts(nodes[0], range(0, points + 1, points // PARTS))
    return shard, *nodes


def change_file(path, statement):
    with closing(sqlite3.connect(path, TIMEOUT)) as connection, connection:
        connection.execute(statement)


def remove_checksums(path):
    """This gives the file of release 0.2.0."""
    for column in ("checksum", "time_check"):
        change_file(path, f"ALTER TABLE points DROP COLUMN {column}")
    change_file(path, "VACUUM")


def find_block(content, number):
    """The offset of the leaf that has this point, or else one of the next."""
    for later in range(number, number + 3):
        at = content.find(f".point {later} of write".encode())
        offset = at - at % faults.BLOCK_BYTES
        if content[offset] == LEAF:
            return offset
    raise AssertionError(f"no leaf has point {number}")


def replace_block(path, number, block):
    with path.open("r+b") as file:
        file.seek(find_block(file.read(), number))
        file.write(block)


def try_to_read(shard, node, *time_range):
    """A read makes the node notice its damage. It has no rows if it is refused."""
    with suppress(errors.ShardUnavailable):
        return shard.read(node, *time_range)
    return {}


def list_set_aside(node):
    return list(node.folder.glob("shards/[0-9]*.damaged/*"))


def test_a_copy_that_has_lost_its_list_is_not_discarded_if_the_other_one_lacks_rows(cluster):
    shard, victim, other = make_shard(cluster, 2)
    own_folder, other_folder = (node.database.storage.shard_path(shard.id) for node in (victim, other))
    older = take_image(other_folder)
    shard.write(victim, range(POINTS, POINTS + 5))
    put_back_image(other_folder, older)
    (own_folder / "files.list").unlink()
    try_to_read(shard, victim)
    wait_until(lambda: list_set_aside(victim), shard.explain)
    shard.wait_until_served_by(victim, other)
    assert len(shard.read(victim)) == POINTS + 5


# --- A block of another shard


def take_block_of_dropped_database(cluster, node, number, *, is_of_older_release=False):
    """It has the same times as the block with this point in the shard, and another series."""
    other = CheckedShard(cluster, "dropped")
    values = {n: f"point {n} of write 0".center(VALUE_BYTES, ".") for n in range(POINTS)}
    node.database.write("dropped", [DataPoint(time_of(n), "mem", {"host": "a"}, {"used": values[n]}) for n in values])
    if is_of_older_release:
        change_file(node.file(other), "UPDATE points SET time_check = time % 65521")
    content = node.file(other).read_bytes()
    cluster.store.drop_database("dropped")
    return content[find_block(content, number) :][: faults.BLOCK_BYTES]


@pytest.mark.parametrize(("taken_at", "is_of_older_release"), [(100, False), soak(200, True), soak(20, True)])
def test_a_block_of_another_shard_is_neither_served_nor_sent(cluster, taken_at, is_of_older_release):
    shard, victim, intact = make_shard(cluster, 2, Storage)
    block = take_block_of_dropped_database(cluster, victim, taken_at, is_of_older_release=is_of_older_release)
    replace_block(victim.file(shard), 100, block)

    cluster.run(f"shard verify {shard.id}")
    shard.check_disks(damaged=victim)
    shard.check_reads()
    shard.wait_until_complete_on(victim, intact)
    cluster.do(f"shard verify {shard.id}")
    shard.check_disks()


def test_a_verification_sends_no_foreign_row_that_it_has_read_before_the_copy_was_discarded(cluster, monkeypatch):
    def is_discarded():
        return list_set_aside(victim) and not any(victim.folder.glob("shards/gate.damaged/*"))

    async def repair_after_healing(sharing):
        if [owner.node_id for owner in sharing._job.send_to] == [intact.id]:
            await asyncio.to_thread(wait_until, is_discarded, shard.explain)
            try:
                await repair(sharing)
            finally:
                monkeypatch.setattr(CatchingUp, "find_next", find_next)  # The command waits for the healing.
        else:
            await repair(sharing)

    shard, victim, intact = make_shard(cluster, 2, Storage)
    block = take_block_of_dropped_database(cluster, victim, 200, is_of_older_release=True)
    replace_block(victim.file(shard), 100, block)
    repair, find_next = RowSharing._repair_waiting_pages, CatchingUp.find_next
    monkeypatch.setattr(RowSharing, "_repair_waiting_pages", repair_after_healing)
    monkeypatch.setattr(CatchingUp, "find_next", lambda _: None)  # a copy would cancel the verification

    cluster.run(f"shard verify {shard.id}")
    assert intact.stored(shard) == shard.acknowledged


@pytest.mark.parametrize("taken_at", [100, soak(200)])
def test_the_repair_of_the_only_copy_leaves_out_a_block_of_another_shard(cluster, taken_at):
    shard, node = make_shard(cluster, 1, Storage)
    replace_block(node.file(shard), 100, take_block_of_dropped_database(cluster, node, taken_at))
    with pytest.raises(errors.ShardUnavailable, match="damaged"):
        shard.read(node, time_of(100), time_of(110))
    wait_until(lambda: shard.owners()[node.id].damage, shard.explain)

    cluster.do(f"shard repair {shard.id} --yes")
    shard.check_reads(may_be_incomplete=True)
    assert shard.count_lacking(shard.read(node)) <= faults.BLOCK_BYTES // VALUE_BYTES


@pytest.mark.parametrize("owners", [1, soak(2)])
def test_a_parquet_file_of_another_shard_is_neither_served_nor_salvaged(cluster, owners):
    """One instance replaces the content of a file. Another keeps its name, which matches its checksum."""
    shard, victim, *others = make_shard(cluster, owners)
    foreign = CheckedShard(cluster, "foreign")
    foreign.write(victim, range(2 * POINTS))
    shutil.copyfile(victim.file(foreign), victim.file(shard))
    shutil.copy(victim.file(foreign), victim.path(shard))

    assert try_to_read(shard, victim) == (shard.acknowledged if others else {})
    if others:
        shard.wait_until_complete_on(victim, *others)
    else:
        wait_until(lambda: shard.owners()[victim.id].damage, shard.explain)
        cluster.do(f"shard repair {shard.id} --yes")
        shard.check_reads(may_be_incomplete=True)
        assert shard.count_lacking(shard.read(victim)) == POINTS // PARTS


def record_void_attempt(store, command):
    """A request that gets lost on its way to etcd leaves such an entry, which has no result."""
    operation = Operation(new_operation_id(), command, "node", time.time_ns())
    put = Put(store.keyspace.absolute(keys.ledger(operation.id)), encode_void(operation))
    store.strategy.transact(Transaction((), (put,)), deadline=store.internal.deadline(None))


def test_a_verification_names_a_copy_that_has_healed_meanwhile(cluster, rng):
    shard, victim, intact = make_shard(cluster, 2)
    shard.change_value(victim, 50, rng)

    def wait_until_healed(_progress):
        """The first call comes after the requests, so the command sees nothing until the copy serves again."""
        shard.wait_until_complete_on(victim, intact)
        record_void_attempt(cluster.store, ReportDamage(shard_id=shard.id, node_id=victim.id, reason="a bad row"))

    result = admin.verify_shards(cluster.store, report=wait_until_healed)
    assert result.describe() == "verified 1 of 1 shard; 1 had a damaged copy"
    assert f"n{victim.id} had a damaged copy of shard {shard.id}" in " ".join(result.warnings)


# --- Rows without a checksum


@pytest.mark.parametrize("other_lacks_a_row", [soak(False), True], ids=["discarded", "salvaged"])
def test_healing_keeps_no_row_whose_key_ends_in_a_sector_of_zeros(cluster, monkeypatch, other_lacks_a_row):
    shard, victim, other = make_shard(cluster, 2, Storage)
    SimulatedDisk(monkeypatch, victim, used_part=0.1)
    for node in victim, other:
        remove_checksums(node.file(shard))
    if other_lacks_a_row:
        change_file(other.file(shard), f"DELETE FROM points WHERE time = {time_of(5)}")
    with victim.file(shard).open("r+b") as file:
        content = file.read()
        file.seek(content.rindex(b"cpu,host=a", 0, content.index(b".point 100 of write")))
        file.write(bytes(512))

    try_to_read(shard, victim)
    wait_until(lambda: list_set_aside(victim) and shard.owners()[victim.id].has_intact_copy, shard.explain)
    assert victim.stored(shard) == shard.acknowledged


# --- An owner that only looks intact


def test_two_copies_without_checksums_that_are_damaged_in_other_places_lose_nothing(cluster):
    shard, first, second = make_shard(cluster, 2, Storage)
    for node, number in (first, 100), (second, 200):
        remove_checksums(node.file(shard))
        replace_block(node.file(shard), number, bytes(faults.BLOCK_BYTES))

    assert len(shard.read(first, time_of(90), time_of(110))) == 20  # only the first owner notices its damage
    wait_until(lambda: all(owner.damage for owner in shard.owners().values()), shard.explain)
    cluster.do(f"shard repair {shard.id} --yes")
    shard.check_reads()
    shard.wait_until_complete_on(first, second)


@pytest.fixture
def may_copy(monkeypatch):
    """Copies transfer nothing until this event is set. The pulls after a loss pass."""

    async def copy_later(transfer, job):
        if job.ticket.token != PULL_ANY_TOKEN:
            await asyncio.to_thread(event.wait, TIMEOUT)
        await copy(transfer, job)

    event, copy = threading.Event(), RowTransfer.copy
    monkeypatch.setattr(RowTransfer, "copy", copy_later)
    yield event
    event.set()


@on_both_storages
def test_a_repair_of_two_damaged_copies_waits_until_the_second_has_caught_up(cluster, storage, rng, may_copy):
    def on_wait(text):
        if "copying" in text:
            may_copy.set()

    shard, first, second = make_shard(cluster, 2, storage)
    shard.change_value(first, 100, rng)
    shard.change_value(second, 200, rng)
    try_to_read(shard, first, time_of(90), time_of(110))
    cluster.wait_for(lambda now: all(owner.damage for owner in now.shard(shard.id).owners))

    cluster.store.execute(AcceptDamage(shard_id=shard.id, node_id=second.id))
    result = merge_after_damage(cluster.store, [shard.id], timeout=TIMEOUT, on_wait=on_wait)
    assert result.problems == {}
    assert first.stored(shard) == second.stored(shard) == shard.acknowledged


def test_a_repair_waits_for_a_catch_up_that_begins_during_its_verification(cluster, rng, may_copy, monkeypatch):
    def find_next_later(job):
        return find_next(job) if may_catch_up.is_set() else None

    def on_wait(text):
        if "verifying" in text and not may_catch_up.is_set():
            may_catch_up.set()
            cluster.wait_for(lambda now: now.shard(shard.id).owner(behind.id).status == "copying")
        if "copying" in text:
            may_copy.set()

    may_catch_up, find_next = threading.Event(), CatchingUp.find_next
    monkeypatch.setattr(CatchingUp, "find_next", find_next_later)
    shard, victim, behind = make_shard(cluster, 2)
    behind.stop()
    shard.write(victim, range(POINTS, POINTS + 10))
    shard.change_value(victim, 100, rng)
    try_to_read(shard, victim, time_of(90), time_of(110))
    cluster.wait_for(lambda now: now.shard(shard.id).owner(victim.id).damage)
    behind.start()

    cluster.store.execute(AcceptDamage(shard_id=shard.id, node_id=victim.id))
    result = merge_after_damage(cluster.store, [shard.id], timeout=TIMEOUT, on_wait=on_wait)
    assert result.problems == {}
    assert victim.stored(shard) == behind.stored(shard) == shard.acknowledged


def test_a_file_of_which_no_row_can_be_read_stays_until_another_owner_has_checked_its_own(cluster, rng, monkeypatch):
    for method in ("recover", "set_aside"):  # a storage without the optional methods deletes its damaged files
        monkeypatch.setattr(Storage, method, getattr(ShardStorage, method))
    shard, victim, other = make_shard(cluster, 2, Storage)
    shard.change_value(other, 200, rng)
    faults.change_byte_at(victim.file(shard), 0, rng)
    content = victim.file(shard).read_bytes()

    try_to_read(shard, victim, time_of(0), time_of(10))
    wait_until(lambda: all(owner.damage for owner in shard.owners().values()), shard.explain)
    assert victim.file(shard).read_bytes() == content

    cluster.do(f"shard repair {shard.id} --yes")
    shard.wait_until_served_by(victim, other)


@on_both_storages
def test_a_damaged_copy_keeps_the_rows_that_the_other_owner_has_lost_without_a_trace(cluster, storage, rng):
    shard, victim, older = make_shard(cluster, 2, storage)
    image = take_image(older.path(shard))
    shard.write(victim, range(POINTS, POINTS + 10))
    put_back_image(older.path(shard), image)
    shard.change_value(victim, 50, rng)

    try_to_read(shard, victim)
    wait_until(lambda: victim.stored(shard) == shard.acknowledged, shard.explain)
    shard.wait_until_served_by(victim, older)
    cluster.do(f"shard verify {shard.id}")
    shard.wait_until_complete_on(victim, older)


# --- Space


@pytest.fixture
def small_pages(monkeypatch, storage):
    """A page is then a small part of the disk, as on a real one."""
    monkeypatch.setattr("etcdmeta.node.data.pages.PAGE_ROWS", 20 if storage is Storage else 2)


@on_both_storages
def test_a_shard_that_takes_more_than_half_of_its_disk_heals(cluster, storage, rng, monkeypatch, small_pages):
    shard, victim, intact = make_shard(cluster, 2, storage, points=MANY_POINTS[storage])
    disk = SimulatedDisk(monkeypatch, victim, used_part=0.57)
    shard.change_value(victim, 50, rng)
    try_to_read(shard, victim)
    shard.wait_until_complete_on(victim, intact)
    assert disk.fullest < 0.8


@on_both_storages
def test_a_salvage_without_room_waits_and_says_so(cluster, storage, rng, monkeypatch, small_pages):
    shard, node = make_shard(cluster, 1, storage)
    shard.change_value(node, 50, rng)
    lost = 1 if storage is Storage else POINTS // PARTS
    noise = {time_of(n): rng.randbytes(VALUE_BYTES // 2).hex() for n in range(POINTS, MANY_POINTS[storage])}
    node.database.write(shard.database, [DataPoint(at, "noise", {}, {"v": text}) for at, text in noise.items()])
    disk = SimulatedDisk(monkeypatch, node, used_part=0.8)
    try_to_read(shard, node)
    wait_until(lambda: shard.owners()[node.id].damage, shard.explain)

    repair = cluster.background.submit(cluster.run, f"shard repair {shard.id} --yes")
    wait_until(lambda: "too little free space" in shard.explain(), shard.explain)
    assert "too little free space" in cluster.run("shard status").text
    wait_until(lambda: len(try_to_read(shard, node, time_of(POINTS))) == len(noise), shard.explain)  # between two tries
    assert disk.fullest < 0.95

    disk.size *= 2
    assert repair.result(TIMEOUT).code == 0
    assert len(shard.read(node)) == POINTS - lost + len(noise)
    assert "too little free space" not in shard.explain()


@on_both_storages
def test_the_copy_of_a_lost_file_waits_for_room_and_says_so(cluster, storage, monkeypatch, small_pages):
    shard, victim, intact = make_shard(cluster, 2, storage, points=MANY_POINTS[storage])
    disk = SimulatedDisk(monkeypatch, victim, used_part=1.2)
    delete_shard(victim.path(shard))
    disk.fullest = 0.0
    try_to_read(shard, victim)
    wait_until(lambda: "too little free space" in cluster.run("shard status").text, shard.explain)
    assert "no operator" not in cluster.run("shard status").text
    assert disk.fullest < 0.95

    disk.size *= 2
    shard.wait_until_complete_on(victim, intact)


@on_both_storages
def test_files_that_were_set_aside_go_when_the_copy_is_verified(cluster, storage, rng, monkeypatch):
    shard, victim, intact = make_shard(cluster, 2, storage)
    SimulatedDisk(monkeypatch, victim, used_part=0.1)
    shard.change_value(victim, 50, rng)
    try_to_read(shard, victim)
    shard.wait_until_complete_on(victim, intact)
    assert list_set_aside(victim)

    cluster.do(f"shard verify {shard.id}")
    assert not list_set_aside(victim)
    assert victim.list_names(shard) == [victim.path(shard).name]


def test_files_that_were_set_aside_and_cannot_be_deleted_fail_no_write(cluster, rng, monkeypatch):
    def refuse(_storage, _shard_id):
        raise PermissionError("the files belong to another user now")

    monkeypatch.setattr(ParquetStorage, "drop_set_aside", refuse)
    shard, victim, intact = make_shard(cluster, 2)
    disk = SimulatedDisk(monkeypatch, victim, used_part=0.1)
    shard.change_value(victim, 50, rng)
    try_to_read(shard, victim)
    shard.wait_until_complete_on(victim, intact)

    disk.size //= 4
    shard.write(victim, [POINTS])
    assert victim.stored(shard) == shard.acknowledged


@on_both_storages
def test_files_that_were_set_aside_stay_if_points_were_given_up(cluster, storage, rng, monkeypatch):
    shard, node = make_shard(cluster, 1, storage)
    SimulatedDisk(monkeypatch, node, used_part=0.1)
    shard.change_value(node, 50, rng)
    try_to_read(shard, node)
    wait_until(lambda: shard.owners()[node.id].damage, shard.explain)
    cluster.do(f"shard repair {shard.id} --yes")
    cluster.do(f"shard verify {shard.id}")
    assert list_set_aside(node)
