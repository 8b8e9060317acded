"""Keeps Python's garbage collector from slowing down the start of a node."""

import gc
from collections.abc import Iterator
from contextlib import contextmanager


@contextmanager
def paused_collection() -> Iterator[None]:
    """For large imports. Nearly all their objects stay, so each search for cycles among them would be in vain."""
    was_enabled = gc.isenabled()
    gc.disable()
    try:
        yield
    finally:
        if not gc.get_freeze_count():  # Objects that the program has frozen must stay so.
            # This moves the new objects to the oldest generation. Otherwise, the next searches would visit them all.
            gc.freeze()
            gc.unfreeze()
        if was_enabled:
            gc.enable()
