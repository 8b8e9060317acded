"""`Resumption`: what an interrupted try of a copy leaves to the next one, besides the rows that it has stored."""

from __future__ import annotations

from collections.abc import Iterable
from typing import NamedTuple

from etcdmeta.copies.copy_kinds import MERGE_ATTEMPT
from etcdmeta.copies.copying import CopyJob
from etcdmeta.node.data.windows import TimeRange
from etcdmeta.node.storage.file_export import SentFile

_MAX_SHARDS = 4
"""Few copies run at once. Each may have a file in memory, which stays there if the copy is cancelled."""


class Resumption:
    """``cut_file`` has the beginning of the file that was arriving when a connection failed.

    Compared times are valid for one attempt. During it, the node gets all writes, so they need no second comparison.
    """

    def __init__(self, cut_file: SentFile | None = None) -> None:
        self.cut_file = cut_file
        self._compared: list[TimeRange] = []
        """In their order. They neither overlap nor touch."""

    def note_compared(self, times: TimeRange) -> None:
        """The node has stored all rows that the source had in these times."""
        if times.start >= times.end:
            return
        apart = [other for other in self._compared if other.end < times.start or times.end < other.start]
        joined = [times, *set(self._compared).difference(apart)]
        whole = TimeRange(min(each.start for each in joined), max(each.end for each in joined))
        self._compared = sorted([*apart, whole])

    def skip_compared(self, ranges: Iterable[TimeRange]) -> list[TimeRange]:
        """Returns the ranges without their compared beginnings. Their ends stay, which an older source may need."""
        left = []
        for times in ranges:
            start = next((each.end for each in self._compared if each.start <= times.start < each.end), times.start)
            if start < times.end:
                left.append(TimeRange(start, times.end))
        return left


class _Attempt(NamedTuple):
    epoch: int
    number: int
    source: int


class Resumptions:
    """Has those of the copies that were tried last. To lose one costs only time."""

    def __init__(self) -> None:
        self._by_shard: dict[int, tuple[_Attempt, Resumption]] = {}

    def begin_try(self, job: CopyJob) -> Resumption:
        attempt = _Attempt(job.ticket.epoch, job.attempt, job.source.node_id)
        last_attempt, resumption = self._by_shard.pop(job.shard.id, (None, Resumption()))
        # The tries of a merge have the same number, although the node may miss writes between them.
        if attempt != last_attempt or job.attempt == MERGE_ATTEMPT:
            resumption = Resumption(resumption.cut_file)
        self._by_shard[job.shard.id] = (attempt, resumption)
        if len(self._by_shard) > _MAX_SHARDS:
            self.forget(next(iter(self._by_shard)))
        return resumption

    def forget(self, shard_id: int) -> None:
        self._by_shard.pop(shard_id, None)
