"""`RowHeadway`: how far a copy of files and rows has come, so that a try which was interrupted need not fail."""

from __future__ import annotations

from etcdmeta.copies.copying import CopyJob
from etcdmeta.copies.shard_transfer import take_over_headway
from etcdmeta.model.times import MAX_TIME
from etcdmeta.node.data.batches import Batch, last_key


class RowHeadway:
    """Measures how far a copy of files and rows has come.

    The bytes that a copy reports grow with live writes, and with rows that it fetches again. These positions do not.
    A copy completes its ranges of time from the newest to the oldest, and fetches the rows of each in their order.
    """

    def __init__(self, job: CopyJob) -> None:
        self._headway = take_over_headway(job)

    def note_files(self, bytes_to_come: int, *, begun_bytes: int = 0) -> None:
        """The node still lacks files of this size. It has ``begun_bytes`` of the first one.

        Live writes add files, and so does a compaction at the source. A copy that has fallen back in this way goes on
        while each try gets more than was added.
        """
        position = (-bytes_to_come, begun_bytes)
        self._headway.has_left_less_work |= self._headway.is_beyond_last_try("files", position)
        self._headway.reach("files", position)

    def note_rows(self, rows: Batch) -> None:
        """The node has stored these rows. In times that a try has completed, they can only be live writes."""
        complete_from = -self._headway.find_furthest("complete times", default=-MAX_TIME)
        if rows and (key := last_key(rows)).time <= complete_from:
            self._headway.reach("rows", (-complete_from, key))

    def note_complete_from(self, time: int) -> None:
        """The node has all rows of the source that have a later time."""
        self._headway.reach("complete times", -time)

    def note_cut_comparison(self) -> None:
        """The connection has failed, and the next try of this attempt has fewer times to compare."""
        self._headway.has_left_less_work = True
