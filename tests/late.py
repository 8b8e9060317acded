"""Makes threads late, as a busy machine does.

As a plugin (``scripts/test -p tests.late``) it delays watches and waking threads at random, in the processes of pytest.
"""

import random
import threading
import time
from contextlib import contextmanager

import pytest

from etcdmeta.cache.messages import WatchMessage
from etcdmeta.store.listeners import ChangeListeners, Signal
from etcdmeta.store.local_cache import LocalCache

DELAY = 0.04
FREQUENT_DELAYS = 20
"""For each kind and test. Later delays are rare, or tests with thousands of commits would take too long."""


@contextmanager
def late_watch(store):
    """The store's cache gets no events until somebody waits for it, or the block ends."""
    cache, awaited = store._cache, threading.Event()
    handle, wait_until = cache._handle, cache.wait_until

    def handle_late(event):
        if _has_events(event):
            awaited.wait()
        handle(event)

    def release_and_wait(condition, deadline):
        if not condition():
            awaited.set()
        return wait_until(condition, deadline)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(cache, "_handle", handle_late)
        patch.setattr(cache, "wait_until", release_and_wait)
        try:
            yield
        finally:
            awaited.set()


@pytest.fixture(autouse=True)
def _late_threads():
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(LocalCache, "_handle", _delayed(LocalCache._handle, lambda _, event: _has_events(event)))
        patch.setattr(threading.Event, "set", _delayed(threading.Event.set))
        patch.setattr(threading.Thread, "run", _delayed(threading.Thread.run))
        patch.setattr(ChangeListeners, "notify", _delayed(ChangeListeners.notify))
        patch.setattr(Signal, "wait_until", _delayed(Signal.wait_until))
        patch.setattr(threading.Event, "wait", _delayed(threading.Event.wait))
        yield


def _delayed(function, applies=lambda *_: True):
    dice, sleep, delays = random.Random(), time.sleep, 0

    def late(*arguments, **keywords):
        nonlocal delays
        if applies(*arguments) and dice.random() < (0.5 if delays < FREQUENT_DELAYS else 0.02):
            delays += 1
            sleep(dice.uniform(0, 2 * DELAY))
        return function(*arguments, **keywords)

    return late


def _has_events(event):
    return isinstance(event, WatchMessage) and bool(event.response.events)
