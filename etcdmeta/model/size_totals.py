"""Adds up the sizes that nodes have reported, without a model for each shard."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Hashable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import NamedTuple, Protocol

from etcdmeta.model.entities import Shard
from etcdmeta.model.shard_index import ShardsByPattern


@dataclass(frozen=True, slots=True)
class SizeTotal:
    """A sum of sizes. ``min_bytes`` adds up the known ones, and ``unknown`` counts the others."""

    min_bytes: int = 0
    unknown: int = 0

    @property
    def bytes(self) -> int | None:
        """The whole sum. None if any part is unknown."""
        return None if self.unknown else self.min_bytes

    def __add__(self, other: SizeTotal) -> SizeTotal:
        return SizeTotal(self.min_bytes + other.min_bytes, self.unknown + other.unknown)


@dataclass(frozen=True, slots=True)
class DataSize:
    """How large some shards are.

    - ``one_copy`` counts each shard once, with its `Snapshot.shard_size`.
    - ``all_copies`` counts the copy of each owner, whatever its status is. It does not include leftover files.
    """

    one_copy: SizeTotal = SizeTotal()
    all_copies: SizeTotal = SizeTotal()

    def __add__(self, other: DataSize) -> DataSize:
        return DataSize(self.one_copy + other.one_copy, self.all_copies + other.all_copies)


class SizeLookup(Protocol):
    """What `add_up_sizes` needs of a `Snapshot`."""

    def copy_sizes(self, node_id: int) -> Mapping[int, int]: ...

    def shard(self, shard_id: int) -> Shard: ...


class SizeSums(NamedTuple):
    """``by_shard`` has each `Snapshot.shard_size` that is known.

    In `Snapshot.size_sums`, the parts are the policies, by the ids of their database and of themselves.
    """

    by_shard: Mapping[int, int]
    by_part: Mapping[Hashable, DataSize]
    by_node: Mapping[int, SizeTotal]


class _Copies(NamedTuple):
    """Copies on one node that belong to the same part, and whose owners have the same status."""

    part: Hashable
    serve: bool
    shard_ids: Sequence[int]


def add_up_sizes(snapshot: SizeLookup, parts: Mapping[Hashable, ShardsByPattern]) -> SizeSums:
    """The sizes of the shards in ``parts``, which must not overlap."""
    by_shard: dict[int, int] = {}
    all_copies = defaultdict[Hashable, SizeTotal](SizeTotal)
    by_node = defaultdict[int, SizeTotal](SizeTotal)
    for node_id, owned in _sort_by_node(snapshot, parts).items():
        reported = snapshot.copy_sizes(node_id)
        for copies in owned:
            total = _add_up(reported, copies.shard_ids)
            all_copies[copies.part] += total
            by_node[node_id] += total
            if copies.serve and reported:
                _keep_largest(by_shard, reported, copies.shard_ids)
    by_part = {}
    for part, patterns in parts.items():
        one_copy = _add_up(by_shard, [shard_id for shards in patterns.values() for _, _, shard_id in shards])
        by_part[part] = DataSize(one_copy, all_copies[part])
    return SizeSums(by_shard, by_part, dict(by_node))


def _add_up(known: Mapping[int, int], shard_ids: Sequence[int]) -> SizeTotal:
    if not known:
        return SizeTotal(unknown=len(shard_ids))
    sizes = list(map(known.get, shard_ids))
    return SizeTotal(min_bytes=sum(filter(None, sizes)), unknown=sizes.count(None))


def _keep_largest(by_shard: dict[int, int], reported: Mapping[int, int], shard_ids: Iterable[int]) -> None:
    for shard_id in shard_ids:
        size = reported.get(shard_id)
        if size is not None and size >= by_shard.get(shard_id, 0):
            by_shard[shard_id] = size


def _sort_by_node(snapshot: SizeLookup, parts: Mapping[Hashable, ShardsByPattern]) -> dict[int, list[_Copies]]:
    by_node = defaultdict[int, list[_Copies]](list)
    for part, patterns in parts.items():
        by_owner = defaultdict[int | tuple[int, Hashable], list[int]](list)
        for pattern, shards in patterns.items():
            shard_ids = [shard_id for _, _, shard_id in shards]
            for owner in pattern:
                by_owner[owner] += shard_ids
        for owner, shard_ids in by_owner.items():
            if isinstance(owner, int):  # Such an owner is simply active.
                by_node[owner].append(_Copies(part, serve=True, shard_ids=shard_ids))
            else:
                node_id, _ = owner
                by_node[node_id].append(_Copies(part, _serves(snapshot, node_id, shard_ids[0]), shard_ids))
    return by_node


def _serves(snapshot: SizeLookup, node_id: int, shard_id: int) -> bool:
    return any(owner.node_id == node_id for owner in snapshot.shard(shard_id).serving_owners())
