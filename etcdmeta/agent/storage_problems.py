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
        """Returns whether anything has changed. A known problem stays as it is, so that repeating it costs nothing.

        Only a missing disk gets the new detail, because an operator must learn that the wrong one was mounted.
        """
        # Text that cannot be encoded, or too much of it, would keep the heartbeat from writing its record.
        printable = "".join(letter if letter.isprintable() else " " for letter in detail[:MAX_DETAIL_LENGTH])
        with self._lock:
            known = self._problems.get(kind)
            if known is not None and kind is not StorageProblemKind.MISSING:
                return False
            since = time.time_ns() if known is None else known.since
            self._problems[kind] = StorageProblem(kind=kind, detail=printable, since=since)
            return self._problems[kind] != known

    def clear(self, kind: StorageProblemKind) -> bool:
        """Returns whether there was such a problem."""
        with self._lock:
            return self._problems.pop(kind, None) is not None
