"""Tells the cancellation of a task from a `CancelledError` that a database's own code lets escape."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable
from typing import TypeVar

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
