"""`ScanEnd`: lets a scan end although writes append rows faster than it reads them."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress

from etcdmeta.errors import ShardDamaged
from etcdmeta.node.data.rows import key_before
from etcdmeta.node.storage.checked import CheckedStorage


class ScanEnd:
    """``time``: a scan that stops before it has all the rows up to ``end`` that were stored when this was created.

    Reads, copies and verifications need no others. ``find_newest_time`` returns the greatest time that this process has
    stored in the shard.

    Writes of times before that one are not recognised. So a row from the future lets a scan follow the writes up to it.
    """

    def __init__(self, checked: CheckedStorage, shard_id: int, end: int, find_newest_time: Callable[[], int]) -> None:
        self.shard_id = shard_id
        self.time = end
        self._checked = checked
        self._find_newest_time = find_newest_time
        self._seen_time = find_newest_time()

    @property
    def may_narrow(self) -> bool:
        """Whether rows were appended within the range of the scan since the last look."""
        return self._seen_time < self._find_newest_time() < self.time - 1

    def narrow(self) -> None:
        """Blocks, and needs the shard's turn. An earlier process may have stored later rows, so it asks the storage."""
        if not self.may_narrow:
            return
        self._seen_time = self._find_newest_time()
        end = self._seen_time + 1
        with suppress(ShardDamaged):  # it is reported, and the scan deals with it when it gets there
            if not self._checked.scan(self.shard_id, key_before(end), self.time, 1):
                self.time = end
