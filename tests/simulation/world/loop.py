"""`SimulatedLoop`: the event loop of one simulated process."""

import asyncio
import itertools
import math
import sys
import traceback
from heapq import heappop, heappush

from tests.simulation.world.scheduler import scheduler

_numbers = itertools.count()


class _Future(asyncio.Future):
    """Unlike asyncio's own class, it can get a hash that does not depend on its address."""


class _Task(asyncio.Task):
    """asyncio has a set of all tasks, which would be slow if their hashes were equal."""

    def __init__(self, *arguments, **options):
        self._number = next(_numbers)
        super().__init__(*arguments, **options)

    def __hash__(self):
        return self._number


class SimulatedLoop(asyncio.BaseEventLoop):
    """Create and run it in a simulated thread. As in a real process, a callback that blocks holds up the loop."""

    def __init__(self):
        super().__init__()
        self._fiber = scheduler.fiber
        self._is_idle = False
        self._timers = []
        self._fiber.process.on_kill[self._keep_tasks] = None

    def time(self):
        return scheduler.now

    def create_future(self):
        return _Future(loop=self)

    def create_task(self, coroutine, **options):
        return _Task(coroutine, loop=self, **options)

    def call_at(self, when, callback, *arguments, context=None):
        timer = asyncio.TimerHandle(when, callback, arguments, self, context)
        heappush(self._timers, (when, next(_numbers), timer))
        return timer

    def deliver(self, callback, *arguments):
        """For the network, which does not know whether the loop has ended."""
        if not self.is_closed():
            self.call_soon_threadsafe(callback, *arguments)

    def call_exception_handler(self, context):
        if self._fiber.process.is_alive:
            details = "".join(traceback.format_exception(context.get("exception")))
            scheduler.findings.append(f"asyncio on {self._fiber.process.machine.name}: {context['message']}\n{details}")

    def run_forever(self):
        self._fiber.loop = self
        try:
            super().run_forever()
        finally:
            self._fiber.loop = None

    def step_aside(self, run_others):
        """Python keeps the running loop and task for each real thread, which all simulated ones share."""
        task, hooks = asyncio.current_task(self), sys.get_asyncgen_hooks()
        if task is not None:
            asyncio._leave_task(self, task)
        asyncio._set_running_loop(None)
        run_others()
        asyncio._set_running_loop(self)
        if task is not None:
            asyncio._enter_task(self, task)
        sys.set_asyncgen_hooks(*hooks)

    def _write_to_self(self):
        if self._is_idle:
            self._is_idle = False
            scheduler.wake(self._fiber)

    def _run_once(self):
        ready = self._ready
        if ready:
            scheduler.allow_preemption()  # Otherwise a loop that is never idle would stop the time.
        else:
            self._is_idle = True
            scheduler.wait(self._find_next_time() - scheduler.now)
            self._is_idle = False
        while self._find_next_time() <= scheduler.now:
            _, _, timer = heappop(self._timers)
            ready.append(timer)
        for _ in range(len(ready)):
            handle = ready.popleft()
            if not handle._cancelled:
                handle._run()

    def _find_next_time(self):
        while self._timers:
            when, _, timer = self._timers[0]
            if not timer._cancelled:
                return when
            heappop(self._timers)
        return math.inf

    def _keep_tasks(self):
        """If the tasks of a killed process were freed, their ``finally`` blocks would run."""
        self._killed_tasks = asyncio.all_tasks(self)
