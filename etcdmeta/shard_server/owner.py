"""`GuardedEngine`: what a node does with its engine for routers, queries and copies, always inside its gate."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import AsyncGenerator, Sequence
from contextlib import suppress
from functools import partial
from typing import NamedTuple

from etcdmeta import clock
from etcdmeta.dataplane.storage.hangs import Call
from etcdmeta.dataplane.storage.merges import JoinedMerges
from etcdmeta.dataplane.storage.turns import Purpose
from etcdmeta.dataplane.streams import WORKING, Working
from etcdmeta.dataplane.times import DataPlaneTimes
from etcdmeta.dataplane.write_queue import WriteQueue
from etcdmeta.errors import InvalidQuery, ShardUnavailable
from etcdmeta.replication import Gate, Ticket
from etcdmeta.shard_server.checked_engine import CheckedEngine
from etcdmeta.shard_server.engine import Entry
from etcdmeta.shard_server.engine_calls import EngineCalls
from etcdmeta.shard_server.entries import count_bytes, measure_share

Answering = AsyncGenerator[list[bytes] | Working, None]
"""Yields `WORKING` now and then, and finally a list with the answer. It is empty for a shard without entries."""


class Question(NamedTuple):
    """The arguments of `Engine.answer`, apart from the shard."""

    start: int
    end: int
    request: bytes


class GuardedEngine:
    """Writes, queries and exports this node's shards. It raises the errors of `Admission` and of `StorageCalls`."""

    def __init__(self, gate: Gate, engine: CheckedEngine, calls: EngineCalls, times: DataPlaneTimes) -> None:
        self.node_id = gate.node_id
        self.writes = WriteQueue(gate.node_id, self._write, times.send_timeout)
        self._gate = gate
        self._engine = engine
        self._calls = calls
        self._times = times
        self._merges = JoinedMerges[Sequence[Entry]](
            calls, "store", engine.store, lambda _shard_id, entries: measure_share(entries), count_bytes
        )
        self._answers: set[asyncio.Task[list[bytes]]] = set()
        """Keeps references to them, as asyncio requires. One that was given up lasts as long as its thread."""

    async def _write(self, ticket: Ticket, entries: Sequence[Entry]) -> None:
        async with self._gate.admit(ticket) as shard_id:
            await self._merges.merge(shard_id, entries)

    async def query(self, ticket: Ticket, question: Question) -> Answering:
        """Yields signs of life, and then the answer.

        The signs are rare while the request waits for a thread, and once it is so slow that it may hang. The
        coordinator then tries another owner as well, without giving this one up.
        """
        has_begun = threading.Event()
        answer = asyncio.create_task(self._answer(ticket, question, has_begun))
        self._answers.add(answer)
        answer.add_done_callback(self._forget)
        asked_at = shown_at = clock.monotonic()
        try:
            await asyncio.wait([answer], timeout=self._times.keep_alive)
            while not answer.done():
                now = clock.monotonic()
                is_promising = has_begun.is_set() and now - asked_at < self._times.hang
                if is_promising or now - shown_at >= self._times.page_timeout / 2:
                    shown_at = now
                    yield WORKING
                await asyncio.wait([answer], timeout=self._times.keep_alive)
            yield answer.result()
        finally:
            answer.cancel()

    async def _answer(self, ticket: Ticket, question: Question, has_begun: threading.Event) -> list[bytes]:
        def ask_engine() -> list[bytes] | InvalidQuery:
            has_begun.set()
            return self._engine.answer(ticket.shard_id, question.start, question.end, question.request)

        async with self._gate.read(ticket) as shard_id:
            answer = await self._calls.run_answer(Call("answer", shard_id, Purpose.READ), ask_engine)
        if isinstance(answer, InvalidQuery):
            raise answer
        return answer

    def _forget(self, answer: asyncio.Task[list[bytes]]) -> None:
        self._answers.discard(answer)
        if not answer.cancelled():
            answer.exception()  # Otherwise asyncio would log the error of a query that was given up.

    async def export(self, ticket: Ticket) -> AsyncGenerator[bytes, None]:
        """Yields the parts of a shard. It leaves the gate between them, so that no receiver can delay a deletion."""
        async with self._gate.export(ticket) as shard_id:
            resume = self._gate.prepare_resume(ticket)
        call, export = Call("export", shard_id, Purpose.BACKGROUND), self._engine.open_export(shard_id)
        try:
            while True:
                async with resume():
                    part = await self._calls.run(call, export.read_part)
                if part is None:
                    return
                yield part
        finally:
            export.is_abandoned = True
            with suppress(ShardUnavailable):  # Then the shard's next write closes it.
                await self._calls.run(call, partial(self._engine.close_abandoned_exports, shard_id))
