"""Shows what the threads of this process are doing."""

import gc
import sys


def find_current_frames():
    """Use this instead of `sys._current_frames`.

    Python 3.11 can collect garbage during that call, while it holds the lock of all threads. A finalizer that ends a
    thread then deadlocks (CPython's issue 106883).
    """
    was_enabled = gc.isenabled()
    gc.disable()
    try:
        return sys._current_frames()
    finally:
        if was_enabled:
            gc.enable()
