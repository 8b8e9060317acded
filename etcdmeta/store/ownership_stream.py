"""`OwnershipStream`: the shards of one node, and each change of its owner records."""

from __future__ import annotations

import threading
from collections import deque
from collections.abc import Iterator, Sequence

from etcdmeta.cache.changes import Change
from etcdmeta.cache.ownership import OwnershipChange, diff_ownership
from etcdmeta.errors import InvalidInput
from etcdmeta.model.snapshot import Snapshot
from etcdmeta.store.listeners import MAX_QUEUED_CHANGES, ListenerStream


class OwnershipStream(ListenerStream[OwnershipChange]):
    """The result of `MetaStore.follow_shards`. One thread iterates over it, and any thread may `close` it."""

    # It queues snapshots, and the reader compares each with the one before. A comparison is right for any two
    # snapshots. So a new list after a compaction or a restore needs no rule of its own, and neither does a slow reader.

    def __init__(self, node_id: int, timeout: float | None = None) -> None:
        _check_node_id(node_id)
        super().__init__(timeout)
        self._node_id = node_id
        self._mutex = threading.Lock()
        self._waiting: deque[Snapshot] = deque()
        self._offered: Snapshot | None = None
        self._compared: Snapshot | None = None
        self._differences: Iterator[OwnershipChange] = iter(())

    def poll(self) -> OwnershipChange | None:
        """The next change if the store has one already, otherwise None. An exception closes the stream."""
        try:
            return self._take_next()
        except BaseException:
            self.close()  # The rest of the comparison is lost, for example after Ctrl-C.
            raise

    def close(self) -> None:
        """End the iteration, also if it is waiting in another thread."""
        super().close()
        with self._mutex:
            self._waiting.clear()

    def _take_next(self) -> OwnershipChange | None:
        while (change := next(self._differences, None)) is None:
            with self._mutex:
                if not self._waiting:
                    return None
                snapshot = self._waiting.popleft()
            self._differences = diff_ownership(self._compared, snapshot, self._node_id)
            self._compared = snapshot
        return change

    def offer(self, snapshot: Snapshot, changes: Sequence[Change]) -> None:  # noqa: ARG002 - snapshots are enough
        """Add a snapshot without blocking. If the queue is full, replace all of it by this one."""
        last, self._offered = self._offered, snapshot
        if self.closed or (last is not None and _has_same_shards(last, snapshot)):
            return
        with self._mutex:
            if len(self._waiting) >= MAX_QUEUED_CHANGES:
                self._waiting.clear()
            self._waiting.append(snapshot)
        self._wake()

    def _has_items(self) -> bool:
        return bool(self._waiting)


def _has_same_shards(old: Snapshot, new: Snapshot) -> bool:
    """Most snapshots differ only in the reports of nodes, and need not wake the reader."""
    return old.tables.groups is new.tables.groups and old.tables.databases is new.tables.databases


def _check_node_id(node_id: object) -> None:
    if not isinstance(node_id, int) or isinstance(node_id, bool) or not 0 < node_id < 2**64:
        raise InvalidInput(
            f"invalid node id: {node_id!r}",
            value=node_id,
            rule="the id of a node is a positive integer",
            remedy="pass node.id, or agent.node_id after the agent has started with a data_dir",
        )
