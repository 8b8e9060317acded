"""`ColumnStorage` and `ShardStorage`: the author of a database implements one of them."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Generator, Iterable, Mapping, Sequence
from functools import partial
from pathlib import Path
from typing import Any, TypeAlias

import pyarrow as pa

from etcdmeta.callbacks import run_callback
from etcdmeta.durable_files import create_folder
from etcdmeta.errors import QueriesUnsupported, ShardDamaged
from etcdmeta.node.data.digests import RowDigest, digest_scans
from etcdmeta.node.data.pages import PageReader
from etcdmeta.node.data.queries import ShardQuery
from etcdmeta.node.data.rows import Row, RowKey, is_intact
from etcdmeta.node.data.selection import Selection
from etcdmeta.node.data.whole_files import WholeFile, WholeFiles


class BaseStorage(ABC):
    """Keeps the rows of shards on one machine. Derive from `ColumnStorage` or `ShardStorage`.

    The methods may block. The node calls them in threads of its own, and any call may come in another thread. Calls for
    the same shard never overlap. Calls for different shards do. `shards`, `shard_bytes`, `is_size_settled`,
    `answer_query` and `list_series` may come at any time.

    Raise `ShardDamaged` if the files of a shard are missing or unreadable. Its text is shown to operators. The node
    then copies the shard anew, or builds it again from its valid rows. Raise `PointsRefused` for rows that no node
    could store. Any other exception means that this node cannot do the work at the moment, for example because its disk
    is full. Other owners then take over.

    ``folder`` is created with mode 0700 if it is missing. It must be on the disk that has the shards, because the node
    keeps files and folders there by which it notices a lost disk or shard. Their names begin with ``gate``.
    """

    def __init__(self, folder: str | Path) -> None:
        self.folder = Path(folder)
        create_folder(self.folder)

    @abstractmethod
    def create(self, shard_id: int) -> None:
        """Create an empty shard. If it exists, leave it as it is.

        No other method may create a shard: a file that was deleted must not come back as an empty one.
        """

    @abstractmethod
    def shards(self) -> Iterable[int]:
        """Return the ids of all shards that have files."""

    @abstractmethod
    def drop(self, shard_id: int) -> None:
        """Delete all files of a shard, if there are any."""

    # --- Optional methods

    def shard_bytes(self, shard_id: int) -> int | None:  # noqa: ARG002 - overrides use it
        """Return the bytes that the shard's own data takes on the disk. Screens, plans and a max size use it.

        Leave out temporary files, those that were set aside, and any that you have not written.

        Be quick, and read no rows. This overlaps all other calls, even `drop`. None, or any exception, only means that
        the size is unknown. Count the blocks (``st_blocks * 512``) of files that are many and small, sparse, or on a
        file system that compresses.
        """
        return None

    def is_size_settled(self, shard_id: int) -> bool | None:  # noqa: ARG002 - overrides use it
        """Return False while `shard_bytes` may still fall by itself, as until a compaction frees overwritten values.

        Its growth then deletes no data for a max size, for up to a day. With True, the size counts at once. With None,
        you cannot say, and growth after the end of the shard's group counts when it has lasted an hour.

        Be as quick as `shard_bytes`. This overlaps all other calls, too.
        """
        return None

    def answer_query(self, query: ShardQuery) -> Any:  # noqa: ARG002 - overrides use it
        """Return the answer to one part of `DatabaseNode.query`, as any Arrow table or stream.

        This may take long, and overlaps all other calls, even `drop`. Raise `InvalidQuery` if no node could answer.
        """
        raise QueriesUnsupported(
            f"the storage {type(self).__name__} does not answer this query",
            value=type(self).__name__,
            remedy="implement it in answer_query, on all nodes; see `etcdmeta help queries`",
        )

    def list_series(self, query: ShardQuery) -> Any:
        """Return the ``series`` and ``field`` of the selected rows of ``query.shard_id``, as any Arrow table or stream.

        Override this if the storage knows them without a scan. It may repeat them, and add those of the shard's other
        rows, but not those of erased rows. Like `answer_query`, this may take long, and overlaps all other calls.
        """
        return query.rows

    def set_aside(self, shard_id: int) -> None:
        """Remove a damaged shard, so that `create` makes a new one. Another owner has its rows, or the node saved them.

        By default this is `drop`. Override it, and `drop_set_aside`, to keep the files for an expert. `drop` must then
        delete those, too. If `shards` lists a shard of which only such files are left, `scan` must raise
        `ShardDamaged` for it.
        """
        run_callback("drop", self.drop, shard_id)

    def drop_set_aside(self, shard_id: int) -> None:  # noqa: B027 - it is optional
        """Delete the files that `set_aside` has kept, if there are any. Leave the shard itself as it is.

        The node calls this when the copy has healed and is verified, or earlier if the disk needs the space or points
        are deleted. Without it, the files stay until the shard is dropped, and healing may have to wait for space.
        """


class ShardStorage(BaseStorage):
    """A storage that takes and returns `Row` objects, each with a checksum. `BaseStorage` has the rules."""

    @abstractmethod
    def merge(self, shard_id: int, rows: Sequence[Row]) -> None:
        """Add rows to a shard. Return only when they would survive a power failure.

        Rows arrive twice and in any order, also within one call. For each key, keep the row with the greatest version,
        and among those the one with the greatest value.
        """

    @abstractmethod
    def scan(self, shard_id: int, after: RowKey, end: int, limit: int) -> Iterable[Row]:
        """Return the first ``limit`` rows with ``key > after`` and ``time < end``, in the order of their keys."""

    # --- Optional methods

    def scan_selected(self, shard_id: int, after: RowKey, end: int, limit: int, selection: Selection) -> Iterable[Row]:  # noqa: ARG002
        """Like `scan`, but it may leave out any row that is not selected. The node filters the result."""
        return self.scan(shard_id, after, end, limit)

    def erase_rows(self, shard_id: int, keys: Mapping[RowKey, int]) -> bool | None:
        """See `ColumnStorage.erase_rows`. ``keys`` has the version for each key."""
        raise NotImplementedError

    def recover(self, shard_id: int) -> Iterable[Row]:  # noqa: ARG002 - overrides use it
        """Return rows of a damaged shard that `scan` cannot reach, in any order. The node checks them.

        By default there are none. The iteration may continue in another thread, and after other calls for the shard.
        """
        return ()

    def digests(self, shard_id: int, after: RowKey, counts: Sequence[int]) -> Generator[RowDigest, None, None]:
        """Yield the digest of the first ``counts[0]`` rows with ``key > after``, then that of the next ``counts[1]`` …

        Each equals `RowDigest.for_copy` of its rows. At the end of the shard, the last digest has fewer rows, and there
        are no more. The node may stop the iteration early. By default this uses `scan`. Override it if the storage can
        join the checksums faster than it returns rows.
        """
        reader = PageReader()

        def scan(after: RowKey, end: int, limit: int) -> list[Row]:
            rows = reader.read(partial(self.scan, shard_id, after, end), limit)
            if not all(map(is_intact, rows)):
                raise ShardDamaged("a row does not match its checksum", value=shard_id)
            return rows

        return digest_scans(scan, RowDigest.for_copy, after, counts)


class ColumnStorage(BaseStorage):
    """A storage that takes and returns rows as Arrow columns, those of `ROW_SCHEMA`. `BaseStorage` has the rules.

    The columns are ``time``, ``series``, ``field``, ``version`` and ``value``, as in a `Row`, and the boolean
    ``checked``, which the storage must return unchanged.

    Its rows have no checksums. So it must check each chunk that it reads, and raise `ShardDamaged` for a changed one.
    """

    files_hold_rows: bool = True
    """Whether the files of `list_whole_files` have exactly the rows that `merge` was given, and that `scan` returns.

    Nodes then use the files in place of these two methods. If a class sets it to True, as `ParquetStorage` does, that
    does not hold for a subclass which overrides one of them, unless the subclass sets it again.
    """

    @abstractmethod
    def merge(self, shard_id: int, rows: pa.RecordBatch) -> None:
        """Add rows to a shard. Return only when they would survive a power failure.

        The rows of one call are in the order of their keys, and have no key twice. If the shard has a key already, keep
        the row with the greater version, and among equal versions the one with the greater value.
        """

    @abstractmethod
    def scan(self, shard_id: int, after: RowKey, end: int, limit: int) -> Any:
        """Return the first rows with ``key > after`` and ``time < end``, in the order of their keys.

        The result is any Arrow table or stream; its series and fields may be plain strings. It has at most ``limit``
        rows. It may have fewer, but none only if there are none. Of a stream, the node may read only the beginning.
        """

    # --- Optional methods

    def scan_selected(self, shard_id: int, after: RowKey, end: int, limit: int, selection: Selection) -> Any:  # noqa: ARG002
        """Like `scan`, but it may leave out any row that is not selected. The node filters the result.

        Writes wait for this call. To keep it short, return a `RowKey` up to which no row is selected, in place of rows.
        The node then continues after that key.
        """
        return self.scan(shard_id, after, end, limit)

    def take_step_before_scan(self, shard_id: int, after: RowKey, end: int, limit: int, selection: Selection) -> bool:  # noqa: ARG002
        """Do a short part of the work that this scan needs before it has any row. Return whether more is due.

        The node repeats the call until it returns False, and then scans at once. Writes pass between two calls, and so
        may any other call. The node may also scan without it, or give up the scan.
        """
        return False

    def erase_rows(self, shard_id: int, keys: pa.RecordBatch) -> bool | None:
        """Remove each row that has one of these keys, and at most the version that is given with the key.

        ``keys`` is in order, and has the columns ``time``, ``series``, ``field`` and ``version``. The last call for a
        deletion has no keys. After it, the removal must be durable, and no file may have the removed values, or those
        that they had overwritten. After an error or a crash, the node begins again with the rows that it still finds.

        Writes wait for this call. To keep it short, do a part and return True. The node then repeats the call.
        """
        raise NotImplementedError

    def recover(self, shard_id: int) -> Iterable[pa.RecordBatch] | None:  # noqa: ARG002 - overrides use it
        """Return all intact chunks of a damaged shard, in any order.

        A salvage then keeps only these, and other nodes get them, too. By default this returns None, and the node uses
        what `scan` can reach. The iteration may continue in another thread, and after other calls for the shard.
        """
        return None

    def check_files(self, shard_id: int) -> None:
        """Raise `ShardDamaged` if one of the shard's files is missing or has a wrong size. Do not read them.

        The node calls this from time to time, and for ``etcdmeta node ok-to-stop``. Override it if a shard has several
        files, because `shards` does not show that one of them is missing.
        """

    def has_checked_queried_files(self, shard_id: int) -> bool:  # noqa: ARG002 - overrides use it
        """Whether a query has noticed by itself any loss that would change its answer. That saves `check_files`."""
        return False

    def take_compaction_step(self, shard_id: int) -> bool:  # noqa: ARG002 - overrides use it
        """Do a short part of the work that makes the shard smaller or quicker to read. Return whether more is due.

        It must change no row. The node repeats the call in the background until it returns False, and begins again
        after a start, a write or an erasure, and from time to time. Writes wait for each call, and any other call may
        come between two. The node leaves out a shard that is damaged, or has deleted rows that are not erased yet.
        """
        return False

    def list_whole_files(self, shard_id: int) -> WholeFiles | None:  # noqa: ARG002 - overrides use it
        """Return the shard's immutable files, without reading them. With None, nodes send and compare its rows.

        The files must have all rows, because copies and verifications trust this list. So first write out the rows of a
        log or of memory, or return None. Files may overlap in their times and keys. See `WholeFiles` and `WholeFile`.

        If you return files, also implement the next three methods. Writes wait for each of their calls, so a file
        should have a few megabytes at most. Any other call may come between two of them.
        """
        return None

    def check_whole_file(self, shard_id: int, file: WholeFile) -> int | None:
        """Read all bytes of a listed file from the disk, and raise `ShardDamaged` if they have changed.

        Return the number of its rows, or None if you have replaced the file since you listed it.
        """
        raise NotImplementedError

    def read_whole_file(self, shard_id: int, file: WholeFile) -> bytes | None:
        """Like `check_whole_file`, but return the file's bytes, with all else that `adopt_whole_file` needs."""
        raise NotImplementedError

    def adopt_whole_file(self, shard_id: int, file: WholeFile, content: bytes) -> None:
        """Add a file of another node, with the effect of a `merge` of its rows. Return only when that is durable.

        ``content`` is the result of `read_whole_file` there. List the file with the same checksum, size and times,
        under a name of your own. Raise `PointsRefused`, and change nothing, if it is damaged or is another shard's.

        The shard may have its rows already, or the same file. The node erases any deleted rows afterwards.
        """
        raise NotImplementedError

    def list_whole_file_gaps(self, shard_id: int) -> Mapping[WholeFile, Sequence[tuple[int, int]]]:  # noqa: ARG002
        """Return a list of gaps for each listed file, without reading it. You may leave out any file or gap.

        A gap is a pair of times in nanoseconds, with ``first_time < start <= end <= last_time``. The file must have no
        row with ``start <= time < end``. Nothing checks that, and a copy could lose such a row.

        Without gaps, one late point in a file makes the next verification decode all other files of that file's times.
        Only a gap that contains a whole window helps, which is a 2,048th of the shard group's duration.
        """
        return {}

    def row_storage(self, shard_id: int) -> ShardStorage | None:  # noqa: ARG002 - overrides use it
        """Return the storage that has this shard as rows, if it is from before you changed to columns.

        The node then uses the scans, `merge`, `erase_rows`, `recover` and `digests` of that one. All other methods of
        this storage must cover such shards, too. The node asks before each use of a shard.
        """
        return None


AnyStorage: TypeAlias = ColumnStorage | ShardStorage
