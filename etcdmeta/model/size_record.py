"""`SizeReport`: the record in which a node says how large its copies of shards are."""

from typing import Final

from etcdmeta.model.entities import Id, Record

SHARDS_PER_PAGE: Final = 4096
"""Part of the format. Shards that grow have neighbouring ids, so a report leaves the pages of old ones alone."""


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
