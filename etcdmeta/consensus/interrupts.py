"""`uninterrupted`: protects locks from exceptions of signal handlers, such as the KeyboardInterrupt of Ctrl-C.

Python runs signal handlers in the main thread, between any two instructions. A ``with`` statement on a plain
`threading.Lock` is safe. On a `threading.Condition` or `threading.Event` it is not: their methods are Python code, and
an exception after the lock was acquired, or before it is released, leaves it locked for ever. gRPC protects each
channel and each call with a condition, so one interrupt could block all threads of a process.

So the main thread never enters a condition that it shares with other threads. The work is done in another thread, and
the main thread waits for the result on a plain lock. An interrupt ends only the waiting.
"""

from __future__ import annotations

import _thread
import functools
import importlib
import threading
from collections.abc import Callable
from contextvars import copy_context
from typing import Any, ParamSpec, TypeVar

P = ParamSpec("P")
T = TypeVar("T")


def uninterrupted(function: Callable[P, T]) -> Callable[P, T]:
    """Decorates a function that uses gRPC or shared conditions. If the main thread calls it, another thread runs it.

    After an interrupt the function still runs to its end; its result is discarded.
    """

    @functools.wraps(function)
    def call(*args: P.args, **kwargs: P.kwargs) -> T:
        if threading.get_ident() != threading.main_thread().ident:
            return function(*args, **kwargs)
        return _run_in_thread(functools.partial(copy_context().run, function, *args, **kwargs))

    return call


class LazyModule:
    """A module that is imported at its first use, `uninterrupted`, because the locks of imports are Python code too."""

    def __init__(self, name: str) -> None:
        self._name = name

    def __getattr__(self, attribute: str) -> Any:
        value = getattr(uninterrupted(importlib.import_module)(self._name), attribute)
        setattr(self, attribute, value)
        return value


def _run_in_thread(function: Callable[[], T]) -> T:
    results: list[T] = []
    errors: list[BaseException] = []
    finished = threading.Lock()
    finished.acquire()

    def run() -> None:
        try:
            results.append(function())
        except BaseException as error:  # noqa: BLE001 - raised in the calling thread
            errors.append(error)
        finally:
            finished.release()

    _thread.start_new_thread(run, ())  # `threading.Thread.start` waits on a condition
    finished.acquire()
    if errors:
        raise errors.pop()
    return results.pop()
