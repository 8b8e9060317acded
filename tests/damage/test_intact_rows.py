"""Whoever gives rows from a damaged copy gives all its intact rows: from kept files, and from leftover files."""

import itertools

import pytest

from etcdmeta.errors import ShardUnavailable
from etcdmeta.model.restore_doubts import FILES_GONE
from etcdmeta.node import Row, Selection
from etcdmeta.node.data.batches import from_rows
from etcdmeta.reference.parquet import ParquetStorage
from etcdmeta.reference.storage import Storage
from tests.damage import faults
from tests.damage.checked_shards import CheckedShard, time_of
from tests.damage.reference_node import ReferenceNode
from tests.damage.shard_faults import delete_shard
from tests.damage.test_healing_does_no_harm import replace_block, take_block_of_dropped_database
from tests.rigs.waiting import TIMEOUT
from tests.sizes import soak

pytestmark = pytest.mark.long

FILES = 5
POINTS = 200
DAY = 24 * 3600


class StorageWithoutRecovery(ParquetStorage):
    """Like that of an author who has implemented only what is required."""

    def recover(self, _shard_id):
        return None


def write_overlapping_files(shard, node):
    """Each Parquet file covers nearly the whole time."""
    for first in range(FILES):
        shard.write(node, range(first, POINTS, FILES))


def damage(shard, node, rng, number=0):
    """Returns what stays intact. In SQLite the header is hit, so that no scan finds any row."""
    if isinstance(node.database.storage, Storage):
        faults.change_byte_at(node.file(shard), 0, rng)
        return shard.acknowledged
    shard.change_value(node, number, rng)
    return {key: value for key, value in shard.acknowledged.items() if (key[0] - time_of(number)) % (FILES * 10**9)}


def move_to_new_node(cluster, shard, old, storage):
    new = ReferenceNode(cluster, storage, grace=DAY)
    cluster.store.begin_copy(shard.id, old.id, new.id)
    shard.wait_until_served_by(old, new)
    cluster.store.remove_owner(shard.id, old.id)
    return new


def delete_points(shard, node, first, end):
    times = time_of(first), time_of(end)
    node.database.delete(shard.database, *times, selection=Selection(), timeout=TIMEOUT)
    shard.acknowledged = {key: value for key, value in shard.acknowledged.items() if key[0] not in range(*times)}


@pytest.fixture
def delete_without_erasure(monkeypatch):
    """The rows stay in the node's files, also after a restart. Only its tombstones keep them from returning."""

    def delete(shard, node):
        kind, folder = type(node.database.storage), node.database.storage.folder
        erase_rows = kind.erase_rows

        def erase_elsewhere(storage, *arguments):
            if storage.folder == folder:
                raise OSError
            return erase_rows(storage, *arguments)

        monkeypatch.setattr(kind, "erase_rows", erase_elsewhere)
        delete_points(shard, node, 50, 60)

    return delete


def test_a_recovery_finds_the_rows_that_a_compaction_moves_meanwhile(tmp_path):
    def write(number):
        storage.merge(1, from_rows([Row(number, "cpu", "load", 1, "1")]))

    storage = ParquetStorage(tmp_path)
    storage.create(1)
    for number in range(FILES):
        write(number)
    files = set(storage.shard_path(1).glob("*.parquet"))
    blocks = storage.recover(1)
    first, later = next(blocks), itertools.count(FILES)
    while all(file.exists() for file in files):
        write(next(later))
    assert {time for block in (first, *blocks) for time in block["time"].to_pylist()} >= set(range(FILES))


# --- Files that are kept after a restore


def restore_after_move(cluster, storage, harm, *, keeps_older_rows=False):
    """``harm`` gets the shard and the node to which it has moved after the backup. Its result is returned last.

    The restored owner has no files, unless it ``keeps_older_rows``.
    """
    old = ReferenceNode(cluster, storage, **{"grace": DAY} if keeps_older_rows else {})
    shard = CheckedShard(cluster, "metrics")
    if keeps_older_rows:
        shard.write(old, range(POINTS))
    cluster.do(f"backup {cluster.folder / 'backup'}")
    new = move_to_new_node(cluster, shard, old, storage)
    if not keeps_older_rows:
        shard.wait_until_deleted_on(old)
    expected = harm(shard, new)
    list(cluster.background.map(ReferenceNode.stop, [old, new]))
    cluster.restore(cluster.folder / "backup")
    list(cluster.background.map(ReferenceNode.start, [old, new]))
    return shard, old, new, expected


def repair_after_failing_reads(cluster, shard, old):
    """No read is short before an operator has accepted the loss."""

    def is_damaged(snapshot):
        with pytest.raises(ShardUnavailable):
            shard.read(old)
        return snapshot.shard(shard.id).owner(old.id).damage == FILES_GONE

    cluster.wait_for(is_damaged)
    return cluster.run(f"shard repair {shard.id} --yes")


@pytest.mark.parametrize("storage", [ParquetStorage, soak(Storage)])
def test_a_repair_brings_all_intact_rows_of_kept_files(cluster, storage, rng, delete_without_erasure):
    def harm(shard, node):
        write_overlapping_files(shard, node)
        delete_without_erasure(shard, node)
        return damage(shard, node, rng)

    shard, old, _, intact = restore_after_move(cluster, storage, harm)
    repair = repair_after_failing_reads(cluster, shard, old)
    assert repair.code == 0, repair.text
    assert shard.read(old) == old.stored(shard) == intact


@pytest.mark.parametrize("storage", [StorageWithoutRecovery, soak(ParquetStorage)])
def test_an_older_copy_and_damaged_kept_files_end_as_their_union(cluster, storage, rng):
    def harm(shard, node):
        shard.write(node, range(POINTS, 2 * POINTS))
        shard.change_value(node, 0, rng)

    shard, old, _, _ = restore_after_move(cluster, storage, harm, keeps_older_rows=True)
    repair = repair_after_failing_reads(cluster, shard, old)
    assert repair.code == 0, repair.text
    assert shard.read(old) == shard.acknowledged

    cluster.do("cluster release --yes")
    cluster.do("cluster release-files --yes")
    cluster.do("shard verify")


def assert_kept_files_give_nothing(cluster, shard, old, new):
    repair = repair_after_failing_reads(cluster, shard, old)
    assert repair.code == 8, repair.text
    assert cluster.store.read_consistent().shard(shard.id).damaged_holders == (new.id,)
    assert shard.read(old) == {}


def test_kept_files_whose_rows_are_out_of_order_give_nothing(cluster):
    def harm(shard, node):
        shard.write(node, range(POINTS))
        foreign = take_block_of_dropped_database(cluster, node, 150, is_of_older_release=True)
        replace_block(node.file(shard), 20, foreign)

    shard, old, new, _ = restore_after_move(cluster, Storage, harm)
    assert_kept_files_give_nothing(cluster, shard, old, new)


def test_kept_files_with_unreadable_tombstones_give_nothing(cluster, delete_without_erasure):
    def harm(shard, node):
        shard.write(node, range(POINTS))
        delete_without_erasure(shard, node)
        faults.empty(node.folder / "shards" / "gate.tombstones" / str(shard.id))

    shard, old, new, _ = restore_after_move(cluster, ParquetStorage, harm)
    assert_kept_files_give_nothing(cluster, shard, old, new)


# --- Leftover files


def lose_new_copy(cluster, shard, new):
    """Returns what the repair says."""
    delete_shard(new.path(shard))
    cluster.run(f"shard verify {shard.id}")
    cluster.wait_for(lambda now: not now.shard(shard.id).intact_owners())
    return cluster.run(f"shard repair {shard.id} --yes")


def lose_tombstones(node, shard):
    node.stop()
    for folder in "gate.tombstones", "gate.erased":
        (node.folder / "shards" / folder / str(shard.id)).unlink()
    node.start()


def wait_for_failed_hand_over(cluster, node, problem):
    cluster.wait_for(lambda now: any(problem in batch.problem for batch in now.leftovers(node.id).batches))


def offer_discard(cluster, shard):
    return ["--discard" in text for text in (cluster.do("cluster files"), shard.explain())]


def leave_files(cluster, storage, prepare=lambda _shard, _node: None):
    old = ReferenceNode(cluster, storage, grace=DAY)
    shard = CheckedShard(cluster, "metrics")
    write_overlapping_files(shard, old)
    prepare(shard, old)
    new = move_to_new_node(cluster, shard, old, storage)
    cluster.wait_for(lambda now: now.leftovers(old.id))
    return shard, old, new


@pytest.mark.parametrize("storage", [ParquetStorage, soak(Storage)])
def test_a_repair_brings_all_intact_rows_of_leftover_files(cluster, storage, rng):
    shard, old, new = leave_files(cluster, storage)
    intact = damage(shard, old, rng)

    lose_new_copy(cluster, shard, new)
    assert shard.read(new) == intact

    cluster.do("cluster delete-files --yes")
    wait_for_failed_hand_over(cluster, old, "is damaged")
    # The problem may still be that of an earlier attempt, and each change of the shard withdraws the offer for a while.
    cluster.wait_for(lambda _: offer_discard(cluster, shard) == [True, True])
    assert old.has_files(shard)


@pytest.mark.parametrize("storage", [ParquetStorage, soak(Storage)])
def test_damaged_leftover_files_bring_no_deleted_row_back(cluster, storage, rng, delete_without_erasure):
    shard, old, new = leave_files(cluster, storage, delete_without_erasure)
    delete_points(shard, new, 70, 80)
    intact = damage(shard, old, rng)

    lose_new_copy(cluster, shard, new)
    assert shard.read(new) == new.stored(shard) == intact


def test_leftover_files_with_unreadable_tombstones_give_nothing(cluster, delete_without_erasure):
    shard, old, new = leave_files(cluster, ParquetStorage, delete_without_erasure)
    old.stop()
    faults.empty(old.folder / "shards" / "gate.tombstones" / str(shard.id))
    old.start(grace=DAY)
    lose_tombstones(new, shard)

    lose_new_copy(cluster, shard, new)
    assert shard.read(new) == {}
    wait_for_failed_hand_over(cluster, old, "gives no rows: its tombstones")
    # The shard stays degraded, and a discard is offered only as the way to go on without these points.
    assert f"awaits n{old.id}" in cluster.run("shard status").text
    assert offer_discard(cluster, shard) == [False, True]
    assert f"gives up what only n{old.id} has" in cluster.run(f"shard explain {shard.id}").text
