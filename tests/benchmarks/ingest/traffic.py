"""Counts the bytes on TCP connections, with the counters of Linux that ``ss`` shows."""

import re
import shutil
import subprocess
from collections import Counter
from collections.abc import Callable, Sequence

from tests.benchmarks.ingest.client import TIMEOUT


def count_bytes(servers: Sequence[str], action: Callable[[], object]) -> int | None:
    """What these addresses receive and send during the action, with HTTP's headers. None without ``ss``."""
    if shutil.which("ss") is None:
        return None
    before = _read_counters(servers)
    action()
    moved = (_read_counters(servers) - before).total()
    assert moved, "no bytes were counted: a connection that is closed loses its counters"
    return moved


def _read_counters(servers: Sequence[str]) -> Counter[tuple[str, str]]:
    destinations = " or ".join(f"dst {address}" for address in servers)
    command = ["ss", "--tcp", "--info", "--numeric", "--oneline", "--no-header", "state", "established", destinations]
    counters = Counter()
    for line in subprocess.check_output(command, text=True, timeout=TIMEOUT).splitlines():
        _unread, _unsent, client, server, *_ = line.split()
        counters[client, server] = sum(map(int, re.findall(r"bytes_(?:sent|received):(\d+)", line)))
    return counters
