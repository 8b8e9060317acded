"""`ProgressReporter`: stores the progress of a copy in etcd, for display.

A progress record is written at most every 5 s per copy, and only while the copy is requested. Each write compares the
create revision of the record. If the comparison fails, the owner's status shows whether the copy was cancelled. If it
was not, the record is created again, for example if an operator has deleted it.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import NamedTuple

from etcdmeta.consensus.base import Ambiguous
from etcdmeta.copies.copy_requests import RequestedCopy, find_requested_copy
from etcdmeta.copies.times import DEFAULT_TIMES
from etcdmeta.errors import CopyCancelled, EtcdMetaError
from etcdmeta.model.entities import CopyProgress
from etcdmeta.model.snapshot import Snapshot
from etcdmeta.records import keys
from etcdmeta.records.codec import encode_record
from etcdmeta.records.transaction import Compare, Put, Read, Transaction
from etcdmeta.store import Fence, MetaStore
from etcdmeta.store.operations import Clock
from etcdmeta.threads import Threads

_MAX_TRIES = 3
_NOTABLE_PART = 0.1
_CALL_TIMEOUT_SECONDS = 3.0


class _Measurement(NamedTuple):
    at: float
    fraction: float


class _Bytes(NamedTuple):
    done: int | None
    total: int | None


class ProgressReporter:
    """Reports the progress of one attempt, through all of its tries.

    ``fence`` returns what each write must compare, None for nothing. After the copy was cancelled, ``cancelled`` has
    the error.
    """

    def __init__(
        self,
        store: MetaStore,
        copy: RequestedCopy,
        node_id: int,
        clock: Clock,
        monotonic: Callable[[], float],
        *,
        fence: Callable[[], Fence | None] = lambda: None,
        interval: float = DEFAULT_TIMES.progress,
        threads: Threads | None = None,
    ) -> None:
        self._threads = threads or Threads("progress")
        self._interval = interval
        self._store = store
        self._copy = copy
        self._create_revision = copy.progress_revision
        self._node_id = node_id
        self._clock = clock
        self._monotonic = monotonic
        self._fence = fence
        self._last_written: tuple[float, int | None] | None = None
        self._progressed_at = 0
        self._fraction: float | None = None
        self._written_fraction: float | None = None
        self._first_fraction = _Measurement(at=0.0, fraction=0.0)
        self._known = _Bytes(done=None, total=None)
        self._last_report_at: float | None = None
        self.cancelled: CopyCancelled | None = None

    @property
    def is_due(self) -> bool:
        """Whether `report` would write now."""
        return self._last_report_at is None or self._monotonic() >= self._last_report_at + self._interval

    def note_fraction(self, fraction: float | None) -> None:
        """Takes the part of the work that is done, for the next write. A smaller one than before begins anew."""
        if fraction is not None and (self._fraction is None or fraction < self._fraction):
            self._first_fraction = _Measurement(self._monotonic(), fraction)
        self._fraction = fraction

    async def report(self, done: int | None, total: int | None) -> None:
        """Write the progress if the last report is long enough ago. Raises `CopyCancelled`."""
        self._check_requested(self._store.latest())
        if done is not None:
            self._known = _Bytes(done, total)
        if self.is_due:
            self._last_report_at = self._monotonic()  # before the write, so that concurrent calls do not write, too
            await self._threads.run(self.write, done, total)

    async def report_wait(self, done: int | None, total: int | None, missing_bytes: int) -> bool:
        """Write that the copy waits for space, or with 0 that it does not. Returns whether that was news.

        A wait can last for days while writes change the disk all the time, so small changes are left out.
        """
        stored = self._store.latest().progress(self._copy.shard.id, self._node_id)
        stored_missing = 0 if stored is None else stored.missing_bytes
        is_news = abs(missing_bytes - stored_missing) > _NOTABLE_PART * stored_missing
        if is_news:
            await self._threads.run(self.write, done, total, missing_bytes)
        return is_news

    def write(self, done: int | None, total: int | None, missing_bytes: int = 0) -> None:
        """Write the progress now. Raises `CopyCancelled`. Other errors are ignored, because the next report follows."""
        now, rate = self._monotonic(), None
        if self._last_written is not None and done is not None and self._last_written[1] is not None:
            rate = max(0, int((done - self._last_written[1]) / max(now - self._last_written[0], 1e-3)))
        # A transfer that hangs may keep reporting the same number of bytes.
        has_other_bytes = self._last_written is None or done is None or done != self._last_written[1]
        if has_other_bytes or self._fraction != self._written_fraction:
            self._progressed_at = self._clock.now()
        self._written_fraction = self._fraction
        self._last_written, self._last_report_at = (now, done), now
        if self._fraction is not None:
            rate = None  # Such a copy mostly compares, so its few bytes would make the network look stuck.
        if done is None and total is None:
            done, total = self._known  # A copy that checks or erases still has the bytes that it had before.
        group = self._copy.group
        record = CopyProgress(
            database_id=group.database_id,
            policy_id=group.policy_id,
            shard_id=self._copy.shard.id,
            node_id=self._node_id,
            attempt=self._copy.attempt,
            bytes_done=done,
            bytes_total=total,
            bytes_per_second=None if missing_bytes else rate,
            updated=self._progressed_at,
            missing_bytes=missing_bytes,
            fraction_done=self._fraction,
            fraction_per_second=None if missing_bytes else self._measure_pace(now),
        )
        try:
            self._put(record)
        except CopyCancelled:
            raise
        except (EtcdMetaError, Ambiguous):
            return

    def _measure_pace(self, now: float) -> float | None:
        """Returns the mean since the first fraction, which may include parts that took no time."""
        first = self._first_fraction
        if self._fraction is None or self._fraction == first.fraction or now <= first.at:
            return None
        return (self._fraction - first.fraction) / (now - first.at)

    def _put(self, record: CopyProgress) -> None:
        """Writes the progress record. Raises `CopyCancelled`, and the errors of the store."""
        absolute = self._store.keyspace.absolute
        key = absolute(keys.progress(record.database_id, record.policy_id, record.shard_id, record.node_id))
        copy, fence = self._copy, self._fence()
        for _ in range(_MAX_TRIES):
            if self._create_revision:
                compares = [Compare.create_revision(key, self._create_revision)]
            else:
                # A new record is only created while the group is unchanged. So none is left if the copy is being
                # cancelled.
                group = copy.group
                group_key = absolute(keys.group(group.database_id, group.policy_id, group.start, group.id))
                compares = [Compare.absent(key), Compare.mod_revision(group_key, group.mod_revision)]
            if fence is not None:
                compares.append(Compare.create_revision(absolute(fence.key), fence.create_revision))
            txn = Transaction(tuple(compares), (Put(key, encode_record(record)),), (Read(key),))
            result = self._store.strategy.transact(txn, deadline=self._store.internal.deadline(_CALL_TIMEOUT_SECONDS))
            if result.succeeded:
                self._create_revision = self._create_revision or result.header.revision
                return
            # If the owner is still at this attempt afterwards, the existing record belongs to it: attempts only
            # increase.
            existing = result.reads[0] if result.reads else ()
            self._create_revision = existing[0].create_revision if existing else 0
            copy = self._check_requested(self._store.read_consistent(_CALL_TIMEOUT_SECONDS))

    def _check_requested(self, snapshot: Snapshot) -> RequestedCopy:
        """The copy as it is requested now. Raises `CopyCancelled` if it is not, or if there is a newer attempt."""
        copy = find_requested_copy(snapshot, self._node_id, self._copy.shard.id)
        if copy is None or copy.key != self._copy.key:
            self.cancelled = CopyCancelled(
                f"the copy of shard {self._copy.shard.id} was cancelled",
                value=self._copy.shard.id,
                rule="a copy continues while its owner has the status copying and the same attempt",
            )
            raise self.cancelled
        return copy
