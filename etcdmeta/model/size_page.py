"""`SizePage`: a `SizeReport` in the form in which snapshots keep it."""

from __future__ import annotations

from array import array
from bisect import bisect_left
from collections.abc import Iterator, Sequence
from typing import Protocol


class _Report(Protocol):
    """A `SizeReport`, or its stored message, which is much faster to read."""

    @property
    def shards(self) -> Sequence[int]: ...

    @property
    def sizes(self) -> Sequence[int]: ...


class SizePage:
    """The bytes by shard id. Arrays take 16 bytes for each copy, and a dict would take about 100."""

    __slots__ = ("_shards", "_sizes", "largest")

    def __init__(self, report: _Report) -> None:
        sizes = report.sizes[:]
        self._shards = array("Q", report.shards[: len(sizes)])
        self._sizes = array("Q", sizes)
        self.largest = max(sizes) if sizes else 0

    def get(self, shard_id: int) -> int | None:
        place = bisect_left(self._shards, shard_id)
        is_listed = place < len(self._shards) and self._shards[place] == shard_id
        return self._sizes[place] if is_listed else None

    def items(self) -> Iterator[tuple[int, int]]:
        return zip(self._shards, self._sizes, strict=False)
