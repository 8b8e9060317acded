"""The streaming methods of the agent's service: Fetch and Watch.

- Fetch answers once with what the caller lacks: the changes since its position, or the complete snapshot.
- Watch sends every change from a position on, until the caller ends the call.

A stream is only an offset in the `RevisionLog`. After each message it takes the next batch from there, so a slow client
costs no memory. If the log has dropped the offset meanwhile, the client gets the complete snapshot.
"""

from __future__ import annotations

import asyncio
import itertools
import time
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import asynccontextmanager
from typing import Any

from etcdmeta.agent.limits import Limits
from etcdmeta.agent.service.dispatcher import Call
from etcdmeta.agent.service.watchcache import FreshnessCheck, LatestSnapshot, LogBatch, WatchCache
from etcdmeta.cache.diff import list_records
from etcdmeta.errors import InvalidInput, TooManyRequests
from etcdmeta.model.snapshot import Position
from etcdmeta.records import keys
from etcdmeta.records.keys import Keyspace
from etcdmeta.rpc.pb import agent_pb2 as pb
from etcdmeta.rpc.position import decode_position, encode_position
from etcdmeta.threads import run_in_thread


class StreamingMethods:
    """Implements Fetch and Watch for one agent. Belongs to its event loop."""

    def __init__(
        self, watch_cache: WatchCache, freshness_check: FreshnessCheck, keyspace: Keyspace, limits: Limits
    ) -> None:
        self._limits = limits
        self._watch_cache = watch_cache
        self._freshness_check = freshness_check
        self._keyspace = keyspace
        self._encoded_snapshots: list[EncodedSnapshot] = []

    # --- Fetch

    async def fetch(self, call: Call, request: pb.FetchRequest) -> None:
        """Sends what the caller lacks. With ``wait``, waits for changes until the call's deadline if there are none."""
        cache, caller_position = self._watch_cache, decode_position(request.position)
        if request.last_good:
            await self._send_fetched_snapshot(call, cache.last_good())
            return
        coverage = await self._freshness_check.wait_until_covered(caller_position, call.deadline_within())
        cache.check_max_age()
        offset = None if coverage.caller_revision is None else cache.log.offset_at(coverage.caller_revision)
        if caller_position is None or offset is None:
            await self._send_fetched_snapshot(call)
            return
        batches = self._batches_after(offset)
        while (
            request.wait
            and batches == []
            and await cache.wait_for_change(call.deadline_within(self._limits.max_deadline))
        ):
            cache.check_open()
            cache.check_max_age()
            batches = self._batches_after(offset)
        if batches is None:
            await self._send_fetched_snapshot(call)
        elif batches:
            message = self._first_message(pb.FetchResponse.CHANGES, batches[-1].position, batches[-1].generation)
            for batch in batches:
                message.revisions.extend(pb.WatchResponse.FromString(batch.payload).revisions)
                await call.write_chunk(message.SerializeToString())
                message = pb.FetchResponse()
        else:
            snapshot = cache.latest().snapshot
            # The caller's revision can be higher than the snapshot's, if only other keys in etcd have changed since.
            position = Position(caller_position.epoch, max(caller_position.revision, snapshot.revision))
            message = self._first_message(pb.FetchResponse.CURRENT, position, snapshot.generation)
            await call.write_chunk(message.SerializeToString())

    def _batches_after(self, offset: int) -> list[LogBatch] | None:
        """All changes for a reader at this offset. None if the log has dropped some of them."""
        batches: list[LogBatch] = []
        while (batch := self._watch_cache.log.batch_after(offset)) is not None and batch.payload:
            batches.append(batch)
            offset = batch.offset
        return None if batch is None else batches

    async def _send_fetched_snapshot(self, call: Call, wanted: LatestSnapshot | None = None) -> None:
        """Sends the wanted snapshot. By default the newest, or an equal one that is already being sent to others."""
        newest = wanted or self._watch_cache.latest()

        def is_suitable(latest: LatestSnapshot) -> bool:
            return latest.snapshot is wanted.snapshot if wanted else latest.offset >= newest.offset

        async with self._encode(pb.FetchResponse, is_suitable, newest) as encoded:
            snapshot = encoded.latest.snapshot
            first = self._first_message(pb.FetchResponse.SNAPSHOT, snapshot.position, snapshot.generation)
            prefix = first.SerializeToString()
            async for chunk in encoded.chunks():
                await call.write_chunk(prefix + chunk)
                prefix = b""
            if prefix:  # there are no records
                await call.write_chunk(prefix)

    def _first_message(self, kind: pb.FetchResponse.Kind, position: Position, generation: int) -> pb.FetchResponse:
        return pb.FetchResponse(
            kind=kind,
            position=encode_position(position),
            generation=generation,
            freshness=self._watch_cache.freshness(),
            revision=position.revision,
        )

    # --- Watch

    async def watch(self, call: Call, request: pb.WatchRequest) -> None:
        """Sends changes until the client cancels the call or the agent stops. Raises `AgentBehind`."""
        cache, log = self._watch_cache, self._watch_cache.log
        caller_position, any_epoch = _parse_start(request)
        latest, caller_revision = await self._freshness_check.wait_until_covered(
            caller_position, call.deadline_within(), any_epoch=any_epoch
        )
        cache.check_max_age()
        offset = None if caller_revision is None else log.offset_at(caller_revision)
        position, generation = latest.snapshot.position, latest.snapshot.generation
        min_revision = 0
        if caller_position is not None and offset is not None:
            # The client may have a higher revision than the snapshot, if only other keys in etcd have changed since. It
            # never gets a lower one.
            min_revision = caller_position.revision
            position, generation = Position(position.epoch, caller_position.revision), log.entry(offset).generation

        def end_of_message() -> bytes:
            """The client's position after the message, and the freshness of the agent's data."""
            end = Position(position.epoch, max(position.revision, min_revision))
            return pb.WatchResponse(
                position=encode_position(end),
                generation=generation,
                freshness=cache.freshness(),
                revision=end.revision,
            ).SerializeToString()

        opened = pb.WatchResponse(opened=True).SerializeToString()
        cache.stream_count += 1
        try:
            # Without a position if the client first needs the complete snapshot.
            await call.write(opened if offset is None else opened + end_of_message())
            sent_at = time.monotonic()
            while True:
                cache.check_open()
                cache.check_source()
                batch = None if offset is None else log.batch_after(offset)
                if batch is None:
                    latest = await self._send_watched_snapshot(call)
                    offset, min_revision = latest.offset, 0
                    position, generation = latest.snapshot.position, latest.snapshot.generation
                    await call.write(pb.WatchResponse(complete=True).SerializeToString() + end_of_message())
                elif batch.payload or time.monotonic() - sent_at >= self._limits.heartbeat * 0.75:
                    if not batch.payload:
                        cache.check_max_age()
                    offset, position, generation, payload = batch
                    await call.write(payload + end_of_message())
                else:
                    await cache.wait_for_batch()
                    continue
                sent_at = time.monotonic()
        finally:
            cache.stream_count -= 1

    async def _send_watched_snapshot(self, call: Call) -> LatestSnapshot:
        """Sends a complete snapshot, which replaces the client's data. The stream continues with the changes after
        it."""
        prefix = pb.WatchResponse(lagged=True).SerializeToString()
        log = self._watch_cache.log
        async with self._encode(pb.WatchResponse, lambda latest: log.batch_after(latest.offset) is not None) as encoded:
            async for chunk in encoded.chunks():
                self._watch_cache.check_open()
                await call.write_chunk(prefix + chunk)
                prefix = b""
            if prefix:  # there are no records
                await call.write_chunk(prefix)
            return encoded.latest

    # --- complete snapshots

    @asynccontextmanager
    async def _encode(
        self, message_type: Any, is_suitable: Callable[[LatestSnapshot], bool], newest: LatestSnapshot | None = None
    ) -> AsyncIterator[EncodedSnapshot]:
        """Provides a snapshot while the block runs: a suitable one that other clients are getting, or the newest.

        Raises `TooManyRequests` if `Limits.max_encoded_snapshots` are in memory.
        """
        shared = self._encoded_snapshots
        for encoded in reversed(shared):
            if encoded.message_type is message_type and is_suitable(encoded.latest):
                break
        else:
            if len(shared) >= self._limits.max_encoded_snapshots:
                raise TooManyRequests(
                    f"this agent is already sending {len(shared)} complete snapshots",
                    value=len(shared),
                    rule="snapshots are large, so an agent sends only a few at a time",
                    remedy="try again in a moment, or ask another agent",
                )
            encoded = EncodedSnapshot(newest or self._watch_cache.latest(), self._keyspace, message_type, self._limits)
            shared.append(encoded)
        encoded.readers += 1
        try:
            yield encoded
        finally:
            encoded.readers -= 1
            if not encoded.readers:
                shared.remove(encoded)


def _parse_start(request: pb.WatchRequest) -> tuple[Position | None, bool]:
    """Returns the position at which a watch starts, and whether to ignore the epoch of that position."""
    position = decode_position(request.position)
    if not request.revision:
        return position, False
    if position is not None or request.revision < 0:
        raise InvalidInput(
            "invalid start of a watch",
            value=request.revision,
            rule="a watch starts at a position or after a positive revision, not both",
        )
    return Position(0, request.revision), True


class EncodedSnapshot:
    """A snapshot in chunks, which clients share. Each chunk is a serialized message that contains only ``records``.

    Encoding 100,000 records takes a second. So each chunk is encoded in a thread, when the first client needs it.
    """

    def __init__(self, latest: LatestSnapshot, keyspace: Keyspace, message_type: Any, limits: Limits) -> None:
        self._limits = limits
        self.latest = latest
        self.message_type = message_type
        self.readers = 0
        self._keyspace = keyspace
        self._source = self._encode_chunks()
        self._chunks: list[asyncio.Task[bytes | None]] = []

    async def chunks(self) -> AsyncIterator[bytes]:
        for index in itertools.count():
            if index == len(self._chunks):  # all chunks before this one are complete
                self._chunks.append(asyncio.create_task(run_in_thread(next, self._source, None)))
            chunk = await asyncio.shield(self._chunks[index])
            if chunk is None:
                return
            yield chunk

    def _encode_chunks(self) -> Iterator[bytes]:
        snapshot = self.latest.snapshot
        generation = snapshot.generation_record
        message, size = self.message_type(), 0
        for key, value, mod, create in list_records(snapshot):
            length = len(key) + len(value) + _RECORD_OVERHEAD
            if size and size + length > self._limits.piece_bytes:
                yield message.SerializeToString()
                message, size = self.message_type(), 0
            message.records.add(
                key=self._keyspace.absolute(key),
                value=value,
                create_revision=create,
                mod_revision=mod,
                version=generation.version if generation is not None and key == keys.GENERATION else 1,
            )
            size += length
        if size:
            yield message.SerializeToString()


_RECORD_OVERHEAD = 50
"""Approximate size of a record's tags, its counters and the cluster's prefix."""
