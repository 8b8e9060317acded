"""`BodyReceiver`: receives the bodies of writes, in bounded memory however many clients send at once."""

from io import BytesIO
from typing import Any

from aiohttp import web

from etcdmeta.agent.http.body import read_body
from etcdmeta.errors import NodeBusy

MAX_WRITE_BYTES = 25_000_000
"""Of a body, before and after decompression."""
MAX_ARRIVING_BYTES = 8 * MAX_WRITE_BYTES
"""Of all bodies that are not complete yet."""


class BodyReceiver:
    """Belongs to one event loop."""

    def __init__(self) -> None:
        self._arriving_bytes = 0

    async def receive(self, request: web.Request) -> bytes:
        """The whole body, decompressed. Raises `NodeBusy`, and the errors of `read_body`."""
        body = _CountedBody(self)
        try:
            await read_body(request, body, MAX_WRITE_BYTES, may_pause=self._has_much_room)
        finally:
            self._arriving_bytes -= body.tell()
        return body.getvalue()

    def _has_much_room(self) -> bool:
        """Clients that have stopped sending must not use up the room of the others."""
        return self._arriving_bytes <= MAX_ARRIVING_BYTES // 2

    def count(self, size: int) -> None:
        """Raises `NodeBusy` if there is no room for so many more bytes."""
        if self._arriving_bytes + size > MAX_ARRIVING_BYTES:
            raise NodeBusy(
                "the node is busy: too many large writes are arriving",
                rule=f"together they have at most {MAX_ARRIVING_BYTES:,} bytes",
                remedy="write the points again in a second",
            )
        self._arriving_bytes += size


class _CountedBody(BytesIO):
    def __init__(self, receiver: BodyReceiver) -> None:
        super().__init__()
        self._receiver = receiver

    def write(self, chunk: Any, /) -> int:
        self._receiver.count(len(chunk))
        return super().write(chunk)
