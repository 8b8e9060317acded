"""Steps 1 and 3 of "Checked copies", and "Leftover files": a node gives up no row that may be the last of its kind."""

from etcdmeta.node.storage.checked import CheckedShard
from etcdmeta.node.storage.shards import LocalShards
from tests.simulation.clients import describe_rows
from tests.simulation.probes import observe, require
from tests.simulation.world.scheduler import scheduler
from tests.simulation.world.storage import RowsOnDisk


class RemovalChecks:
    def __init__(self, cluster):
        self._cluster = cluster
        observe(RowsOnDisk, "drop", _note_removal)
        observe(RowsOnDisk, "merge", _check_no_early_record)
        observe(CheckedShard, "merge", _check_record)
        observe(LocalShards, "salvage", _check_salvage)
        observe(LocalShards, "discard", self._check_discard)
        observe(LocalShards, "drop", self._check_drop)

    def find_unlisted(self):
        snapshot = self._cluster.snapshot
        return [
            f"etcd does not list the leftover files of {node.copy(shard_id)}"
            for node in self._cluster.nodes.values()
            if not node.is_gone
            for shard_id in node.stored.rows
            if not snapshot.shard(shard_id).owner(node.id) and not _is_listed(snapshot.leftovers(node.id), shard_id)
        ]

    def _check_discard(self, node, _shards, shard_id):
        copy = node.copy(shard_id)
        rows = copy.list_live_rows()
        if not rows or self._cluster.was_disturbed(shard_id, copy.removal_began_at):
            return
        others = [other for other in self._cluster.list_copies(shard_id) if other is not copy]
        fewest = min((other.find_missing(rows) for other in others), key=len)
        require(not fewest, f"healing discards {copy}, but no other node has {describe_rows(fewest)}")
        complete = [other for other in others if not other.find_missing(rows)]
        is_checked = any(not other.find_damaged_times() for other in complete)
        require(is_checked, f"healing discards {copy}, but the other copy is damaged, too")

    def _check_drop(self, node, _shards, shard_id):
        copy = node.copy(shard_id)
        if not copy.rows:
            return
        owner = self._cluster.snapshot.shard(shard_id).owner(node.id)
        require(not (owner and owner.serves), f"{copy} is deleted although it serves")
        require(scheduler.now >= copy.served_until + node.grace, f"{copy} is deleted within its grace period")
        is_handed_over = copy.push_ended_at > copy.served_until
        require(is_handed_over or not node.can_push, f"{copy} is deleted without a hand-over")


def _is_listed(record, shard_id):
    return record is not None and any(shard_id in batch.shards for batch in record.batches)


def _note_removal(node, _storage, shard_id):
    yield
    node.copy(shard_id).removed_at = scheduler.now


def _check_no_early_record(node, _storage, shard_id, _rows):
    copy = node.copy(shard_id)
    require(shard_id in node.injured_shards or not copy.is_lost, f"a crash would make the empty {copy} look damaged")


def _check_record(node, shard, _rows):
    yield
    copy = node.copy(shard.id)
    require(copy.record_file.exists(), f"{copy} has stored rows without a record, so their loss would leave no trace")


def _check_salvage(node, _shards, shard_id):
    copy, began = node.copy(shard_id), scheduler.now
    rows = copy.list_live_rows()
    yield
    if copy.damaged_at < began:
        missing = copy.find_missing(rows)
        require(not missing, f"the salvage of {copy} has lost {describe_rows(missing)}")
