"""Threads, locks and queues on the scheduler. Python builds its events, semaphores and futures from these."""

import math
from collections import deque
from queue import Empty
from types import GenericAlias

from tests.simulation.world.scheduler import Fiber, scheduler


class Waiters(list):
    """The fibers that wait for a change of something."""

    def wait_for(self, condition, timeout=None):
        """Returns the last result of the condition."""
        deadline = math.inf if timeout is None else scheduler.now + timeout
        while not (result := condition()) and scheduler.now < deadline:
            fiber = scheduler.fiber
            self.append(fiber)
            scheduler.wait(deadline - scheduler.now)
            if fiber in self:
                self.remove(fiber)
        return result

    def wake_one(self):
        if self:
            scheduler.wake(self.pop(0))

    def wake_all(self):
        while self:
            self.wake_one()


class Thread:
    """By default, it belongs to the process that starts it."""

    def __init__(self, target=None, name="thread", args=(), kwargs=None, daemon=None):
        self.name, self.daemon = name, daemon
        self.fiber = self.ident = None
        self._target, self._args, self._kwargs = target, args, kwargs or {}
        self._has_ended = False
        self._joining = Waiters()

    def start(self, process=None):
        self.fiber = Fiber(process or scheduler.fiber.process, self)
        self.ident = id(self.fiber)
        scheduler.wake(self.fiber)

    def run(self):
        self._target(*self._args, **self._kwargs)

    def bootstrap(self):
        try:
            self.run()
        finally:
            self._has_ended = True
            self._joining.wake_all()

    def is_alive(self):
        return self.fiber is not None and not self._has_ended

    def join(self, timeout=None):
        self._joining.wait_for(lambda: self._has_ended, timeout)


def spawn(name, target, *arguments, process=None):
    thread = Thread(target, name, arguments)
    thread.start(process)
    return thread


class Lock:
    """A thread can be interrupted before it takes a lock, which is where the order of threads matters most."""

    _IS_REENTRANT = False

    def __init__(self):
        self._owner = None
        self._depth = 0
        self._waiters = Waiters()

    def acquire(self, blocking=True, timeout=-1):
        scheduler.allow_preemption()
        if self._depth and not self._wait_until_free(timeout if blocking else 0):
            return False
        self._owner = scheduler.fiber
        self._depth += 1
        return True

    def release(self, *_):
        if not self._depth:
            raise RuntimeError("release unlocked lock")
        self._depth -= 1
        if self._waiters:
            self._waiters.wake_all()

    __enter__ = acquire
    __exit__ = release

    def locked(self):
        return self._depth > 0

    def _wait_until_free(self, timeout):
        if self._IS_REENTRANT and self._is_owned():
            return True
        return self._waiters.wait_for(lambda: not self._depth, None if timeout < 0 else timeout)

    # `threading.Condition` calls the following methods.

    def _is_owned(self):
        return self._depth > 0 and self._owner is scheduler.fiber

    def _release_save(self):
        depth, self._depth = self._depth, 1
        self.release()
        return depth

    def _acquire_restore(self, depth):
        self.acquire()
        self._depth = depth


class RLock(Lock):
    _IS_REENTRANT = True


class SimpleQueue:
    __class_getitem__ = classmethod(GenericAlias)

    def __init__(self):
        self._items = deque()
        self._waiters = Waiters()

    def put(self, item):
        self._items.append(item)
        self._waiters.wake_one()

    def get(self, block=True, timeout=None):
        if not self._waiters.wait_for(self.qsize, timeout if block else 0):
            raise Empty
        return self._items.popleft()

    def get_nowait(self):
        return self.get(block=False)

    def qsize(self):
        return len(self._items)

    def empty(self):
        return not self._items
