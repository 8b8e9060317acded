"""`SizePage`: a `SizeReport` in the form in which snapshots keep it."""

from __future__ import annotations

from array import array
from bisect import bisect_left
from collections.abc import Iterator, Mapping, Sequence
from typing import NamedTuple

from etcdmeta.model.size_record import DiskReading


class CopySize(NamedTuple):
    """What a node has reported for its copy of a shard. ``settled_bytes`` is None if it does not follow that."""

    node_id: int
    bytes: int
    settled_bytes: int | None


class SizePage:
    """The bytes by shard id. Arrays take 16 bytes for each copy, and a dict would take about 100."""

    __slots__ = ("_shards", "_sizes", "disk", "largest", "settled", "total")

    def __init__(
        self, shards: Sequence[int], sizes: Sequence[int], settled: Mapping[int, int] | None, disk: DiskReading
    ) -> None:
        self._shards = array("Q", shards[: len(sizes)])
        self._sizes = array("Q", sizes)
        self.largest = max(sizes, default=0)
        self.total = sum(sizes)
        self.settled = settled
        self.disk = disk

    def get(self, shard_id: int) -> int | None:
        place = bisect_left(self._shards, shard_id)
        is_listed = place < len(self._shards) and self._shards[place] == shard_id
        return self._sizes[place] if is_listed else None

    def items(self) -> Iterator[tuple[int, int]]:
        return zip(self._shards, self._sizes, strict=False)
