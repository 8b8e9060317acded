"""`ScanEnd`: lets a scan end although writes append rows faster than it reads them."""

from __future__ import annotations

from contextlib import suppress

from etcdmeta.errors import ShardDamaged
from etcdmeta.model.times import MAX_TIME
from etcdmeta.node.data.rows import key_before
from etcdmeta.node.storage.checked import CheckedShard


class ScanEnd:
    """Finds a ``time`` at which a scan can stop, and still has all rows up to ``end`` that were stored at its start.

    Reads, copies and verifications need no others.

    Writes of times before that one are not recognised. So a row from the future lets a scan follow the writes up to it.
    """

    def __init__(self, shard: CheckedShard, end: int = MAX_TIME) -> None:
        self.shard = shard
        self.time = end
        self._seen_time = shard.known.newest_time

    @property
    def may_narrow(self) -> bool:
        """Whether rows were appended within the range of the scan since the last look."""
        return self._seen_time < self.shard.known.newest_time < self.time - 1

    def narrow(self) -> None:
        """Moves the end to the newest row, if rows were appended. Blocks, and needs the shard's turn."""
        if not self.may_narrow:
            return
        self._seen_time = self.shard.known.newest_time
        end = self._seen_time + 1
        # An earlier process may have stored later rows, so the storage must be asked.
        with suppress(ShardDamaged):  # it is reported, and the scan deals with it when it gets there
            if not self.shard.scan(key_before(end), self.time, 1):
                self.time = end
