"""Chooses how a node's process allocates memory. That concerns the whole process, so only a program may do it."""

from __future__ import annotations

import ctypes
import os
import platform

import pyarrow as pa

# The parameters of glibc's ``mallopt``.
_M_TRIM_THRESHOLD, _M_MMAP_THRESHOLD, _M_ARENA_MAX = -1, -3, -8

_MALLOC_SETTINGS = {
    _M_ARENA_MAX: 1,
    # Memory that goes back to the system after each batch costs a page fault for every 4 KB of the next one.
    _M_MMAP_THRESHOLD: 12_000_000,
    _M_TRIM_THRESHOLD: 100_000_000,
}


def share_memory_between_threads() -> None:
    """Call it before the node starts. Settings in the environment go first.

    A batch passes several threads, and any of them can get the next one. By default each thread keeps the memory that
    it has freed for itself, so that together they hold several times what the node ever uses at once.
    """
    library, _ = platform.libc_ver()
    if library == "glibc" and "MALLOC_ARENA_MAX" not in os.environ:
        for parameter, value in _MALLOC_SETTINGS.items():
            ctypes.CDLL(None).mallopt(parameter, value)
    if os.environ.get("ARROW_DEFAULT_MEMORY_POOL", "system") == "system":
        # For a program that has imported pyarrow without that variable. A few of Arrow's functions ignore it.
        pa.set_memory_pool(pa.system_memory_pool())
