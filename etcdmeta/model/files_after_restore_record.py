"""`FileReport`: the record in which a node lists its shard files after a restore."""

from enum import StrEnum
from typing import Annotated

from etcdmeta.model.entities import KNOWN_FIRST, Id, Record


class MergeState(StrEnum):
    """Whether a node was asked to merge, and has answered."""

    NONE = ""
    REQUESTED = "requested"
    RUNNING = "running"


class FileReport(Record):
    """The files of one node from before the restore that began ``epoch``. It means nothing in other epochs.

    - ``shards``: all shards from that time of which the node has files.
    - ``kept``: those that it must not delete. ``released``: those that an operator has given up.
    - ``is_final``: made while the cluster was not held. Files of shards that the node loses later are not kept.
    - ``failure``: why one of the `failed` steps failed.

    A report that would exceed the size of a record is stored packed, see `etcdmeta.records.packed_reports`.
    """

    node_id: Id
    epoch: Id
    shards: tuple[int, ...] = ()
    kept: tuple[int, ...] = ()
    released: tuple[int, ...] = ()
    is_final: bool = False
    merge: Annotated[MergeState | str, KNOWN_FIRST] = MergeState.NONE
    merged_shards: tuple[int, ...] = ()
    merged_sources: tuple[int, ...] = ()
    failed_shards: tuple[int, ...] = ()
    failed_sources: tuple[int, ...] = ()
    failure: str = ""

    @property
    def merged(self) -> set[tuple[int, int]]:
        """What the node has merged into its own files: (shard id, source node)."""
        return set(zip(self.merged_shards, self.merged_sources, strict=False))

    @property
    def failed(self) -> set[tuple[int, int]]:
        """What it could not merge since the last request."""
        return set(zip(self.failed_shards, self.failed_sources, strict=False))
