"""Replaces one block of a shard's file by a leaf from the file of another shard."""

import tempfile
from pathlib import Path

from etcdmeta.model.durations import DAY
from etcdmeta.node.rows import Row, compute_checksum
from etcdmeta.reference.storage import Storage
from tests.damage.faults import BLOCK_BYTES

FOREIGN_BLOCK = "foreign block"
_OTHER_SHARD = 1_000_000
_ROWS = 10
_TIME_BYTES = 8


def insert_foreign_block(path, points, dice):
    """``points``: those in the file. Returns what it did, for a log.

    Nobody has sent the foreign rows, so the checker finds each one that reaches a read or another file. Half of the
    blocks have the times of the rows that they replace, so that they need not be out of order.
    """
    times = sorted(int(point.rpartition(" ")[2]) for point in points)
    first = dice.randrange(len(times))
    shift = dice.choice((0, 0, -DAY, DAY))
    leaf = _make_leaf([at + shift for at in times[first : first + _ROWS]])
    with path.open("r+b") as file:
        found = file.read().index(times[first].to_bytes(_TIME_BYTES))
        offset = file.seek(found - found % BLOCK_BYTES)
        file.write(leaf)
    return f"put a foreign leaf, whose times differ by {shift // DAY} days, at {offset} of {path}"


def _make_leaf(times):
    """So few rows fit into the root of the table, which is the second block of the file."""
    rows = [Row(at, "foreign,host=h0", "n", at, "1i") for at in times]
    with tempfile.TemporaryDirectory() as folder:
        storage = Storage(Path(folder))
        storage.create(_OTHER_SHARD)
        storage.merge(_OTHER_SHARD, [row._replace(checksum=compute_checksum(row)) for row in rows])
        return Path(folder, f"{_OTHER_SHARD}.sqlite").read_bytes()[BLOCK_BYTES : 2 * BLOCK_BYTES]
