"""Digests of consecutive rows, by which two nodes find where their copies of a shard differ.

Nodes with different storages compare them, so their form never changes. etcdmeta/docs/wire.md describes it.
"""

from __future__ import annotations

import hashlib
from collections.abc import Callable, Generator, Iterable, Iterator, Sequence
from typing import NamedTuple

from etcdmeta.model.times import MAX_TIME
from etcdmeta.node.data.pages import PAGE_BYTES, count_bytes
from etcdmeta.node.data.rows import Row, RowKey, key_before

RANGE_ROWS = 256
"""The rows of one digest. A missed row costs so many in a copy."""
VERSION_MODULUS = 2**32
_COMMA = b","
_TEXT_SEPARATOR = b"\xff"
_COLUMN_SEPARATOR = b"\xfe"
"""No text in UTF-8 has either of these two bytes."""
_DIGESTS_PER_SCAN = 8

_Scan = Callable[[RowKey, int, int], list[Row]]


class RowDigest(NamedTuple):
    """Stands for so many consecutive ``rows``, of which the last one has the key ``last``.

    A verification hashes the contents of the rows. A copy hashes their checksums, which is several times as fast,
    unless one of the rows has none.
    """

    last: RowKey
    rows: int
    sha256: str

    @classmethod
    def for_copy(cls, rows: Sequence[Row], values: Iterable[str] | None = None) -> RowDigest:
        """There must be at least one row. ``values``: see `of_contents`."""
        checksums = [b"%d" % row.checksum for row in rows if row.checksum is not None]
        if len(checksums) < len(rows):
            return cls.of_contents(rows, values)
        return cls.of_checksums(
            rows[-1].key, _COMMA.join(checksums), sum(row.version % VERSION_MODULUS for row in rows)
        )

    @classmethod
    def of_checksums(cls, last: RowKey, checksums: bytes, version_sum: int) -> RowDigest:
        """``checksums``: decimal, with a comma between two. ``version_sum``: of each version modulo 2^32.

        A checksum has only 32 bits. With the versions, an overwritten row differs even if its checksum does not.
        """
        content = b"%b%b%d" % (checksums, _COLUMN_SEPARATOR, version_sum)
        return cls(last, checksums.count(_COMMA) + 1, hashlib.sha256(content).hexdigest())

    @classmethod
    def of_contents(cls, rows: Sequence[Row], values: Iterable[str] | None = None) -> RowDigest:
        """There must be at least one row. ``values`` replace those of the rows, and need not be in memory together."""
        columns = (
            _COMMA.join([b"%d" % row.time for row in rows]),
            _TEXT_SEPARATOR.join([row.series.encode() for row in rows]),
            _TEXT_SEPARATOR.join([row.field.encode() for row in rows]),
            _COMMA.join([b"%d" % row.version for row in rows]),
        )
        if values is None:
            return cls.of_columns(*columns, _TEXT_SEPARATOR.join([row.value.encode() for row in rows]))
        sha256 = hashlib.sha256(_COLUMN_SEPARATOR.join(columns))
        for index, value in enumerate(values):
            sha256.update(_TEXT_SEPARATOR if index else _COLUMN_SEPARATOR)
            sha256.update(value.encode())
        return cls(rows[-1].key, len(rows), sha256.hexdigest())

    @classmethod
    def of_columns(cls, times: bytes, series: bytes, fields: bytes, versions: bytes, values: bytes) -> RowDigest:
        """`of_contents` for a storage that can join its columns. Each argument has one item for each row.

        Numbers are decimal, with a comma between two. Texts are in UTF-8, with the byte 0xFF between two.
        """
        _, _, last_time = times.rpartition(_COMMA)
        last = RowKey(int(last_time), _last_text(series), _last_text(fields))
        content = _COLUMN_SEPARATOR.join((times, series, fields, versions, values))
        return cls(last, times.count(_COMMA) + 1, hashlib.sha256(content).hexdigest())


class Comparison(NamedTuple):
    """What one node has of a part of a shard, which begins behind the key ``after``.

    Each digest describes one *range* of keys: those behind the previous range, up to its ``last``. With ``to_end``, one
    more range reaches to the time ``end``, and always counts as different. ``as_columns``: the digests are those of
    `hash_columns`. Without ``wants_rows``, the answer need only say which ranges differ.
    """

    after: RowKey
    digests: Sequence[RowDigest]
    to_end: bool = False
    as_columns: bool = False
    end: int = MAX_TIME
    wants_rows: bool = True

    def start_of(self, index: int) -> RowKey:
        """The key behind which a range begins."""
        return self.digests[index - 1].last if index else self.after

    def end_of(self, index: int) -> RowKey | None:
        """The last key of a range. None if it reaches to the end of the shard."""
        if index < len(self.digests):
            return self.digests[index].last
        return None if self.end == MAX_TIME else key_before(self.end)


def find_runs(indexes: Sequence[int]) -> Iterator[list[int]]:
    """Yields the indexes in lists of consecutive ones."""
    run: list[int] = []
    for index in indexes:
        if run and index != run[-1] + 1:
            yield run
            run = []
        run.append(index)
    if run:
        yield run


def digest_scans(
    scan: _Scan,
    make_digest: Callable[[Sequence[Row], Iterable[str] | None], RowDigest],
    after: RowKey,
    counts: Sequence[int],
) -> Generator[RowDigest, None, None]:
    """`ShardStorage.digests` by means of a scan that returns pages. Each scan may fetch the rows of several digests.

    The values of a range that is larger than a page are not kept. They are read again if its digest needs them.
    """
    rows: list[Row] = []
    start = after
    for index, count in enumerate(counts):
        wanted = sum(counts[index : index + _DIGESTS_PER_SCAN])
        has_values = True
        while len(rows) < count:
            if count_bytes(rows) >= PAGE_BYTES:
                rows = [row._replace(value="") if row.value else row for row in rows]
                has_values = False
            more = scan(after, MAX_TIME, wanted - len(rows))
            if not more:
                break
            after = more[-1].key
            rows += more
        if not rows:
            return
        in_range, rows = rows[:count], rows[count:]
        yield make_digest(in_range, None if has_values else _scan_values(scan, start, len(in_range)))
        start = in_range[-1].key


def _scan_values(scan: _Scan, after: RowKey, count: int) -> Iterator[str]:
    while count > 0 and (rows := scan(after, MAX_TIME, count)[:count]):
        yield from (row.value for row in rows)
        after = rows[-1].key
        count -= len(rows)


def _last_text(column: bytes) -> str:
    return column[column.rfind(_TEXT_SEPARATOR) + 1 :].decode()
