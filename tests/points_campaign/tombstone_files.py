"""The file in which a node keeps the tombstones of a shard."""

from contextlib import suppress

TOMBSTONES = "tombstone"
"""As the file of a `Cell`."""


def find_tombstone_file(node, shard_id):
    return node.shards / "gate.tombstones" / str(shard_id)


def read_tombstones(node, shard_id):
    """As lines, which are the same on each node. The last line of the file only counts the others."""
    with suppress(OSError):
        return frozenset(find_tombstone_file(node, shard_id).read_bytes().splitlines()[:-1])
    return frozenset()
