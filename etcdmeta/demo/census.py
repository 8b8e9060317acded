"""Counts whether every serving owner has every acknowledged point, from logs, etcd and files. Asks no node."""

from __future__ import annotations

from bisect import bisect_right
from collections import defaultdict
from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass, field
from functools import cache
from pathlib import Path

from etcdmeta import MetaStore, point_hash
from etcdmeta.demo.shard_files import UNREADABLE, find_shard, read_shard_file
from etcdmeta.model.entities import Shard, ShardGroup

Copy = tuple[int, int]
"""The ids of a shard and of a node."""


@dataclass
class Census:
    """The result of `count_points`. Points are lines of the logs."""

    acknowledged: int
    generation: int
    copies: int = 0
    """How many copies of serving owners were compared."""
    missing: dict[Copy, set[str]] = field(default_factory=dict)
    unserved: set[str] = field(default_factory=set)
    """Points that have no shard with a serving owner."""
    unread: dict[Copy, str] = field(default_factory=dict)
    """Why a copy was not compared. A paused node can hold the lock of a SQLite file, for example."""
    stored: dict[Copy, set[str]] = field(default_factory=dict, repr=False)
    """All points in the files that were compared."""

    @property
    def lost(self) -> int:
        """How many points are missing on any serving owner, or have none."""
        return len(self.unserved.union(*self.missing.values()))

    @property
    def is_complete(self) -> bool:
        return not self.lost and not self.unread

    def __str__(self) -> str:
        lost = f"at least {self.lost:,}" if self.unread else f"{self.lost:,}"
        lines = [f"{self.acknowledged:,} points acknowledged, {lost} missing on any serving owner"]
        for (shard_id, node_id), points in sorted(self.missing.items()):
            lines.append(f"node {node_id} serves shard {shard_id} without {len(points):,}, such as: {min(points)}")
        if self.unserved:
            lines.append(f"no node serves {len(self.unserved):,}, such as: {min(self.unserved)}")
        lines += [f"shard {shard} on node {node} was not read: {why}" for (shard, node), why in self.unread.items()]
        return "\n".join(lines)


def count_points(
    store: MetaStore,
    database: str,
    logs: Iterable[Path],
    folders: Mapping[int, Path],
    *,
    lock_timeout: float = 30.0,
    damaged: Collection[Copy] = (),
) -> Census:
    """Compare the logs of `Writer`s with the files. ``folders``: `ReferenceNode.shards` by the id of the node.

    Writes and moves may continue, because of the order: first the logs, then the owners, then their files. An owner
    counts by its status, also while its node is down. Raises the errors of `MetaStore.read_consistent`.

    A damaged copy is ``unread``, whether etcd says so or the argument ``damaged``. Files that a node has set aside
    never count, because it does not answer from them.
    """
    points = read_logs(logs)
    snapshot = store.read_consistent()
    census = Census(len(points), snapshot.generation)
    expected = assign_points(points, list(snapshot.policy(database).groups()))
    shards = {shard_id: snapshot.shard(shard_id) for shard_ids in expected for shard_id in shard_ids}
    census.unread = _find_damaged(shards.values(), damaged)
    stored = census.stored = _read_copies(store, shards.values(), folders, lock_timeout, census.unread)
    census.copies = len(stored)
    for shard_ids, wanted in expected.items():
        served = [shard_id for shard_id in shard_ids if shards[shard_id].serving_owners()]
        if not served:
            census.unserved |= wanted
        holes = {copy: wanted - found for copy, found in stored.items() if copy[0] in served}
        # After a truncation, a point may be in either group. All owners of one of its shards must have it.
        by_shard = [{p for copy, hole in holes.items() if copy[0] == shard_id for p in hole} for shard_id in served]
        for copy, hole in holes.items():
            if lost := hole.intersection(*by_shard):
                census.missing.setdefault(copy, set()).update(lost)
    return census


def read_logs(logs: Iterable[Path]) -> set[str]:
    """Without a last line that is still being written."""
    return {line for log in logs for line in log.read_text().split("\n")[:-1]}


def assign_points(points: Iterable[str], groups: list[ShardGroup]) -> dict[tuple[int, ...], set[str]]:
    """The points by the ids of the shards in which a read looks for them."""
    bounds = sorted({bound for group in groups for bound in (group.start, group.end)})
    spans = [[], *([group for group in groups if group.start <= bound < group.end] for bound in bounds)]

    @cache
    def find_shards(series: str, span: int) -> tuple[int, ...]:
        measurement, *tags = series.split(",")
        series_hash = point_hash(measurement, dict(tag.split("=") for tag in tags))
        return tuple(group.shard_for(series_hash).id for group in spans[span] if group.shards)

    assigned = defaultdict(set)
    for point in points:
        series, _, time = point.split(" ")
        assigned[find_shards(series, bisect_right(bounds, int(time)))].add(point)
    return assigned


def _find_damaged(shards: Iterable[Shard], known: Collection[Copy]) -> dict[Copy, str]:
    return {
        (shard.id, owner.node_id): "the copy is damaged"
        for shard in shards
        for owner in shard.serving_owners()
        if owner.damage or (shard.id, owner.node_id) in known
    }


def _read_copies(
    store: MetaStore, shards: Iterable[Shard], folders: Mapping[int, Path], timeout: float, unread: dict[Copy, str]
) -> dict[Copy, set[str]]:
    attempts = {(shard.id, owner.node_id): owner.attempt for shard in shards for owner in shard.serving_owners()}
    stored = {}
    for shard_id, node_id in sorted(attempts.keys() - unread.keys()):
        try:
            stored[shard_id, node_id] = read_shard_file(find_shard(folders[node_id], shard_id), timeout)
        except UNREADABLE as error:
            unread[shard_id, node_id] = str(error)
    after = store.read_consistent()
    for copy in list(stored):
        shard = after.find_shard(copy[0])
        owner = None if shard is None else shard.owner(copy[1])
        if owner is None or owner.attempt != attempts[copy]:  # so its node may have deleted the file
            unread[copy] = "the owner changed during the count"
            del stored[copy]
        elif owner.damage:  # so its node may have set the file aside
            unread[copy] = "the copy turned out to be damaged during the count"
            del stored[copy]
    return stored
