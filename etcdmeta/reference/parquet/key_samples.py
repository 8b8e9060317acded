"""Estimates from samples of their keys how many rows two blocks have in common.

The hash of a key decides whether it is drawn. So if two files have a key, and it is drawn from the one in which it has
the smaller chance, it is also drawn from the other.
"""

from __future__ import annotations

import zlib
from collections.abc import Iterable, Mapping

import pyarrow as pa
import pyarrow.compute as pc

from etcdmeta.node.data.batches import FALSE, Batch
from etcdmeta.reference.parquet.file_list import Block, ListedFile

SharedBytes = dict[tuple[Block, Block], float]
"""For two blocks, the space that their merge would free."""

_HASH_BITS = 64
_LOT_BITS = 32
_MIXER = pa.scalar(0x9E3779B97F4A7C15, pa.uint64())
"""An odd number with irregular bits: 2 ** 64 divided by the golden ratio."""


def take_sample(file: ListedFile, batches: Iterable[Batch], count: int) -> pa.RecordBatch:
    """Draws about ``count`` of the file's rows. Returns the ``hash``, the ``chance`` and the ``space`` of each.

    The chance of a row grows with its size, so that a few long values count as much as many short ones.
    """
    batches = list(batches)
    sizes = list(map(_measure_rows, batches))
    total = _real(sum(pc.sum(each).as_py() for each in sizes))
    drawn = []
    for rows, size in zip(batches, sizes, strict=True):
        hashes, shares = _hash_keys(rows), pc.divide(size, total)
        lots = pc.shift_right(hashes, pa.scalar(_HASH_BITS - _LOT_BITS, pa.uint64())).cast(pa.float64())
        is_drawn = pc.less(lots, pc.multiply(shares, _real(count << _LOT_BITS)))
        drawn.append(pa.record_batch({"hash": hashes, "share": shares}).filter(is_drawn))
    sample = pa.concat_batches(drawn)
    chances = pc.min_element_wise(pc.multiply(sample["share"], _real(count)), _real(1))
    spaces = pc.multiply(sample["share"], _real(file.space_bytes))
    return pa.record_batch(
        {"hash": sample["hash"], "chance": chances.cast(pa.float32()), "space": spaces.cast(pa.float32())}
    )


def compare_samples(samples: Mapping[Block, Iterable[pa.RecordBatch]]) -> SharedBytes:
    """Each further row with a key counts once, for its own block and that of the first row with the key."""
    blocks = list(samples)
    numbered = [
        sample.append_column("block", pa.repeat(pa.scalar(number, pa.int32()), len(sample)))
        for number, block in enumerate(blocks)
        for sample in samples[block]
    ]
    if not any(numbered):
        return {}
    rows = pa.concat_batches(numbered).sort_by([("hash", "ascending"), ("chance", "descending")])
    is_repeated = pa.concat_arrays([pa.repeat(FALSE, 1), pc.equal(rows["hash"][1:], rows["hash"][:-1])])
    first_places = pc.if_else(is_repeated, pa.scalar(None, pa.int64()), pa.arange(0, len(rows)))
    repeated, firsts = rows.filter(is_repeated), rows.take(pc.fill_null_forward(first_places).filter(is_repeated))
    # Which of two rows would stay is not known, so the larger one counts.
    freed = pc.divide(pc.max_element_wise(repeated["space"], firsts["space"]), repeated["chance"])
    pairs = pa.table({"one": firsts["block"], "other": repeated["block"], "freed": freed})
    sums = pairs.group_by(["one", "other"], use_threads=False).aggregate([("freed", "sum")])
    return {
        (blocks[pair["one"]], blocks[pair["other"]]): pair["freed_sum"]
        for pair in sums.to_pylist()
        if pair["one"] != pair["other"]  # A block has no key twice, but two keys may have one hash.
    }


def _measure_rows(rows: Batch) -> pa.DoubleArray:
    bytes_without_value = rows.drop_columns("value").nbytes / len(rows)
    return pc.add(pc.binary_length(rows["value"]).cast(pa.float64()), _real(bytes_without_value))


def _real(number: float) -> pa.DoubleScalar:
    return pa.scalar(float(number), pa.float64())


def _hash_keys(rows: Batch) -> pa.UInt64Array:
    hashes = _mix(rows["time"].view(pa.uint64()))
    for name in ("series", "field"):
        column = rows[name]
        checksums = list(map(zlib.crc32, column.dictionary.view(pa.binary()).to_pylist()))
        hashes = _mix(pc.add(hashes, pa.array(checksums, pa.uint64()).take(column.indices)))
    return hashes


def _mix(numbers: pa.UInt64Array) -> pa.UInt64Array:
    """Lets each bit influence all others. The products wrap around."""
    product = pc.multiply(numbers, _MIXER)
    upper_half = pc.shift_right(product, pa.scalar(_HASH_BITS // 2, pa.uint64()))
    return pc.multiply(pc.bit_wise_xor(product, upper_half), _MIXER)
