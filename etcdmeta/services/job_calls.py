"""The call of a job's function: its signal to stop, and its result or error as a line for the screens."""

from __future__ import annotations

import asyncio
import inspect
import math
import threading
import time
import traceback
from collections.abc import Awaitable, Callable

from etcdmeta.callbacks import require_has_run
from etcdmeta.errors import EtcdMetaError

_MAX_TEXT_LENGTH = 200
_LOSS_CHECK_SECONDS = 0.1


class StopSignal(threading.Event):
    """An event that also sets itself. No thread could do that in time when a paused process continues."""

    def __init__(self, is_due: Callable[[], bool]) -> None:
        super().__init__()
        self._is_due = is_due
        self.was_noticed = False
        """Whether anybody has looked while it was due. If not, a run cannot have left out work because of it."""

    def is_set(self) -> bool:
        if self._is_due():
            self.was_noticed = True
            self.set()
        return super().is_set()

    def wait(self, timeout: float | None = None) -> bool:
        end = math.inf if timeout is None else time.monotonic() + timeout
        while not self.is_set() and (left := end - time.monotonic()) > 0:
            super().wait(min(left, _LOSS_CHECK_SECONDS))
        return self.is_set()


def call_to_end(call: Callable[[], object]) -> str:
    """Returns the text for the screens. Other results are not shown, because they may be records or points."""
    result = call()
    if inspect.isawaitable(result):
        result = asyncio.run(_await(result))
    require_has_run("function", result)
    return _make_line(result) if isinstance(result, str) else ""


async def _await(result: Awaitable[object]) -> object:
    return await result


def describe_error(error: BaseException) -> str:
    # Unlike str(error), the module traceback copes with an exception that cannot be printed.
    message = error.message if isinstance(error, EtcdMetaError) else traceback.TracebackException.from_exception(error)
    return _make_line(f"{type(error).__name__}: {message}".removesuffix(": "))


def _make_line(text: str) -> str:
    """The start of the first line. It has no control characters, and no surrogates, which protobuf would refuse."""
    line = text.strip().partition("\n")[0]
    if len(line) > _MAX_TEXT_LENGTH:
        line = line[:_MAX_TEXT_LENGTH] + "…"
    return "".join(character if character.isprintable() else ascii(character)[1:-1] for character in line)
