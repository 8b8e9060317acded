"""The long times without rows between the first and the last row of a file. One late point makes such a gap.

A file's gaps are a text like ``1-3600,3610-7200``. It has their starts and ends, in seconds after the first row.
"""

from __future__ import annotations

import re

import pyarrow as pa
import pyarrow.compute as pc

from etcdmeta.model.durations import SECOND
from etcdmeta.node.data.batches import int64
from etcdmeta.node.data.windows import WINDOWS_PER_GROUP, TimeRange

_SHORTEST_SECONDS = 60
"""Most files would otherwise have a gap between each two reports."""
_TEXT = re.compile(r"([0-9]+-[0-9]+(,[0-9]+-[0-9]+)*)?")


def find_gaps(times: pa.Int64Array, first_time: int, last_time: int) -> str:
    """``times`` may be in any order."""
    last_second = (last_time - first_time) // SECOND
    # This limits the number of gaps. It leaves out only those that are shorter than a window of the shard.
    shortest = max(_SHORTEST_SECONDS, last_second // WINDOWS_PER_GROUP)
    if last_second <= shortest:
        return ""
    # Only an unsigned number can hold each difference of two times.
    offsets = pc.subtract(times, int64(first_time)).view(pa.uint64())
    seconds = pc.divide(offsets, pa.scalar(SECOND, pa.uint64())).unique().cast(pa.int64()).sort()
    starts, ends = pc.add(seconds[:-1], int64(1)), seconds[1:]
    is_long = pc.greater_equal(pc.subtract(ends, starts), int64(shortest))
    gaps = zip(starts.filter(is_long).to_pylist(), ends.filter(is_long).to_pylist(), strict=True)
    return ",".join(f"{start}-{end}" for start, end in gaps)


def are_gaps(text: str) -> bool:
    return _TEXT.fullmatch(text) is not None


def parse_gaps(gaps: str, first_time: int) -> list[TimeRange]:
    pairs = (gap.split("-") for gap in gaps.split(",") if gap)
    return [TimeRange(first_time + int(start) * SECOND, first_time + int(end) * SECOND) for start, end in pairs]
