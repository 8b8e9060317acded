"""With which size a shard counts for the max size of its policy, and whether the disks bear out the reports.

- A shard counts with its smallest known serving copy, because another node may report too much.
- That is its settled size, which `etcdmeta.copies.settling` follows. Only if an owner's disk is above the high
  watermark, it is the size at present: that disk cannot wait, and may have no room to compact.
- A node is not believed if its sizes together exceed what its disk has in use by far. Nobody can tell which of them
  are wrong, so the size of a shard that has only such owners is unknown.
"""

from __future__ import annotations

import math
from collections.abc import Iterable
from dataclasses import dataclass
from functools import partial
from typing import Final, NamedTuple

from etcdmeta.model.disks import DiskLevel, level_of
from etcdmeta.model.size_page import CopySize
from etcdmeta.model.size_record import DiskReading
from etcdmeta.model.size_totals import SizeTotal
from etcdmeta.model.snapshot import Snapshot

_BELIEVED_FACTOR: Final = 2
"""The sizes and the disk are measured at different moments, and some file systems compress."""


class DiskCheck(NamedTuple):
    """The sum of all sizes that a node reports, and what it has found on its disk for its latest report."""

    reported_bytes: int
    disk: DiskReading

    @property
    def is_believed(self) -> bool:
        return self.disk.most_bytes is None or self.reported_bytes <= _BELIEVED_FACTOR * self.disk.most_bytes

    @property
    def unconfirmed_bytes(self) -> float:
        """How much of the sum the node has not found in files. Infinite if it has not looked."""
        return math.inf if self.disk.found_bytes is None else max(0, self.reported_bytes - self.disk.found_bytes)


def check_disk(snapshot: Snapshot, node_id: int) -> DiskCheck:
    """Compares the sizes of a node with its disk. That also works while the node is down."""
    return snapshot.derive_from_sizes(("disk", node_id), partial(_check_disk, snapshot, node_id))


def _check_disk(snapshot: Snapshot, node_id: int) -> DiskCheck:
    pages = snapshot.size_pages(node_id)
    return DiskCheck(sum(page.total for page in pages), pages[-1].disk if pages else DiskReading())


class CountedSize(NamedTuple):
    """One copy of each shard of a group.

    - ``surplus_bytes``: by how much other copies are larger, although they have settled.
    - ``node_ids``: the nodes whose reports give it bytes.
    """

    size: SizeTotal
    settled_bytes: int
    surplus_bytes: int
    node_ids: frozenset[int]


@dataclass(frozen=True, slots=True)
class Counting:
    """Counts groups by the rules above. Equal objects give equal results, so they are keys of the snapshot's caches."""

    unbelieved_nodes: frozenset[int]
    full_nodes: frozenset[int]

    @classmethod
    def of(cls, snapshot: Snapshot, node_ids: Iterable[int]) -> Counting:
        """Returns the one for the groups of these owners."""
        reporters = [node_id for node_id in node_ids if node_id in snapshot.tables.size_pages]
        return cls(
            frozenset(node_id for node_id in reporters if not check_disk(snapshot, node_id).is_believed),
            frozenset(each for each in reporters if level_of(snapshot.disk_usage(each)) is DiskLevel.ABOVE_HIGH),
        )

    def __call__(self, shards: list[list[CopySize]]) -> CountedSize:
        size = settled = surplus = unknown = 0
        node_ids = set[int]()
        for copies in shards:
            owners = {copy.node_id for copy in copies}
            if not (believed := owners - self.unbelieved_nodes):
                unknown += 1
                continue
            least = min(copy.bytes for copy in copies)  # A doubt about one node must not make the shard larger.
            settled_sizes = [copy.bytes if copy.settled_bytes is None else copy.settled_bytes for copy in copies]
            size += least
            settled += min(least, *settled_sizes) if self.full_nodes.isdisjoint(owners) else least
            surplus += max(least, *settled_sizes) - least
            node_ids.update(believed if least else ())
        return CountedSize(SizeTotal(size, unknown), settled, surplus, frozenset(node_ids))
