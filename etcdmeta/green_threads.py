"""Notices gevent and eventlet, which replace Python's threads by green ones that all run in one real thread.

A call that blocks in C then stops all of them. A program may patch Python after it has imported this package, as
gunicorn's ``--preload`` does. So look up locks and queues when they are created, and not at the import.
"""

from __future__ import annotations

import queue
import sys
from typing import Any, Literal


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
    kind = queue.SimpleQueue
    gevent = sys.modules.get("gevent.monkey")
    if gevent is not None and find_green_library() is None:
        # gevent also replaces the queues if it is told to leave the threads alone. Its own cannot wake a real thread.
        kind = gevent.get_original("queue", "SimpleQueue")
    return kind()
