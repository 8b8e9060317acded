"""`scheduler`: the only source of time and of order. It runs one thread at a time, until that thread waits."""

import itertools
import math
import random
import traceback
import zlib
from heapq import heappop, heappush

from greenlet import getcurrent, greenlet

_STEP_SECONDS = 2e-6
"""Each step takes this long, so that code which polls the clock comes to an end."""
_USUAL_LATENESS = 1e-4
_LONGEST_LATENESS = 0.05
_MAX_CHANCES_BETWEEN_PREEMPTIONS = 200


class WallClock:
    """``drift``: the share by which it runs too fast."""

    def __init__(self):
        self.drift = 0
        self.was_set = False
        self._error, self._since = 0, 0.0

    @property
    def error(self):
        """The nanoseconds by which it is ahead."""
        return self._error + int(self.drift * (scheduler.now - self._since) * 1e9)

    def set(self, error, drift=0):
        self._error, self._since, self.drift, self.was_set = error, scheduler.now, drift, True


class Machine:
    """What outlasts a process. ``counter_rate``: of its raw monotonic clock, which no timer uses."""

    def __init__(self, name, disk=None):
        self.name, self.disk = name, disk
        self.clock, self.counter_rate = WallClock(), 1
        self.has_power = True


class Process:
    """Threads that are paused and killed together. ``after_step`` is called whenever one of them has run."""

    def __init__(self, machine, after_step=None):
        self.machine, self.after_step = machine, after_step
        self.is_alive = True
        self.is_paused = False
        self.fibers = {}
        """Also keeps those of a killed process. If they were freed, their ``finally`` blocks would run."""
        self.held = []
        self.on_kill = {}
        """Its keys are functions."""
        scheduler.processes.append(self)

    def pause(self):
        self.is_paused = True

    def resume(self):
        self.is_paused = False
        while self.held:
            scheduler.wake(self.held.pop())

    def kill(self):
        self.is_alive = False
        for callback in list(self.on_kill):
            callback()


class Fiber(greenlet):
    """The stack of one simulated thread. ``waits`` counts its waits, so that an old timer ends no later one."""

    def __init__(self, process, thread):
        super().__init__(parent=scheduler.hub)
        self.process, self.thread = process, thread
        self.label = f"{process.machine.name} {thread.name}".encode()
        self.loop = None
        self.waits = 0
        process.fibers[self] = None

    def run(self):
        try:
            self.thread.bootstrap()
        except Exception:  # noqa: BLE001 - it ends the run
            scheduler.report_error(f"the thread {self.label.decode()} has failed")
        del self.process.fibers[self]


class Scheduler:
    """``now``: seconds since the start. ``fiber``: the one that runs; None during a callback, which must not wait.

    ``fingerprint`` is a checksum of the time and the thread of each step. ``late_share`` of the threads that wake up
    are late, as on a busy machine.
    """

    def __init__(self):
        self.now = 0.0
        self.dice = random.Random(0)
        self.hub = getcurrent()
        self.fiber = None
        self.processes = []
        self.findings = []
        self.steps = self.fingerprint = 0
        self.late_share = 0.0
        self.may_preempt = True
        self._chances_until_preemption = 1
        self._events = []
        self._numbers = itertools.count()

    def run_until_end_of(self, fiber):
        """Also returns at the first finding."""
        while not (fiber.dead or self.findings):
            due, _, callback, arguments = heappop(self._events)
            self.now = max(self.now, due)
            try:
                callback(*arguments)
            except Exception:  # noqa: BLE001 - it ends the run
                self.report_error("the simulation itself has failed")

    def report_error(self, headline):
        """Makes a finding of the exception that is being handled."""
        self.findings.append(f"{headline}:\n{traceback.format_exc()}")

    def call_later(self, seconds, callback, *arguments):
        heappush(self._events, (self.now + seconds, next(self._numbers), callback, arguments))

    def wake(self, fiber, seconds=0.0):
        """Ends the present wait of a fiber, a little later than asked."""
        share = self.dice.random()
        if share < self.late_share:
            seconds += self.dice.random() * _LONGEST_LATENESS
        self.call_later(seconds + share * _USUAL_LATENESS, self._step, fiber, fiber.waits)

    def wait(self, seconds):
        """Lets all others run, until `wake` or for at most so long."""
        fiber = self.fiber
        if seconds < math.inf:
            self.wake(fiber, seconds)
        if fiber.loop is None:
            self.hub.switch()
        else:
            fiber.loop.step_aside(self.hub.switch)

    def allow_preemption(self):
        """Sometimes interrupts the thread of a node. The campaign's go on, so that each check sees a single moment."""
        if not self.may_preempt:
            return
        self._chances_until_preemption -= 1
        if self._chances_until_preemption:
            return
        self._chances_until_preemption = self.dice.randint(1, _MAX_CHANCES_BETWEEN_PREEMPTIONS)
        if self.fiber is not None and self.fiber.process.after_step is not None:
            self.wait(0.0)

    def _step(self, fiber, waits):
        process = fiber.process
        if waits != fiber.waits or not process.is_alive:
            return
        if process.is_paused:
            process.held.append(fiber)
            return
        fiber.waits += 1
        self.steps += 1
        self.now += _STEP_SECONDS
        self.fingerprint = zlib.crc32(fiber.label, self.fingerprint ^ int(self.now * 1e9))
        self.fiber = fiber
        fiber.switch()
        self.fiber = None
        if process.after_step is not None:
            process.after_step()


scheduler = Scheduler()
"""Each seed runs in a process of its own, so one is enough."""
