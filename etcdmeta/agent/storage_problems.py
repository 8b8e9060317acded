"""What is wrong with a node's storage, as its database reports it. The heartbeat publishes it."""

from __future__ import annotations

import threading
import time

from etcdmeta.model.entities import StorageProblem, StorageProblemKind

MAX_DETAIL_LENGTH = 200


class StorageProblems:
    """At most one problem of each kind. Thread-safe."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._problems: dict[StorageProblemKind, StorageProblem] = {}

    def current(self) -> tuple[StorageProblem, ...]:
        """The problems in the order of `StorageProblemKind`."""
        with self._lock:
            return tuple(self._problems[kind] for kind in StorageProblemKind if kind in self._problems)

    def report(self, kind: StorageProblemKind, detail: str) -> bool:
        """Returns whether the problem is new. A known one stays as it is, so that repeating it costs etcd nothing."""
        # Text that cannot be encoded, or too much of it, would keep the heartbeat from writing its record.
        printable = "".join(letter if letter.isprintable() else " " for letter in detail[:MAX_DETAIL_LENGTH])
        with self._lock:
            if kind in self._problems:
                return False
            self._problems[kind] = StorageProblem(kind=kind, detail=printable, since=time.time_ns())
            return True

    def clear(self, kind: StorageProblemKind) -> bool:
        """Returns whether there was such a problem."""
        with self._lock:
            return self._problems.pop(kind, None) is not None
