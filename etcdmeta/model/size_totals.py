"""Adds up the sizes that nodes have reported, without a model for each shard."""

from __future__ import annotations

from array import array
from collections import defaultdict
from collections.abc import Hashable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from itertools import chain, compress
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


class _Part:
    """The sizes of some shards, while they are added up node by node.

    Shards are known by their places in arrays. With a dict of all shards, most of the time is spent waiting for memory.
    """

    def __init__(self, patterns: ShardsByPattern) -> None:
        self.shard_ids = array("Q", [shard_id for shards in patterns.values() for _, _, shard_id in shards])
        self._largest = array("Q", [0]) * len(self.shard_ids)
        self._is_known = bytearray(len(self.shard_ids))
        self._all_copies = SizeTotal()

    def add_copies(self, places: Sequence[range], reported: Mapping[int, int], *, serve: bool) -> SizeTotal:
        """Adds copies of one node, and returns their sum."""
        shard_ids, largest, is_known = self.shard_ids, self._largest, self._is_known
        known_bytes, unknown = 0, sum(map(len, places))
        for place in chain.from_iterable(places) if reported else ():
            size = reported.get(shard_ids[place])
            if size is None:
                continue
            known_bytes += size
            unknown -= 1
            if serve and size >= largest[place]:
                largest[place] = size
                is_known[place] = True
        total = SizeTotal(known_bytes, unknown)
        self._all_copies += total
        return total

    def known_sizes(self) -> Iterator[tuple[int, int]]:
        return compress(zip(self.shard_ids, self._largest, strict=True), self._is_known)

    def total(self) -> DataSize:
        return DataSize(SizeTotal(sum(self._largest), unknown=self._is_known.count(False)), self._all_copies)


class _Copies(NamedTuple):
    """Copies on one node that belong to the same part, and whose owners have the same status."""

    part: _Part
    places: Sequence[range]
    serve: bool


def add_up_sizes(snapshot: SizeLookup, shards: Mapping[Hashable, ShardsByPattern]) -> SizeSums:
    """The sizes of ``shards``, which are divided into parts that do not overlap."""
    parts = {name: _Part(patterns) for name, patterns in shards.items()}
    owned = defaultdict[int, list[_Copies]](list)
    for name, part in parts.items():
        for node_id, copies in _find_copies(snapshot, part, shards[name]):
            owned[node_id].append(copies)
    by_node = {}
    for node_id, of_node in owned.items():
        reported = snapshot.copy_sizes(node_id)
        by_node[node_id] = SizeTotal()
        for copies in of_node:
            by_node[node_id] += copies.part.add_copies(copies.places, reported, serve=copies.serve)
    return SizeSums(
        by_shard=dict(chain.from_iterable(part.known_sizes() for part in parts.values())),
        by_part={name: part.total() for name, part in parts.items()},
        by_node=by_node,
    )


def _find_copies(snapshot: SizeLookup, part: _Part, patterns: ShardsByPattern) -> Iterator[tuple[int, _Copies]]:
    """The copies of the part that was made of ``patterns``, with the id of their node."""
    by_owner = defaultdict[int | tuple[int, Hashable], list[range]](list)
    of_pattern = range(0)
    for pattern, shards in patterns.items():
        of_pattern = range(of_pattern.stop, of_pattern.stop + len(shards))
        for owner in pattern:
            by_owner[owner].append(of_pattern)
    for owner, places in by_owner.items():
        if isinstance(owner, int):  # Such an owner is simply active.
            yield owner, _Copies(part, places, serve=True)
        else:
            node_id, _ = owner
            sample = snapshot.shard(part.shard_ids[places[0].start])
            serve = any(serving.node_id == node_id for serving in sample.serving_owners())
            yield node_id, _Copies(part, places, serve)
