"""`SharedRead`: lets threads that need the same linearizable read share one request.

A caller may only use the answer to a request that was sent after the caller began. An earlier request may have been
answered by etcd before a commit that the caller already knows of. So callers that arrive while a request is on its way
wait for its end, and share the next one. One of them sends it, in its own thread and with its own deadline.

Only answers are shared. An error may be due to the sender's deadline, so the next caller then sends a request itself.
"""

from __future__ import annotations

import math
import threading
import time
from collections.abc import Callable
from typing import Generic, NamedTuple, TypeVar

from etcdmeta.store.listeners import Signal

T = TypeVar("T")

PATIENCE_SECONDS = 1.0
"""A request holds up the next one for at most this time. Its sender may wait in vain, with a long timeout."""


class _Answer(NamedTuple, Generic[T]):
    request_number: int
    value: T


class SharedRead(Generic[T]):
    """Thread-safe, and safe if a signal handler raises an exception. Requests are numbered from 1.

    ``send``: makes one request, with a deadline in seconds of ``time.monotonic()``.
    """

    def __init__(self, send: Callable[[float], T]) -> None:
        self._send = send
        self._mutex = threading.Lock()
        self._request_ended = Signal()
        self._last_sent = 0
        self._next_allowed_at = -math.inf
        self._answer: _Answer[T] | None = None

    def begin(self) -> int:
        """The number of the first request whose answer is new enough for a read that begins now."""
        return self._last_sent + 1

    def finish(self, first_usable: int, deadline: float) -> T | None:
        """The answer to that request or a later one. None if the time ran out during the requests of others.

        Raises the error of a request that this call has sent.
        """
        while (answer := self._find_answer(first_usable)) is None:
            if (number := self._take_turn(first_usable)) is not None:
                return self._request(number, deadline)
            self._request_ended.wait_until(
                lambda: self._is_turn_free() or self._find_answer(first_usable) is not None,
                min(deadline, self._next_allowed_at),
            )
            if time.monotonic() >= deadline and self._find_answer(first_usable) is None:
                return None
        return answer.value

    def _find_answer(self, first_usable: int) -> _Answer[T] | None:
        answer = self._answer
        return answer if answer is not None and answer.request_number >= first_usable else None

    def _is_turn_free(self) -> bool:
        return time.monotonic() >= self._next_allowed_at

    def _take_turn(self, first_usable: int) -> int | None:
        """The number of the request that the caller must send now, or None if it need not."""
        with self._mutex:
            if not self._is_turn_free() or self._find_answer(first_usable) is not None:
                return None
            self._last_sent += 1
            self._next_allowed_at = time.monotonic() + PATIENCE_SECONDS
            return self._last_sent

    def _request(self, number: int, deadline: float) -> T:
        try:
            value = self._send(deadline)
            with self._mutex:
                if self._find_answer(number) is None:  # a later request may have overtaken this one
                    self._answer = _Answer(number, value)
            return value
        finally:
            with self._mutex:
                if number == self._last_sent:
                    self._next_allowed_at = -math.inf
            self._request_ended.notify()
