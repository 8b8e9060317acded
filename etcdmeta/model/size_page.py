"""`SizePage`: a `SizeReport` in the form in which snapshots keep it."""

from __future__ import annotations

from array import array
from bisect import bisect_left
from collections.abc import Iterator

from etcdmeta.model.size_record import SizeReport


class SizePage:
    """The bytes by shard id. Arrays take 16 bytes for each copy, and a dict would take about 100."""

    __slots__ = ("_shards", "_sizes", "largest")

    def __init__(self, report: SizeReport) -> None:
        self._shards = array("Q", report.shards[: len(report.sizes)])
        self._sizes = array("Q", report.sizes)
        self.largest = max(report.sizes, default=0)

    def get(self, shard_id: int) -> int | None:
        place = bisect_left(self._shards, shard_id)
        is_listed = place < len(self._shards) and self._shards[place] == shard_id
        return self._sizes[place] if is_listed else None

    def items(self) -> Iterator[tuple[int, int]]:
        return zip(self._shards, self._sizes, strict=False)
