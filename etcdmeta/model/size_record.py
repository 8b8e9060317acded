"""`SizeReport`: the record in which a node says how large its copies of shards are."""

from numbers import Integral
from typing import Final

from etcdmeta.model.entities import Id, Record

SHARDS_PER_PAGE: Final = 4096
"""Part of the format. Shards that grow have neighbouring ids, so a report leaves the pages of old ones alone."""
MAX_NUMBER: Final = 2**64 - 1
REPORT_COMMAND: Final = "report sizes"
"""The name in the ledger."""


class SizeReport(Record):
    """One page of a node's sizes. ``shards`` ascends, and ``sizes`` has the bytes on the node's disk for each of them.

    The size of a copy that is not listed is unknown. A node also lists its leftover files.
    """

    node_id: Id
    page: int
    shards: tuple[int, ...] = ()
    sizes: tuple[int, ...] = ()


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
