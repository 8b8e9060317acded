"""The CPU time, the written bytes and the memory of processes, as Linux counts them or a profiler sees them."""

import ctypes
import re
import shlex
import signal
import subprocess
import time
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import NamedTuple

from etcdmeta.demo.nodes import NodeProcess

_LIBC = ctypes.CDLL(None)


def pid_of(process: NodeProcess) -> int:
    return process._process.pid


def read_cpu_seconds(*pids: int) -> float:
    """User and system time of all their threads. ``/proc`` has it only in ticks, of which a short run can have none."""
    return sum(time.clock_gettime(_find_cpu_clock(pid)) for pid in pids)


def _find_cpu_clock(pid: int) -> int:
    clock = ctypes.c_int()
    if error := _LIBC.clock_getcpuclockid(pid, ctypes.byref(clock)):
        raise OSError(error, f"cannot read the CPU time of process {pid}")
    return clock.value


class WrittenBytes(NamedTuple):
    """The bytes ``passed`` to calls of write, and the whole pages that the kernel sends ``to_disk`` for a process."""

    passed: int
    to_disk: int


def read_written_bytes(*pids: int) -> WrittenBytes:
    """Since the processes have started."""

    def add_up(name: str) -> int:
        counters = (Path(f"/proc/{pid}/io").read_text() for pid in pids)
        return sum(int(re.search(rf"^{name}: (\d+)", text, re.MULTILINE)[1]) for text in counters)

    return WrittenBytes(passed=add_up("wchar"), to_disk=add_up("write_bytes"))


@contextmanager
def attach(command: str, pids: Sequence[int]) -> Iterator[None]:
    """Runs ``command`` for each process, with its id in place of ``{pid}``. SIGINT ends it after the block."""
    with ExitStack() as stack:
        for pid in pids:
            profiler = stack.enter_context(subprocess.Popen(shlex.split(command.replace("{pid}", str(pid)))))
            stack.callback(profiler.send_signal, signal.SIGINT)
        yield


def read_megabytes(process: NodeProcess) -> float:
    """Its resident memory."""
    return _read_status(process, "VmRSS")


def read_peak_megabytes(process: NodeProcess) -> float:
    """The peak of its resident memory since its start."""
    return _read_status(process, "VmHWM")


def _read_status(process: NodeProcess, name: str) -> float:
    status = Path(f"/proc/{pid_of(process)}/status").read_text()
    return int(re.search(rf"{name}:\s*(\d+) kB", status)[1]) * 1024 / 1e6
