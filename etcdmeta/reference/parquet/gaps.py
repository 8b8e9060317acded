"""The long times without rows between the first and the last row of a file. One late point makes such a gap.

A file's gaps are a text like ``1-3600,3610-7200``. It has their starts and ends, in seconds after the first row.
"""

from __future__ import annotations

import re

import pyarrow as pa
import pyarrow.compute as pc

from etcdmeta.model.durations import SECOND
from etcdmeta.node.data.batches import int64

_SHORTEST_SECONDS = 60
"""The rows of a shorter time are decoded in a moment."""
_MAX_GAPS = 32
"""If a file has more pauses than this, the next longest one counts as usual, and a gap must be twice as long.

Otherwise the list would have each pause between two rare reports.
"""
_TEXT = re.compile(r"([0-9]+-[0-9]+(,[0-9]+-[0-9]+)*)?")


def find_gaps(times: pa.Int64Array, first_time: int, last_time: int) -> str:
    """Returns the gaps of a file whose rows have these ``times``, in any order."""
    if last_time - first_time <= _SHORTEST_SECONDS * SECOND:
        return ""
    # Only an unsigned number can hold each difference of two times.
    offsets = pc.subtract(times, int64(first_time)).view(pa.uint64())
    seconds = pc.divide(offsets, pa.scalar(SECOND, pa.uint64())).unique().cast(pa.int64()).sort()
    starts, ends = pc.add(seconds[:-1], int64(1)), seconds[1:]
    lengths = pc.subtract(ends, starts)
    usual = lengths.sort("descending")[_MAX_GAPS].as_py() if len(lengths) > _MAX_GAPS else 0
    is_long = pc.greater_equal(lengths, int64(max(_SHORTEST_SECONDS, 2 * usual)))
    gaps = zip(starts.filter(is_long).to_pylist(), ends.filter(is_long).to_pylist(), strict=True)
    return ",".join(f"{start}-{end}" for start, end in gaps)


def are_gaps(text: str) -> bool:
    return _TEXT.fullmatch(text) is not None


def parse_gaps(gaps: str, first_time: int) -> list[tuple[int, int]]:
    pairs = (gap.split("-") for gap in gaps.split(",") if gap)
    return [(first_time + int(start) * SECOND, first_time + int(end) * SECOND) for start, end in pairs]
