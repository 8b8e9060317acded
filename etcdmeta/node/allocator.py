"""Chooses how a node's process allocates memory. That concerns the whole process, so only a program may do it."""

from __future__ import annotations

import ctypes
import os
import platform

import pyarrow as pa

_M_ARENA_MAX = -8
"""The parameter of glibc's ``mallopt``."""
_ARENAS = 2


def share_memory_between_threads() -> None:
    """Call it before the node starts. Settings in the environment go first.

    A batch passes several threads, and any of them can get the next one. By default each thread keeps the memory that
    it has freed for itself, so that together they hold several times what the node ever uses at once.
    """
    library, _ = platform.libc_ver()
    if library == "glibc" and "MALLOC_ARENA_MAX" not in os.environ:
        ctypes.CDLL(None).mallopt(_M_ARENA_MAX, _ARENAS)
    if os.environ.get("ARROW_DEFAULT_MEMORY_POOL", "system") == "system":
        # For a program that has imported pyarrow without that variable. A few of Arrow's functions ignore it.
        pa.set_memory_pool(pa.system_memory_pool())
