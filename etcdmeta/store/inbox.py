"""`Inbox`: a queue that many threads fill and one empties."""

from __future__ import annotations

from contextlib import suppress
from queue import Empty, SimpleQueue
from typing import Generic, TypeVar

from etcdmeta.green_threads import make_queue

T = TypeVar("T")


class Inbox(Generic[T]):
    """``put`` is one step, so an interrupt of its caller cannot leave a lock behind."""

    def __init__(self) -> None:
        self._items: SimpleQueue[T] = make_queue()
        self.put = self._items.put
        self.qsize = self._items.qsize

    def take_all(self, timeout: float | None) -> list[T]:
        """All items. Waits up to ``timeout`` seconds for the first one."""
        items: list[T] = []
        with suppress(Empty):
            items.append(self._items.get() if timeout is None else self._get_within(timeout))
            while not self._items.empty():
                items.append(self._items.get_nowait())
        return items

    def _get_within(self, timeout: float) -> T:
        """Up to Python 3.12, ``get`` can first wake up for an item that is gone. If its time is over by then, it takes
        the negative rest as "no limit". ``get_nowait`` uses up that wake-up.
        """
        try:
            return self._items.get_nowait()
        except Empty:
            return self._items.get(timeout=timeout)
