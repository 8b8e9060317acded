"""`Leftovers`: the record in which a node lists its files of shards that it no longer owns.

`etcdmeta.model.leftover_files_rules` has the rules.
"""

from etcdmeta.model.entities import FrozenModel, Id, Record


class LeftoverBatch(FrozenModel):
    """Shards whose files share a fate.

    - ``delete_at``: when the grace period ends, by the node's clock. None if it has not begun, because the shards are
      in a deleted group that is not pruned yet, or if the node keeps files forever.
    - ``problem``: why the node cannot hand the files over, so that they stay. Empty if there is none.
    - ``gave_intact_rows``: the problem is only that the files are damaged. The owners have all that can be read.
    """

    delete_at: int | None = None
    shards: tuple[int, ...] = ()
    problem: str = ""
    gave_intact_rows: bool = False


class Leftovers(Record):
    """The leftover files of one node in ``epoch``. The lists mean nothing in other epochs.

    - ``due``: the shards whose grace period an operator has ended.
    - ``discarded``: those that need no hand-over, because an operator has given up what their owners lack.
    - ``grace``: how many nanoseconds the node keeps such files. None means forever.
    """

    node_id: Id
    epoch: Id
    batches: tuple[LeftoverBatch, ...] = ()
    due: tuple[int, ...] = ()
    discarded: tuple[int, ...] = ()
    grace: int | None = None

    @property
    def shard_ids(self) -> set[int]:
        """All shards that are listed."""
        return {shard_id for batch in self.batches for shard_id in batch.shards}
