"""Calls those functions of a user's program whose return counts as success.

A call of a function with ``async`` or ``yield`` returns without running its body. A decorator can hide the kind of a
function, so only the result of the call shows it.
"""

from __future__ import annotations

import inspect
from collections.abc import AsyncGenerator, Awaitable, Callable, Coroutine, Generator
from typing import ParamSpec, TypeGuard, TypeVar

P = ParamSpec("P")
T = TypeVar("T")


def run_callback(name: str, function: Callable[P, T], /, *args: P.args, **kwargs: P.kwargs) -> T:
    """Calls a plain function, and checks its result with `require_has_run`."""
    return require_has_run(name, function(*args, **kwargs))


def run_without_exit(function: Callable[P, T], /, *args: P.args, **kwargs: P.kwargs) -> T:
    """Calls a function, and turns an error that is not an `Exception` into a RuntimeError.

    Otherwise `SystemExit` would end the node. Do not use this in the main thread, where it would hide Ctrl-C.
    """
    try:
        return function(*args, **kwargs)
    except Exception:
        raise
    except BaseException as error:
        raise RuntimeError(f"a function of the program has raised {type(error).__name__}") from error


async def await_callback(name: str, call: Awaitable[T]) -> T:
    """Awaits the call of an async function, and checks its result with `require_has_run`."""
    return require_has_run(name, await call)


def require_has_run(name: str, result: T) -> T:
    """Returns the result of the function ``name``. Raises TypeError if that is code which nothing would run.

    It is not an `InvalidInput`, because that would tell the clients of the program to discard their points.
    """
    if isinstance(result, Generator | AsyncGenerator):
        raise TypeError(f"{name}() has returned a generator, whose code nothing would run; define it without yield")
    return refuse_awaitable(name, result)


def refuse_awaitable(name: str, result: T) -> T:
    """Like `require_has_run`, for a function that may return a generator as its value."""
    if needs_await(result):
        if isinstance(result, Coroutine):
            result.close()  # Otherwise Python would report the same mistake again.
        raise TypeError(
            f"{name}() has returned an awaitable, whose code nothing would run; "
            "define it without async, or add the missing await if it must be async"
        )
    return result


def needs_await(result: object) -> TypeGuard[Awaitable[object]]:
    """Whether it runs only when it is awaited. A task or future runs by itself."""
    return inspect.isawaitable(result) and not hasattr(result, "add_done_callback")
