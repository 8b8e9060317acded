"""`LocalSizes`: asks the storage how large its shards are, and remembers that until their files change."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Mapping
from functools import partial
from typing import Protocol, TypeVar

from etcdmeta import clock
from etcdmeta.dataplane.storage.calls import make_stopping_refusal, make_storage_threads, submit_call
from etcdmeta.dataplane.times import DataPlaneTimes
from etcdmeta.errors import ShardUnavailable
from etcdmeta.model.size_record import ShardSize, to_size
from etcdmeta.threads import Threads

log = logging.getLogger("etcdmeta.node")

T = TypeVar("T")

_UNCHANGED_SHARDS_PER_LOOK = 50
"""A storage may compact by itself, so all shards are measured in turn. An idle node with many must stay idle."""
_LONGEST_TURN_SECONDS = 600.0
"""A look takes more if a turn would last longer. An outdated size must not pass for growth that has lasted an hour."""


class SizedShards(Protocol):
    """What `LocalSizes` needs of a storage. The methods run in its threads."""

    def list_ids(self) -> set[int]: ...

    def take_changed(self) -> dict[int, bool]:
        """Returns the shards whose files may have changed since the last call, with False for dropped ones."""

    def measure(self, shard_id: int) -> object:
        """Returns the size that the storage reports. `LocalSizes` checks it."""

    def is_size_settled(self, shard_id: int) -> object:
        """Returns the answer of the storage. `LocalSizes` checks it."""


class LocalSizes:
    """Measures the shards of this node. ``method`` is for the log. For ``require_disk``, see `StorageCalls`.

    The calls have threads of their own, and take no turns. So they delay no write, and if one fails or hangs, that is
    neither damage nor a problem of the storage.
    """

    def __init__(
        self, shards: SizedShards, method: str, require_disk: Callable[[], None], times: DataPlaneTimes
    ) -> None:
        self._shards = shards
        self._method = method
        self._require_disk = require_disk
        self._times = times
        self._thread_for_all = make_storage_threads(1)
        self._thread_for_one = make_storage_threads(1)
        """`measure` must not wait for the first look at all shards."""
        self._is_closed = False
        self._is_slow = False
        """A call for `measure` has run out of time, and has not returned yet."""
        self._sizes: dict[int, ShardSize | None] = {}
        """It is replaced and never changed, because callers keep it."""
        self._next_in_turn: list[int] = []
        self._looked_at = clock.monotonic()
        self._logged_faults: set[type] = set()

    def close(self) -> None:
        self._is_closed = True
        self._thread_for_all.close()
        self._thread_for_all.cancel_waiting()
        self._thread_for_one.close()
        self._thread_for_one.cancel_waiting()

    def join(self) -> None:
        """Blocks until no call is running. Any thread may call this after `close`."""
        self._thread_for_all.join()
        self._thread_for_one.join()

    async def measure(self, shard_id: int) -> int | None:
        """The bytes of one shard at this moment. None if that is unknown, for whatever reason."""
        if self._is_slow:
            return None
        try:
            result = self._submit(self._thread_for_one, partial(self._ask_storage, shard_id))
        except ShardUnavailable:
            return None
        await asyncio.wait([result], timeout=self._times.hang)
        if not result.done():
            self._is_slow = True
            result.add_done_callback(self._on_late_return)
            return None
        return None if result.cancelled() else result.result()

    async def measure_all(self) -> Mapping[int, ShardSize | None]:
        """See `ShardTransfer.measure_shards`. Raises `ShardUnavailable`."""
        return await self._submit(self._thread_for_all, self._look)

    def _submit(self, thread: Threads, work: Callable[[], T]) -> asyncio.Future[T]:
        if self._is_closed:
            raise make_stopping_refusal()
        return submit_call(thread, work)

    def _on_late_return(self, _result: object) -> None:
        self._is_slow = False

    # --- In a thread

    def _look(self) -> Mapping[int, ShardSize | None]:
        try:
            self._require_disk()
            self._update()
            self._require_disk()  # In an empty mount point, all shards would seem to be gone.
        except BaseException as error:  # even SystemExit, which would end the event loop without a shutdown
            # The list of changed shards is lost, so the next look begins anew.
            self._sizes, self._next_in_turn = {}, []
            raise ShardUnavailable("the storage cannot list its shards") from error
        return self._sizes

    def _update(self) -> None:
        changed = self._shards.take_changed()
        gone = {shard_id for shard_id, may_have_files in changed.items() if not may_have_files}
        due = set(changed)
        if not self._next_in_turn:
            listed = self._shards.list_ids()
            gone = (due | self._sizes.keys()) - listed
            due |= listed.difference(self._sizes)
            self._next_in_turn = sorted(listed)
        last, self._looked_at = self._looked_at, clock.monotonic()
        part_of_turn = (self._looked_at - last) / _LONGEST_TURN_SECONDS
        count = max(_UNCHANGED_SHARDS_PER_LOOK, int(part_of_turn * len(self._sizes)))
        due |= self._sizes.keys() & self._next_in_turn[-count:]
        del self._next_in_turn[-count:]

        measured = {shard_id: self._ask_for_report(shard_id) for shard_id in due - gone if not self._is_closed}
        if self._is_closed:
            raise make_stopping_refusal()
        if gone or not measured.items() <= self._sizes.items():
            self._sizes = self._sizes | measured
            for shard_id in gone:
                self._sizes.pop(shard_id, None)

    def _ask_for_report(self, shard_id: int) -> ShardSize | None:
        """Returns the size of a shard, and whether it is settled.

        It asks that twice, because a write may come just before the measurement, and a compaction just after it.
        """
        was_settled = self._ask_if_settled(shard_id)
        if (size := self._ask_storage(shard_id)) is None:
            return None
        return ShardSize(size, was_settled and self._ask_if_settled(shard_id))

    def _ask_if_settled(self, shard_id: int) -> bool | None:
        """Returns the storage's answer. After a fault it returns False, which keeps the data for longest."""
        try:
            answer = self._shards.is_size_settled(shard_id)
            if answer not in (True, False, None):
                raise TypeError(f"it has returned an object of the type {type(answer).__name__}, and not a bool")
        except FileNotFoundError:
            return False
        except BaseException as error:
            if self._is_new_fault(error):
                log.warning("shard %d counts as not settled: is_size_settled() has failed", shard_id, exc_info=error)
            return False
        return None if answer is None else bool(answer)

    def _ask_storage(self, shard_id: int) -> int | None:
        try:
            answer = self._shards.measure(shard_id)
            size = to_size(answer)
        except FileNotFoundError:
            return None  # The call may overlap a drop or a compaction. The shard is measured again after those.
        except BaseException as error:
            if self._is_new_fault(error):
                log.warning("the size of shard %d is unknown: %s() has failed", shard_id, self._method, exc_info=error)
            return None
        if size is None and answer is not None and self._is_new_fault(answer):
            shown = answer if isinstance(answer, int | float) else type(answer).__name__  # It might hold points.
            message = "the size of shard %d is unknown: %s() has returned %s, and not an int of at least 0"
            log.warning(message, shard_id, self._method, shown)
        return size

    def _is_new_fault(self, error_or_answer: object) -> bool:
        """True once for each type, because the storage is asked again and again."""
        is_new = type(error_or_answer) not in self._logged_faults
        self._logged_faults.add(type(error_or_answer))
        return is_new
