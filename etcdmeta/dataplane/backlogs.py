"""`Backlogs`: decides whose writes a place refuses when too many are waiting there."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from typing import NamedTuple

from etcdmeta.replication.backlog import MAX_WAIT_SECONDS, Backlog, Entry, make_busy_error

MAX_WRITES = 10_000
"""Of all senders together. With the usual limit of open files, a port has fewer requests in progress."""
_HARD_LIMIT_FACTOR = 2
"""At a limit, senders below their share are still admitted. At this multiple of the limit, nobody is."""


class Sender(NamedTuple):
    """Writes that wait for each other: those of one database, or those of one shard at its owner.

    Small writes are joined, and do not wait behind large ones. So they count as a sender of their own.
    """

    name: str | int
    is_small: bool = False

    def describe_part(self, amount: int) -> str:
        """Returns the sender's part for the end of an error message.

        It names no other sender, because any client may get the message.
        """
        if not self.name or not amount:
            return ""
        whom = f"shard {self.name}" if isinstance(self.name, int) else f"the database {self.name!r}"
        return f", {amount:,} of them for {whom}"


class Place(NamedTuple):
    """One write in `Backlogs`."""

    sender: Sender
    entry: Entry


class Backlogs:
    """Has a `Backlog` for each sender, which refuses only that sender's writes if they would wait for too long.

    The limits for the number and the bytes of writes are shared. They refuse the senders that have the most.
    """

    def __init__(self, *, min_slow: int = 3) -> None:
        self._min_slow = min_slow
        self._backlogs: dict[Sender, Backlog] = {}
        self._writes = _Shares()
        self._bytes = _Shares()

    @property
    def bytes(self) -> int:
        return self._bytes.total

    def add(self, sender: Sender) -> Place:
        """Adds a write, also if there is no room for it."""
        if sender not in self._backlogs:
            self._backlogs[sender] = Backlog(min_slow=self._min_slow)
        self._writes.add(sender, 1)
        return Place(sender, self._backlogs[sender].add())

    def remove(self, place: Place, *, is_finished: bool) -> None:
        """See `Backlog.remove`."""
        backlog = self._backlogs[place.sender]
        backlog.remove(place.entry, is_finished=is_finished)
        self._writes.add(place.sender, -1)
        if not backlog:
            del self._backlogs[place.sender]

    @contextmanager
    def holding(self, sender: Sender, size: int = 0) -> Iterator[None]:
        """Has a write of ``size`` bytes in the backlog during the block."""
        place, is_finished = self.add(sender), False
        self.count_bytes(sender, size)
        try:
            yield
            is_finished = True
        finally:
            self.count_bytes(sender, -size)
            self.remove(place, is_finished=is_finished)

    def count_bytes(self, sender: Sender, more_bytes: int) -> None:
        """A negative number gives bytes back."""
        self._bytes.add(sender, more_bytes)

    def require_room(self, sender: Sender, node_id: int, max_wait: float = MAX_WAIT_SECONDS) -> None:
        """Raises `NodeBusy` if there is no room for another write."""
        backlog = self._backlogs.get(sender)
        waits_too_long = backlog is not None and _waits_too_long(sender, backlog, max_wait)
        if waits_too_long or not self._writes.has_room(sender, MAX_WRITES):
            own, total = self._writes.count(sender), self._writes.total
            raise make_busy_error(node_id, f"{total:,} writes are waiting{sender.describe_part(own)}")

    def require_bytes(self, sender: Sender, node_id: int, max_bytes: int) -> None:
        """Raises `NodeBusy` if there is no room for more bytes."""
        if not self._bytes.has_room(sender, max_bytes):
            own, total = self._bytes.count(sender), self._bytes.total
            raise make_busy_error(node_id, f"its writes have {total:,} bytes{sender.describe_part(own)}")


def _waits_too_long(sender: Sender, backlog: Backlog, max_wait: float) -> bool:
    # A thousand small writes may take no longer than one, and refusing one costs half as much as storing it. So an
    # estimate is not enough for them: the finished ones must really have waited too long.
    if sender.is_small and backlog.latest_seconds < max_wait:
        return False
    return backlog.is_full(max_wait)


class _Shares:
    """Divides a limit. Until the senders together have reached it, one of them may use all of it."""

    def __init__(self) -> None:
        self.total = 0
        self._amounts: dict[Sender, int] = {}

    def count(self, sender: Sender) -> int:
        return self._amounts.get(sender, 0)

    def add(self, sender: Sender, amount: int) -> None:
        self.total += amount
        if remaining := self._amounts.pop(sender, 0) + amount:
            self._amounts[sender] = remaining

    def has_room(self, sender: Sender, limit: int) -> bool:
        if self.total < limit:
            return True
        if self.total >= _HARD_LIMIT_FACTOR * limit:
            return False
        equal_share = limit / len(self._amounts)
        return self.count(sender) < equal_share
