"""What `Copying` needs of the gate of a database in another process, which checks the ticket of each task itself."""

from __future__ import annotations

import logging
import threading
from collections.abc import AsyncIterator
from contextlib import AbstractAsyncContextManager, asynccontextmanager, nullcontext
from dataclasses import dataclass

from etcdmeta.copies.context import DoubtKeeper
from etcdmeta.model.snapshot import Snapshot
from etcdmeta.model.start_counts import find_count_without_push
from etcdmeta.replication.marks import shorten_reason
from etcdmeta.replication.noting import Noting

log = logging.getLogger("etcdmeta.agent")


@dataclass
class RemoteGate:
    """For a database that reports no damage."""

    node_id: int
    noting: Noting
    doubt_keeper: DoubtKeeper | None = None

    def drop(self, shard_id: int) -> AbstractAsyncContextManager[int]:
        return nullcontext(shard_id)


class RemoteDamageGate:
    """A thread-safe `DamageGate` for one stream. The database stores its damage, and lists it for the next."""

    def __init__(self, node_id: int, noting: Noting, doubt_keeper: DoubtKeeper | None = None) -> None:
        self.node_id = node_id
        self.noting = noting
        self.doubt_keeper = doubt_keeper
        self._lock = threading.Lock()
        self._reasons: dict[int, str] = {}
        self._reported_since_task: set[int] = set()
        """The shards with a report that is younger than their latest salvage or drop task."""

    def report_damage(self, shard_id: int, reason: str, *, is_partial: bool = False) -> None:  # noqa: ARG002
        """``is_partial`` matters only to the gate in the database."""
        reason = shorten_reason(reason).strip() or "no reason was given"
        with self._lock:
            if shard_id not in self._reasons:
                log.error("shard %d is damaged: %s", shard_id, reason)
                self._reasons[shard_id] = reason
            self._reported_since_task.add(shard_id)

    def damaged_shards(self) -> dict[int, str]:
        with self._lock:
            return self._reasons.copy()

    def drop(self, shard_id: int) -> AbstractAsyncContextManager[int]:
        return self._ending_damage(shard_id)

    def salvage(self, shard_id: int) -> AbstractAsyncContextManager[int]:
        return self._ending_damage(shard_id)

    def has_missed_a_start(self, snapshot: Snapshot) -> bool:  # noqa: ARG002 - required by DamageGate
        """The agent does not have the database's disk, so only `RemoteDoubts` deals with older images of it."""
        return False

    def count_start(self, snapshot: Snapshot) -> int:
        """Starts are not counted. This is the least number with which the records say that the node can share."""
        return 1 + find_count_without_push(snapshot, self.node_id)

    @asynccontextmanager
    async def _ending_damage(self, shard_id: int) -> AsyncIterator[int]:
        """A report of new damage can overtake the result of the task. So one that arrives during the task stays."""
        with self._lock:
            self._reported_since_task.discard(shard_id)
        yield shard_id
        with self._lock:
            if shard_id not in self._reported_since_task:
                self._reasons.pop(shard_id, None)
