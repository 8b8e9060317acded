"""Replaces a part of a shard by that of another: a leaf of SQLite, a Parquet file, or the list with all its files."""

import tempfile
from pathlib import Path

from etcdmeta.model.durations import DAY
from etcdmeta.node.data.batches import from_rows
from etcdmeta.node.data.rows import Row, compute_checksum
from etcdmeta.reference.parquet import ParquetStorage
from etcdmeta.reference.storage import Storage
from tests.damage.faults import BLOCK_BYTES, put_back
from tests.damage.shard_faults import choose_file, put_back_image, take_image

FOREIGN_BLOCK = "foreign block"
REPLACED_FILES = ("parquet", "list", "sqlite")
"""A journal of another shard would bring no rows. It is like a journal with a changed byte."""
OTHER_SHARD = 1_000_000
_ROWS = 10
_TIME_BYTES = 8


def insert_foreign_block(file, shard, points, dice):
    """``file``: one of `REPLACED_FILES`. ``points``: those in the shard. Returns what it did, for a log.

    Nobody has sent the foreign rows, so the checker finds each one that reaches a read or another file. Half of the
    blocks have the times of the rows that they replace, so that they need not be out of order.
    """
    times = sorted({int(point.rpartition(" ")[2]) for point in points})
    first = dice.randrange(len(times))
    shift = dice.choice((0, 0, -DAY, DAY))
    rows = [_make_row(at + shift) for at in times[first : first + _ROWS]]
    if file == "sqlite":
        place = _replace_leaf(shard, times[first], _make_leaf(rows))
    elif file == "parquet":
        place = choose_file(file, shard, dice)
        (content,) = (content for name, content in _make_image(rows).items() if name.endswith(".parquet"))
        put_back(place, content)
    else:
        place = shard
        put_back_image(shard, _make_image(rows))
    return f"replaced {place} by foreign rows, whose times differ by {shift // DAY} days"


def _make_row(at):
    row = Row(at, "foreign,host=h0", "n", at, "1i")
    return row._replace(checksum=compute_checksum(row))


def _replace_leaf(path, at, leaf):
    """Replaces the block that has the time ``at``, and returns its place."""
    with path.open("r+b") as file:
        found = file.read().index(at.to_bytes(_TIME_BYTES))
        offset = file.seek(found - found % BLOCK_BYTES)
        file.write(leaf)
    return f"the block at {offset} of {path}"


def _make_leaf(rows):
    """So few rows fit into the root of the table, which is the second block of the file."""
    with tempfile.TemporaryDirectory() as folder:
        storage = Storage(folder)
        storage.create(OTHER_SHARD)
        storage.merge(OTHER_SHARD, rows)
        return Path(folder, f"{OTHER_SHARD}.sqlite").read_bytes()[BLOCK_BYTES : 2 * BLOCK_BYTES]


def _make_image(rows):
    with tempfile.TemporaryDirectory() as folder:
        storage = ParquetStorage(folder)
        storage.create(OTHER_SHARD)
        storage.merge(OTHER_SHARD, from_rows(rows))
        return take_image(storage.shard_path(OTHER_SHARD))
