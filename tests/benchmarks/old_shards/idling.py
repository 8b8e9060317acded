"""Waits for nodes whose work in the background has pauses."""

import time

from tests.benchmarks.processes import read_cpu_seconds

_LOOK_SECONDS = 5.0
_IDLE_SHARE_OF_CORE = 0.1
"""A node with a week of points needs 0.04 for its regular looks at the files. Work in the background needs over 0.3."""
_REST_SECONDS = 45.0
"""Longer than a node waits before it saves the digest of a window, or makes a shard's last block."""
_TIMEOUT = 7200


def wait_until_at_rest(*pids: int) -> float:
    """Returns the CPU seconds of the processes when they were last busy."""
    began = busy_at = time.monotonic()
    cpu_seconds = read_cpu_seconds(*pids)
    while time.monotonic() - busy_at < _REST_SECONDS:
        assert time.monotonic() - began < _TIMEOUT, f"the processes {pids} are still busy after {_TIMEOUT} s"
        before = read_cpu_seconds(*pids)
        time.sleep(_LOOK_SECONDS)
        if read_cpu_seconds(*pids) - before > _LOOK_SECONDS * _IDLE_SHARE_OF_CORE * len(pids):
            busy_at, cpu_seconds = time.monotonic(), read_cpu_seconds(*pids)
    return cpu_seconds
