"""`RowGate`: the gate of a `DatabaseNode`."""

from __future__ import annotations

from etcdmeta.model.entities import ShardOwner
from etcdmeta.replication import Gate


class RowGate(Gate):
    """Leaves the checks of the disk and of lost shards to `StorageCalls` and `CheckedShard`.

    They decide by rows, which also shows an emptied file, and run in the thread that a request needs anyway.
    """

    def _make_checks(self, _shard_exists: object) -> None:
        return None

    def find_untrusted_files(self, owner: ShardOwner, shard_id: int) -> str:
        """Returns the reason for damage that the checks of the files cannot see, as that of an older image of the disk.

        Then tombstones may be missing without a trace. Empty if there is no such damage.
        """
        if (damage := self._damage.find(shard_id)) is not None:
            return "" if damage.is_partial else damage.reason
        return "" if owner.damage_accepted else owner.damage  # The gate has lost its list.
