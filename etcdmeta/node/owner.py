"""`GuardedShards`: what a node does for routers and for the targets of copies, on this node or on others."""

from __future__ import annotations

from collections.abc import AsyncGenerator, Callable, Sequence
from contextlib import aclosing

from etcdmeta.node.rows import Row
from etcdmeta.node.shards import LocalShards
from etcdmeta.replication import Admission, Gate, Ticket

Pages = AsyncGenerator[list[Row], None]
"""Lists of rows, none of them empty, in the order of their keys. Close it if you do not read it to its end."""


class GuardedShards:
    """Writes, reads and exports the shards of this node, always inside its gate.

    The methods raise the errors of `Admission` and of `LocalShards`.
    """

    def __init__(self, gate: Gate, shards: LocalShards) -> None:
        self._gate = gate
        self._shards = shards

    async def write(self, ticket: Ticket, rows: Sequence[Row]) -> None:
        async with self._gate.admit(ticket) as shard_id:
            await self._shards.merge(shard_id, rows)

    def read(self, ticket: Ticket, start: int, end: int) -> Pages:
        return self._scan(self._gate.read, ticket, start, end)

    def export(self, ticket: Ticket, start: int, end: int) -> Pages:
        return self._scan(self._gate.export, ticket, start, end)

    async def _scan(self, ask_gate: Callable[[Ticket], Admission], ticket: Ticket, start: int, end: int) -> Pages:
        async with ask_gate(ticket) as shard_id, aclosing(self._shards.pages(shard_id, start, end)) as pages:
            async for page in pages:
                yield page
