"""`PausedDeletion`: holds a deletion between its tombstones and its erasure, so that several share one erasure."""

from __future__ import annotations

import asyncio
from collections.abc import Coroutine
from contextvars import ContextVar, copy_context
from typing import Any

from etcdmeta.node.asking.deletion.results import DeletionResult

PAUSED_DELETION: ContextVar[PausedDeletion | None] = ContextVar("paused deletion", default=None)
"""The one that has started the current task."""


class PausedDeletion:
    """Runs a call of `DatabaseNode.delete_async` on the node's own event loop. Both steps raise its errors."""

    def __init__(self, deleting: Coroutine[Any, Any, DeletionResult]) -> None:
        self._has_paused: asyncio.Future[None] = asyncio.Future()
        self._may_go_on = asyncio.Event()
        context = copy_context()
        context.run(PAUSED_DELETION.set, self)
        self._task = asyncio.create_task(deleting, context=context)

    async def begin(self) -> None:
        """Returns when the tombstones are acknowledged. The count of a later deletion lacks their rows."""
        ends: list[asyncio.Future[Any]] = [self._task, self._has_paused]
        await asyncio.wait(ends, return_when=asyncio.FIRST_COMPLETED)
        if self._task.done():
            self._task.result()

    async def finish(self) -> DeletionResult:
        self._may_go_on.set()
        return await self._task

    def cancel(self) -> None:
        """The owners still erase the rows, a little later. After `finish`, this does nothing."""
        if not self._task.cancel() and not self._task.cancelled():
            self._task.exception()  # Otherwise asyncio would log an error that nobody has waited for.

    async def pause(self) -> None:
        """The deletion calls this before it asks for the erasure."""
        if not self._has_paused.done():
            self._has_paused.set_result(None)
        await self._may_go_on.wait()
