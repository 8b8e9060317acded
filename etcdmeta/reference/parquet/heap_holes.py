"""Gives the holes in the heap back to the system when they add up, as they do between the rows of several scans.

To do that after each step would cost a page fault for every 4 KB of the next one.
"""

from __future__ import annotations

import mmap
import threading
from pathlib import Path

import pyarrow as pa

_MAX_GROWTH_BYTES = 80_000_000
"""One scan alone needs about so much for its steps."""


class _Heap:
    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._least_bytes: int | None = None
        """The least resident memory since the last release."""

    def limit_holes(self) -> None:
        with self._lock:
            resident_bytes = _measure_resident_bytes()
            if self._least_bytes is None or resident_bytes < self._least_bytes:
                self._least_bytes = resident_bytes
            elif resident_bytes > self._least_bytes + _MAX_GROWTH_BYTES:
                pa.default_memory_pool().release_unused()
                self._least_bytes = _measure_resident_bytes()


def _measure_resident_bytes() -> int:
    """Returns 0 unless the system is Linux."""
    try:
        _, resident_pages, *_ = Path("/proc/self/statm").read_text().split()
    except OSError:
        return 0
    return int(resident_pages) * mmap.PAGESIZE


limit_holes = _Heap().limit_holes
"""Call it between two steps that each need the memory of some files."""
