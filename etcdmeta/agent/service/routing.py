"""The methods of ``node.proto`` for routers in other languages: the shard map, new groups, and marks."""

from __future__ import annotations

import time
from collections.abc import Callable

from etcdmeta.agent.limits import Limits
from etcdmeta.agent.service.dispatcher import Call
from etcdmeta.agent.service.read_gaps import ReadGaps
from etcdmeta.agent.service.remote_doubts import MapDoubts, parse_start
from etcdmeta.agent.service.shard_map import MapSource, encode_update, map_version
from etcdmeta.agent.service.watchcache import WatchCache
from etcdmeta.commands.base import check_reason
from etcdmeta.commands.replication import Mark
from etcdmeta.errors import ClusterProblem, TooManyRequests
from etcdmeta.model.moves import find_live_shard
from etcdmeta.model.names import text_from_bytes
from etcdmeta.model.routing import MissingGroup
from etcdmeta.model.snapshot import Snapshot
from etcdmeta.model.timeline import Timeline
from etcdmeta.replication.gate_start import read_current
from etcdmeta.replication.groups import create_groups
from etcdmeta.replication.marks import commit_marks, find_objector
from etcdmeta.replication.tickets import require_trusted
from etcdmeta.rpc.pb import node_pb2 as pb
from etcdmeta.store import MetaStore
from etcdmeta.store.local_cache import is_other_history
from etcdmeta.threads import Threads

_MAX_ENCODING_THREADS = 4
"""A change wakes all watching clients at once. A thread for each would only compete for the interpreter lock."""


class RoutingMethods:
    """Implements these methods for one agent. Belongs to its event loop."""

    def __init__(
        self,
        store: MetaStore,
        watch_cache: WatchCache,
        limits: Limits,
        follow_doubts: Callable[[Call, pb.Start], MapDoubts],
        note_new_shards: Callable[[], None],
    ) -> None:
        self._note_new_shards = note_new_shards
        self._follow_doubts = follow_doubts
        self._store = store
        self._watch_cache = watch_cache
        self._limits = limits
        self._whole_maps = 0
        self._encoders = Threads("shard-map", _MAX_ENCODING_THREADS)

    async def watch_shard_map(self, call: Call, request: pb.WatchShardMapRequest) -> None:
        """Each update leads to the newest snapshot, so a slow client skips versions and needs no queue."""
        cache, sent_offset, sent_at = self._watch_cache, 0, 0.0
        sent: MapSource | None = None
        doubts = None if (start := parse_start(request)) is None else self._follow_doubts(call, start)
        gaps = ReadGaps()
        while True:
            snapshot, offset = cache.latest()
            is_sent = sent is not None and sent.snapshot is snapshot
            if is_sent and time.monotonic() - sent_at < self._limits.heartbeat * 0.75:
                await cache.wait_for_batch()
                continue
            cache.check_max_age()
            if not is_sent:
                groups = None if sent is None else cache.log.groups_after(sent_offset)
                source = await self._encoders.run(self._prepare_map, snapshot, gaps)
                if sent is None or _needs_whole_map(sent.snapshot, snapshot):
                    await self._send_whole_map(call, source)
                else:
                    await self._send_entries(call, sent, source, groups)
                sent = source
            last = pb.ShardMapUpdate(version=map_version(snapshot), held=snapshot.is_held, freshness=cache.freshness())
            if doubts is not None:
                last.doubts.CopyFrom(await self._encoders.run(doubts.describe, snapshot))
            try:
                require_trusted(snapshot)
            except ClusterProblem as problem:
                last.problem = problem.message
            await call.write_chunk(last.SerializeToString())
            sent_offset, sent_at = offset, time.monotonic()

    def _prepare_map(self, snapshot: Snapshot, gaps: ReadGaps) -> MapSource:
        self._note_new_shards()
        return MapSource(snapshot, gaps.find(snapshot))

    async def _send_whole_map(self, call: Call, source: MapSource) -> None:
        if self._whole_maps >= self._limits.max_encoded_snapshots:
            raise TooManyRequests(
                f"this agent is already sending {self._whole_maps} complete shard maps",
                value=self._whole_maps,
                rule="shard maps are large, so an agent sends only a few at a time",
                remedy="try again in a moment",
            )
        self._whole_maps += 1
        try:
            await self._send_entries(call, None, source, set())
        finally:
            self._whole_maps -= 1

    async def _send_entries(
        self, call: Call, before: MapSource | None, after: MapSource, groups: set[int] | None
    ) -> None:
        pieces = encode_update(before, after, groups, self._limits.piece_bytes)
        while piece := await self._encoders.run(next, pieces, b""):
            self._watch_cache.check_open()
            await call.write_chunk(piece)

    async def current_version(self, call: Call, _: pb.CurrentVersionRequest) -> pb.MapVersion:
        return map_version(await call.run_in_thread(read_current, self._store, call.remaining_seconds()))

    async def create_group(self, call: Call, request: pb.CreateGroupRequest) -> pb.MapVersion:
        missing = MissingGroup(text_from_bytes(request.database), text_from_bytes(request.policy), request.time)
        # The database may be so new that this agent does not know it yet.
        snapshot = await call.run_in_thread(read_current, self._store, call.remaining_seconds())
        policy, now = snapshot.policy(missing.database, missing.policy), self._store.internal.clock.now()
        if refusal := await call.run_in_thread(lambda: Timeline(policy, now).find_refusal(missing.at)):
            raise refusal
        await call.commit_in_thread(create_groups, self._store, missing, [missing.at], now, call.remaining_seconds)
        return map_version(self._store.latest())

    async def mark_owner(self, call: Call, request: pb.MarkOwnerRequest) -> pb.MapVersion:
        check_reason(request.reason, required_for="a mark")
        snapshot = self._store.latest()
        marks = [
            Mark(mark.shard_id, mark.attempt, mark.stored_on)
            for mark in request.marks
            if not _has_objector(snapshot, request.node_id, mark)
        ]
        await call.commit_in_thread(
            commit_marks, self._store, request.node_id, marks, request.reason, call.remaining_seconds
        )
        return map_version(self._store.latest())


def _needs_whole_map(sent: Snapshot, snapshot: Snapshot) -> bool:
    return is_other_history(sent, snapshot) or sent.unreadable != snapshot.unreadable


def _has_objector(snapshot: Snapshot, node_id: int, mark: pb.MarkOwnerRequest.Mark) -> bool:
    found = find_live_shard(snapshot, mark.shard_id)
    if found is None or (owner := found[1].owner(node_id)) is None:
        return False
    group, shard = found
    min_copies = shard.min_copies(snapshot.policy_of(group).replicas)
    return find_objector(snapshot, owner, mark.stored_on, min_copies) is not None
