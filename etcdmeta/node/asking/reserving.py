"""`Reserving`: gives versions to the writes of a database in the order of their calls."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager

from etcdmeta.node.asking.small_writes import SmallWrite
from etcdmeta.node.asking.versions import Reservation, Versions


class Reserving:
    """A small write gets its versions only when it stops waiting, or a later write needs some.

    Owners compare joined writes as one. With versions from their calls, the first would seem too low for the last.
    """

    def __init__(self, versions: Versions) -> None:
        self._versions = versions
        self._waiting: dict[str, dict[SmallWrite, None]] = {}
        """By the name of the database, in the order of their calls."""

    @contextmanager
    def waiting(self, write: SmallWrite) -> Iterator[None]:
        database = write.options.database
        self._waiting.setdefault(database, {})[write] = None
        try:
            yield
        finally:
            self._remove(database, write)

    def reserve(self, database: str, count: int) -> Reservation:
        """For a write that does not wait."""
        if waiting := self._waiting.get(database):
            self.reserve_until(next(reversed(waiting)))
        return self._versions.reserve_for_write(count)

    def reserve_until(self, last: SmallWrite) -> None:
        """Sets the reservation of this write, and of all earlier ones, unless they have one."""
        database = last.options.database
        if last not in self._waiting.get(database, ()):
            return
        writes = list(self._waiting[database])
        del writes[writes.index(last) + 1 :]
        together = self._versions.reserve_for_write(sum(write.total for write in writes))
        rest = together.versions
        for write in writes:
            write.reservation, rest = together._replace(versions=rest[: write.total]), rest[write.total :]
            self._remove(database, write)

    def _remove(self, database: str, write: SmallWrite) -> None:
        if (waiting := self._waiting.get(database)) is not None:
            waiting.pop(write, None)
            if not waiting:
                del self._waiting[database]
