"""`SeriesMemo`: lets Python work on a series once, and not in each request."""

from __future__ import annotations

import sys
from collections.abc import Callable
from typing import TypeVar

import pyarrow as pa

T = TypeVar("T")

_MAX_BYTES = 60_000_000
_ENTRY_BYTES = 50
"""Of the dictionary itself."""
_MISSES_PER_ENTRY = 8


class SeriesMemo(dict[str, T]):
    """Remembers the results of ``compute`` in bounded memory. Any thread may use it.

    When it is full, it keeps its entries. Otherwise series that report in turn would push each other out before their
    next point. But series also end, so it starts anew after many misses.
    """

    def __init__(self, compute: Callable[[str], T]) -> None:
        self._compute = compute
        self._bytes = 0
        self._misses_while_full = 0

    def map(self, series: pa.StringArray, kind: pa.DataType) -> pa.Array:
        """The result for each series. No Python code runs for those that are known."""
        return pa.array(list(map(self.__getitem__, series.to_pylist())), kind)

    def __missing__(self, series: str) -> T:
        result = self._compute(series)
        if self._bytes < _MAX_BYTES:
            self[series] = result
            self._bytes += sys.getsizeof(series) + sys.getsizeof(result) + _ENTRY_BYTES
        elif self._misses_while_full < _MISSES_PER_ENTRY * len(self):
            self._misses_while_full += 1
        else:
            self._bytes = self._misses_while_full = 0
            self.clear()
        return result
