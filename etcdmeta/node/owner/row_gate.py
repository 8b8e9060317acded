"""`RowGate`: the gate of a `DatabaseNode`."""

from __future__ import annotations

from etcdmeta.replication import Gate


class RowGate(Gate):
    """Leaves the checks of the disk and of lost shards to `StorageCalls` and `CheckedShard`.

    They decide by rows, which also shows an emptied file, and run in the thread that a request needs anyway.
    """

    def _make_checks(self, _shard_exists: object) -> None:
        return None
