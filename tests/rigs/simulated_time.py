"""An event loop on a simulated clock and without threads, for code that uses no sockets."""

import asyncio
import threading
import time
from contextlib import contextmanager
from types import SimpleNamespace

from etcdmeta.clock import replace_clock
from etcdmeta.threads import replace_threads


class Clock:
    def __init__(self):
        self.now = 0.0

    def monotonic(self):
        return self.now

    def sleep(self, seconds):
        self.now += seconds


class TickingClock(Clock):
    """Each reading is later than the last, so that equal timers fire in the order in which they were set."""

    def monotonic(self):
        self.now += 1e-6
        return self.now


class SimulatedLoop(asyncio.SelectorEventLoop):
    """Its time jumps to the next timer, so nothing depends on the speed of the machine."""

    def __init__(self, clock):
        super().__init__()
        self.time = clock.monotonic

        def jump(seconds):
            assert seconds is not None, "all tasks wait forever"
            clock.now += seconds
            return []

        self._selector.select = jump


@contextmanager
def use_clock(clock):
    """Replaces the clock for the calling thread. The nodes of other tests' fixtures may still run in this process."""
    own_thread = threading.current_thread()

    def choose():
        return clock if threading.current_thread() is own_thread else time

    with replace_clock(SimpleNamespace(monotonic=lambda: choose().monotonic(), sleep=lambda s: choose().sleep(s))):
        yield clock


@contextmanager
def simulate(clock, find_delay=lambda threads: 0.0):
    """Yields a runner of asyncio. Its work for threads runs on its loop, after ``find_delay`` simulated seconds."""
    own_thread = threading.current_thread()

    def run_call(threads, call):
        if threading.current_thread() is own_thread:
            runner.get_loop().call_later(find_delay(threads), call)
        else:
            threading.Thread(target=call, name=threads.name, daemon=True).start()

    runner = asyncio.Runner(loop_factory=lambda: SimulatedLoop(clock))
    with use_clock(clock), replace_threads(run_call), runner:
        yield runner
