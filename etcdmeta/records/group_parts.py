"""Cuts a stored shard group down to the shards that a reader wants, without decoding the others.

The results are stored groups, too, and must never be written. They may have more shards than were asked for.
"""

from __future__ import annotations

from collections.abc import Container, Iterable, Sequence
from functools import lru_cache
from itertools import compress
from typing import Final

from etcdmeta.records.pb import records_pb2 as pb
from etcdmeta.records.pb.views_pb2 import EncodedShardsView, ShardIdsView

MAX_SMALL_GROUP_BYTES: Final = 256
"""Such a group has a few shards, and is read faster as a whole."""


def keep_shards_of(value: bytes, node_id: int | None, status: bytes = b"") -> bytes:
    """Keeps the shards that the node owns, or any node for None, with this stored status if there is one."""
    if len(value) <= MAX_SMALL_GROUP_BYTES:
        return value
    return _keep_shards_with(value, _encode_owner(node_id or 0), status)


@lru_cache(maxsize=8)
def _keep_shards_with(value: bytes, owner: bytes, status: bytes) -> bytes:
    """Each job of a node asks for a group that has changed."""
    view = EncodedShardsView.FromString(value)
    return _replace_shards(view, [shard for shard in view.shards[:] if owner in shard and status in shard])


def keep_shards(value: bytes, shard_ids: Container[int]) -> bytes:
    """Keeps the shards with these ids."""
    if len(value) <= MAX_SMALL_GROUP_BYTES:
        return value
    view = EncodedShardsView.FromString(value)
    is_wanted = [shard_id in shard_ids for shard_id in read_shard_ids(value)]
    return _replace_shards(view, list(compress(view.shards[:], is_wanted)))


def read_shard_ids(value: bytes) -> Sequence[int]:
    """The id of each shard, also in a deleted group."""
    ids = ShardIdsView.FromString(value).shards.ids[:]
    if len(ids) == len(EncodedShardsView.FromString(value).shards):
        return ids
    return [shard.id for shard in pb.ShardGroup.FromString(value).shards]  # Protobuf does not store an id of 0.


@lru_cache(maxsize=64)
def _encode_owner(node_id: int) -> bytes:
    """The bytes that every stored owner on this node contains. Other fields can contain them by chance."""
    return pb.ShardOwner(node_id=node_id).SerializeToString() if 0 < node_id < 2**64 else b""


def _replace_shards(view: EncodedShardsView, shards: Iterable[bytes]) -> bytes:
    """The other fields of the group are unknown to the view, and so it keeps them."""
    view.ClearField("shards")
    view.shards.extend(shards)
    return view.SerializeToString()
