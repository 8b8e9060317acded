"""Receives the bodies of writes in bounded memory, and parses them in threads."""

from io import BytesIO
from typing import Any

import pyarrow as pa
from aiohttp import web

from etcdmeta.agent.http.body import read_body
from etcdmeta.node.asking.intake import SMALL_BYTES, AdmittedWrite
from etcdmeta.reference.line_protocol import BadLines, TimeScale
from etcdmeta.reference.parsing import join_pieces, parse_pieces
from etcdmeta.threads import Threads

MAX_WRITE_BYTES = 25_000_000
"""Of a body, before and after decompression."""
_PARSER_THREADS = 2
"""Arrow works without the interpreter lock. Each further thread would need the memory for a piece."""


async def receive_body(request: web.Request, write: AdmittedWrite) -> bytes:
    """The whole body, decompressed. Raises `NodeBusy`, and the errors of `read_body`."""
    with write.arriving(), _CountedBody(write) as body:
        await read_body(request, body, MAX_WRITE_BYTES, write.may_pause)
        return body.getvalue()


class _CountedBody(BytesIO):
    def __init__(self, write: AdmittedWrite) -> None:
        super().__init__()
        self._write = write

    def write(self, chunk: Any, /) -> int:
        self._write.grow(len(chunk))
        return super().write(chunk)


class ParserThreads:
    """The event loop must not parse, because it must keep answering other nodes."""

    def __init__(self) -> None:
        self._for_small = Threads("parser", 1)
        self._for_large = Threads("parser", _PARSER_THREADS)

    async def parse(self, body: bytes, scale: TimeScale, bad_lines: BadLines) -> pa.Table:
        """Raises `PointsRefused`."""
        remaining = parse_pieces(body, scale, bad_lines)
        if len(body) <= SMALL_BYTES:
            return join_pieces(await self._for_small.run(list, remaining))
        # Large bodies take turns piece by piece, and a cancelled request ends after its current piece.
        pieces = []
        while (piece := await self._for_large.run(next, remaining, None)) is not None:
            pieces.append(piece)
        return join_pieces(pieces)
