"""Works on several shards at a time."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Coroutine, Iterable, Sequence
from typing import Any, TypeVar

T = TypeVar("T")
R = TypeVar("R")

MAX_PARALLEL_SHARDS = 8
"""Of one read or query."""


async def map_in_parallel(work: Callable[[T], Awaitable[R]], items: Sequence[T]) -> list[R]:
    """The results, in the order of the items. The first error cancels the other work, and is raised as it is."""
    results: dict[int, R] = {}
    waiting = enumerate(items)

    async def take_items() -> None:
        for index, item in waiting:
            results[index] = await work(item)

    await run_all(take_items() for _ in items[:MAX_PARALLEL_SHARDS])
    return [results[index] for index in range(len(items))]


async def run_all(works: Iterable[Coroutine[Any, Any, T]]) -> list[T]:
    """Like `map_in_parallel`, without a limit."""
    coroutines = list(works)
    if len(coroutines) <= 1:
        return [await work for work in coroutines]
    tasks = list(map(asyncio.create_task, coroutines))
    try:
        done, _ = await asyncio.wait(tasks, return_when=asyncio.FIRST_EXCEPTION)
        for task in done:
            task.result()
    finally:
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)
    return [task.result() for task in tasks]
