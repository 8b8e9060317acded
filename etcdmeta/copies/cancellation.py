"""Cancels tasks, and tells that from a `CancelledError` that a database's own code lets escape."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Sequence
from typing import Any, TypeVar

T = TypeVar("T")


async def fail_if_cancelled_within(work: Awaitable[T]) -> T:
    """Raises RuntimeError if the work is cancelled although this task is not. Otherwise the task would end silently."""
    try:
        return await work
    except asyncio.CancelledError as error:
        task = asyncio.current_task()
        if task is None or task.cancelling():
            raise
        raise RuntimeError("the transfer was cancelled from within") from error


def cancel_once(task: asyncio.Task[Any]) -> None:
    """Cancels the task if that has not been done yet. A second time would interrupt its clean-up."""
    if not task.cancelling():
        task.cancel()


async def cancel_all(tasks: Sequence[asyncio.Task[Any]]) -> None:
    """Cancels the tasks, and waits for their end. Ignores their errors."""
    for task in tasks:
        task.cancel()
    await asyncio.gather(*tasks, return_exceptions=True)
