"""`Resumption`: what an interrupted try of a copy leaves to the next one, besides the rows that it has stored."""

from __future__ import annotations

from collections.abc import Hashable, Iterable
from weakref import WeakKeyDictionary

from etcdmeta.copies.copying import CopyJob
from etcdmeta.copies.headway import Headway
from etcdmeta.copies.shard_transfer import take_over_headway
from etcdmeta.node.data.windows import TimeRange, unite_times
from etcdmeta.node.storage.file_export import SentFile

_MAX_CUT_BYTES = 64_000_000
"""The memory for the cut files of all copies to a node. Without room, a file comes again from its beginning."""


class Resumption:
    """The work that the next try of an interrupted copy can skip.

    ``cut_file`` has the beginning of the file that was arriving when a connection failed.
    The rest holds for one attempt. During it, the node gets all writes, so compared times need no second comparison.
    ``file_bytes`` are those of the files that it has adopted.
    """

    def __init__(self, attempt: Hashable = None, cut_file: SentFile | None = None) -> None:
        self.attempt = attempt
        self.cut_file = cut_file
        self.has_room_for_cut_file = True
        self.has_checked_own_files = False
        self.file_bytes = 0
        self._compared: tuple[TimeRange, ...] = ()

    def note_compared(self, times: TimeRange) -> None:
        """The node has stored all rows that the source had in these times."""
        if times.start < times.end:
            self._compared = unite_times([*self._compared, times])

    def skip_compared(self, ranges: Iterable[TimeRange]) -> list[TimeRange]:
        """Returns the ranges without their compared beginnings. The ends stay, because a source may ignore an end."""
        left = []
        for times in ranges:
            start = next((each.end for each in self._compared if each.start <= times.start < each.end), times.start)
            if start < times.end:
                left.append(TimeRange(start, times.end))
        return left


class Resumptions:
    """Keeps the `Resumption` of each copy for as long as its `Headway` exists. Each try of a merge gets a new one."""

    def __init__(self) -> None:
        self._of_copies: WeakKeyDictionary[Headway, Resumption] = WeakKeyDictionary()

    def begin_try(self, job: CopyJob) -> Resumption:
        headway, attempt = take_over_headway(job), (job.ticket.epoch, job.attempt, job.source.node_id)
        resumption = self._of_copies.pop(headway, None) or Resumption(attempt)
        if attempt != resumption.attempt:
            resumption = Resumption(attempt, resumption.cut_file)
        cut_files = filter(None, (other.cut_file for other in self._of_copies.values()))
        resumption.has_room_for_cut_file = sum(len(file.content) for file in cut_files) < _MAX_CUT_BYTES
        self._of_copies[headway] = resumption
        return resumption
