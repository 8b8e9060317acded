"""`GuardedEngine`: what a node does with its engine for routers, queries and copies, always inside its gate."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, Generator, Sequence
from contextlib import closing, suppress
from functools import partial
from typing import NamedTuple

from etcdmeta.dataplane.storage.hangs import Call
from etcdmeta.dataplane.storage.turns import Purpose
from etcdmeta.dataplane.streams import WORKING, Working
from etcdmeta.dataplane.times import DataPlaneTimes
from etcdmeta.dataplane.write_queue import WriteQueue
from etcdmeta.errors import InvalidQuery, ShardUnavailable
from etcdmeta.replication import Gate, Ticket
from etcdmeta.shard_server.engine import Engine, Entry
from etcdmeta.shard_server.engine_calls import EngineCalls

Answering = AsyncGenerator[bytes | Working, None]
"""Yields `WORKING` now and then, and finally the whole answer."""


class Question(NamedTuple):
    """The arguments of `Engine.answer`, apart from the shard."""

    request: bytes
    start: int
    end: int


class GuardedEngine:
    """Writes, queries and exports this node's shards. It raises the errors of `Admission` and of `StorageCalls`."""

    def __init__(self, gate: Gate, engine: Engine, calls: EngineCalls, times: DataPlaneTimes) -> None:
        self.node_id = gate.node_id
        self.writes = WriteQueue(gate.node_id, self._write, times.send_timeout)
        self._gate = gate
        self._engine = engine
        self._calls = calls
        self._keep_alive = times.keep_alive

    async def _write(self, ticket: Ticket, entries: Sequence[Entry]) -> None:
        async with self._gate.admit(ticket) as shard_id:
            # The router may send the same list to other owners, so the engine must not be able to change it.
            store = partial(self._engine.store, shard_id, tuple(entries))
            await self._calls.run(Call("store", shard_id, Purpose.WRITE), store)

    async def query(self, ticket: Ticket, question: Question) -> Answering:
        answer = asyncio.create_task(self._answer(ticket, question))
        try:
            await asyncio.wait([answer], timeout=self._keep_alive)
            while not answer.done():
                yield WORKING
                await asyncio.wait([answer], timeout=self._keep_alive)
            yield answer.result()
        finally:
            answer.cancel()
            await asyncio.gather(answer, return_exceptions=True)

    async def _answer(self, ticket: Ticket, question: Question) -> bytes:
        async with self._gate.read(ticket) as shard_id:
            # The signs of life must end with a hang, or the asker would never turn to another owner.
            call = Call("answer", shard_id, Purpose.READ, ends_at_hang=True)
            answer = await self._calls.run(call, partial(self._ask_engine, shard_id, question))
        if isinstance(answer, InvalidQuery):
            raise answer
        return answer

    def _ask_engine(self, shard_id: int, question: Question) -> bytes | InvalidQuery:
        """Returns the engine's answer or its refusal. A raised refusal would count as a fault of the node."""
        try:
            answer = self._engine.answer(shard_id, question.request, question.start, question.end)
        except InvalidQuery as refusal:
            return refusal
        return _require_bytes(answer)

    async def export(self, ticket: Ticket) -> AsyncGenerator[bytes, None]:
        """Yields the parts of a shard. It leaves the gate between them, so that no receiver can delay a deletion."""
        async with self._gate.export(ticket) as shard_id:
            resume = self._gate.prepare_resume(ticket)
        call, parts = Call("export", shard_id, Purpose.BACKGROUND), self._read_parts(shard_id)
        try:
            while True:
                async with resume():
                    part = await self._calls.run(call, partial(next, parts, None))
                if part is None:
                    return
                yield part
        finally:
            with suppress(ShardUnavailable):  # The engine may have a file open.
                await self._calls.run(call, parts.close)

    def _read_parts(self, shard_id: int) -> Generator[bytes, None, None]:
        with closing(self._engine.export(shard_id)) as parts:
            # A None from the engine would look like the end, and so make half a copy count as complete.
            yield from map(_require_bytes, parts)


def _require_bytes(result: object) -> bytes:
    if not isinstance(result, bytes):
        raise ShardUnavailable(f"the engine has returned a {type(result).__name__}, and not bytes")
    return result
