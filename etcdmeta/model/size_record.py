"""`SizeReport`: the record in which a node says how large its copies of shards are."""

from numbers import Integral
from typing import Final, NamedTuple

from pydantic import Field

from etcdmeta.model.entities import FrozenMapping, Id, Record

SHARDS_PER_PAGE: Final = 4096
"""Part of the format. Shards that grow have neighbouring ids, so a report leaves the pages of old ones alone."""
MAX_NUMBER: Final = 2**64 - 1
REPORT_COMMAND: Final = "report sizes"
"""The name in the ledger."""


class ShardSize(NamedTuple):
    """The bytes of a shard on this node, from an engine that knows whether they are still going to fall.

    ``is_settled`` is False while the files may have data that the engine will free by itself, such as overwritten
    values. None means that it cannot say.
    """

    bytes: int
    is_settled: bool | None


class DiskReading(NamedTuple):
    """What a node has found on its disk, without asking its engine. None is unknown.

    - ``found_bytes``: what the files below the folder of its shards take. They confirm sizes.
    - ``most_bytes``: the most that its shards can take. That is the same if they are known to be in this folder, and
      otherwise all that the disk has in use.
    """

    found_bytes: int | None = None
    most_bytes: int | None = None


class SizeReport(Record):
    """One page of a node's sizes. ``shards`` ascends, and ``sizes`` has the bytes on the node's disk for each of them.

    The size of a copy that is not listed is unknown. A node also lists its leftover files.

    - ``settled``: by shard id, the settled size of each copy for which that is below its size.
    - ``has_settled``: whether the node follows that at all.
    - ``found_bytes``, ``most_bytes``: the `DiskReading` of the whole node. That of its newest page counts.
    """

    node_id: Id
    page: int
    shards: tuple[int, ...] = ()
    sizes: tuple[int, ...] = ()
    settled: FrozenMapping[int, int] = Field(default_factory=dict, validate_default=True)
    has_settled: bool = False
    found_bytes: int | None = None
    most_bytes: int | None = None


def page_of(shard_id: int) -> int:
    """The page that lists a shard."""
    return shard_id // SHARDS_PER_PAGE


def to_size(answer: object) -> int | None:
    """What the code of a database has returned, as a number that a report can store. None if it is anything else."""
    if type(answer) is not int:
        if isinstance(answer, bool) or not isinstance(answer, Integral):
            return None
        answer = int(answer)
    return answer if 0 <= answer <= MAX_NUMBER else None


def to_shard_size(answer: object) -> ShardSize | None:
    """Like `to_size`, for a value of `ShardTransfer.measure_shards`."""
    size, is_settled = answer if isinstance(answer, ShardSize) else (answer, None)
    return None if (checked := to_size(size)) is None else ShardSize(checked, is_settled)
