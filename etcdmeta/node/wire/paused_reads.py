"""`PausedReads`: limits the connections to other nodes that stalled readers keep open, one for each shard."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager

from aiohttp import ClientResponse

from etcdmeta.dataplane.streams import ReadInterrupted


class PausedReads:
    """Beyond ``limit``, it closes the answer that has been paused longest. Belongs to one event loop."""

    def __init__(self, limit: int) -> None:
        self._limit = limit
        self._paused: dict[ClientResponse, None] = {}
        """In the order in which they were paused."""

    @contextmanager
    def pausing(self, response: ClientResponse) -> Iterator[None]:
        """For the time until the reader wants the next page. Leaving the block raises `ReadInterrupted`."""
        if response.connection is None:  # all of it has arrived
            yield
            return
        if len(self._paused) >= self._limit:
            oldest = next(iter(self._paused))
            del self._paused[oldest]
            oldest.close()
        self._paused[response] = None
        try:
            yield
            if response not in self._paused:
                raise ReadInterrupted
        finally:
            self._paused.pop(response, None)
