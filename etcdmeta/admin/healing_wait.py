"""Lets a verification wait for the damaged copies that heal, and says why the others do not."""

from __future__ import annotations

import time
from collections.abc import Collection, Mapping
from typing import NamedTuple

from etcdmeta.admin.maintenance import OnWait
from etcdmeta.admin.operator import Operator
from etcdmeta.copies.shard_copies import ShardCopies, find_obstacle, find_pulling
from etcdmeta.errors import WaitTimedOut
from etcdmeta.model.catch_up import NoCatchUp, find_backlog, find_catch_up_obstacle
from etcdmeta.model.damage import must_step_back
from etcdmeta.model.damaged_copies import find_damaged_copies
from etcdmeta.model.doubted_shards import list_pulling
from etcdmeta.model.entities import Shard, ShardOwner
from etcdmeta.model.names import list_some, name_nodes
from etcdmeta.model.snapshot import Snapshot

DAMAGE_REPORT_SECONDS = 5.0
"""How long a node may take to record damage on which a comparison has failed. The answer about that can come first."""


class _DamagedCopy(NamedTuple):
    """An owner whose copy is damaged.

    ``obstacle`` completes "does not heal, because …". It is empty if the copy needs only time.
    """

    shard_id: int
    owner: ShardOwner
    obstacle: str


class _Activity(NamedTuple):
    """The state of a node's healings, and since when it has been the same, by `time.monotonic`."""

    state: object
    since: float


class HealingWait:
    """Waits for damaged copies to heal.

    One object serves all rounds of a verification, so that a stalled healing is not awaited again.
    """

    def __init__(self, operator: Operator, on_wait: OnWait | None) -> None:
        self._operator = operator
        self._on_wait = on_wait
        self._activities: dict[int, _Activity] = {}
        self._stalled_nodes: set[int] = set()
        self._patience = 0.0

    def wait_for_pulls(self, snapshot: Snapshot, shards: Collection[ShardCopies], patience: float) -> Snapshot:
        """Gives the copies in doubt time to pull. Returns the snapshot in which they have, or the last one."""
        deadline, snapshots = time.monotonic() + patience, self._operator.watch_snapshots()
        while (shards := [shard for shard in shards if find_pulling(snapshot, shard)]) and time.monotonic() < deadline:
            if (newer := next(snapshots, None)) is None:
                break
            snapshot = newer
        return snapshot

    def wait_for_reports(self, failed: Mapping[int, ShardCopies], patience: float) -> None:
        """Gives the owners time to record damage. ``failed``: the shards as they were before their comparison."""
        deadline = time.monotonic() + min(DAMAGE_REPORT_SECONDS, patience)
        for snapshot in self._operator.watch_snapshots():
            failed = {i: shard for i, shard in failed.items() if not _has_explanation(snapshot, shard)}
            if not failed or time.monotonic() >= deadline:
                return

    def wait_for_healings(self, shard_ids: Collection[int], patience: float) -> None:
        """Returns when each damaged copy of these shards has healed, cannot heal, or has stalled for ``patience``."""
        self._patience, shown = patience, ""
        for snapshot in self._operator.watch_snapshots():
            awaited = self._find_advancing(snapshot, shard_ids)
            if not awaited:
                return
            if (text := _describe_awaited(awaited)) != shown and self._on_wait is not None:
                self._on_wait(text)
            shown = text
        raise WaitTimedOut(
            f"the time has run out while {shown}",
            remedy="the nodes continue; run `etcdmeta shard verify` again, or with a longer timeout",
        )

    def describe_damage(self, snapshot: Snapshot, shards: Mapping[int, ShardCopies]) -> dict[int, str]:
        """Returns a problem for each of these shards that has a damaged copy. One of a serving owner comes first."""
        texts: dict[int, list[str]] = {}
        for copy in _list_damaged(snapshot, shards):
            texts.setdefault(copy.shard_id, []).append(self._describe(copy))
        return {i: find_obstacle(snapshot, shards[i]) or "; ".join(each) for i, each in texts.items()}

    def _describe(self, copy: _DamagedCopy) -> str:
        text = f"the copy on node {copy.owner.node_id} is damaged: {copy.owner.damage}"
        if copy.obstacle:
            return f"{text}; it does not heal, because {copy.obstacle}"
        if copy.owner.node_id in self._stalled_nodes:
            return f"{text}; its healing has shown no progress for {self._patience:g} s"
        return f"{text}; it has not healed yet"

    def _find_advancing(self, snapshot: Snapshot, shard_ids: Collection[int]) -> list[_DamagedCopy]:
        healing = [copy for copy in _list_damaged(snapshot, shard_ids) if not copy.obstacle]
        now = time.monotonic()
        self._stalled_nodes.clear()
        for node_id in {copy.owner.node_id for copy in healing}:
            # A node heals its shards in turn, so the progress of any of them counts for all.
            own = {(copy.shard_id, copy.owner.serves) for copy in healing if copy.owner.node_id == node_id}
            state = own, find_backlog(snapshot, node_id).activity
            if node_id not in self._activities or self._activities[node_id].state != state:
                self._activities[node_id] = _Activity(state, now)
            elif now - self._activities[node_id].since >= self._patience:
                self._stalled_nodes.add(node_id)
        return [copy for copy in healing if copy.owner.node_id not in self._stalled_nodes]


def _has_explanation(snapshot: Snapshot, before: ShardCopies) -> bool:
    """Whether the metadata shows damage of the shard, or has other owners than before the comparison."""
    shard = snapshot.find_shard(before.id)
    if shard is None or any(owner.damage for owner in shard.owners):
        return True
    return {(owner.node_id, owner.attempt) for owner in shard.intact_owners()} != before.intact_attempts()


def _list_damaged(snapshot: Snapshot, shard_ids: Collection[int]) -> list[_DamagedCopy]:
    damaged_ids = {i for found in find_damaged_copies(snapshot) for i in found.shard_ids if i in shard_ids}
    shards = [snapshot.shard(shard_id) for shard_id in sorted(damaged_ids)]
    damaged = [(shard, owner) for shard in shards for owner in shard.owners if owner.damage]
    return [_DamagedCopy(shard.id, owner, _why_no_healing(snapshot, shard, owner)) for shard, owner in damaged]


def _why_no_healing(snapshot: Snapshot, shard: Shard, owner: ShardOwner) -> str:
    if snapshot.is_held or snapshot.has_unaccepted_restore:
        return "the cluster is held after a restore"
    if snapshot.is_live(owner.node_id) is False:
        return NoCatchUp.NODE_DOWN
    if not owner.serves:
        return find_catch_up_obstacle(snapshot, shard, owner)
    is_salvaging = owner.damage_accepted and not owner.healing_problem
    will_step_back = must_step_back(snapshot, shard, owner) or list_pulling(snapshot, shard)
    return "" if is_salvaging or will_step_back else NoCatchUp.SOURCE_DAMAGED


def _describe_awaited(copies: Collection[_DamagedCopy]) -> str:
    shards = list_some(sorted({copy.shard_id for copy in copies}))
    nodes = name_nodes(copy.owner.node_id for copy in copies)
    return f"waiting for shard {shards} to heal on {nodes}"
