"""A `ShardGroup` that decodes each of its shards when it is first asked for.

Among 1,000 nodes a group has 333 shards, and a node owns one of them. The models of all would take over a megabyte for
each group. So the group's own fields, `ShardGroup.shard`, `ShardGroup.shard_for` and `ShardGroup.shard_count` decode
at most one shard. Any other use, such as reading ``shards``, comparing or copying, first turns the object into a plain
`ShardGroup`. So callers never see an incomplete group.

Any thread may use such a group. At worst a shard is decoded twice.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any, Final

from etcdmeta.model.entities import Shard, ShardGroup

_NEED_NO_SHARDS: Final = frozenset({*ShardGroup.model_fields, "is_deleted", "effective_end", "contains"} - {"shards"})
_NEED_ONE_SHARD: Final = frozenset({"shard", "shard_for", "shard_count"})


def with_lazy_shards(group: ShardGroup, shard_ids: Sequence[int], decode: Callable[[int], Shard]) -> ShardGroup:
    """Gives a new group, which has no shards yet, those with these ids. ``decode`` returns the one at an index."""
    vars(group)["shards"] = _LazyShards(shard_ids, decode)
    object.__setattr__(group, "__class__", _LazyGroup)
    return group


class _LazyShards:
    """Stands in for the tuple of shards. It answers the names in `_NEED_ONE_SHARD` for its group."""

    __slots__ = ("_decode", "_decoded", "_ids", "shard_count")

    def __init__(self, shard_ids: Sequence[int], decode: Callable[[int], Shard]) -> None:
        self.shard_count = len(shard_ids)
        self._ids = shard_ids
        self._decode = decode
        self._decoded: dict[int, Shard] = {}

    @property
    def is_mostly_decoded(self) -> bool:
        return 2 * len(self._decoded) > self.shard_count

    def shard(self, shard_id: int) -> Shard | None:
        usual_index = shard_id - self._ids[0]
        if 0 <= usual_index < self.shard_count and self._ids[usual_index] == shard_id:
            return self._at(usual_index)
        return self._at(self._ids.index(shard_id)) if shard_id in self._ids else None

    def shard_for(self, point_hash: int) -> Shard:
        return self._at(point_hash % self.shard_count)

    def decode_all(self) -> tuple[Shard, ...]:
        return tuple(map(self._at, range(self.shard_count)))

    def _at(self, index: int) -> Shard:
        shard = self._decoded.get(index)
        if shard is None:
            shard = self._decoded[index] = self._decode(index)
        return shard


class _LazyGroup(ShardGroup):
    def __getattribute__(self, name: str) -> Any:
        """Python calls this for each attribute that is read, also for the ``__dict__`` that pydantic works with."""
        if name in _NEED_NO_SHARDS:
            return object.__getattribute__(self, name)
        fields = object.__getattribute__(self, "__dict__")
        shards = fields.get("shards")
        if isinstance(shards, _LazyShards):
            # A plain group answers faster, which counts for one that takes points.
            if name in _NEED_ONE_SHARD and not shards.is_mostly_decoded:
                return getattr(shards, name)
            fields["shards"] = shards.decode_all()
        object.__setattr__(self, "__class__", ShardGroup)
        return object.__getattribute__(self, name)
