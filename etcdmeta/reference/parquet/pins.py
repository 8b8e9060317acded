"""Keeps the files that queries read on the disk, although a compaction replaces them. Neither waits for the other.

A query adds its pin and then reads the list. A compaction changes the list and then looks for pins. So the query sees
the new list, or the compaction sees the pin.
"""

from __future__ import annotations

import threading
from collections.abc import Container, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path


@dataclass(eq=False)
class Pin:
    """The files that one query needs. Until it has read the shard's list, it may need any in the folder."""

    folder: Path
    names: Container[str] | None = None

    def covers(self, name: str) -> bool:
        return self.names is None or name in self.names


_pins: set[Pin] = set()
"""Like open files, they belong to the process, and end with it."""
_lock = threading.Lock()


@contextmanager
def pin_files(folder: Path) -> Iterator[Pin]:
    pin = Pin(folder)
    with _lock:
        _pins.add(pin)
    try:
        yield pin
    finally:
        with _lock:
            _pins.remove(pin)


def is_pinned(folder: Path, name: str) -> bool:
    with _lock:
        return any(pin.covers(name) for pin in _pins if pin.folder == folder)
