"""`GuardedFiles`: what a node does with its whole files for the copies and pushes of other nodes."""

from __future__ import annotations

from collections.abc import AsyncGenerator, Sequence
from contextlib import aclosing, suppress

from etcdmeta import clock
from etcdmeta.dataplane.streams import WORKING, Working
from etcdmeta.errors import NodeBusy, ShardDamaged, ShardUnavailable, WaitTimedOut
from etcdmeta.node.data.file_choice import FileRequest
from etcdmeta.node.data.whole_files import NO_FILES, CheckedWindow
from etcdmeta.node.storage.file_export import ExportEnd, SentFile
from etcdmeta.node.storage.rests import rest_after_step
from etcdmeta.node.storage.shards import LocalShards
from etcdmeta.node.storage.window_check import CheckRequest
from etcdmeta.node.times import NodeTimes
from etcdmeta.replication import Gate, Ticket

ExportedFiles = AsyncGenerator[SentFile | ExportEnd | Working, None]
"""Without an `ExportEnd`, the source does not send files of this shard."""
CheckedWindows = AsyncGenerator[Sequence[CheckedWindow] | Working, None]
"""All windows in their order, some at a time. None at all if the owner cannot check files of this shard."""


class GuardedFiles:
    """Each step of a stream is inside the gate, like those of `GuardedShards`, and raises the same errors."""

    def __init__(self, gate: Gate, shards: LocalShards, times: NodeTimes) -> None:
        self._gate = gate
        self._shards = shards
        self._times = times

    async def export(self, ticket: Ticket, request: FileRequest) -> ExportedFiles:
        """Raises `NodeBusy` while older writes wait."""
        files = self._shards.files
        try:
            async with self._gate.export(ticket) as shard_id:
                resume = self._gate.prepare_resume(ticket)
        except WaitTimedOut as error:
            raise NodeBusy(error.message, value=ticket.shard_id, remedy=error.remedy) from error
        if not files.may_be_offered:
            return
        # A deletion may have found the target's files clean already. But a full disk must still give its shards away.
        with suppress(ShardUnavailable):
            async with aclosing(self._shards.deletions.await_erasure(shard_id)) as steps:
                async for _ in steps:
                    yield WORKING
        export = files.make_export(shard_id, request)
        while True:
            async with resume():
                parts = await files.continue_export(shard_id, export)
            if not parts:
                return
            for part in parts:
                yield part

    async def check(self, ticket: Ticket, request: CheckRequest) -> CheckedWindows:
        """Checks the whole copy, because the asker may delete its rows then."""
        files = self._shards.files
        async with self._gate.read(ticket) as shard_id:
            check = await files.begin_check(shard_id, request.windows)
            resume = self._gate.prepare_resume(ticket)
        if check is None:
            return

        own, asked = check.fingerprints, request.fingerprints

        def wants_digest(index: int) -> bool:
            return asked.narrow[index] != NO_FILES and not asked.has(index, own.choose_for(asked, index))

        def describe(index: int) -> CheckedWindow:
            result = check.results[index]
            return result if result.fingerprint is None else result._replace(fingerprint=own.choose_for(asked, index))

        while not check.is_done:
            known, began = len(check.results), clock.monotonic()
            async with resume():
                await files.continue_check(shard_id, check, request.windows.total, wants_digest)
            if (damage := check.unexplained_damage) is not None:
                raise ShardDamaged(f"shard {shard_id} is damaged: {damage}", value=shard_id)
            yield list(map(describe, range(known, len(check.results)))) or WORKING
            if not request.is_urgent:
                await self._rest(clock.monotonic() - began)

    async def _rest(self, worked_seconds: float) -> None:
        """The asker gives up after a long silence."""
        worked_seconds = min(worked_seconds, self._times.slice)
        await rest_after_step(worked_seconds, lambda: bool(self._gate.count_writes()), self._times)
