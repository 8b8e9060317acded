"""Notices gevent and eventlet, which replace Python's threads by green ones that all run in one real thread.

A call that blocks in C then stops all of them. A program may patch Python after it has imported this package, as
gunicorn's ``--preload`` does. So look up locks and queues when they are created, and not at the import.
"""

from __future__ import annotations

import queue
import sys
from typing import Any, Literal, cast


def find_green_library() -> Literal["gevent", "eventlet"] | None:
    """The library that has replaced the threads of this process. This imports none of them."""
    gevent, eventlet = sys.modules.get("gevent.monkey"), sys.modules.get("eventlet.patcher")
    if gevent is not None and gevent.is_module_patched("threading"):
        return "gevent"
    if eventlet is not None and eventlet.is_monkey_patched("thread"):
        return "eventlet"
    return None


def make_queue() -> queue.SimpleQueue[Any]:
    """A queue between the threads of this process, whether those are real or green."""
    if find_green_library() is not None:
        # A SimpleQueue waits in C, unless it was replaced as well. A Queue has the same methods, and uses green locks.
        return cast("queue.SimpleQueue[Any]", queue.Queue())
    gevent = sys.modules.get("gevent.monkey")
    # Even with thread=False, gevent replaces SimpleQueue. The replacement cannot wake a real thread.
    kind = queue.SimpleQueue if gevent is None else gevent.get_original("queue", "SimpleQueue")
    return kind()


def is_event_loop_taken() -> bool:
    """Whether this process has green threads, and one of them runs an event loop.

    No other green thread can start a loop then, because asyncio allows only one in each real thread.
    """
    if find_green_library() is None:
        return False
    import asyncio  # noqa: PLC0415 - a store without an event loop need not pay for this import

    try:
        asyncio.get_running_loop()
    except RuntimeError:
        return False
    return True
