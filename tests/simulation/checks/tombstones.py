"""Rules 4 to 8 of "Deletions": what an owner does with its tombstones."""

from etcdmeta.node.storage.checked import CheckedShard
from etcdmeta.node.storage.digest_scan import DigestScan
from etcdmeta.node.storage.tombstone_file import TombstoneFile
from tests.simulation.clients import describe_rows
from tests.simulation.copies import convert_tombstones, find_covered, parse_tombstones
from tests.simulation.probes import observe, require
from tests.simulation.world.scheduler import scheduler
from tests.simulation.world.storage import RowsOnDisk


def observe_tombstones():
    observe(RowsOnDisk, "merge", _check_stored_rows)
    observe(RowsOnDisk, "erase_rows", _check_erased_rows)
    observe(TombstoneFile, "add", _check_addition)
    observe(TombstoneFile, "check", _check_reading)
    observe(TombstoneFile, "_save_erased", _check_counts)
    observe(CheckedShard, "begin_anew", _check_healing)
    observe(DigestScan, "_add_page", _check_digest_scan)


def _check_stored_rows(node, _storage, shard_id, rows):
    copy = node.copy(shard_id)
    deleted = find_covered(rows, copy.confirmed_tombstones)
    require(not deleted, f"{copy} stores {describe_rows(deleted)}, which it has deleted")
    yield
    copy.received_keys.update(row.key for row in rows)


def _check_erased_rows(node, _storage, shard_id, keys):
    copy, began = node.copy(shard_id), scheduler.now
    rows = [copy.rows[key] for key in keys if key in copy.rows]
    yield
    if copy.damaged_at < began and shard_id not in node.injured_shards:
        missing = copy.find_missing(rows)
        require(not missing, f"{copy} erases {describe_rows(missing)}, which no tombstone covers")


def _check_addition(node, file, tombstones):
    copy, began = node.copy(file._shard_id), scheduler.now
    added, was_damaged = convert_tombstones(tombstones), bool(file.damage)
    yield
    copy.received_tombstones |= added
    if copy.damaged_at < began:
        synced = parse_tombstones(node.disk.read_synced(copy.tombstone_file))
        require(added.issubset(synced), f"a power failure could lose a tombstone of {copy}")
        require(copy.has_damaged_tombstones or not was_damaged, f"a new tombstone hides the damage of {copy}")


def _check_reading(node, file):
    yield
    copy = node.copy(file._shard_id)
    require(file.damage or not copy.has_damaged_tombstones, f"{copy} overlooks the damage of its tombstones")
    _check_erasure(copy, file)


def _check_counts(node, file, _erased):
    yield
    copy = node.copy(file._shard_id)
    if copy.shard_id not in node.injured_shards:
        require(not copy.has_damaged_tombstones, f"a crash would make the tombstones of {copy} look damaged")
    _check_erasure(copy, file)


def _check_erasure(copy, file):
    if file._erased and copy.shard_id not in copy.node.injured_shards:
        rows = [*copy.rows.values(), *copy.node.stored.unsynced_erasures.get(copy.shard_id, {}).values()]
        unerased = find_covered(rows, copy.tombstones[: file._erased])
        require(not unerased, f"{copy} counts as erased, but its disk has {describe_rows(unerased)}")


def _check_digest_scan(node, scan, *_):
    copy, file = node.copy(scan._shard.id), scan._shard.known.tombstones
    require(file is None or file.is_erased, f"{copy} computes a digest before its deleted rows are erased")


def _check_healing(node, shard):
    copy, began = node.copy(shard.id), scheduler.now
    readable = copy.confirmed_tombstones
    yield
    require(copy.damaged_at >= began or readable.issubset(copy.tombstones), f"healing loses a tombstone of {copy}")
