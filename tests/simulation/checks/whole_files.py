"""The part "Whole files" of the protocol, as far as the checks of copies, pushes and digests do not cover it."""

from etcdmeta.node.repair.file_fetching import FileFetch
from etcdmeta.node.repair.sharing import RowSharing
from etcdmeta.node.storage.window_check import WindowCheck
from tests.simulation.clients import describe_rows
from tests.simulation.copies import find_covered
from tests.simulation.probes import observe, require
from tests.simulation.world.scheduler import scheduler
from tests.simulation.world.whole_files import FilesOnDisk, decode_file


class FileChecks:
    def __init__(self, cluster, figures):
        self._cluster, self._figures = cluster, figures
        observe(FilesOnDisk, "adopt_whole_file", self._check_adoption)
        observe(FileFetch, "take_over_digests", self._note_doubtful_digests)
        observe(RowSharing, "_compare_files", self._count_push)
        observe(WindowCheck, "take_step", _check_bytes)

    def _check_adoption(self, node, _storage, shard_id, _file, content):
        copy, rows = node.copy(shard_id), decode_file(content)
        _checksum, _stored, erased = (node.disk.read_synced(copy.counts_file) or b"- 0 0").split()
        deleted = find_covered(rows, copy.tombstones[: int(erased)])
        require(not deleted, f"{copy} counts as erased, but adopts a file with {describe_rows(deleted)}")
        yield
        copy.received_keys.update(row.key for row in rows)
        self._figures["adopted files"] += 1

    def _note_doubtful_digests(self, node, fetch):
        """Like its source, the target learns only from a verification that rows have vanished."""
        source = self._cluster.nodes[fetch._source.node_id]
        if fetch._offered_digests and fetch._shard_id in source.injured_shards | source.doubtful_digests:
            node.doubtful_digests.add(fetch._shard_id)

    def _count_push(self, _node, push):
        yield
        self._figures["pushes by files"] += push.have_owners_checked_all


def _check_bytes(node, check, *_):
    copy = node.copy(check._shard.id)
    check.began_at = getattr(check, "began_at", scheduler.now)
    yield
    if check.is_done and copy.damaged_at < check.began_at - 1 and not check._shard.has_failed:
        require(not copy.find_damaged_times(), f"the files of {copy} pass although it has a damaged row")
