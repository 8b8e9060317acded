"""The space that the copy of one move needs on its target. Only reported sizes count here, and no estimates."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from functools import lru_cache
from typing import TYPE_CHECKING

from etcdmeta.model.disks import LOW_WATERMARK, room_for_copies
from etcdmeta.model.plans import Move
from etcdmeta.model.states import SERVING_STATUSES, StoredOwnerStatus
from etcdmeta.model.tables import ShardOwners

if TYPE_CHECKING:
    from etcdmeta.model.snapshot import Snapshot


def largest_copy(snapshot: Snapshot, shard_id: int, node_ids: Iterable[int]) -> int | None:
    """The bytes of the largest copy on these nodes. None if none of them has reported its size."""
    sizes = [size for node_id in node_ids if (size := snapshot.copy_size(shard_id, node_id)) is not None]
    return max(sizes, default=None)


def size_of_move(snapshot: Snapshot, move: Move) -> int | None:
    """The bytes of the shard. It may have grown since the plan was made, so `Move.size` is the last choice."""
    if snapshot.tables.sizes:
        size = largest_copy(snapshot, move.shard_id, list_serving_nodes(snapshot, move.shard_id))
        if size is not None:
            return size
    progress = snapshot.progress(move.shard_id, move.to_node)
    if progress is not None and progress.bytes_total is not None:
        return progress.bytes_total
    return move.size


def bytes_on_target(snapshot: Snapshot, move: Move) -> int:
    """What the target has of the shard already: the copy so far, or the files from its time as an owner."""
    progress = snapshot.progress(move.shard_id, move.to_node)
    copied = 0 if progress is None else progress.bytes_done or 0
    return max(copied, snapshot.copy_size(move.shard_id, move.to_node) or 0)


def bytes_needed(snapshot: Snapshot, move: Move) -> int:
    """The further bytes that an unfinished copy is known to need."""
    is_owner = move.to_node in _read_owners(snapshot, move.shard_id)
    has_progress = snapshot.progress(move.shard_id, move.to_node) is not None
    if is_owner and not has_progress and snapshot.copy_size(move.shard_id, move.to_node) is None:
        return 0  # Only the node knows how much a failed copy has left there.
    return max(0, (size_of_move(snapshot, move) or 0) - bytes_on_target(snapshot, move))


def bytes_missing(snapshot: Snapshot, move: Move, reserved: int = 0) -> int:
    """The space that the target lacks for an unfinished copy. 0 if it fits, or if that is unknown.

    ``reserved``: the bytes that other copies will take. Once the copy has begun, its node decides.
    """
    progress = snapshot.progress(move.shard_id, move.to_node)
    if progress is not None:
        return progress.missing_bytes if snapshot.is_live(move.to_node) is not False else 0
    disk = snapshot.disk_usage(move.to_node)
    if disk is None:
        return 0
    return max(0, bytes_needed(snapshot, move) + reserved - room_for_copies(disk))


def is_known_to_fit(snapshot: Snapshot, move: Move) -> bool:
    is_known = snapshot.disk_usage(move.to_node) is not None and size_of_move(snapshot, move) is not None
    return is_known and not bytes_missing(snapshot, move)


def has_room_to_try(snapshot: Snapshot, node_id: int) -> bool:
    """Whether the node would begin a copy that is not expected to fit. A copy can be far smaller than its source."""
    disk = snapshot.disk_usage(node_id)
    return disk is not None and disk.fraction < LOW_WATERMARK


def is_copy_running(snapshot: Snapshot, shard_id: int, node_id: int) -> bool:
    """Whether the copy has begun, and does not wait for space."""
    progress = snapshot.progress(shard_id, node_id)
    return progress is not None and not progress.missing_bytes


def find_rooms(snapshot: Snapshot) -> dict[int, int]:
    """The `room_for_copies` of each node that reports its disk."""
    return {node.id: room_for_copies(disk) for node in snapshot.nodes() if (disk := snapshot.disk_usage(node.id))}


def find_waiting_copies(snapshot: Snapshot) -> set[tuple[int, int]]:
    """Shard and node of each copy that has begun, and that its node has stopped for lack of space."""
    return {key for key in snapshot.tables.progress if (copy := snapshot.progress(*key)) and copy.missing_bytes}


def list_serving_nodes(snapshot: Snapshot, shard_id: int) -> list[int]:
    return [node_id for node_id, status in _read_owners(snapshot, shard_id).items() if status in SERVING_STATUSES]


def _read_owners(snapshot: Snapshot, shard_id: int) -> Mapping[int, StoredOwnerStatus]:
    """Builds no model of the group, because a plan can have more groups than the snapshot keeps decoded."""
    row = snapshot.tables.groups.get(snapshot.tables.shards.get(shard_id, 0))
    return {} if row is None else _decode_group(snapshot.decoder.group_placements, row[0]).get(shard_id, {})


@lru_cache(maxsize=256)
def _decode_group(
    decode: Callable[[bytes], Iterable[ShardOwners]], value: bytes
) -> Mapping[int, Mapping[int, StoredOwnerStatus]]:
    return dict(decode(value))
