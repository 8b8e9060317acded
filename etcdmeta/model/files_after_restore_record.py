"""`FileReport`: the record in which a node lists its shard files after a restore."""

from enum import StrEnum
from functools import cached_property
from typing import Annotated

from etcdmeta.model.entities import KNOWN_FIRST, FrozenModel, Id, Record


class MergeState(StrEnum):
    """Whether a node of 0.7.0 was asked to merge, and has answered."""

    NONE = ""
    REQUESTED = "requested"
    RUNNING = "running"


class UnlistedRange(FrozenModel):
    """A node has files of these ``shards``, which the restored metadata lacks. Their points are in this range of time.

    ``policy_id`` is 0 if the metadata lacks their policy, too. Then the range applies to any policy with these names,
    and without names to all policies.
    """

    policy_id: Id = 0
    database: str = ""
    policy: str = ""
    start: int = 0
    end: int = 0
    shards: tuple[Id, ...] = ()


class FileReport(Record):
    """The files of one node from before the restore that began ``epoch``. It means nothing in other epochs.

    - ``shards``: all shards from that time of which the node has files.
    - ``kept``: those that it must not delete. ``released``: those that an operator has given up.
    - ``is_final``: made while the cluster was not held. Files of shards that the node loses later are not kept.
    - ``is_checked``: the node has first put the shards in doubt of which it knows more than the metadata, and has
      listed the ``unlisted`` ranges. A node of 0.7.0 does neither.
    - ``unnoted``: the kept shards that the restore may have lost, and of whose range the node has no note.
    - ``merge`` to ``failure``: only nodes of 0.7.0 use these fields.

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
    is_checked: bool = False
    unlisted: tuple[UnlistedRange, ...] = ()
    unnoted: tuple[int, ...] = ()

    def has_files(self, shard_id: int) -> bool:
        return shard_id in self._shard_ids

    def keeps(self, shard_id: int) -> bool:
        return shard_id in self._kept_ids

    def has_released(self, shard_id: int) -> bool:
        return shard_id in self._released_ids

    @cached_property
    def kept_unlisted(self) -> tuple[UnlistedRange, ...]:
        """The ``unlisted`` ranges, without the shards that an operator has given up."""
        kept = set(self.kept)
        ranges = ((each, tuple(i for i in each.shards if i in kept)) for each in self.unlisted)
        return tuple(each.model_copy(update={"shards": shard_ids}) for each, shard_ids in ranges if shard_ids)

    @cached_property
    def _shard_ids(self) -> frozenset[int]:
        return frozenset(self.shards)

    @cached_property
    def _kept_ids(self) -> frozenset[int]:
        return frozenset(self.kept)

    @cached_property
    def _released_ids(self) -> frozenset[int]:
        return frozenset(self.released)
