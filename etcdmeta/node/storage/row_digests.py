"""Makes and compares the digests of a shard's rows. They include deleted rows that are not erased yet.

The functions block, need the shard's turn, and raise the errors of `CheckedShard`.
"""

from __future__ import annotations

from collections.abc import Generator, Sequence
from contextlib import closing
from functools import partial

from etcdmeta.node.data.digests import Comparison, RowDigest, digest_scans
from etcdmeta.node.data.rows import RowKey
from etcdmeta.node.storage.checked import CheckedShard
from etcdmeta.node.storage.forms import RowShard, out_of_order


def digest_rows(shard: CheckedShard, after: RowKey, counts: Sequence[int], *, checks_rows: bool) -> list[RowDigest]:
    """Returns the digests of `ShardStorage.digests`. With ``checks_rows``, they are made from checked rows."""
    shard.open()
    if checks_rows:
        return list(digest_scans(shard.scan_rows, RowDigest.for_copy, after, counts))
    digests: list[RowDigest] = []
    with shard.noticing_damage(is_reading=True):
        for digest in _digest_for_copy(shard, after, counts):
            if digest.last <= (digests[-1].last if digests else after):
                raise out_of_order(shard.id, digest.last.time)
            digests.append(digest)
    return digests


def find_differences(shard: CheckedShard, comparison: Comparison, *, checks_rows: bool) -> list[int]:
    """Returns the indexes of the ranges in which this node may have other rows.

    ``checks_rows``: the digests are those of a verification, of the contents of rows that were checked.
    """
    has_files = shard.open_for_reading()
    make_digests = partial(_digest_for_copy, shard)
    if checks_rows or not has_files:
        make_digests = partial(digest_scans, shard.scan_rows, RowDigest.of_contents)
    theirs, differing, index = comparison.digests, [], 0
    while index < len(theirs):
        # After a difference the storage must begin again, because its digests no longer end at the same keys.
        counts = [digest.rows for digest in theirs[index:]]
        with (
            shard.noticing_damage(is_reading=True),
            closing(make_digests(comparison.start_of(index), counts)) as ours,
        ):
            while index < len(theirs) and next(ours, None) == theirs[index]:
                index += 1
        if index < len(theirs):
            differing.append(index)
            index += 1
    return [*differing, len(theirs)] if comparison.to_end else differing


def _digest_for_copy(shard: CheckedShard, after: RowKey, counts: Sequence[int]) -> Generator[RowDigest, None, None]:
    form = shard.form()
    if isinstance(form, RowShard):
        return form.storage.digests(shard.id, after, counts)
    return digest_scans(form.scan_rows, RowDigest.for_copy, after, counts)
