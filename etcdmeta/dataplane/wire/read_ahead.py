"""`ReadAhead`: takes an answer off its connection while the receiver still stores the earlier part."""

from __future__ import annotations

import asyncio
from collections import deque
from typing import Self

from aiohttp import StreamReader

_MAX_BYTES = 8_000_000
"""About what the buffers of a connection hold."""


class ReadAhead:
    """Use it in ``async with``. When a connection is reset, all bytes in its buffers are lost, but not those in here.

    After an error, ``rest`` has the bytes that have arrived and were too few for the last read.
    """

    def __init__(self, stream: StreamReader) -> None:
        self.rest = b""
        self._stream = stream
        self._chunks: deque[bytes] = deque()
        self._bytes = 0
        self._wanted_bytes = 0
        self._end: Exception | None = None
        self._has_enough, self._has_room = asyncio.Event(), asyncio.Event()

    async def __aenter__(self) -> Self:
        self._filling = asyncio.ensure_future(self._fill())
        return self

    async def __aexit__(self, *_: object) -> None:
        self._filling.cancel()

    async def readexactly(self, size: int) -> bytes:
        """Like the method of the stream. It raises the stream's error only after all earlier bytes."""
        self._wanted_bytes = size
        self._has_room.set()
        while self._bytes < size:
            if self._end is not None:
                self.rest = self._take(self._bytes)
                raise self._end
            self._has_enough.clear()
            await self._has_enough.wait()
        self._wanted_bytes = 0
        return self._take(size)

    def _take(self, size: int) -> bytes:
        taken, missing = [], size
        while missing:
            chunk = self._chunks.popleft()
            if len(chunk) > missing:
                self._chunks.appendleft(chunk[missing:])
                chunk = chunk[:missing]
            taken.append(chunk)
            missing -= len(chunk)
        self._bytes -= size
        return b"".join(taken)

    async def _fill(self) -> None:
        try:
            while chunk := await self._stream.readany():
                self._chunks.append(chunk)
                self._bytes += len(chunk)
                if self._bytes >= self._wanted_bytes:
                    self._has_enough.set()
                while self._bytes >= max(_MAX_BYTES, self._wanted_bytes):
                    self._has_room.clear()
                    await self._has_room.wait()
            self._end = EOFError()
        except Exception as error:  # noqa: BLE001 - the reader gets it
            self._end = error
        self._has_enough.set()
