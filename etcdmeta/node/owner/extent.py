"""`Extent`: how much a deletion would cover in one copy of a shard."""

from __future__ import annotations

import hashlib
from collections.abc import Awaitable, Callable, Sequence
from contextlib import aclosing
from typing import NamedTuple

import pyarrow as pa
import pyarrow.compute as pc

from etcdmeta.dataplane.streams import WORKING
from etcdmeta.errors import ShardUnavailable
from etcdmeta.node.data.batches import Batch, drop_unused_names
from etcdmeta.node.data.streams import Answering, OwnerPages
from etcdmeta.node.data.tombstones import Tombstone
from etcdmeta.threads import run_in_thread

_SCHEMA = pa.schema(
    {"values": pa.int64(), "version": pa.int64(), "tombstone_version": pa.int64(), "series": pa.list_(pa.uint64())}
)
_HASH_BYTES = 8


class Extent(NamedTuple):
    """The selected rows of one copy, counted.

    ``series`` has a hash of each key, because several shards can have the same series.

    ``version`` is the greatest one of the selected rows, and ``tombstone_version`` that of all the copy's tombstones.
    """

    values: int = 0
    version: int = 0
    tombstone_version: int = 0
    series: pa.Array = pa.array([], pa.uint64())

    @classmethod
    def from_answer(cls, answer: pa.Table) -> Extent:
        """Decodes the answer of `measure_extent`. Raises `ShardUnavailable`."""
        if answer.schema != _SCHEMA or len(answer) != 1 or not answer.drop_null():
            raise ShardUnavailable("it sent an invalid count")
        (numbers,) = answer.drop_columns("series").to_pylist()
        return cls(**numbers, series=answer["series"][0].values)


def join_series(extents: Sequence[Extent]) -> pa.Array:
    return pa.chunked_array([each.series for each in extents], pa.uint64()).unique()


async def measure_extent(pages: OwnerPages, list_tombstones: Callable[[], Awaitable[list[Tombstone]]]) -> Answering:
    """Counts the rows of the pages. The answer is for `Extent.from_answer`."""
    values = version = 0
    hashes: set[int] = set()
    async with aclosing(pages):
        async for page in pages:
            if page is not WORKING:
                values += len(page)
                version = max(version, pc.max(page["version"]).as_py())
                hashes |= await run_in_thread(_hash_series, page)
            yield WORKING
    tombstone_version = max((each.version for each in await list_tombstones()), default=0)
    yield pa.table([[values], [version], [tombstone_version], [list(hashes)]], schema=_SCHEMA)


def _hash_series(page: Batch) -> set[int]:
    keys = drop_unused_names(page)["series"].dictionary.cast(pa.binary()).to_pylist()
    return {int.from_bytes(hashlib.sha256(key).digest()[:_HASH_BYTES]) for key in keys}
