"""`Deletion`: counts, writes the tombstones, and waits for the erasure. See "Deletions" in schemas/README.md."""

from __future__ import annotations

import logging
from collections import defaultdict
from collections.abc import Collection, Mapping, Sequence
from dataclasses import replace
from functools import cache, partial
from itertools import groupby
from operator import attrgetter
from typing import NamedTuple

from etcdmeta.commands.deletion import BeginDeletion, FinishDeletion
from etcdmeta.commands.hold import require_not_held
from etcdmeta.commands.node import all_nodes_have_rows
from etcdmeta.dataplane.asking.parallel import map_in_parallel
from etcdmeta.errors import (
    ClusterRestored,
    DeletionIncomplete,
    EtcdMetaError,
    NotAcknowledged,
    OutcomeUnknown,
    Unavailable,
)
from etcdmeta.model.moves import find_live_shard
from etcdmeta.model.names import format_policy, pluralize
from etcdmeta.model.routing import Route
from etcdmeta.model.snapshot import Snapshot
from etcdmeta.node.asking.deletion.pausing import PAUSED_DELETION
from etcdmeta.node.asking.deletion.request import DeletionRequest
from etcdmeta.node.asking.deletion.results import (
    DeletionResult,
    NodeFiles,
    RemainingFiles,
    warn_of_refused_versions,
    warn_of_refused_writes,
)
from etcdmeta.node.asking.deletion.survey import NodeFindings, Survey, require_able_nodes
from etcdmeta.node.asking.versions import MAX_LEAD, Versions
from etcdmeta.node.data.tombstones import Tombstone, make_tombstone
from etcdmeta.node.owner.extent import Extent, join_series
from etcdmeta.node.times import NodeTimes
from etcdmeta.node.wire.peers import Peers
from etcdmeta.replication import AsyncRouter, Destination
from etcdmeta.replication.tickets import require_trusted
from etcdmeta.store.async_store import AsyncMetaStore
from etcdmeta.store.operations import ACTING_FOR
from etcdmeta.threads import run_in_thread

log = logging.getLogger("etcdmeta.node")

_SHARDS_PER_WRITE = 16


class _Target(NamedTuple):
    """A shard and its tombstone. The router treats this as one point."""

    policy: str
    shard_id: int
    tombstone: Tombstone
    newer_tombstones: Collection[Tombstone]
    """See `ShardFindings`. They are sent along."""
    greatest: int
    """The owners count this version. A tombstone that is above it has taken a version that a writer has brought."""

    @property
    def time(self) -> int:
        return self.tombstone.start


class Deletion:
    """One call of `DatabaseNode.delete`. It runs on the node's event loop."""

    _snapshot: Snapshot
    """From the beginning of the deletion. A shard that is created later has no point that was acknowledged before."""

    def __init__(
        self,
        store: AsyncMetaStore,
        peers: Peers,
        versions: Versions,
        times: NodeTimes,
        request: DeletionRequest,
    ) -> None:
        self._store = store
        self._peers = peers.deletions
        self._versions = versions
        self._request = request
        self._actor = request.actor or ACTING_FOR.get()
        self._paused = PAUSED_DELETION.get()
        self._survey = Survey(store, peers, request, times)
        self._router: AsyncRouter[_Target] = AsyncRouter(store, self._send, send_timeout=times.send_timeout)
        self._targets: list[_Target] = []
        self._stored_on: list[Destination] = []
        self._erasures: defaultdict[int, dict[int, str]] = defaultdict(dict)
        """By node and shard. See `NodeFiles`."""

    async def run(self) -> DeletionResult:
        snapshot = self._snapshot = await self._store.read_consistent(self._request.timeout)
        require_trusted(snapshot)
        require_not_held(snapshot, "delete points")
        nodes = await self._survey.ask_nodes(snapshot)
        require_able_nodes(snapshot, nodes)
        result = await self._find_targets()
        if self._request.dry_run:
            # The count lacks the rows that an earlier deletion hides, although they may still be in the files.
            await map_in_parallel(self._await_erasure, self._survey.counted_on)
        elif self._targets:
            await self._record_beginning(result)
            await self._write_tombstones()
            await self._record_end(result)
            if self._paused is not None:
                await self._paused.pause()
            await map_in_parallel(self._await_erasure, self._stored_on)
            # An owner may have become a former one meanwhile.
            nodes = await self._survey.ask_nodes(snapshot)
        return replace(result, remaining=await run_in_thread(self._find_remaining, nodes))

    # --- Counting

    async def _find_targets(self) -> DeletionResult:
        request, snapshot = self._request, self._snapshot
        own_version = self._versions.reserve(1)
        tombstone_for = cache(partial(make_tombstone, request.selection, request.start, request.end))
        tombstone_for(own_version)  # A selection that is too large is refused before any owner works on it.
        total = Extent()

        async def add_target(policy: str, shard_id: int) -> None:
            nonlocal total
            extent, newer_tombstones, greatest = await self._survey.measure(snapshot, shard_id, own_version)
            total = Extent(total.values + extent.values, series=join_series([total, extent]))
            tombstone = tombstone_for(max(own_version, extent.version))
            self._targets.append(_Target(policy, shard_id, tombstone, newer_tombstones, max(own_version, greatest)))

        for policy in request.find_policies(snapshot):
            shards = await run_in_thread(request.find_shards, snapshot, policy)
            await map_in_parallel(partial(add_target, policy.name), [each.shard.id for each in shards])
        result = DeletionResult(series=len(total.series), values=total.values, shards=len(self._targets))
        return self._add_warning(result)

    def _add_warning(self, result: DeletionResult) -> DeletionResult:
        """A tombstone has the greatest version of the selected rows, and refuses all writes up to that."""
        request, now = self._request, self._versions.reserve(1)
        all_ahead = [target for target in self._targets if target.tombstone.version > now + MAX_LEAD]
        if not all_ahead:
            return result
        if not (ahead := [target for target in all_ahead if target.tombstone.version > target.greatest]):
            until = max(target.tombstone.version for target in all_ahead)
            return replace(result, warning=warn_of_refused_versions(until, is_dry_run=request.dry_run))
        until = max(target.tombstone.version for target in ahead)
        names = {format_policy(request.database, target.policy) for target in ahead}
        policies = sorted(names) if all_nodes_have_rows(self._snapshot) else []
        warning = warn_of_refused_writes(
            until, policies=policies, covers_future=request.end > now, is_dry_run=request.dry_run
        )
        return replace(result, refuses_writes_until=until, warning=warning)

    # --- Writing

    async def _write_tombstones(self) -> None:
        request = self._request
        unfinished = {target.shard_id for target in self._targets}
        for policy, of_policy in groupby(self._targets, attrgetter("policy")):
            targets = list(of_policy)
            for first in range(0, len(targets), _SHARDS_PER_WRITE):
                batch = targets[first : first + _SHARDS_PER_WRITE]
                unfinished -= {target.shard_id for target in batch}
                try:
                    await self._router.write(
                        request.database,
                        policy,
                        batch,
                        min_copies=request.min_copies,
                        timeout=request.timeout,
                        route=self._find_route,
                    )
                except NotAcknowledged as error:
                    _, cause = error.failures[0]
                    unfinished.update(target.shard_id for target in error.points)
                    raise self._report_failure(sorted(unfinished), cause) from cause

    def _find_route(self, snapshot: Snapshot, target: _Target) -> Route | None:
        """It goes by the id, because no time leads to a truncated group. A shard that has ended needs no tombstone."""
        if snapshot.position.epoch != self._snapshot.position.epoch:
            raise ClusterRestored("etcd was restored meanwhile")
        found = find_live_shard(snapshot, target.shard_id)
        if found is None:
            return None
        group, shard = found
        return Route(group, shard, shard.owners)

    async def _send(self, to: Destination, targets: list[_Target]) -> None:
        (target,) = targets
        tombstones = [*target.newer_tombstones, target.tombstone]
        on_progress = partial(self._router.note_progress, to)
        more_follow = self._paused is not None
        await self._peers.add_tombstones(to, tombstones, on_progress, greatest=target.greatest, more_follow=more_follow)
        self._survey.note_answer(to.node_id)
        self._stored_on.append(to)

    def _report_failure(self, unfinished: Sequence[int], cause: EtcdMetaError) -> DeletionIncomplete:
        shards = f"{len(unfinished):,} of {pluralize(len(self._targets), 'shard')}"
        return DeletionIncomplete(
            f"the deletion has failed half way, and is not acknowledged in {shards}: {cause.message}",
            value=unfinished,
            rule="some points may be deleted, and reads may return the others",
            remedy="repeat the deletion; `etcdmeta health` shows what the cluster needs",
        )

    # --- The history

    async def _record_beginning(self, result: DeletionResult) -> None:
        """Tells the history. That comes first, so that not even a crash can leave deleted points without an entry."""
        try:
            await run_in_thread(self._record, BeginDeletion, result)
        except OutcomeUnknown as error:
            raise Unavailable(
                "nothing is deleted, because etcd did not answer", remedy="repeat the deletion"
            ) from error

    async def _record_end(self, result: DeletionResult) -> None:
        try:
            await run_in_thread(self._record, FinishDeletion, result)
        except EtcdMetaError as error:
            log.warning("a deletion is complete, but the history may show only its beginning: %s", error.message)

    def _record(self, kind: type[BeginDeletion | FinishDeletion], result: DeletionResult) -> None:
        """Blocks, in a thread of its own."""
        request = self._request
        policy = "" if request.policy is None else self._snapshot.policy(request.database, request.policy).name
        command = kind(
            database=request.database, policy=policy, series=result.series, values=result.values, shards=result.shards
        )
        ACTING_FOR.set(self._actor)
        log.info("%s", self._store.sync.execute(command, timeout=request.timeout).summary)

    # --- The files

    async def _await_erasure(self, owner: Destination) -> None:
        self._erasures[owner.node_id][owner.ticket.shard_id] = await self._survey.await_erasure(owner)

    def _find_remaining(self, nodes: Mapping[int, NodeFindings]) -> tuple[RemainingFiles, ...]:
        request, latest = self._request, self._store.sync.latest()
        concerned = {target.shard_id for target in self._targets}
        for policy in request.find_policies(self._snapshot):
            for group in policy.deleted_groups():
                if group.start < request.end and request.start < group.end:
                    concerned.update(shard.id for shard in group.shards)
        remaining: list[RemainingFiles] = []
        for node_id, found in nodes.items():
            files = NodeFiles(latest, node_id, found.shard_ids, self._erasures[node_id], is_dry_run=request.dry_run)
            remaining += files.find_remaining(concerned)
        return tuple(remaining)
