"""`NodeStarts`: the record with a node's count of starts, and its copies in doubt."""

from functools import cached_property

from etcdmeta.model.entities import FrozenModel, Id, Record
from etcdmeta.model.times import MAX_TIME

# With these limits a record stays below 1 MiB.
MAX_DOUBT_IDS = 100_000
"""In `DoubtReport.shards` and all its pulls together."""
MAX_WRITTEN_SHARDS = 50_000
NO_LIST = MAX_TIME
"""The `DoubtReport.written_since` of a node that cannot say what it has written."""


class Pulls(FrozenModel):
    """The shards in doubt that a node has pulled from the node ``node_id``."""

    node_id: Id
    shards: tuple[Id, ...] = ()


class DoubtReport(FrozenModel):
    """A node's copies that are in doubt: all of them, or the ``shards``. `etcdmeta.model.doubts` has the rules.

    - The node asks the ``asked_node_ids`` which shards they have written since the time ``asked_since``. An answer
      counts if its node had seen a later revision than ``asked_revision``.
    - Its own answer, unless ``answered_revision`` is 0: since ``written_since``, it has written the ``written_shards``.
    - ``problem``: why one of its pulls fails.
    """

    epoch: int = 0
    has_all_shards: bool = False
    shards: tuple[Id, ...] = ()
    pulls: tuple[Pulls, ...] = ()
    asked_revision: int = 0
    asked_since: int = 0
    asked_node_ids: tuple[Id, ...] = ()
    answered_revision: int = 0
    written_since: int = 0
    written_shards: tuple[Id, ...] = ()
    problem: str = ""

    @property
    def has_doubts(self) -> bool:
        return self.has_all_shards or bool(self.shards)

    def find_pulled(self, shard_id: int) -> frozenset[int] | None:
        """The nodes from which the copy has pulled. None if it is not in doubt."""
        if not (self.has_all_shards or shard_id in self._shard_ids):
            return None
        return frozenset(node_id for node_id, shard_ids in self._pulled_ids.items() if shard_id in shard_ids)

    def has_written(self, shard_id: int) -> bool:
        return shard_id in self._written_ids

    def replies_to(self, question: "DoubtReport") -> bool:
        """Whether it `answers` the question in another node's report, or has said after it that it has no list."""
        return self.answers(question) or (self._is_after(question) and self.written_since == NO_LIST)

    def answers(self, question: "DoubtReport") -> bool:
        """Whether this node has listed its writes after the question, and far enough back."""
        return self._is_after(question) and self.written_since <= question.asked_since

    def _is_after(self, question: "DoubtReport") -> bool:
        return self.epoch == question.epoch and self.answered_revision > question.asked_revision > 0

    @cached_property
    def _shard_ids(self) -> frozenset[int]:
        return frozenset(self.shards)

    @cached_property
    def _pulled_ids(self) -> dict[int, frozenset[int]]:
        return {pulls.node_id: frozenset(pulls.shards) for pulls in self.pulls}

    @cached_property
    def _written_ids(self) -> frozenset[int]:
        return frozenset(self.written_shards)


class NodeStarts(Record):
    """``count``: the count of starts of a node that cannot push its rows. Other nodes have it in their `Verification`.

    It rises at each start, and from time to time while the node stores rows. ``doubts`` is None if the node's database
    knows no doubt. ``start_id``: see `RecordStart`.
    """

    node_id: Id
    count: int = 0
    doubts: DoubtReport | None = None
    start_id: int = 0


def find_doubts_at_start(record: NodeStarts | None, start_id: int, stopped_id: int) -> DoubtReport:
    """The doubts of a database in another process that shows these ids. Its first start counts as orderly."""
    if record is not None and record.start_id not in (0, start_id, stopped_id):
        return DoubtReport(has_all_shards=True)
    return DoubtReport() if record is None or record.doubts is None else record.doubts
